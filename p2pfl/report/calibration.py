"""What the report says of whether a model's probabilities can be taken at face value."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl.report.charts import calibration_chart
from p2pfl.report.content import Report
from p2pfl.report.estimates import chi_square_p, weighted_mean
from p2pfl.report.markup import paragraph, section, tag
from p2pfl.report.notation import amount, percent, quoted, span
from p2pfl.report.pooling import Point

_GOOD_SLOPES = 0.8, 1.25
_P_MAX = 0.01
_GAP_MAX = 0.05
"""A smaller mean gap between predicted and true shares does not matter, unless a class is rare."""
_GAP_MAX_OF_RARE = 0.2
_DOTS = "Each dot is a group of test records with similar predictions."


def fault(report: Report) -> str:
    """Say how the probabilities are off by more than chance, and by enough to matter; or not."""
    points, slope = report.overall.calibration, report.overall.calibration_slope
    if not (points and report.subject.classes):
        return ""
    kind = ""
    if slope is not None and slope.low is not None and slope.high is not None:
        stated = f"(calibration slope {slope.value:.2f}, where 1 is ideal)"
        if slope.low > 1 and slope.value > _GOOD_SLOPES[1]:
            kind = f"They are too cautious {stated}. "
        elif slope.high < 1 and slope.value < _GOOD_SLOPES[0]:
            kind = f"They are too confident {stated}. "
    if not (kind or _are_off(points)):
        return ""
    worst = max(points, key=lambda point: abs(point.predicted - point.observed.value))
    return (
        f"{kind}Where the model said about {percent(worst.predicted)}, "
        f"{percent(worst.observed.value)} of the test records were {_event(report)}."
    )


def calibration(report: Report) -> Element:
    """Return the section; the report has points of calibration."""
    points = report.overall.calibration
    predicted = weighted_mean((point.predicted, point.rows) for point in points)
    observed = weighted_mean((point.observed.value, point.rows) for point in points)
    if report.subject.kind == "quantity":
        return _beside(
            "Is it right for low and for high values?",
            calibration_chart(points, "Predicted", "True value", lambda at: f"{at:,.10g}"),
            f"{_DOTS} Dots above the dashed line are predicted too low, those below it too high.",
            f"On average it predicted {amount(predicted)}, and the truth was {amount(observed)}.",
            *_slope(report),
        )
    event = _event(report)
    finding = "The test records show no clear fault, though a small one can hide among few records."
    if found := fault(report):
        finding = f"Do not take the probabilities at face value. {found}"
    chart = calibration_chart(
        points, "Probability given by the model", "Share in reality", lambda at: f"{100 * at:g}%"
    )
    return _beside(
        "Can its probabilities be trusted?",
        chart,
        f"Of the records to which the model gives a probability of 70%, about 70% should be "
        f"{event}. This is called calibration. {_DOTS} Ideally it lies on the dashed line; its bar "
        "shows how far chance can move it.",
        f"{finding} In all, the model expected {percent(predicted)} of the records to be {event}, "
        f"and {percent(observed)} were.",
        *_slope(report),
    )


def _slope(report: Report) -> Iterator[str]:
    if (slope := report.overall.calibration_slope) is not None:
        interval = f" (likely {text})" if (text := span(slope, "{:.2f}".format)) else ""
        yield (
            f"The calibration slope is {slope.value:.2f}{interval}. It is 1 in the ideal case, "
            "higher if the model is too cautious, and lower if it is too confident. It is "
            "estimated from groups of records."
        )
    if report.run.is_calibrated:
        yield (
            "The probabilities were adjusted to these very test records, so a slope near 1 is "
            "expected. Only new records can confirm it."
        )
    elif report.training is None and fault(report):
        yield (
            "The probabilities were not adjusted to the test records. That needs p2pfl 0.5 and "
            "shared statistics at every site, and is not done with privacy or in robust mode."
        )


def _event(report: Report) -> str:
    return quoted(report.overall.focus) if report.overall.focus else "answered correctly"


def _are_off(points: Sequence[Point]) -> bool:
    """By the test of Hosmer and Lemeshow, Communications in Statistics 9(10), 1980."""
    gaps = [(abs(point.predicted - point.observed.value), point.rows) for point in points]
    statistic = sum(
        (gap * rows) ** 2 / max(rows * point.predicted * (1 - point.predicted), 1)
        for point, (gap, rows) in zip(points, gaps, strict=True)
    )
    rate = weighted_mean((point.observed.value, point.rows) for point in points)
    matters = weighted_mean(gaps) > min(_GAP_MAX, _GAP_MAX_OF_RARE * min(rate, 1 - rate))
    return matters and chi_square_p(statistic, len(points)) < _P_MAX


def _beside(title: str, chart: Element, *texts: str) -> Element:
    return section(title, tag("div", tag("div", *map(paragraph, texts)), chart, class_="beside"))
