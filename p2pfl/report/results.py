"""The sections of the page that show how good the model is."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl.report import wording
from p2pfl.report.calibration import calibration
from p2pfl.report.charts import bar
from p2pfl.report.content import Report
from p2pfl.report.estimates import Estimate, share
from p2pfl.report.markup import Content, note, paragraph, section, table, tag, with_span
from p2pfl.report.notation import COLUMN_NAMES_MAX, amount, error, names, percent, quoted, score
from p2pfl.report.pooling import Comparison, Matrix, site_comparisons
from p2pfl.report.sites import Site
from p2pfl.report.subgroups import subgroups
from p2pfl.support.records import CELL_ROWS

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


def sections(report: Report) -> Iterator[Element | None]:
    """In the order of the page; None for one that has nothing to show."""
    yield _by_site(report)
    yield _by_gain(report)
    if not report.overall.calibration:
        yield _without_figures(report)
        return
    yield from of_predictions(report)
    yield subgroups(report)
    yield _importance(report)


def of_predictions(report: Report) -> Iterator[Element | None]:
    """The sections that need only the predictions for all test records together."""
    yield _errors(report) if report.subject.kind == "quantity" else _mistakes(report)
    yield calibration(report)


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
            yield with_span(scores.get(key) or scores.get(f"mean_{key}"), style)

    rows: list[list[Content]] = [
        [site.name, _count(site.rows), _count(site.test_rows), *cells(scores)]
        for site, scores in zip(sites, own, strict=True)
    ]
    overall = report.overall
    has_totals = len(sites) > 1 and bool(overall.scores)
    if has_totals:
        is_known = all(site.rows for site in sites if site.test_rows)
        trained = _count(sum(site.rows for site in sites) if is_known else 0)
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

    narrow = report.overall.narrow_sites

    def row(name: str, found: Comparison | None) -> list[Content]:
        if found is None:
            return [name, "", "", "not compared"]
        difference = tag("small", f" {wording.difference(found)}")
        verdict = tag("span", wording.VERDICTS[found.verdict], difference)
        if name in narrow:
            verdict = tag(
                "span", f"{wording.VERDICTS[found.verdict]} on its own classes", difference
            )
        return [name, score(found.alone), score(found.together), verdict]

    own = site_comparisons(report.sites)
    rows = [row(site.name, own.get(site.name)) for site in report.sites]
    has_totals = len(overall.sites) > 1 and not narrow
    if has_totals:
        rows.append(row("Mean", overall))
    name = wording.main_score(report)
    header = ["Site", f"{name} alone", f"{name} together", "Difference"]
    remark = "A difference that is smaller than the figure after ± may be chance."
    if len(own) > 1:
        remark += f" At each site, that figure allows for the fact that {len(own)} are compared."
    return section(
        "Together or alone",
        table(header, rows, "totals" if has_totals else ""),
        note(remark),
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
        rows.append([true, *counts, with_span(recognised, percent)])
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


# --- columns ------------------------------------------------------------------------------------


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
        note(f"Less or not at all important: {names(others, COLUMN_NAMES_MAX)}." if others else ""),
    )
