"""The section that draws what a script has pooled with `Swarm.mean` during its run."""

from __future__ import annotations

from collections.abc import Sequence
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl.epochs.reporting.score_history import Point
from p2pfl.report.charts import run_chart
from p2pfl.report.content import Report
from p2pfl.report.markup import note, paragraph, section, tag
from p2pfl.support.units import list_text


def score_history(report: Report) -> Element | None:
    """Return the section; None if there are no such scores."""
    history = report.score_history
    if history is None or not history.curves:
        return None
    remark = "These figures are this site's own record, and no signature covers them."
    if history.has_more:
        remark += f" Only the program's first {len(history.curves)} scores are drawn."
    return section(
        "How did the score change during the run?",
        paragraph(
            "At each point, the sites scored the same model, each on its own records, and took the "
            "mean. This report is on the run's last model; the program may have saved another."
        ),
        tag("div", *(_figure(*curve) for curve in history.curves.items()), class_="curves"),
        note(remark),
    )


def _figure(name: str, points: Sequence[Point]) -> Element:
    known = [(point.value, point.share) for point in points if point.value is not None]
    remarks = []
    if known:
        ends = {"Last": known[-1]}
        if min(known)[0] < max(known)[0]:
            ends |= {"lowest": min(known), "highest": max(known, key=lambda one: one[0])}
        texts = (f"{end} {value:.4g} at {share:.0%}" for end, (value, share) in ends.items())
        remarks.append(f"{', '.join(texts)}.")
    if gaps := [f"{point.share:.0%}" for point in points if point.value is None]:
        remarks.append(f"It was not a finite number at {list_text(gaps, 3)}.")
    if lacking := dict.fromkeys(point.lacking for point in points if point.lacking):
        remarks.append(f"A ring marks a score without {', or without '.join(lacking)}.")
    chart = run_chart(points, name) if known else None
    return tag("figure", tag("figcaption", name), chart, note(" ".join(remarks)))
