"""Accuracy over time: of every node, and of the swarm.

Rule of the file: bounded. A curve that is full keeps every second point and from then on takes
every second one, so what is kept always spreads evenly over the whole time; the newest point is
there besides. All curves together hold `BUDGET` points at most, so many nodes have short ones.

A point is kept as the JSON that it will be: whoever opens a page gets tens of thousands of them,
and to make them then would hold up the node.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator

from p2pfl.dashboard.view import number

POINTS = 400
"""Of one curve at most: more than a chart has pixels for."""

BUDGET = 40_000
"""Of all curves of nodes: about a megabyte for whoever opens the page."""

_LEAST = 20


class Curve:
    """One curve.

    Attributes:
        points: as JSON, the oldest first.
        serial: of the newest.
    """

    def __init__(self) -> None:
        self.points: list[bytes] = []
        self.serial = 0
        self._taken, self._stride = 0, 1

    def add(self, serial: int, point: bytes, limit: int) -> None:
        """Append a point.

        Args:
            serial: larger than that of every earlier point.
            point: as JSON.
            limit: points kept besides the newest, >= 2.
        """
        if (self._taken - 1) % self._stride:
            self.points.pop()  # it was only there as the newest
        while len(self.points) > limit:
            self.points, self._stride = self.points[::2], 2 * self._stride
        self.points.append(point)
        self.serial, self._taken = serial, self._taken + 1

    def json(self, since: int = 0) -> bytes:
        """All points; or only the newest, if it is newer than `since`; or none."""
        newer = self.points[-1:] if since else self.points
        return b",".join(newer) if self.serial > since else b""


class Curves:
    """The curves that one node knows.

    Attributes:
        serial: of the newest point of any.
    """

    def __init__(self) -> None:
        self.serial = 0
        self._nodes: dict[str, Curve] = {}
        self._swarm = Curve()
        self._figures: tuple[float | None, ...] = ()

    def __iter__(self) -> Iterator[str]:
        return iter(self._nodes)

    def node(self, node: str, at: float, accuracy: object, loss: object) -> None:
        """A node's model was measured, at Unix seconds; what is no number is a gap."""
        curve = self._nodes.setdefault(node, Curve())
        self.serial += 1
        limit = max(_LEAST, min(POINTS - 1, BUDGET // len(self._nodes)))
        curve.add(self.serial, _point(at, accuracy, loss), limit)

    def overall(self, at: float, *figures: float | None) -> None:
        """The swarm was estimated; the same figures again are no new point."""
        if figures != self._figures:
            self._figures = figures
            self.serial += 1
            self._swarm.add(self.serial, _point(at, *figures), POINTS - 1)

    def forget_all_but(self, nodes: Collection[str]) -> None:
        """Let go of the curves of those who are not spoken of any more."""
        for node in self._nodes.keys() - set(nodes):
            del self._nodes[node]

    def json(self, since: int = 0) -> bytes:
        """Of each curve what is newer than `since`, all of it if that is 0; as in the view."""
        nodes = b",".join(
            b"%s:[%s]" % (json.dumps(node).encode(), points)
            for node, curve in self._nodes.items()
            if (points := curve.json(since))
        )
        return b'{"nodes":{%s},"overall":[%s]}' % (nodes, self._swarm.json(since))


def _point(at: float, *values: object) -> bytes:
    return json.dumps([round(at, 2), *map(number, values)], separators=(",", ":")).encode()
