"""Tells whether the shared line or the processors have set the time of a run with an end.

A busy line alone proves nothing, since nodes fill it with what it can take while they train on. So
the processors have set the time if the busiest was stepping for most of it.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from p2pfl.scenario.trace import Trace
from p2pfl.support.units import list_text


class Bottleneck(NamedTuple):
    """What has set the time, and the same in words, with the figures."""

    name: Literal["line", "processors", "neither"]
    sentence: str


def line_busy(trace: Trace) -> float | None:
    """The share of the run that the shared line was in use; None without one."""
    rate = trace.scenario.network.shared_bytes_per_s
    return min(trace.shared_bytes / rate / trace.seconds, 1.0) if rate and trace.seconds else None


def bottleneck(trace: Trace) -> Bottleneck | None:
    """None without a shared line, or for nodes without an end of their own."""
    if (line := line_busy(trace)) is None or not trace.members:
        return None
    stepping = min(max(one.stepping_s for one in trace.members.values()) / trace.seconds, 1.0)
    shares = f"the busiest node trained for {stepping:.0%} of it, and the line was {line:.0%} full"
    if cut := [name for name, one in trace.members.items() if one.is_limited_by_line]:
        shares += f"; it made {list_text(cut)} send smaller updates"
    if stepping >= 0.5:
        return Bottleneck("processors", f"The processors set the time: {shares}.")
    if line >= max(stepping, (1 - stepping) / 2):
        return Bottleneck("line", f"The line set the time: {shares}.")
    return Bottleneck("neither", f"Pauses or latency set the time: {shares}.")
