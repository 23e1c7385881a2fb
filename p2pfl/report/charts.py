"""The report's drawings, as inline SVG and HTML; the style sheet has their colours."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl.epochs.reporting import score_history
from p2pfl.report.markup import tag
from p2pfl.report.pooling import Point

_LEFT = 80
_TOP = 10
_SIDE = 270
_WIDTH = _LEFT + _SIDE + 28
_HEIGHT = _TOP + _SIDE + 46
_RUN_HEIGHT = 150
_TICKS = 5
_LABEL_MAX = 5


def bar(share: float) -> Element:
    """A horizontal bar, of a share of the full width."""
    return tag("span", class_="bar", style=f"width:{min(max(share, 0.0), 1.0):.1%}")


def calibration_chart(
    points: Sequence[Point], x_name: str, y_name: str, style: Callable[[float], str]
) -> Element:
    """Observed against predicted, on equal axes, with the diagonal on which they agree."""
    values = [
        value
        for point in points
        for value in (
            point.predicted,
            point.observed.value,
            point.observed.low,
            point.observed.high,
        )
        if value is not None
    ]
    ticks = _ticks(min(values), max(values))

    def x(value: float) -> float:
        return _LEFT + _SIDE * (value - ticks[0]) / (ticks[-1] - ticks[0])

    def y(value: float) -> float:
        return _TOP + _SIDE - (x(value) - _LEFT)

    low, high = ticks[0], ticks[-1]
    parts = []
    is_crowded = max(len(style(tick)) for tick in ticks) > _LABEL_MAX
    for number, tick in enumerate(ticks):
        parts.append(_line(x(tick), y(low), x(tick), y(high), "grid"))
        parts.append(_line(x(low), y(tick), x(high), y(tick), "grid"))
        if not (is_crowded and number % 2):
            parts.append(_text(style(tick), x(tick), y(low) + 17, "middle"))
        parts.append(_text(style(tick), _LEFT - 6, y(tick) + 4, "end"))
    parts.append(_line(x(low), y(low), x(high), y(high), "ideal"))
    for point in points:
        at, seen = x(point.predicted), point.observed
        if seen.low is not None and seen.high is not None:
            parts.append(_line(at, y(seen.low), at, y(seen.high), "range"))
        parts.append(tag("circle", cx=f"{at:.1f}", cy=f"{y(seen.value):.1f}", r="4"))
    parts.append(_text(x_name, _LEFT + _SIDE / 2, _HEIGHT - 6, "middle"))
    upright = _text(y_name, -_TOP - _SIDE / 2, 12, "middle")
    upright.set("transform", "rotate(-90)")
    box = f"0 0 {_WIDTH} {_HEIGHT}"
    return tag("svg", *parts, upright, viewBox=box, role="img", aria_label=f"{y_name} by {x_name}")


def run_chart(points: Sequence[score_history.Point], name: str) -> Element:
    """A score over the run, with a gap where it has no value; at least one point must have one."""
    values = [point.value for point in points if point.value is not None]
    low, high = min(values), max(values)
    if math.isclose(low, high, rel_tol=1e-3):  # the labels would all be equal
        margin = abs(high) / 100 or 1.0
        low, high = low - margin, high + margin
    ticks = _ticks(low, high)

    def x(share: float) -> float:
        return _LEFT + _SIDE * share

    def y(value: float) -> float:
        return _TOP + _RUN_HEIGHT * (ticks[-1] - value) / (ticks[-1] - ticks[0])

    bottom = y(ticks[0])
    parts = [_text(f"{share:.0%}", x(share), bottom + 17, "middle") for share in (0, 0.5, 1)]
    parts.append(_text("of the run", x(0.5), bottom + 34, "middle"))
    for tick in ticks:
        parts.append(_line(x(0), y(tick), x(1), y(tick), "grid"))
        parts.append(_text(f"{tick:g}", _LEFT - 6, y(tick) + 4, "end"))
    for one, after in pairwise(points):
        if one.value is not None and after.value is not None:
            parts.append(_line(x(one.share), y(one.value), x(after.share), y(after.value), "range"))
    for share, value, lacking in points:
        if value is not None:
            look = {"r": "4", "class": "lacking"} if lacking else {"r": "2"}
            parts.append(tag("circle", cx=f"{x(share):.1f}", cy=f"{y(value):.1f}", **look))
    box = f"0 0 {_WIDTH} {bottom + 40:.0f}"
    return tag("svg", *parts, viewBox=box, role="img", aria_label=f"{name} over the run")


def _ticks(low: float, high: float) -> list[float]:
    """Two or more round values that enclose these."""
    rough = max(high - low, 1e-9 * abs(high), 1e-9) / _TICKS
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(power * one for one in (1, 2, 5, 10) if power * one >= rough * 0.999)
    first = math.floor(low / step)
    return [at * step for at in range(first, max(math.ceil(high / step - 1e-9), first + 1) + 1)]


def _line(x1: float, y1: float, x2: float, y2: float, kind: str) -> Element:
    ends = {"x1": x1, "y1": y1, "x2": x2, "y2": y2}
    return tag("line", class_=kind, **{name: f"{value:.1f}" for name, value in ends.items()})


def _text(text: str, x: float, y: float, anchor: str) -> Element:
    return tag("text", text, x=f"{x:.1f}", y=f"{y:.1f}", text_anchor=anchor)
