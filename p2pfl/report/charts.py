"""The report's drawings, as inline SVG and HTML; the style sheet has their colours."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl.report.markup import tag
from p2pfl.report.pooling import Point

_LEFT = 80
_TOP = 10
_SIDE = 270
_WIDTH = _LEFT + _SIDE + 28
_HEIGHT = _TOP + _SIDE + 46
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
