"""Measures a site's figures from the model's predictions for its held-out rows."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.products.tables.columns.table import Scalars, name_key
from p2pfl.products.tables.model import scores
from p2pfl.products.tables.model.figures import grouping
from p2pfl.products.tables.model.figures.grouping import Partition
from p2pfl.products.tables.model.figures.importance import importance
from p2pfl.products.tables.model.figures.subgroups import levels_of
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.model.site import Examples
from p2pfl.products.tables.spec.spec import NumberLabel, Spec
from p2pfl.report import figures as records
from p2pfl.report.figures import (
    NAME_LENGTH_MAX,
    Band,
    Cell,
    Confusion,
    Errors,
    Figures,
    Residual,
    Subgroup,
    Subgroups,
)
from p2pfl.support.records import CELL_ROWS, NUMBER_MAX

THRESHOLDS = (0.5, 0.2, 0.1, 0.05, 0.02, 0.01, 0.8, 0.3, 0.005, 0.002, 0.001, 0.9, 0.7)
"""Probabilities at which all sites begin a cell if they can, so that their counts add up."""
_PARTS = 20


def measure(
    network: Network,
    weights: Vector,
    examples: Examples,
    predicted: NDArray[np.float64],
    subgroups: Sequence[str],
) -> Figures:
    """The figures of `CELL_ROWS` held-out people or more, with these finite predictions."""
    spec = network.spec
    truth, people = examples.truth, examples.tested
    if isinstance(spec.label, NumberLabel):
        figures, published = _of_quantity(truth, predicted, spec, people)
    elif len(spec.classes) == 2:
        figures, published = of_two_classes(truth, predicted[:, 1], people)
    else:
        figures, published = _of_classes(truth, predicted, people)
    growth = importance(network, weights, examples)
    more = {
        "subgroups": tuple(_subgroups(subgroups, spec, examples, predicted, published)),
        "importance": {at: _rounded(one, 4) for at, one in growth.items() if math.isfinite(one)},
    }
    return figures.model_copy(update=more)


def of_two_classes(
    truth: NDArray[Any], probabilities: NDArray[np.float64], people: People = EACH_ROW
) -> tuple[Figures, list[Partition]]:
    """The cells of (n,) rows with these probabilities of the second class, and their partition."""
    partition = grouping.by_value(probabilities, _PARTS, THRESHOLDS, people)
    is_above = probabilities > 0.5
    is_cut = not np.intersect1d(partition[is_above], partition[~is_above]).size
    cells = _cells(partition, truth == 1, probabilities)
    return Figures(cells=cells, is_cut_at_half=is_cut), [partition]


def _of_classes(
    truth: NDArray[Any], probabilities: NDArray[np.float64], people: People
) -> tuple[Figures, list[Partition]]:
    answers = probabilities.argmax(axis=1)
    confidence = probabilities.max(axis=1)
    partition = grouping.by_value(confidence, _PARTS, people=people)
    kept = grouping.publishable(truth, [partition], records.CLASSES_MAX, people)
    named = answers
    if probabilities.shape[1] > records.CLASSES_MAX:
        named = np.where(np.isin(answers, kept), answers, records.OTHER)
    figures = Figures(
        cells=_cells(partition, answers == truth, confidence),
        confusion=tuple(Confusion(one, Counter(named[truth == one].tolist())) for one in kept),
    )
    return figures, [partition, grouping.as_published(truth, kept)]


def _cells(
    partition: Partition, is_hit: NDArray[np.bool_], probabilities: NDArray[np.float64]
) -> tuple[Cell, ...]:
    with np.errstate(divide="ignore"):
        log_odds = np.log(probabilities) - np.log1p(-probabilities)
    log_odds = log_odds.clip(-records.LOG_ODDS_MAX, records.LOG_ODDS_MAX)
    return tuple(
        Cell(
            int(rows.sum()),
            _rounded(is_hit[rows].mean(), len(str(rows.sum()))),
            _rounded(probabilities[rows].mean(), 4),
            _rounded(log_odds[rows].mean(), 2),
            _rounded(log_odds[rows].std(), 2),
        )
        for rows in grouping.members(partition)
    )


def _of_quantity(
    truth: NDArray[Any], predicted: NDArray[np.float64], spec: Spec, people: People
) -> tuple[Figures, list[Partition]]:
    digits = _digits(spec)
    errors = predicted - truth
    by_prediction = grouping.by_value(predicted, _PARTS // 2, people=people)
    by_error = grouping.by_value(errors, _PARTS, people=people)

    def mean(values: NDArray[Any]) -> float:
        return _rounded(values.mean(), digits)

    found = Errors(
        mae=mean(np.abs(errors)),
        rmse=_rounded(np.sqrt(np.square(errors).mean()), digits),
        mean=mean(truth),
        deviation=_rounded(truth.std(), digits),
        bands=tuple(
            Band(int(rows.sum()), mean(predicted[rows]), mean(truth[rows]))
            for rows in grouping.members(by_prediction)
        ),
        residuals=tuple(
            Residual(int(rows.sum()), mean(errors[rows])) for rows in grouping.members(by_error)
        ),
    )
    return Figures(errors=found), [by_prediction, by_error]


def _subgroups(
    names: Sequence[str],
    spec: Spec,
    examples: Examples,
    predicted: NDArray[np.float64],
    published: Sequence[Partition],
) -> Iterator[Subgroups]:
    for key in dict.fromkeys(map(name_key, names)):
        column = examples.table.features.get(key)
        if not isinstance(column, Scalars):
            continue  # the swarm's spec has left it out
        levels, partition = levels_of(column, spec, examples.held_out)
        kept = grouping.publishable(partition, published, records.LEVELS_MAX, examples.tested)
        published = [*published, grouping.as_published(partition, kept)]
        truth = examples.truth
        by_class = _divisible(partition, kept, examples) if len(spec.classes) == 2 else []
        groups = []
        for at in kept:
            rows = partition == at
            group = _subgroup(levels[at], truth[rows], predicted[rows], spec)
            if at in by_class:
                group = _with_classes(group, truth[rows], predicted[rows, 1])
            groups.append(group)
        yield Subgroups(column=column.name[:NAME_LENGTH_MAX], groups=tuple(groups))


def _divisible(partition: Partition, kept: Sequence[int], examples: Examples) -> list[int]:
    """The subgroups in which both classes have enough people, and leave enough or none outside."""
    truth, people = examples.truth, examples.tested
    found = [
        at for at in kept if scores.rankable(truth[partition == at], people.take(partition == at))
    ]
    found.sort(key=lambda at: -np.count_nonzero(partition == at))
    while found:
        is_outside = ~np.isin(partition, found)
        outside = people.take(is_outside).counts(truth[is_outside])
        if not ((outside > 0) & (outside < CELL_ROWS)).any():
            break
        found.pop()
    return found


def _with_classes(
    group: Subgroup, truth: NDArray[Any], probabilities: NDArray[np.float64]
) -> Subgroup:
    is_right = (probabilities > 0.5) == truth
    recalls = tuple(_rounded(is_right[truth == one].mean(), 3) for one in (0, 1))
    auc = _rounded(scores.auc(truth == 1, probabilities), 3)
    return group.model_copy(update={"auc": auc, "recalls": recalls})


def _subgroup(
    level: str, truth: NDArray[Any], predicted: NDArray[np.float64], spec: Spec
) -> Subgroup:
    if not spec.classes:
        means = {"score": np.abs(predicted - truth), "true": truth, "predicted": predicted}
    else:
        means = {"score": predicted.argmax(axis=1) == truth}
    if len(spec.classes) == 2:
        means |= {"true": truth, "predicted": predicted[:, 1]}
    figures = {name: _rounded(values.mean(), _digits(spec)) for name, values in means.items()}
    return Subgroup(level=level[:NAME_LENGTH_MAX], rows=len(truth), **figures)


def _digits(spec: Spec) -> int:
    """The decimals of a mean of the label."""
    if isinstance(spec.label, NumberLabel):
        return 3 - math.floor(math.log10(spec.label.deviation))
    return 3


def _rounded(value: Any, digits: int) -> float:
    return round(float(np.clip(np.nan_to_num(value), -NUMBER_MAX, NUMBER_MAX)), digits) + 0.0
