"""The statistics of a private site: one histogram per column, with Gaussian noise, released once.

The bins come from the pinned spec, so they say nothing about the rows. A row counts once in each
column, which bounds its effect on all counts by the root of the number of columns. Rows, means and
quantiles are computed from the noised counts, which costs nothing more.

The release is stored beside the budget's ledger. Every later start, in any swarm or state
directory, publishes the same figures.
"""

from __future__ import annotations

import logging
import math
from pathlib import Path
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.privacy.budget import Rows
from p2pfl.core.privacy.privacy import sigma_for
from p2pfl.errors import LearnerError, WireError
from p2pfl.learning.private.private import Mechanism, Sum
from p2pfl.products.tables.analytics.findings import Noised
from p2pfl.products.tables.columns.table import Column
from p2pfl.products.tables.kinds.category import CategorySummary
from p2pfl.products.tables.kinds.number import NumberSummary
from p2pfl.products.tables.kinds.protocol import ColumnSpec
from p2pfl.products.tables.model.site import Examples
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.storage.budget_file import BudgetFile
from p2pfl.support.atomic_write import write_private
from p2pfl.support.files import read_bounded
from p2pfl.support.records import Record

log = logging.getLogger(__name__)

EPSILON_SHARE = 1 / 3
"""Of the node's epsilon. Gaussian releases add up in squares, so that costs about 1 step in 7."""


class _Stored(Record):
    """A release, and the id of the ledger that paid for it."""

    version: Literal[1] = 1
    ledger: str
    noised: Noised


def release_once(
    budget: BudgetFile, mechanism: Mechanism, spec: Spec, examples: Examples
) -> Noised | None:
    """The statistics that this budget has paid for, or pays for now; None if it cannot.

    No step may be taken meanwhile.
    """
    path = budget.report.with_suffix(".statistics")
    if (stored := _load(path)) is not None and stored.ledger == budget.id:
        return stored.noised
    config = mechanism.budget.config
    assert config.epsilon is not None
    epsilon = EPSILON_SHARE * config.epsilon
    release = 1.0, sigma_for(epsilon, config.delta, 1)
    if any(release in cohort.spent for cohort in mechanism.budget.ledger.cohorts):
        log.warning("no statistics are published: they are paid for once, and %s is lost", path)
        return None
    try:
        noised = noised_summary(mechanism, spec, examples, epsilon)
    except LearnerError as error:
        log.warning("no statistics are published: %s", error)
        return None
    try:
        write_private(path, _Stored(ledger=budget.id, noised=noised).pack())
    except OSError as error:
        log.warning("%s is not saved, so later starts have no statistics: %s", path, error.strerror)
    return noised


def noised_summary(mechanism: Mechanism, spec: Spec, examples: Examples, epsilon: float) -> Noised:
    """Charge the budget of the training rows, and summarize them.

    Raises:
        LearnerError: the budget does not pay for it.
    """
    specs = [spec.label.as_column(), *spec.columns]
    sensitivity = math.sqrt(len(specs))
    counts = mechanism.release(
        lambda records: all_counts(spec, examples, examples.train[records]),
        sensitivity=sensitivity,
        epsilon=epsilon,
    )
    histograms = np.split(counts, np.cumsum([one.bins for one in specs])[:-1])
    # every histogram estimates the rows, with a variance that grows with its bins
    totals = [histogram.sum() for histogram in histograms]
    rows = max(round(np.average(totals, weights=[1 / len(one) for one in histograms])), 1)
    # a label is never missing, and has no other classes
    histograms[0][-2 if spec.classes else -1 :] = -np.inf
    label, *columns = (
        one.summary_of(_whole_counts(histogram, rows))
        for one, histogram in zip(specs, histograms, strict=True)
    )
    assert isinstance(label, NumberSummary | CategorySummary)
    return Noised(
        epsilon=epsilon,
        noise=sensitivity * sigma_for(epsilon, mechanism.budget.config.delta, 1),
        summary=Summary(rows=rows, label=label, columns=tuple(columns), negative=spec.negative),
    )


def all_counts(spec: Spec, examples: Examples, rows: Rows) -> Sum:
    """The exact histograms of the label and all columns, one after the other."""
    table = examples.table
    histograms = [_counts(spec.label.as_column(), table.label, rows)]
    histograms += [
        _counts(one, table.features.get(key), rows) for key, one in spec.features.items()
    ]
    return np.concatenate(histograms).astype(np.float64)


def _load(path: Path) -> _Stored | None:
    try:
        return _Stored.unpack(read_bounded(path))
    except OSError, WireError:
        return None


def _counts(spec: ColumnSpec, column: Column | None, rows: Rows) -> NDArray[np.intp]:
    bins = spec.binned(spec.empty(len(rows)) if column is None else column.take(rows))
    return np.bincount(bins, minlength=spec.bins)


def _whole_counts(noised: Sum, total: int) -> list[int]:
    """The nearest counts that are not negative and have this total.

    The projection onto a simplex: Held, Wolfe and Crowder, Mathematical Programming 6, 1974.
    """
    descending = -np.sort(-noised)
    shift = np.max((descending.cumsum() - total) / np.arange(1, len(noised) + 1))
    ends = np.rint(np.maximum(noised - shift, 0).cumsum()).astype(int)
    return list(map(int, np.diff(ends, prepend=0)))
