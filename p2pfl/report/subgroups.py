"""The section on whether a model works equally well for the groups that the sites have named."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl.report.content import Report
from p2pfl.report.estimates import equal_shares_p
from p2pfl.report.markup import Content, note, paragraph, section, table, tag, with_span
from p2pfl.report.notation import amount, error, names, percent, quoted, score
from p2pfl.report.pooling import Group, Grouping
from p2pfl.support.records import CELL_ROWS

_TITLE = "Does it work equally well for all groups?"
_SIGNIFICANT = 0.05
_SITES_NAMED = 3


def subgroups(report: Report) -> Element | None:
    """Return the section; None if the model reads only images or texts, which name no groups."""
    groupings = report.overall.subgroups
    if len(report.subject.embedded) == len(report.subject.columns) > 0:
        return None
    if groupings:
        return section(_TITLE, *(part for one in groupings for part in _grouping(report, one)))
    text = "That was not measured. To get scores for each sex or age group, for example, "
    if report.run.study:
        line = tag("code", 'subgroups = ["COLUMN"]')
        return section(_TITLE, paragraph(text, "a study needs the line ", line, "."))
    options = "--subgroup COLUMN"
    if report.run.ending:
        text += "begin the next run: "
        options += " --next-run"
    return section(_TITLE, paragraph(text, "start every site with ", tag("code", options), "."))


def _grouping(report: Report, grouping: Grouping) -> Iterator[Content]:
    focus = quoted(report.overall.focus)
    header = ["Right answers", f"{focus} found", "AUC", f"Share {focus}", "Share expected"]
    style: Callable[[float | None], str] = percent
    score_style: Callable[[float], str] = percent
    if report.subject.kind == "quantity":
        header = ["Average error", "", "", "True average", "Predicted"]
        style, score_style = amount, error
    rows: list[list[Content]] = [
        [
            group.level,
            tag("span", f"{group.rows:,}", _only(group.site_names, grouping.sites)),
            with_span(group.score, score_style),
            _recall(group),
            score(group.auc),
            style(group.true),
            style(group.predicted),
        ]
        for group in grouping.groups
    ]
    yield tag("h3", f"By {quoted(grouping.column)}")
    yield paragraph(text) if (text := " ".join(_findings(grouping, focus))) else None
    yield table(["Group", "Tested on", *header], rows, "stacks") if rows else None
    remarks = []
    if others := [site.name for site in report.sites if site.name not in grouping.sites]:
        remarks.append(f"No figures by this column come from {names(others)}.")
    if any(group.auc is not None for group in grouping.groups):
        remarks.append(
            "The share found and the AUC are means over the sites that have enough of both classes."
        )
    yield note(" ".join(remarks))


def _recall(group: Group) -> Element | None:
    if group.recall is None:
        return None
    sites = _only(group.recall_sites, group.site_names)
    return tag("span", with_span(group.recall, percent), sites)


def _only(sites: tuple[str, ...], among: tuple[str, ...]) -> Element | None:
    """Name the sites from which a figure comes, unless those are all."""
    if len(sites) >= len(among):
        return None
    return tag("small", f" only {names(sites, _SITES_NAMED)}")


def _findings(grouping: Grouping, focus: str) -> Iterator[str]:
    if grouping.withheld_rows:
        total = grouping.withheld_rows + sum(group.rows for group in grouping.groups)
        yield (
            f"{grouping.withheld_rows:,} of {total:,} test records are withheld here. A site gives "
            f"no figures for a group of fewer than {CELL_ROWS}, nor for one that would give so few "
            "away when it is compared with the site's other figures."
        )
    yield from _gap(grouping, focus)


def _gap(grouping: Grouping, focus: str) -> Iterator[str]:
    """Test whether the groups differ; in recall, since accuracy follows a class's share."""
    known = {
        one.level: (one.recall.value, one.recall_rows, one.recall_sites)
        for one in grouping.groups
        if one.recall is not None
    }
    what = f"The share of {focus} records that it finds"
    if len(known) < 2:
        shares = (one for one in grouping.groups if one.score.low is not None)
        known = {one.level: (one.score.value, one.rows, one.site_names) for one in shares}
        what = "Its share of right answers"
    if len(known) < 2:
        return
    p = equal_shares_p([(value, rows) for value, rows, _ in known.values()])
    stated = "p < 0.001" if p < 0.001 else f"p = {p:.2g}"
    worst, *_, best = sorted(known, key=lambda level: known[level][0])
    if p < _SIGNIFICANT:
        yield (
            f"{what} is lower for {quoted(worst)} ({percent(known[worst][0])}) than for "
            f"{quoted(best)} ({percent(known[best][0])}). The groups differ by more than chance "
            f"explains ({stated})."
        )
    else:
        hiding = "small groups"
        if grouping.withheld_rows:
            what = f"In the records shown, {what[0].lower()}{what[1:]}"
            hiding = "small groups and the withheld records"
        yield (
            f"{what} differs no more than chance explains ({stated}); {hiding} can hide real gaps."
        )
    if len({sites for _, _, sites in known.values()}) > 1:
        yield "These shares come from different sites, which can itself cause or hide a gap."
