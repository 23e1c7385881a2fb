"""The sections of the page that show how good the model is."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl.report import wording
from p2pfl.report.charts import bar, calibration_chart
from p2pfl.report.content import Report
from p2pfl.report.estimates import Estimate, share, weighted_mean
from p2pfl.report.markup import Content, note, paragraph, section, table, tag
from p2pfl.report.notation import amount, error, names, percent, quoted, score, span
from p2pfl.report.pooling import Comparison, Grouping, Matrix, comparison
from p2pfl.report.sites import Site
from p2pfl.tables.columns.limits import CELL_ROWS

_SCORES: Mapping[str, tuple[str, Callable[[float], str]]] = {
    "accuracy": ("Right answers", percent),
    "auc": ("AUC", score),
    "mae": ("Average error", error),
    "rmse": ("RMSE", error),
    "r2": ("R²", score),
}
_MEANINGS = {
    "auc": "AUC: how well the model tells classes apart, from 0.5 (a coin) to 1 (perfectly).",
    "rmse": "RMSE: an average error in which large errors weigh more.",
    "r2": "R²: 1 is perfect, and 0 no better than always predicting the average.",
}
_MATRIX_CLASSES_MAX = 10
_COLUMNS_SHOWN = 12
_NAMES_MAX = 40


def sections(report: Report) -> Iterator[Element | None]:
    """In the order of the page; None for one that has nothing to show."""
    yield _by_site(report)
    yield _by_gain(report)
    if not report.overall.calibration:
        yield _without_figures(report)
        return
    yield from of_predictions(report)
    yield _subgroups(report)
    yield _importance(report)


def of_predictions(report: Report) -> Iterator[Element | None]:
    """The sections that need only the predictions for all test records together."""
    yield _errors(report) if report.subject.kind == "quantity" else _mistakes(report)
    yield _calibration(report)


def _with_span(estimate: Estimate | None, style: Callable[[float], str]) -> Content:
    if estimate is None:
        return None
    interval = span(estimate, style)
    return tag("span", style(estimate.value), tag("small", f" {interval}") if interval else None)


def _count(rows: int) -> str:
    return f"{rows:,}" if rows else ""


# --- sites --------------------------------------------------------------------------------------


def _by_site(report: Report) -> Element | None:
    sites = report.sites
    own = [_own_scores(site) for site in sites]
    keys = list(dict.fromkeys(key for scores in own for key in scores))
    if not keys:
        return None
    styles = [_SCORES.get(key, (key, amount)) for key in keys]

    def cells(scores: Mapping[str, Estimate]) -> Iterator[Content]:
        for key, (_, style) in zip(keys, styles, strict=True):
            yield _with_span(scores.get(key) or scores.get(f"mean_{key}"), style)

    rows: list[list[Content]] = [
        [site.name, _count(site.rows), _count(site.test_rows), *cells(scores)]
        for site, scores in zip(sites, own, strict=True)
    ]
    overall = report.overall
    has_totals = len(sites) > 1 and bool(overall.scores)
    if has_totals:
        trained = _count(sum(site.rows for site in sites))
        tested = _count(overall.test_rows) if report.subject.label else ""
        rows.append(["All sites", trained, tested, *cells(overall.scores)])
    header = ["Site", "Trained on", "Tested on", *(name for name, _ in styles)]
    meanings = [_MEANINGS[key] for key in keys if key in _MEANINGS]
    return section(
        "Results at each site",
        table(header, rows, "totals" if has_totals else ""),
        note(" ".join([*meanings, *_site_remarks(report)])),
    )


def _own_scores(site: Site) -> dict[str, Estimate]:
    scores = {name: Estimate(value) for name, value in site.scores.items()}
    if "accuracy" in scores:
        scores["accuracy"] = share(site.scores["accuracy"], site.test_rows)
    if site.figures is not None and site.figures.errors is not None:
        scores = {"mae": Estimate(site.figures.errors.mae), **scores}
    if not scores and site.loss is not None:
        scores["loss"] = Estimate(site.loss)
    return scores


def _site_remarks(report: Report) -> Iterator[str]:
    scores = report.overall.scores
    if report.subject.label and scores.keys() & {"auc", "r2"} and len(report.sites) > 1:
        yield (
            f"The {wording.main_score(report)} of all sites is estimated as if their records were "
            "one table; if the sites differ, it can exceed that of each."
        )
    for site in report.sites:
        if not _own_scores(site):
            yield f"No scores from {site.name}: {wording.why_unscored(site)}."
        elif site.has_public_test:
            yield f"The scores of {site.name} are on public data, and not counted for all sites."
    lacking = [site.name for site in report.sites if site.scores.keys() == {"accuracy"}]
    if report.subject.label and lacking:
        yield f"No AUC from {names(lacking)}: that takes {CELL_ROWS} test records of two classes."


def _by_gain(report: Report) -> Element | None:
    overall = report.overall.comparison
    if overall is None:
        return None

    def row(name: str, found: Comparison | None) -> list[Content]:
        if found is None:
            return [name, "", "", "not compared"]
        difference = tag("small", f" {wording.difference(found)}")
        verdict = tag("span", wording.VERDICTS[found.verdict], difference)
        return [name, score(found.alone), score(found.together), verdict]

    rows = [row(site.name, comparison([site])) for site in report.sites]
    has_totals = len(overall.sites) > 1
    if has_totals:
        rows.append(row("Mean", overall))
    name = wording.main_score(report)
    header = ["Site", f"{name} alone", f"{name} together", "Difference"]
    return section(
        "Together or alone",
        table(header, rows, "totals" if has_totals else ""),
        note("A difference that is smaller than the figure after ± may be chance."),
    )


def _without_figures(report: Report) -> Element | None:
    if not report.subject.label:
        return None
    why = (
        f"Only a site that shares its statistics, has {CELL_ROWS} test records and trains without "
        "differential privacy gives them."
    )
    if not report.run.ending and report.run.members and report.overall.scores:
        why = "The sites measure them when the run ends."
    return section(
        "Further figures",
        paragraph(f"There are none on kinds of mistakes, on subgroups or on columns. {why}"),
        note(f"The model reads the columns {names(report.subject.columns, _NAMES_MAX)}."),
    )


# --- mistakes -----------------------------------------------------------------------------------


def _mistakes(report: Report) -> Element:
    matrix = report.overall.confusion
    parts: list[Content] = []
    if matrix is None:
        why = "No site has enough test records of each kind to count them."
        if report.training is not None:
            why = "They are not counted: the classes are too many, or the test records too few."
        parts.append(paragraph(why))
    else:
        parts += [paragraph(wording.recognition(report)), _matrix(report, matrix)]
        parts.append(note(_left_out_of(report, matrix)))
    if thresholds := report.overall.thresholds:
        focus = quoted(report.overall.focus)
        header = ["Flag above", "Records flagged", f"{focus} found", f"Flagged that are {focus}"]
        rows = [
            [f"{100 * one.probability:g}%", *map(percent, (one.flagged, one.recall, one.precision))]
            for one in thresholds
        ]
        parts += [
            tag("h3", f"Finding more of the rare class {focus}"),
            paragraph(
                f"The model gives each record a probability of {focus}, and answers so above 50%. "
                "Flagging records at a lower probability finds more of them (recall), at the price "
                "that fewer of the flags are right (precision)."
            ),
            table(header, rows),
            note(f"Estimated from groups of {CELL_ROWS} records or more."),
        ]
    return section("Which mistakes does it make?", *parts)


def _matrix(report: Report, matrix: Matrix) -> Element:
    given = {answer for answers in matrix.counts.values() for answer in answers}
    columns = [one for one in report.subject.classes if one in given or one in matrix.counts]
    columns += sorted(given.difference(columns))
    is_wide = len(columns) > _MATRIX_CLASSES_MAX
    rows: list[list[Content]] = []
    for true, answers in matrix.counts.items():
        total = sum(answers.values())
        recognised = share(answers.get(true, 0) / total, total) if total else None
        counts: list[Content] = [
            tag("b" if one == true else "span", f"{answers.get(one, 0):,}") for one in columns
        ]
        if is_wide:
            wrong = {answer: count for answer, count in answers.items() if answer != true}
            counts = [f"{total:,}", max(wrong, key=wrong.__getitem__, default="")]
        rows.append([true, *counts, _with_span(recognised, percent)])
    header = [f"Model says {quoted(one)}" if len(columns) < 4 else one for one in columns]
    if is_wide:
        header = ["Test records", "Most often taken for"]
    corner = "Truth" if is_wide or len(columns) < 4 else "Truth ↓ Model says →"
    return table([corner, *header, "Recognised"], rows)


def _left_out_of(report: Report, matrix: Matrix) -> str:
    counted = sum(sum(answers.values()) for answers in matrix.counts.values())
    text = f"The table counts {counted:,} test records."
    if counted >= report.overall.test_rows:
        return text
    where = [site.name for site in report.sites if site.test_rows and site.name not in matrix.sites]
    among = f", among them all of {names(where)}," if where else ""
    return (
        f"{text} The other {report.overall.test_rows - counted:,}{among} are withheld, since they "
        "would form too small groups."
    )


def _errors(report: Report) -> Element | None:
    known = report.overall.error_percentiles
    rows = [
        [f"{100 - 2 * low}% of the records", f"{_off(known[low])} and {_off(known[100 - low])}"]
        for low in (25, 10, 5)
        if low in known and 100 - low in known
    ]
    if not rows:
        return None
    return section(
        "How far off is it?",
        table(["For the middle", "the prediction was between"], rows, "prose"),
        note(f"In the unit of {quoted(report.subject.label)}; estimated from groups of records."),
    )


def _off(by: float) -> str:
    return f"{error(abs(by))} too {'low' if by < 0 else 'high'}"


def _calibration(report: Report) -> Element:
    points = report.overall.calibration
    predicted = weighted_mean((point.predicted, point.rows) for point in points)
    observed = weighted_mean((point.observed.value, point.rows) for point in points)
    dots = "Each dot is a group of test records with similar predictions."
    if report.subject.kind == "quantity":
        chart = calibration_chart(points, "Predicted", "True value", lambda at: f"{at:,.10g}")
        text = (
            f"{dots} Dots above the dashed line are predicted too low, those below it too high.",
            f"On average it predicted {amount(predicted)}, and the truth was {amount(observed)}.",
        )
        return _beside("Is it right for low and for high values?", chart, *text)
    what = quoted(report.overall.focus) if report.overall.focus else "answered correctly"
    off = [
        point
        for point in points
        if not (point.observed.low or 0) - 0.01
        <= point.predicted
        <= (point.observed.high or 1) + 0.01
    ]
    finding = "No group is further from the line than chance explains."
    if off:
        finding = f"The bar misses the line for {len(off)} of {len(points)} groups"
        finding += ", so do not take the probabilities at face value." if len(off) > 1 else "."
    chart = calibration_chart(
        points, "Probability given by the model", "Share in reality", lambda at: f"{100 * at:g}%"
    )
    return _beside(
        "Can its probabilities be trusted?",
        chart,
        f"Of the records to which the model gives a probability of 70%, about 70% should be "
        f"{what}. This is called calibration.",
        f"{dots} Ideally it lies on the dashed line; its bar shows how far chance can move it. "
        f"{finding}",
        f"In all, the model expected {percent(predicted)} of the records to be {what}, and "
        f"{percent(observed)} were.",
    )


def _beside(title: str, chart: Element, *texts: str) -> Element:
    return section(title, tag("div", tag("div", *map(paragraph, texts)), chart, class_="beside"))


# --- columns ------------------------------------------------------------------------------------


def _subgroups(report: Report) -> Element | None:
    title = "Does it work equally well for all groups?"
    groupings = report.overall.subgroups
    if len(report.subject.embedded) == len(report.subject.columns) > 0:
        return None  # no column could tell the groups
    if not groupings:
        text = (
            "That was not measured. To get scores for each sex or age group, for example, start "
            "the sites with "
        )
        return section(title, paragraph(text, tag("code", "--subgroup COLUMN"), "."))
    return section(title, *(part for one in groupings for part in _grouping(report, one)))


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
            _count(group.rows),
            _with_span(group.score, score_style),
            _with_span(group.recall, percent),
            score(group.auc),
            style(group.true),
            style(group.predicted),
        ]
        for group in grouping.groups
    ]
    yield tag("h3", f"By {quoted(grouping.column)}")
    if rows:
        yield paragraph(finding) if (finding := _gap(grouping, focus)) else None
        yield table(["Group", "Tested on", *header], rows, "stacks")
    remarks = []
    if grouping.withheld_rows:
        remarks.append(
            f"{grouping.withheld_rows:,} test records are withheld: a site gives no figures for a "
            f"group of fewer than {CELL_ROWS}, nor any from which such a group could be worked out."
        )
    if others := [site.name for site in report.sites if site.name not in grouping.sites]:
        remarks.append(f"No figures by this column come from {names(others)}.")
    if any(group.auc is not None for group in grouping.groups):
        remarks.append(
            "The share found and the AUC are means over the sites that have enough of both classes."
        )
    yield note(" ".join(remarks))


def _gap(grouping: Grouping, focus: str) -> str:
    """Compares the worst group with the best; by recall, since accuracy follows a class's share."""
    known = {group.level: group.recall for group in grouping.groups if group.recall is not None}
    what = f"The share of {focus} records that it finds"
    if len(known) < 2:
        known = {one.level: one.score for one in grouping.groups if one.score.low is not None}
        what = "Its share of right answers"
    if len(known) < 2:
        return ""
    worst, *_, best = sorted(known, key=lambda level: known[level].value)
    if (known[worst].high or 1) >= (known[best].low or 0):
        return f"{what} differs no more than chance explains; small groups can hide real gaps."
    return (
        f"{what} is lower for {quoted(worst)} ({percent(known[worst].value)}) than for "
        f"{quoted(best)} ({percent(known[best].value)}), by more than chance explains."
    )


def _importance(report: Report) -> Element | None:
    importance = report.overall.importance
    largest = max(importance.values(), default=0.0)
    if largest <= 0 or len(report.subject.columns) == 1:
        return None
    shown = [name for name, one in importance.items() if one >= 0.005 * largest][:_COLUMNS_SHOWN]
    rows: list[list[Content]] = [
        [name, f"{importance[name] / largest:.0%}", bar(importance[name] / largest)]
        for name in shown
    ]
    others = [name for name in report.subject.columns if name not in shown]
    return section(
        "Which columns matter?",
        paragraph(
            "Each site shuffled one column at a time among its test records, and measured how much "
            "worse the predictions became. This shows what the model relies on, not what causes "
            "the outcome. The most important column is set to 100%."
        ),
        table(["Column", "Importance", ""], rows, "bars"),
        note(f"Less or not at all important: {names(others, _NAMES_MAX)}." if others else ""),
    )
