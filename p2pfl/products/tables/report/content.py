"""What a report says of a table's model; no site is trusted to state consistent figures."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from p2pfl.products.media import HASHED
from p2pfl.products.tables.columns.table import level_key, name_key
from p2pfl.products.tables.model.figures.measuring import THRESHOLDS
from p2pfl.products.tables.model.figures.subgroups import level_order
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.spec.spec import NumberLabel, Spec
from p2pfl.products.tables.spec.spec_file import spec_of_model
from p2pfl.products.tables.task.samples import is_sample
from p2pfl.report.content import Embedded, Subject
from p2pfl.report.estimates import Estimate, Z, calibration_slope, pooled_auc, share, weighted_mean
from p2pfl.report.figures import Band, Cell, Errors, Figures, Subgroup
from p2pfl.report.pooling import (
    OTHER_CLASSES,
    RARE_SHARE,
    Group,
    Grouping,
    Matrix,
    Overall,
    Point,
    Threshold,
    comparison,
    pool_scores,
    with_own_test,
)
from p2pfl.report.sites import Site, by_test_set
from p2pfl.storage.model_file import SavedModel
from p2pfl.support.records import CELL_ROWS
from p2pfl.support.text import printable

_Told = tuple[str, Subgroup]
"""A subgroup, and the name of its site."""

_NEARLY_ALL = 0.97
_GAINED_SHARE = 0.05
"""Of all test rows, which the average site could not get right alone for lack of their class."""
_POINTS = 10
_POINT_ROWS = 40
_PERCENTILES = (5, 10, 25, 50, 75, 90, 95)


class TableModel:
    """A saved model that has a spec; raises as `spec_of_model`."""

    def __init__(self, saved: SavedModel, path: Path) -> None:
        spec = spec_of_model(saved.about, path)
        assert spec is not None
        self.spec, self.layout = spec, Network(spec).layout
        self.pool = partial(pool, spec=spec)

    def subject(self) -> Subject:
        """What the model predicts, and from what."""
        spec, label = self.spec, self.spec.label
        embedded = (
            Embedded(one.name, one.kind, pin.name, pin.digest, pin.digest != HASHED.digest)
            for one in spec.columns
            if (pin := one.backbone)
        )
        return Subject(
            "two classes" if len(spec.classes) == 2 else "classes" if spec.classes else "quantity",
            label.name,
            spec.classes,
            tuple(spec.kinds),
            negative=spec.negative,
            is_made_up=is_sample(spec),
            embedded=tuple(embedded),
            hidden=spec.hidden,
            weights=self.layout.size,
        )


def pool(sites: Sequence[Site], spec: Spec) -> Overall:
    """Pool the scores and figures of the sites that scored on rows of their own."""
    overall = pool_scores(sites, is_table=True)
    of_all = [(site, site.figures) for site in with_own_test(sites) if site.figures is not None]
    scored = [sharing[0] for sharing in by_test_set(with_own_test(sites))]
    detailed = [(site, site.figures) for site in scored if site.figures is not None]
    if not detailed:
        return overall
    if not spec.classes:
        overall = _with_quantity(overall, [one.errors for _, one in detailed if one.errors])
    elif len(spec.classes) == 2:
        overall = _with_two_classes(overall, detailed, spec.classes)
    else:
        overall = _with_classes(overall, detailed, spec.classes)
    is_flipped = spec.classes[:1] == (overall.focus,)
    narrow = _narrow_sites(of_all, overall, spec.classes)
    compared = comparison([site for site, _ in of_all])
    if narrow and compared is not None and compared.verdict != "worse":
        compared = replace(compared, verdict="better")
    return replace(
        overall,
        comparison=compared,
        narrow_sites=narrow,
        subgroups=_subgroups(detailed, spec, is_flipped=is_flipped),
        importance=_importance(detailed, spec),
    )


def _narrow_sites(
    detailed: Sequence[tuple[Site, Figures]], overall: Overall, classes: Sequence[str]
) -> dict[str, int]:
    """The sites that lack classes, if the shared model gets many rows of those right.

    A site's own test rows cannot show that gain, since they have the site's classes. It is read
    from the confusion matrix. Where that is withheld, it is at least the share of those classes
    less the share of all wrong answers.
    """
    known = {site.name: own for site, one in detailed if (own := _class_rows(site, one))}
    totals = sum(known.values(), Counter[int]())
    if not totals or "accuracy" not in overall.scores:
        return {}
    counts = overall.confusion.counts if overall.confusion else {}
    trained = {at: name for at, name in enumerate(classes) if at in totals}
    narrow, gains = {}, 0.0
    for site, own in known.items():
        if lacking := {at: name for at, name in trained.items() if at not in own}:
            narrow[site] = len(trained) - len(lacking)
            right = sum(counts.get(name, {}).get(name, 0) for name in lacking.values())
            least = sum(totals[at] for at in lacking) / totals.total()
            gains += max(right / overall.test_rows, least - 1 + overall.scores["accuracy"].value)
    return narrow if gains / len(detailed) > _GAINED_SHARE else {}


def _class_rows(site: Site, figures: Figures) -> Counter[int]:
    """A site's rows by class; of release 0.4 its test rows, or none if it has withheld some."""
    if figures.description is not None:
        return Counter(figures.description.classes)
    rows = Counter({row.true: sum(row.answers.values()) for row in figures.confusion})
    return rows if rows.total() == site.test_rows else Counter()


