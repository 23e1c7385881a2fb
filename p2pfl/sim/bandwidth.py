"""Bandwidth sharing between simulated transfers.

A line with n transfers gives each 1/n of its rate (processor sharing, which approximates TCP
fairness on a home uplink). A transfer runs at the rate of its slower end. Rates change only when a
transfer begins or ends, and nothing is random.

Transfers over the same lines form a *route*, and have one rate. So they need only one timer, and
the cost of a transfer hardly grows with the others on a shared line.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from typing import Any

from p2pfl.sim.loop import NS, VirtualLoop


@dataclass(slots=True, eq=False)
class _Line:
    rate: float
    transfers: int = 0
    routes: dict[_Route, None] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class _Route:
    """The transfers over one set of lines.

    Attributes:
        served: the bytes that a transfer would have moved, had it been there from the start.
        transfers: a heap, by the value of `served` at which each ends.
    """

    lines: tuple[_Line, ...]
    transfers: list[tuple[float, int, Callable[[], None]]] = field(default_factory=list)
    served: float = 0.0
    rate: float = 0.0
    since_ns: int = 0
    timer: Any = None

    def advance(self, now_ns: int) -> None:
        self.served += self.rate * (now_ns - self.since_ns) / NS
        self.since_ns = now_ns


class Bandwidth:
    """All lines of one network, by name."""

    def __init__(self) -> None:
        self._lines: dict[str, _Line] = {}
        self._routes: dict[tuple[_Line, ...], _Route] = {}
        self._order = count()

    def begin(
        self,
        nbytes: int,
        lines: tuple[tuple[str, float | None], ...],
        on_done: Callable[[], None],
    ) -> None:
        """Transfer `nbytes` over all `lines` at once, then call `on_done`.

        Args:
            nbytes: > 0.
            lines: (name, bytes per second or None for unlimited); at least one must be limited.
            on_done: called outside any host's context, so a paused host does not delay it.
        """
        limited = []
        for name, rate in lines:
            if rate is not None:
                line = self._lines.setdefault(name, _Line(rate))
                line.rate = rate
                limited.append(line)
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        route = self._routes.setdefault(tuple(limited), _Route(tuple(limited)))
        route.advance(loop.now_ns)
        heappush(route.transfers, (route.served + nbytes, next(self._order), on_done))
        for line in limited:
            line.transfers += 1
            line.routes[route] = None
        self._adjust(route, loop)

    def _end(self, route: _Route, loop: VirtualLoop) -> None:
        *_, on_done = heappop(route.transfers)
        route.timer = None
        for line in route.lines:
            line.transfers -= 1
            if not route.transfers:
                del line.routes[route]
        if not route.transfers:
            del self._routes[route.lines]
        on_done()
        self._adjust(route, loop)

    def _adjust(self, changed: _Route, loop: VirtualLoop) -> None:
        """Recompute the rate and the next end of every route that shares a line with this one."""
        for route in dict.fromkeys(one for line in changed.lines for one in line.routes):
            rate = min(line.rate / line.transfers for line in route.lines)
            if rate == route.rate and route is not changed:
                continue
            route.advance(loop.now_ns)
            route.rate = rate
            if route.timer is not None:
                route.timer.cancel()
            left_ns = max(0, round((route.transfers[0][0] - route.served) / rate * NS))
            route.timer = loop.call_at_ns(
                loop.now_ns + left_ns, self._end, (route, loop), Context()
            )
