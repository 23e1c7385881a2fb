"""Bounded accuracy history of every node and of the swarm.

A full curve drops every second point and halves its sampling rate, so its points stay evenly
spread; the newest point is always kept. All curves together hold at most `BUDGET` points.

Points are stored as encoded JSON: a new client gets tens of thousands of them, and encoding them on
request would stall the node.
"""

from __future__ import annotations

import json
from collections.abc import Collection

from p2pfl.dashboard.view import number

POINTS = 400
"""Maximum points per curve: more than a chart has pixels for."""

BUDGET = 40_000
"""Maximum points of all node curves together: about a megabyte per new client."""

_MIN_POINTS = 20


class Curve:
    """A time series that downsamples itself.

    Attributes:
        points: as JSON, the oldest first.
        serial: sequence number of the newest point.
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
        """Encode all points if `since` is 0; else the newest, if its serial is larger."""
        newer = self.points[-1:] if since else self.points
        return b",".join(newer) if self.serial > since else b""


class Curves:
    """The curves that one node knows.

    Attributes:
        serial: sequence number of the newest point in any curve.
    """

    def __init__(self) -> None:
        self.serial = 0
        self._nodes: dict[str, Curve] = {}
        self._swarm = Curve()
        self._figures: tuple[float | None, ...] = ()

    def node(self, node: str, at: float, accuracy: object, loss: object) -> None:
        """Add a node's evaluation at Unix time `at`; a value that is not a number is a gap."""
        curve = self._nodes.setdefault(node, Curve())
        self.serial += 1
        limit = max(_MIN_POINTS, min(POINTS - 1, BUDGET // len(self._nodes)))
        curve.add(self.serial, _point(at, accuracy, loss), limit)

    def overall(self, at: float, *figures: float | None) -> None:
        """Add the swarm's figures, unless they are unchanged."""
        if figures != self._figures:
            self._figures = figures
            self.serial += 1
            self._swarm.add(self.serial, _point(at, *figures), POINTS - 1)

    def forget_all_but(self, nodes: Collection[str]) -> None:
        """Drop the curves of all other nodes."""
        for node in self._nodes.keys() - set(nodes):
            del self._nodes[node]

    def json(self, since: int = 0) -> bytes:
        """Encode the view's `curves`: updates after serial `since`, or everything if it is 0."""
        nodes = b",".join(
            b"%s:[%s]" % (json.dumps(node).encode(), points)
            for node, curve in self._nodes.items()
            if (points := curve.json(since))
        )
        return b'{"nodes":{%s},"overall":[%s]}' % (nodes, self._swarm.json(since))


def _point(at: float, *values: object) -> bytes:
    return json.dumps([round(at, 2), *map(number, values)], separators=(",", ":")).encode()