# --- classes ------------------------------------------------------------------------------------


def _with_two_classes(
    overall: Overall, detailed: Sequence[tuple[Site, Figures]], classes: Sequence[str]
) -> Overall:
    cells = [cell for _, figures in detailed for cell in figures.cells]
    if not cells:
        return overall
    auc = pooled_auc([(figures.cells, site.scores.get("auc")) for site, figures in detailed])
    rate = weighted_mean((cell.hits / cell.rows, cell.rows) for cell in cells)
    focus = classes[1]
    if 1 - rate < RARE_SHARE:
        focus, rate, cells = classes[0], 1 - rate, list(map(_flipped, cells))
    return replace(
        overall,
        scores={**overall.scores, **({"auc": auc} if auc else {})},
        baseline=max(rate, 1 - rate),
        focus=focus,
        calibration=_calibration(cells),
        calibration_slope=calibration_slope(cells),
        confusion=_two_by_two(detailed, classes),
        thresholds=_thresholds(cells) if rate < RARE_SHARE else (),
    )


def _flipped(cell: Cell) -> Cell:
    """As the first of two classes sees it."""
    return Cell(cell.rows, 1 - cell.hit_share, 1 - cell.probability, -cell.log_odds, cell.spread)


def _two_by_two(detailed: Sequence[tuple[Site, Figures]], classes: Sequence[str]) -> Matrix | None:
    exact = {site.name: one.cells for site, one in detailed if one.is_cut_at_half and one.cells}
    counts = {true: dict.fromkeys(classes, 0) for true in classes}
    for cell in (cell for cells in exact.values() for cell in cells):
        answer = classes[cell.probability > 0.5]
        counts[classes[0]][answer] += cell.rows - cell.hits
        counts[classes[1]][answer] += cell.hits
    return Matrix(tuple(exact), counts) if exact else None


def _thresholds(cells: Sequence[Cell]) -> tuple[Threshold, ...]:
    """A cell with rows on both sides of a threshold goes by its mean."""
    rows = sum(cell.rows for cell in cells)
    hits = sum(cell.hits for cell in cells)
    found: list[Threshold] = []
    for probability in sorted(THRESHOLDS, reverse=True) if hits >= CELL_ROWS else ():
        above = [cell for cell in cells if cell.probability > probability]
        flagged = sum(cell.rows for cell in above)
        right = sum(cell.hits for cell in above)
        if flagged and not (found and found[-1].flagged == flagged / rows):
            found.append(Threshold(probability, flagged / rows, right / hits, right / flagged))
        if right >= _NEARLY_ALL * hits:
            break
    return tuple(found)


def _with_classes(
    overall: Overall, detailed: Sequence[tuple[Site, Figures]], classes: Sequence[str]
) -> Overall:
    names = dict(enumerate(classes))
    counts: dict[int, Counter[str]] = defaultdict(Counter)
    for row in (row for _, figures in detailed for row in figures.confusion if row.true in names):
        for answer, rows in row.answers.items():
            counts[row.true][names.get(answer, OTHER_CLASSES)] += rows
    sites = tuple(site.name for site, figures in detailed if figures.confusion)
    matrix = Matrix(sites, {names[true]: dict(counts[true]) for true in sorted(counts)})
    cells = [cell for _, figures in detailed for cell in figures.cells]
    return replace(
        overall,
        calibration=_calibration(cells),
        calibration_slope=calibration_slope(cells),
        confusion=matrix if counts else None,
    )


def _calibration(cells: Sequence[Cell]) -> tuple[Point, ...]:
    points = []
    for part in _merged(sorted(cells, key=lambda cell: cell.probability)):
        rows = sum(cell.rows for cell in part)
        predicted = weighted_mean((cell.probability, cell.rows) for cell in part)
        points.append(Point(rows, predicted, share(sum(cell.hits for cell in part) / rows, rows)))
    return tuple(points)


