"""Remembers which rows a site has trained on, so that none of them is ever held out.

Rows are drawn by their hash (`holdout.py`), which a larger share, a converted unit or a further
column would change. So a row keeps the side that it has had. An edited row is recognised by its
place in the file, or by the columns that have stayed as they were.

A trained row may also vanish without being recognised, while unknown rows arrive. Whether they are
the same cannot be known. Such rows are drawn as usual, and counted as unsure.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.tables.columns.people import People
from p2pfl.products.tables.columns.table import Table
from p2pfl.products.tables.model import holdout
from p2pfl.products.tables.model.split import Split
from p2pfl.report.figures import UNSURE_SHARE_MAX

type Mask = NDArray[np.bool_]
type Entries = NDArray[Any]

ENTRY = np.dtype(
    [
        ("hash", "<u8"),  # see `holdout.row_hashes`
        ("unit", "<u8"),  # the same for rows that stay on one side
        ("parts", "<u4", (holdout.PARTS,)),  # see `holdout.partial_hashes`
        ("scored_as", "<u8"),  # its hash with the label, if published figures cover it; else 0
        ("is_trained", "?"),
        ("is_unsure", "?"),  # it may be a trained row that was not recognised
    ]
)


_UNKNOWN = -1
_OVER_CHANCE = 10
_ORDER_CHANGES_MIN = 32
"""A sequence of values that changes so often is not met twice by chance."""


@dataclass(frozen=True, eq=False)
class RowHistory:
    """All rows that a site has had.

    Attributes:
        entries: of the type `ENTRY`: the rows of the present table in order, then those that left.
        retired: hashes and units that trained rows had before they were edited.
        share: the `--holdout` with which the present rows were drawn.
        is_partial: the site had trained before it kept a history, as with release 0.4.
        untraced: how many rows it had trained on by then, of which nothing is known.
        is_scored: for each present row, whether it is held out and figures may cover it.
    """

    entries: Entries = field(default_factory=lambda: np.empty(0, ENTRY))
    retired: holdout.Hashes = field(default_factory=lambda: np.empty(0, np.uint64))
    share: float | None = None
    is_partial: bool = False
    untraced: int = 0
    is_scored: Mask = field(default_factory=lambda: np.empty(0, bool))

    @property
    def has_rows(self) -> bool:
        """Whether it has seen a table."""
        return len(self.entries) > 0

    @property
    def is_held_out(self) -> Mask:
        """For each present row, whether it is kept out of training."""
        return np.asarray(~self._present["is_trained"])

    @property
    def unsure_share(self) -> float:
        """The share of the scored rows that may be edited versions of trained ones."""
        unsure = int(np.count_nonzero(self._present["is_unsure"] & self.is_scored))
        if not unsure:
            return 0.0
        lost = self._lost(self._present, self.entries[len(self.is_scored) :])
        scored = int(np.count_nonzero(self.is_scored))
        return min(unsure, math.ceil(lost * scored / len(self.is_scored))) / scored

    @property
    def is_doubtful(self) -> bool:
        """Whether the unsure rows are enough to move a score."""
        return self.unsure_share > UNSURE_SHARE_MAX

    @property
    def _present(self) -> Entries:
        return self.entries[: len(self.is_scored)]

    def was_trained(self, table: Table) -> Mask:
        """For each row of any table, whether it is recognised as one that was trained on."""
        rows = np.zeros(table.rows, ENTRY)
        rows["hash"] = holdout.row_hashes(table)
        rows["parts"] = holdout.partial_hashes(table)
        sources = self._sources(rows, is_private=False)
        is_trained = _is_among(rows["hash"], self.retired)
        is_known = sources != _UNKNOWN
        is_trained[is_known] |= self.entries["is_trained"][sources[is_known]]
        return is_trained

    def updated(
        self, table: Table, hashes: holdout.Hashes, split: Split, share: float | None
    ) -> RowHistory:
        """The history once the site trains on this table.

        With privacy a row's side depends on that row alone, so only equal rows are recognised.

        Args:
            hashes: its `holdout.row_hashes`.
            share: the `--holdout`; None takes the usual one.
        """
        has_folders = split.sides(table) is not None
        rows = np.zeros(table.rows, ENTRY)
        rows["hash"] = hashes
        rows["unit"] = hashes if has_folders or split.is_private else split.units(table, hashes)
        if not split.is_private:
            rows["parts"] = holdout.partial_hashes(table)
        rows["is_trained"] = ~split.is_held_out(table, hashes, share)
        gone, retired = self.entries, self.retired
        if self.has_rows:
            is_lowered = share is not None and share < (self.share or holdout.SHARE)
            may_release = has_folders or (is_lowered and share != self.share)
            sources = self._sources(rows, is_private=split.is_private)
            self._inherit(rows, sources, may_release=may_release)
            is_found = np.zeros(len(self.entries), bool)
            is_found[sources[sources != _UNKNOWN]] = True
            gone = self.entries[~is_found]
            gone["is_unsure"] = True  # while it is away, it may be trained on in another form
            if not self._lost(rows, gone):
                rows["is_unsure"] = False
            before = _keys(self.entries[is_found])
            retired = np.union1d(retired, before[~_is_among(before, _keys(rows))])
        entries = np.concatenate([rows, gone])
        labelled = holdout.with_labels(table, hashes)
        people = _people(entries, table.people, split)
        is_scored = _scored(entries, labelled, people, is_first=not self.has_rows)
        return replace(self, entries=entries, retired=retired, share=share, is_scored=is_scored)

    def doubted(self) -> RowHistory:
        """The same, if the present rows are not those by which the site has drawn before."""
        entries = self.entries.copy()
        entries["is_unsure"] = True
        return replace(self, entries=entries, untraced=len(entries))

    def _lost(self, present: Entries, gone: Entries) -> int:
        """The trained rows that are nowhere to be found, nor is any other row of their unit."""
        is_lost = gone["is_trained"] & ~_is_among(gone["unit"], present["unit"])
        return int(np.count_nonzero(is_lost)) + self.untraced

    def _inherit(self, rows: Entries, sources: NDArray[np.intp], *, may_release: bool) -> None:
        """Give the rows, which were drawn anew, the sides that they or their units have had.

        Args:
            may_release: a row that was held out is trained on if it is drawn so.
        """
        is_known = sources != _UNKNOWN
        known = self.entries[sources[is_known]]
        units = rows["unit"][is_known]
        if not may_release:
            rows["is_trained"] &= ~_is_among(rows["unit"], units[~known["is_trained"]])
        trained = np.r_[self.retired, _keys(self.entries)]
        is_trained = _is_among(rows["hash"], trained) | _is_among(rows["unit"], trained)
        is_trained[is_known] |= known["is_trained"]
        rows["is_trained"] |= _is_among(rows["unit"], rows["unit"][is_trained])
        rows["scored_as"][is_known] = known["scored_as"]
        rows["is_unsure"] = ~_is_among(rows["unit"], units[~known["is_unsure"]])

    def _sources(self, rows: Entries, *, is_private: bool) -> NDArray[np.intp]:
        """For each row, the place of the entry that it is or was edited from, or `_UNKNOWN`."""
        sources = _matches(self.entries["hash"], rows["hash"])
        is_free = np.ones(len(self.entries), bool)
        is_free[sources[sources != _UNKNOWN]] = False
        is_new = sources == _UNKNOWN
        if is_private or not (is_free.any() and is_new.any()):
            return sources
        if self._has_same_order(rows):
            count = len(self.is_scored)
            sources[sources < count] = _UNKNOWN
            sources[:count] = np.arange(count)
            return sources
        parts = self.entries["parts"].T
        for chance, part in sorted((_chance_of_match(one), at) for at, one in enumerate(parts)):
            found = _matches(parts[part], rows["parts"][:, part])
            is_match = is_new & (found != _UNKNOWN) & is_free[found]
            # Columns with few values also match rows that have nothing to do with each other.
            if is_match.sum() >= _OVER_CHANCE * chance * is_new.sum() * is_free.mean():
                sources[is_match] = found[is_match]
                is_new[is_match] = is_free[found[is_match]] = False
        return sources

    def _has_same_order(self, rows: Entries) -> bool:
        """Whether the rows begin with the present ones, as shown by columns that are unchanged."""
        present = self._present["parts"]
        if len(rows) < len(present):
            return False
        for old, new in zip(present.T, rows["parts"][: len(present)].T, strict=True):
            # A column by which the file is sorted says nothing of the order of its equal rows.
            least = max(_ORDER_CHANGES_MIN, 2 * len(np.unique(old)))
            if np.array_equal(old, new) and np.count_nonzero(old[1:] != old[:-1]) >= least:
                return True
        return False


def _keys(entries: Entries) -> holdout.Hashes:
    """The hashes and the units of those that were trained on."""
    is_trained = entries["is_trained"]
    return np.concatenate([entries["hash"][is_trained], entries["unit"][is_trained]])


def _is_among(values: holdout.Hashes, others: holdout.Hashes) -> Mask:
    """As `numpy.isin`, which takes several times as long for hashes."""
    if not len(others):
        return np.zeros(len(values), bool)
    ordered = np.sort(others)
    return np.asarray(ordered[np.searchsorted(ordered, values) % len(ordered)] == values)


def _matches(old: NDArray[Any], new: NDArray[Any]) -> NDArray[np.intp]:
    """For each new value, its place among the old ones if it occurs once in both."""
    values, places, counts = np.unique(old, return_index=True, return_counts=True)
    _, inverse, new_counts = np.unique(new, return_inverse=True, return_counts=True)
    at = np.searchsorted(values, new) % len(values)
    is_match = (values[at] == new) & (counts[at] == 1) & (new_counts[inverse] == 1)
    return np.where(is_match, places[at], _UNKNOWN)


def _chance_of_match(old: NDArray[Any]) -> float:
    """That an unrelated value equals one that occurs once (Good, Biometrika 40, 1953)."""
    pairs = np.count_nonzero(np.unique(old, return_counts=True)[1] == 2)
    return float(2 * pairs + 1) / len(old)


def _people(entries: Entries, present: People, split: Split) -> People:
    """Whose the entries are. A row that has gone is known by its group, or else counts with all."""
    if not present.ids:
        return present
    gone = entries["unit"][len(present.ids[0]) :]
    if split.group is None:
        gone = np.zeros_like(gone)
    return People(tuple(np.concatenate([one, gone]) for one in present.ids))


def _scored(entries: Entries, labelled: holdout.Hashes, people: People, *, is_first: bool) -> Mask:
    """Choose the held-out rows that figures may cover, and note them in the entries.

    Two sets of figures that differ in a few people would give those away. So new rows wait until
    `CELL_ROWS` people differ. If a few have gone or changed, that many others rest meanwhile.

    Args:
        labelled: for each present row, its hash with the label.
    """
    scored_as = entries["scored_as"]
    present = scored_as[: len(labelled)]
    is_held_out = ~entries["is_trained"][: len(labelled)]
    is_kept = is_held_out & (present != 0)
    if people.are_enough(np.flatnonzero(is_kept & (present != labelled))):
        present[is_kept] = labelled[is_kept]  # as for a new unit: they are still the same rows
    waiting = np.flatnonzero(is_held_out & ~is_kept)
    is_kept &= present == labelled
    lacking = np.setdiff1d(np.flatnonzero(scored_as), np.flatnonzero(is_kept), assume_unique=True)
    if is_first or people.are_enough(np.r_[waiting, lacking]):
        scored_as[:] = 0
        present[is_held_out] = labelled[is_held_out]
        return np.asarray(is_held_out)
    if len(lacking):
        kept = np.flatnonzero(is_kept)
        is_kept[people.first_enough(kept[holdout.shuffled(labelled[kept])])] = False
    return np.asarray(is_kept)
