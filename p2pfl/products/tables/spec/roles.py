"""Decides for the swarm whether a column is learnt from, where sites have guessed differently.

A site guesses from its own rows whether a column names them. With few rows, a code that other sites
see often looks like an identifier. So the guess of one site never takes a column from the others,
and a site revises its guess once their summaries show that they have the same values. Without that
evidence its values stay out of the model, whatever the others do.
"""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from p2pfl.products.tables.columns.spellings import LevelIndex
from p2pfl.products.tables.columns.table import Categories, Column, Numbers, name_key
from p2pfl.products.tables.kinds.category import CategorySummary
from p2pfl.products.tables.kinds.number import NumberSummary
from p2pfl.products.tables.spec.reasons import GUESSES
from p2pfl.products.tables.spec.sketch import are_alike, sketch_of
from p2pfl.products.tables.spec.summary import Summary


def used_columns(sites: Collection[Summary]) -> set[str]:
    """The keys of the columns that the swarm learns from.

    A column is left out if the sites that vote against it have more rows than those that use it.
    A guess is a vote only together with that of another site.
    """
    votes: dict[str, int] = {}
    for site in sites:
        for key in site.features:
            votes[key] = votes.get(key, 0) + site.rows
    guessed: dict[str, list[int]] = {}
    for site in sites:
        reasons = {name_key(name): reason for name, reason in site.left_out_reasons.items()}
        for key in reasons.keys() & votes.keys():
            if reasons[key] in GUESSES:
                guessed.setdefault(key, []).append(site.rows)
            else:
                votes[key] -= site.rows
    for key, rows in guessed.items():
        if len(rows) > 1:
            votes[key] -= sum(rows)
    return {key for key, rows in votes.items() if rows >= 0}


def has_same_values(column: Column, other: Summary) -> bool:
    """Whether another site learns from a column of this name that has much the same values."""
    key = name_key(column.name)
    theirs = other.features.get(key)
    if isinstance(column, Categories) and isinstance(theirs, CategorySummary):
        is_listed = LevelIndex(list(theirs.levels)).places(column.levels) < len(theirs.levels)
        if 2 * column.counts[is_listed].sum() > column.counts.sum():
            return True
        return are_alike(sketch_of(column), other.sketches.get(key))
    if isinstance(column, Numbers) and isinstance(theirs, NumberSummary) and theirs.groups:
        values = column.values[~column.is_missing]
        is_within = (theirs.groups[0].mean <= values) & (values <= theirs.groups[-1].mean)
        return bool(2 * np.count_nonzero(is_within) > len(values))
    return False