def _merged[Part: (Cell, Band)](ascending: Sequence[Part]) -> list[list[Part]]:
    """Neighbours, in a few parts of about equal rows."""
    total = sum(one.rows for one in ascending)
    count = min(max(total // _POINT_ROWS, 3), _POINTS)
    parts: dict[int, list[Part]] = defaultdict(list)
    before = 0
    for one in ascending:
        parts[(2 * before + one.rows) * count // (2 * total)].append(one)
        before += one.rows
    return list(parts.values())


# --- a quantity ---------------------------------------------------------------------------------


def _with_quantity(overall: Overall, sites: Sequence[Errors]) -> Overall:
    if not sites:
        return overall
    rows = [sum(band.rows for band in site.bands) for site in sites]

    def mean(values: Sequence[float]) -> float:
        return weighted_mean(zip(values, rows, strict=True))

    mae = mean([site.mae for site in sites])
    squares = mean([site.rmse**2 for site in sites])
    margin = Z * math.sqrt(max(squares - mae**2, 0) / max(sum(rows) - 1, 1))
    scores = {**overall.scores, "mae": Estimate(mae, max(mae - margin, 0), mae + margin)}
    centre = mean([site.mean for site in sites])
    if variance := mean([site.deviation**2 + (site.mean - centre) ** 2 for site in sites]):
        scores["r2"] = Estimate(max(1 - squares / variance, -1e100))
    bands = sorted((band for site in sites for band in site.bands), key=lambda one: one.predicted)
    calibration = tuple(
        Point(
            sum(band.rows for band in part),
            weighted_mean((band.predicted, band.rows) for band in part),
            Estimate(weighted_mean((band.true, band.rows) for band in part)),
        )
        for part in _merged(bands)
    )
    return replace(
        overall,
        scores=scores,
        label_mean=centre,
        calibration=calibration,
        calibration_slope=_slope_of(bands),
        error_percentiles=_error_percentiles(sites),
    )


def _slope_of(bands: Sequence[Band]) -> Estimate | None:
    """That of the true quantity on the predicted one, by least squares."""
    centre = weighted_mean((band.predicted, band.rows) for band in bands)
    variance = weighted_mean(((band.predicted - centre) ** 2, band.rows) for band in bands)
    covariance = weighted_mean(((one.predicted - centre) * one.true, one.rows) for one in bands)
    return Estimate(covariance / variance) if len(bands) > 2 and variance > 1e-100 else None


def _error_percentiles(sites: Sequence[Errors]) -> dict[int, float]:
    """Each group's mean is taken for the error of its middle row."""
    groups = sorted((one.error, one.rows) for site in sites for one in site.residuals)
    errors, rows = np.array(groups).T
    middles = 100 * (rows.cumsum() - rows / 2) / rows.sum()
    known = (at for at in _PERCENTILES if middles[0] <= at <= middles[-1])
    return {at: float(np.interp(at, middles, errors)) for at in known}


# --- columns ------------------------------------------------------------------------------------


def _subgroups(
    detailed: Sequence[tuple[Site, Figures]], spec: Spec, *, is_flipped: bool
) -> tuple[Grouping, ...]:
    names: dict[str, str] = {}
    sites: dict[str, dict[str, int]] = defaultdict(dict)
    levels: dict[str, dict[str, list[_Told]]] = defaultdict(lambda: defaultdict(list))
    for site, figures in detailed:
        for column in figures.subgroups:
            key = name_key(column.column)
            names.setdefault(key, printable(column.column))
            sites[key][site.name] = site.test_rows
            for group in column.groups:
                levels[key][level_key(group.level)].append((site.name, group))
    found = []
    for key, name in names.items():
        groups = [_group(parts, spec, is_flipped=is_flipped) for parts in levels[key].values()]
        groups.sort(key=lambda group: level_order(group.level))
        withheld = sum(sites[key].values()) - sum(group.rows for group in groups)
        found.append(Grouping(name, tuple(sites[key]), tuple(groups), max(withheld, 0)))
    return tuple(found)


def _group(told: Sequence[_Told], spec: Spec, *, is_flipped: bool) -> Group:
    parts = [part for _, part in told]

    def mean(name: str, *, flip: bool = False) -> float | None:
        known = [(value, one.rows) for one in parts if (value := getattr(one, name)) is not None]
        if not known:
            return None
        return 1 - weighted_mean(known) if flip else weighted_mean(known)

    rows = sum(one.rows for one in parts)
    score = weighted_mean((one.score, one.rows) for one in parts)
    recalls = _recalls(told, is_flipped=is_flipped)
    recall_rows = sum(count for _, count in recalls.values())
    return Group(
        level=printable(parts[0].level),
        sites=len(parts),
        rows=rows,
        score=Estimate(score) if isinstance(spec.label, NumberLabel) else share(score, rows),
        true=mean("true", flip=is_flipped),
        predicted=mean("predicted", flip=is_flipped),
        auc=mean("auc"),
        recall=share(weighted_mean(recalls.values()), recall_rows) if recalls else None,
        site_names=tuple(name for name, _ in told),
        recall_rows=recall_rows,
        recall_sites=tuple(recalls),
    )


def _recalls(told: Sequence[_Told], *, is_flipped: bool) -> dict[str, tuple[float, float]]:
    """By site, the recall of the class in focus and the rows that have this class."""
    return {
        name: (one.recalls[not is_flipped], one.rows * (1 - one.true if is_flipped else one.true))
        for name, one in told
        if one.recalls is not None and one.true is not None and 0 < one.true < 1
    }


def _importance(detailed: Sequence[tuple[Site, Figures]], spec: Spec) -> dict[str, float]:
    names = dict(enumerate(spec.kinds))
    total = sum(site.test_rows for site, figures in detailed if figures.importance)
    growth: dict[str, float] = defaultdict(float)
    for site, figures in detailed:
        for place in figures.importance.keys() & names.keys():
            growth[names[place]] += figures.importance[place] * site.test_rows / total
    return dict(sorted(growth.items(), key=lambda item: (-item[1], item[0])))
