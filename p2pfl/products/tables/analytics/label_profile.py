"""Finds labels that are inverted or swapped at one site, by how the columns go with them.

A model's score does not show that: once it has trained at such a site, it has learnt to recognise
the site. Correlations need no model, so they also work for sites that start together.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.tables.analytics.findings import (
    PROFILE_CLASSES_MAX,
    PROFILE_TERMS_MAX,
    Correlations,
    Profile,
)
from p2pfl.products.tables.columns.people import People
from p2pfl.products.tables.columns.table import Categories, Scalars, Table, level_key
from p2pfl.products.tables.model.site import Examples
from p2pfl.support.records import CELL_ROWS

_ROWS_MAX = 20_000
_LEVELS_MAX = 8
_NAME_MAX = 100
_ALIKE = 0.6
"""The cosine of two lists of correlations from which on they say the same."""
_SIGNIFICANT = 3.0
"""A correlation times the root of its rows; chance exceeds it in 3 of 1,000 cases."""
_BEND = 2.0
"""A shift by one deviation changes the correlation of x with its square, or its size, by less."""


class Opposition(NamedTuple):
    """A class of one site that looks like another class of a second site.

    Attributes:
        ours, theirs: the two classes; empty for a quantity that runs the other way.
        term: the column that shows it most clearly.
        here, there: its correlation with `ours` at both sites.
    """

    ours: str
    theirs: str
    term: str
    here: float
    there: float


class SiteLabel(NamedTuple):
    """What one site has published of its label.

    Attributes:
        classes: the rows of each, by its name; empty for a quantity.
    """

    profile: Profile
    rows: int
    classes: Mapping[str, int]

    def contrast(self, first: str, second: str) -> Correlations:
        """By how many deviations the mean of each term is higher in one class than in another.

        A correlation sets a class against all others, so a further class can turn its sign. This
        keeps its own: with the share p, a class lies r sqrt((1 - p) / p) from the mean of all.
        """
        counts = {level_key(name)[:_NAME_MAX]: rows for name, rows in self.classes.items()}
        found: Correlations = {}
        for name, sign in ((first, 1), (second, -1)):
            rows = max(counts.get(name, 0), 1)
            factor = sign * math.sqrt(max(self.rows - rows, 1) / rows)
            for term, correlation in self.profile[name].items():
                found[term] = found.get(term, 0.0) + factor * correlation
        return found


def label_profile(examples: Examples, classes: Sequence[str]) -> Profile:
    """The strongest correlations of the columns with each frequent class, or with the quantity."""
    rows = examples.train[np.argsort(examples.hashes[examples.train])[:_ROWS_MAX]]
    targets = examples.targets[rows]
    outcomes = {"": targets.astype(float)}
    if classes:
        counts = np.bincount(targets.astype(np.intp))
        frequent = np.argsort(-counts, stable=True)[:PROFILE_CLASSES_MAX].tolist()
        outcomes = {level_key(classes[at])[:_NAME_MAX]: 1.0 * (targets == at) for at in frequent}
    found: Profile = {name: {} for name in outcomes}
    people = examples.table.people.take(rows)
    for term, values in _terms(examples.table, rows):
        is_known = ~np.isnan(values)
        known = people.take(is_known)
        for name, outcome in outcomes.items():
            if correlation := _correlation(values[is_known], outcome[is_known], known):
                found[name][term[:_NAME_MAX]] = correlation
    return {name: _strongest(terms) for name, terms in found.items() if terms}


def opposition(ours: SiteLabel, theirs: SiteLabel) -> Opposition | None:
    """The evidence that two sites mean different things by one label; None if there is none."""
    for name, here in ours.profile.items():
        there = theirs.profile.get(name, {})
        cosine = _cosine(here, there)
        if cosine >= 0:
            continue
        common = ours.profile.keys() & theirs.profile.keys()
        likeness, twin = max((_cosine(here, theirs.profile[other]), other) for other in common)
        if (likeness if name else -cosine) < _ALIKE:
            continue
        if name and not _have_changed_places(name, twin, ours, theirs):
            continue
        significance, term = max(
            (min(abs(here[key]) * ours.rows**0.5, abs(there[key]) * theirs.rows**0.5), key)
            for key in here.keys() & there.keys()
            if here[key] * there[key] < 0
        )
        if significance >= _SIGNIFICANT:
            return Opposition(name, twin, term, here[term], there[term])
    return None


def is_beyond_a_shift(ours: SiteLabel, theirs: SiteLabel, shifts: Mapping[str, float]) -> bool:
    """Whether some term opposes more than different cases at two sites could make it.

    If a risk is high for the young and for the old, it falls with age at one site and rises at
    another, and both are right.

    Args:
        shifts: by term, how many deviations lie between the means of the sites.
    """
    for name, here in ours.profile.items():
        there = theirs.profile.get(name, {})
        for term in here.keys() & there.keys():
            least = min(abs(here[term]) * ours.rows**0.5, abs(there[term]) * theirs.rows**0.5)
            is_opposed = here[term] * there[term] < 0 and least >= _SIGNIFICANT
            if is_opposed and abs(here[term] - there[term]) > _BEND * shifts.get(term, 0.0):
                return True
    return False


def _have_changed_places(first: str, second: str, ours: SiteLabel, theirs: SiteLabel) -> bool:
    """Whether two classes differ from each other in opposite ways at two sites."""
    return _cosine(ours.contrast(first, second), theirs.contrast(first, second)) < 0


def _terms(table: Table, rows: NDArray[np.intp]) -> Iterator[tuple[str, NDArray[np.float64]]]:
    """Each column as numbers; a category as one indicator for each frequent level."""
    for key, whole in table.features.items():
        if not isinstance(whole, Scalars) or (isinstance(whole, Categories) and whole.is_personal):
            continue
        column = whole.take(rows)
        if not isinstance(column, Categories):
            yield key, column.values
            continue
        for at in np.argsort(-column.counts, kind="stable")[:_LEVELS_MAX]:
            yield f"{key}={level_key(column.levels[at])}", 1.0 * (column.codes == at)


def _correlation(x: NDArray[np.float64], y: NDArray[np.float64], people: People) -> float:
    """Pearson's, to two digits; 0 unless `CELL_ROWS` people lie on each side of both means.

    Others judge it by the number of rows. So where rows repeat people, it is also 0 unless it is
    significant by the sums of each person (a cluster-robust test).
    """
    if len(x) < 2 * CELL_ROWS:
        return 0.0
    x = x - x.mean()
    y = y - y.mean()
    if not all(map(people.are_enough, (x > 0, x < 0, y > 0, y < 0))):
        return 0.0
    x /= np.abs(x).max()
    y /= np.abs(y).max()
    if any(abs(x @ y) < _SIGNIFICANT * np.linalg.norm(sums) for sums in people.sums(x * y)):
        return 0.0
    return round(float(x @ y) / math.sqrt((x @ x) * (y @ y)), 2)


def _strongest(terms: Correlations) -> Correlations:
    return dict(heapq.nlargest(PROFILE_TERMS_MAX, terms.items(), key=lambda term: abs(term[1])))


def _cosine(first: Correlations, second: Correlations) -> float:
    shared = sorted(first.keys() & second.keys())
    x = np.array([first[key] for key in shared])
    y = np.array([second[key] for key in shared])
    lengths = math.sqrt((x @ x) * (y @ y))
    return float(x @ y) / lengths if lengths else 0.0
