"""The report of `p2pfl stats` as lines of text: a summary of one screen, then the columns."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence

from p2pfl.cli.output import table_lines
from p2pfl.products.cli.wrapping import wrap
from p2pfl.products.tables.analytics.columns import PERCENTILES, ColumnReport, Figures
from p2pfl.products.tables.analytics.findings import Metrics
from p2pfl.products.tables.analytics.report import Report, ScoreReport, SiteReport
from p2pfl.support.records import CELL_ROWS
from p2pfl.support.text import one_line
from p2pfl.support.units import date_text, figure, list_text

_ALL = "(all)"
_NONE = "-"
_LEVELS = 6
_NAME_MAX = 24
_BRIEF_WARNINGS = 5
_BRIEF_COLUMNS = 12
_BARS = " ▁▂▃▄▅▆▇█"
_PLAIN_BARS = " .:-=+*#@"
_METRICS = {
    "classification": {"AUC": "auc", "precision": "precision", "recall": "recall"},
    "regression": {"R²": "r2", "RMSE": "rmse"},
}


def report_lines(report: Report, *, is_brief: bool = False) -> Iterator[str]:
    """Sites, scores and warnings, then the columns; if brief, a pointer in place of these."""
    yield from _sites(report)
    yield ""
    yield from _scores(report)
    yield ""
    if report.warnings:
        yield from _warnings(report, _BRIEF_WARNINGS if is_brief else len(report.warnings))
        yield ""
    for note in report.notes:
        yield from _wrapped(note)
    if is_brief:
        names = list_text([_short(column.name) for column in report.columns], _BRIEF_COLUMNS)
        yield ""
        yield from _wrapped(f"Columns: {names or 'none'}. --column NAME shows one, --all all.")
        return
    if report.label is not None and report.label.kind != "category":
        yield ""
        yield from _column(report.label, "the label ")
    for column in report.columns:
        yield ""
        yield from _column(column)


def _warnings(report: Report, most: int) -> Iterator[str]:
    yield "Warnings"
    for warning in report.warnings[:most]:
        yield from _wrapped(f"  ! {warning}", "    ")
    if len(report.warnings) > most:
        yield f"  and {len(report.warnings) - most} more; --all lists them"


def _sites(report: Report) -> Iterator[str]:
    label = report.label
    count = f"{len(report.sites)} site{'' if len(report.sites) == 1 else 's'}"
    about = f", label '{label.name}'" if label else ""
    yield one_line(f"Swarm '{report.swarm}': {count}, {report.rows:,} rows{about}")
    has_classes = label is not None and label.kind == "category"
    rows = []
    for site in report.sites:
        row = {"site": site.name, "rows": _count(site.rows)}
        if label is not None and has_classes:
            row["classes"] = _classes(label, label.sites.get(site.name))
        rows.append(row | {"statistics": _sharing(site)})
    overall = {"site": _ALL, "rows": _count(report.rows)}
    if label is not None and has_classes:
        overall["classes"] = _classes(label, label.overall)
    yield from _table([*rows, overall | {"statistics": ""}])


def _sharing(site: SiteReport) -> str:
    text: str = site.statistics
    if site.epsilon is not None and site.noise is not None:
        text += f" (epsilon {site.epsilon:.2g}, each count ± {site.noise:.0f})"
    return f"{text}; away now" if site.is_live is False else text


def _classes(label: ColumnReport, figures: Figures | None) -> str:
    if figures is None:
        return _NONE
    counts = [f"<{CELL_ROWS}" if rows is None else f"{rows:,}" for rows in figures.counts]
    pairs = [f"{_short(level)}: {rows}" for level, rows in zip(label.levels, counts, strict=False)]
    if len(pairs) > _LEVELS:
        return ", ".join([*pairs[:_LEVELS], "..."])
    if figures is label.overall and figures.others:
        pairs.append(f"in groups under {CELL_ROWS}: {figures.others:,}")
    return ", ".join(pairs)


def _scores(report: Report) -> Iterator[str]:
    if not report.scores:
        yield from _wrapped(
            "No scores: a site has some a few seconds after its first exchange, and keeps them to "
            "itself with --epsilon or --no-share-stats."
        )
        return
    yield "Is it worth taking part? Alone / swarm on each site's held-out rows, worst first"
    names = _METRICS[report.scores[0].task]
    yield from _table(
        [
            {"site": one.site, "rows": _count(one.rows)}
            | {title: _pair(one, key) for title, key in names.items()}
            | {"verdict": one.text}
            for one in report.scores
        ]
    )
    positive = report.scores[0].positive
    which = f"of the class '{positive}'" if positive else "means over the classes"
    meaning = f"Precision and recall are {which}. " if "recall" in names else ""
    yield from _wrapped(
        f"  {meaning}Gains on kinds of cases that a site has not seen yet do not show here.", "  "
    )


def _pair(scores: ScoreReport, key: str) -> str:
    values = [getattr(one or Metrics(), key) for one in (scores.alone, scores.swarm)]
    form = _number if key == "rmse" else "{:.3f}".format
    return " / ".join(_NONE if value is None else form(value) for value in values)


def _column(column: ColumnReport, prefix: str = "") -> Iterator[str]:
    by = f", by {column.backbone}" if column.backbone else ""
    yield one_line(f"{prefix}{column.name} ({column.kind}{by})")
    named = [*column.sites.items(), (_ALL, column.overall)]
    cells = _level_cells if column.kind == "category" else _number_cells
    if column.backbone:
        cells = _tally_cells
    yield from _table(
        [
            {"site": site, "values": _count(one.values), "missing": _share(one.missing_share)}
            | cells(column, one)
            for site, one in named
        ]
    )


def _level_cells(column: ColumnReport, figures: Figures) -> dict[str, str]:
    total = max(figures.values, 1)
    shown = list(zip(column.levels, figures.counts, strict=False))[:_LEVELS]
    cells = {
        f"'{_short(level)}'" + " " * at: _NONE if rows is None else _share(rows / total)
        for at, (level, rows) in enumerate(shown)  # the blanks keep shortened levels apart
    }
    return cells | {"others": _share(1 - sum(rows or 0 for _, rows in shown) / total)}


def _tally_cells(column: ColumnReport, figures: Figures) -> dict[str, str]:
    return {reason: _count(figures.left_out.get(reason)) for reason in column.overall.left_out}


def _number_cells(column: ColumnReport, figures: Figures) -> dict[str, str]:
    form = _date if column.kind == "date" else _number
    cells = {"mean": form(figures.mean), "deviation": _number(figures.deviation)}
    cells |= {f"{at}%": form(figures.quantiles.get(f"p{at}")) for at in PERCENTILES}
    ends = [*map(form, column.edges)] or column.levels
    title = f"{ends[0]} to {ends[-1]}" if ends else "histogram"
    return cells | {title: bars(figures.counts)}


def bars(counts: Sequence[int | None]) -> str:
    """A histogram in one line; only an empty bin is blank."""
    is_unicode = (sys.stdout.encoding or "").lower().startswith("utf")
    signs = _BARS if is_unicode else _PLAIN_BARS
    rows = [max(count or 0, 0) for count in counts]
    most = max([1, *rows])
    return (
        f"|{''.join(signs[-(-count * (len(signs) - 1) // most)] for count in rows)}|"
        if rows
        else ""
    )


def _table(rows: Sequence[Mapping[str, str]]) -> Iterator[str]:
    printable_rows = [{one_line(title): cell for title, cell in row.items()} for row in rows]
    return (f"  {line}" for line in table_lines(printable_rows))


def _wrapped(text: str, indent: str = "") -> list[str]:
    return wrap(one_line(text), later=indent, width_max=120)


def _short(text: str) -> str:
    return text if len(text) <= _NAME_MAX else f"{text[: _NAME_MAX - 3]}..."


def _count(rows: int | None) -> str:
    return f"{rows:,}" if rows is not None else _NONE


def _share(share: float) -> str:
    return "<1%" if 0 < share < 0.005 else f"{share:.0%}"


def _number(value: float | None) -> str:
    return _NONE if value is None else figure(value)


def _date(days: float | None) -> str:
    return _NONE if days is None else date_text(days)
