"""Decides which rows are held out together, once for a run, and says where that fails.

A score is true only if no held-out row has a twin among the training rows: another visit of its
patient, or a copy of itself. A run keeps its decision, since its model has learnt the rows of the
other side. With privacy the decision does not depend on the rows, or one of them could move others.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.media.layout import GROUPS_MIN, LARGEST_SHARE
from p2pfl.products.tables.cells.editions import EDITION, Rule, has_rule
from p2pfl.products.tables.columns.table import (
    HELD_OUT,
    UNASSIGNED,
    Groups,
    Table,
    name_key,
    text_hash,
)
from p2pfl.products.tables.model import holdout
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.support import shell
from p2pfl.support.readers.grid import quoted
from p2pfl.support.records import Record

_CHANCE_TWINS_MAX = 0.25
"""Of a row. With more, equal rows are different cases, as in a table of three flags."""
_PATTERNS_MIN = 10_000
"""The same for privacy: different rows that the spec can tell apart."""
_SAMPLE_ROWS = 50_000
_COPIES_SHARE = 0.05
"""Fewer copies hardly move a score, and get no warning."""

DOUBT = (
    "rows that were trained on have gone and unknown ones have come; if these are the same cases "
    "in another form, the held-out score is too high; only a new --state-dir at every site "
    "gives a true one"
)


class Split(Record):
    """How a run holds out rows; it is stored in the state directory, and never published.

    Attributes:
        edition: of the rules with which the run began.
        group: the column whose rows stay together.
        joins_equal_rows: rows with equal features stay together; else each is drawn by itself.
        is_private: it was decided without a look at the rows.
        columns: a hash of the names and kinds of the features, by which rows are drawn; 0 if
            they are not known.
        layout: of a folder; its level of patients stays, however the folder grows.
    """

    version: Literal[1] = 1
    edition: int = EDITION
    group: str | None = None
    joins_equal_rows: bool = False
    is_private: bool = False
    columns: int = 0
    layout: str = ""

    def groups(self, table: Table) -> Groups | None:
        """Those of the table that stay together."""
        key = name_key(self.group or "")
        return next((one for one in table.groups if name_key(one.name) == key), None)

    def units(self, table: Table, hashes: holdout.Hashes) -> holdout.Hashes:
        """(rows,) a hash that is equal for rows that stay together, from `holdout.row_hashes`."""
        if self.joins_equal_rows:
            hashes = holdout.pattern_hashes(table)
        groups = self.groups(table)
        # a row without a group keeps its own hash
        return hashes if groups is None else np.where(groups.bits == 0, hashes, groups.bits)

    def is_held_out(
        self, table: Table, hashes: holdout.Hashes, share: float | None
    ) -> NDArray[np.bool_]:
        """(rows,) whether each is drawn for the hold-out, whatever side it has had before.

        Args:
            hashes: its `holdout.row_hashes`.
            share: None takes the usual one.
        """
        units = table.rows
        if (groups := self.groups(table)) is not None:
            units -= int(groups.sizes.sum()) - len(groups.sizes)
        if share is None:
            share = holdout.SHARE if self.is_private else holdout.usual_share(table.rows, units)
        drawn = holdout.is_held_out(self.units(table, hashes), share)
        if share == 0 or (sides := self.sides(table)) is None:
            return drawn
        return np.where(sides == UNASSIGNED, drawn, sides == HELD_OUT)

    def sides(self, table: Table) -> NDArray[np.int8] | None:
        """Those of the table, if they decide; a folder `train` by itself says nothing."""
        if table.sides is None:
            return None
        is_split = table.sides.any() if self.is_private else HELD_OUT in table.sides
        return table.sides if is_split else None


def choose_split(
    table: Table, group: str | None, earlier: Split | None, private_spec: Spec | None
) -> Split:
    """Decide for a new run, or take over the decision of a resumed one.

    Args:
        group: what `--group` says; empty for no groups.
        earlier: that of the last start.
        private_spec: the pinned spec, if the site is private.
    """
    is_private = private_spec is not None
    if earlier is not None and (
        earlier.is_private or not is_private or not has_rule(earlier.edition, Rule.GROUPED_HOLDOUT)
    ):
        split = earlier.model_copy(update={"is_private": is_private})
    elif private_spec is not None:
        patterns = math.prod(column.patterns for column in private_spec.columns)
        split = Split(joins_equal_rows=patterns >= _PATTERNS_MIN)
    else:
        usable = (one.name for one in table.groups if _is_usable(one, table))
        split = Split(group=next(usable, None), joins_equal_rows=_are_copies(table))
    if group is not None:
        split = split.model_copy(update={"group": group or None})
    elif is_private:
        split = split.model_copy(update={"group": None})
    facts = {"is_private": is_private, "columns": _columns_hash(table), "layout": table.layout}
    return split.model_copy(update=facts)


def note(split: Split, table: Table, *, is_given: bool) -> str:
    """A sentence on the groups that stay together; empty if there are none."""
    if (sides := split.sides(table)) is not None:
        return (
            f"the folders for validation and test are held out: {np.sum(sides == HELD_OUT):,} rows"
        )
    groups = split.groups(table)
    if groups is None:
        return ""
    hint = "" if is_given else '; --group names another column, --group "" none'
    if split.is_private:
        hint = "; epsilon still protects single rows, not groups"
    return f"rows are held out by {quoted(groups.name)}, in {len(groups.sizes):,} groups{hint}"


def leaks(split: Split, table: Table, *, is_given: bool, is_resumed: bool) -> Iterator[str]:
    """Warnings of rows that belong together and lie on both sides.

    Args:
        is_given: the user has said what belongs together.
        is_resumed: the run has trained with this split.
    """
    if (sides := split.sides(table)) is not None:
        yield from _groups_on_both_sides(table, sides == HELD_OUT)
        return
    if split.groups(table) is not None:
        return
    if table.groups and not is_given:
        name = table.groups[0].name
        fix = f"give --group {shell.quote(name)}"
        if is_resumed:
            fix = f"this run keeps its split; for a true score {fix} and a new --state-dir"
        yield (
            f"rows with the same {quoted(name)} lie on both sides of the hold-out, so the score "
            f"may be too high; {fix}"
        )
    elif not split.joins_equal_rows and _has_many_copies(table) and _are_copies(table):
        yield (
            "equal rows lie on both sides of the hold-out, so the score may be too high; remove "
            "the copies"
        )
    elif not is_given and _lists_images(table):
        again = " and a new --state-dir" if is_resumed else ""
        yield (
            "images are held out one by one, so the score may be too high if several show one "
            f'patient or object; give --group COLUMN{again}, or --group "" if none do'
        )


def change(earlier: Split, split: Split, table: Table) -> str:
    """A warning if a run without a history of its rows holds out other ones; else empty."""
    if name_key(earlier.group or "") != name_key(split.group or ""):
        cause = "the groups have changed"
    elif earlier.layout and not split.layout.startswith(earlier.layout):
        cause = "the --layout of its folders has changed"
    elif split.group is not None:
        cause = "" if split.groups(table) else f"the column {quoted(split.group)} is gone"
    elif earlier.columns not in (0, split.columns):
        cause = "the columns have changed"
    else:
        cause = ""
    return cause and (
        f"{cause}, so rows that the model has trained on are now in the hold-out, and its score "
        "may be too high; a run in a new --state-dir has a true one"
    )


def too_late(is_held_out: NDArray[np.bool_], is_drawn: NDArray[np.bool_]) -> str:
    """The warning for a resumed run that is asked to hold out rows that it has learnt."""
    return (
        f"{is_held_out.sum():,} rows are held out instead of {is_drawn.sum():,}, since the model "
        "has trained on the others; to hold those out too, give every site a new --state-dir"
    )


def _groups_on_both_sides(table: Table, is_held_out: NDArray[np.bool_]) -> Iterator[str]:
    for groups in table.groups[:1]:
        both = np.intersect1d(groups.bits[is_held_out], groups.bits[~is_held_out])
        if count := np.count_nonzero(both):
            yield (
                f"{count:,} of {len(groups.sizes):,} values of {quoted(groups.name)} lie both in "
                "the folder for training and in a held-out one, so the score may be too high; "
                "keep each on one side"
            )


def _is_usable(groups: Groups, table: Table) -> bool:
    """A feature is not: the spec or the user wants it learnt, and its values are published."""
    is_even = groups.sizes.max() <= LARGEST_SHARE * table.rows
    is_feature = name_key(groups.name) in table.features
    return bool(is_even and len(groups.sizes) >= GROUPS_MIN and not is_feature)


def _lists_images(table: Table) -> bool:
    """Whether a table names its images; the layout of a folder says which belong together."""
    return table.sides is None and any(one.kind == "image" for one in table.features.values())


def _has_many_copies(table: Table) -> bool:
    return len(np.unique(holdout.pattern_hashes(table))) < (1 - _COPIES_SHARE) * table.rows


def _are_copies(table: Table) -> bool:
    """Whether rows would hardly be equal by chance, if the columns were independent."""
    _, firsts, sizes = np.unique(
        holdout.pattern_hashes(table), return_index=True, return_counts=True
    )
    if sizes.max() > max(LARGEST_SHARE * table.rows, GROUPS_MIN):
        return False
    twins = float(len(firsts))
    sample = firsts[:_SAMPLE_ROWS]
    for column in table.features.values():
        counts = np.unique(column.take(sample).bits(), return_counts=True)[1]
        twins *= float(np.square(counts / len(sample)).sum())
        if twins < _CHANCE_TWINS_MAX:
            return True
    return False


def _columns_hash(table: Table) -> int:
    return text_hash(repr(sorted((key, column.kind) for key, column in table.features.items())))
