"""Bandwidth sharing between simulated transfers.

A line with n transfers gives each 1/n of its rate (processor sharing, which approximates TCP
fairness on a home uplink). A transfer runs at the rate of its slower end. Rates change only when a
transfer begins or ends, and nothing is random.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any

from p2pfl.sim.loop import NS, VirtualLoop


@dataclass(slots=True, eq=False)
class _Line:
    rate: float
    users: dict[_Flow, None] = field(default_factory=dict)

    @property
    def share(self) -> float:
        return self.rate / len(self.users)


@dataclass(slots=True, eq=False)
class _Flow:
    left: float
    lines: list[_Line]
    on_done: Callable[[], None]
    rate: float = 0.0
    since_ns: int = 0
    timer: Any = None


class Bandwidth:
    """All lines of one network, by name."""

    def __init__(self) -> None:
        self._lines: dict[str, _Line] = {}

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
        flow = _Flow(float(nbytes), limited, on_done)
        for line in limited:
            line.users[flow] = None
        self._adjust(limited)

    def _end(self, flow: _Flow) -> None:
        for line in flow.lines:
            del line.users[flow]
        flow.on_done()
        self._adjust(flow.lines)

    def _adjust(self, lines: list[_Line]) -> None:
        """Recompute the rate and completion time of every transfer on these lines."""
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        for flow in dict.fromkeys(flow for line in lines for flow in line.users):
            flow.left -= flow.rate * (loop.now_ns - flow.since_ns) / NS
            flow.since_ns = loop.now_ns
            rate = min(line.share for line in flow.lines)
            if flow.timer is not None:
                if rate == flow.rate:
                    continue
                flow.timer.cancel()
            flow.rate = rate
            when = loop.now_ns + max(0, round(flow.left / rate * NS))
            flow.timer = loop.call_at_ns(when, self._end, (flow,), Context())
