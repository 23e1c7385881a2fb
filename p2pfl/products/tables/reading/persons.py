"""Finds out whose the rows of a table are, so that nothing of one person is published.

This does not depend on how rows are held out, or on whether a column is used: an ignored `patient`
still shows that rows repeat people. A wrong guess here publishes less, and never more.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.media import folder_names
from p2pfl.products.tables.cells import identifiers
from p2pfl.products.tables.cells.conversion import Field
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.columns.people import People
from p2pfl.products.tables.columns.table import Categories, Column, Groups, Table, name_key
from p2pfl.products.tables.reading.groups import has_repeats, read_groups
from p2pfl.support import shell
from p2pfl.support.readers.grid import quoted
from p2pfl.support.records import CELL_ROWS

_VALUES_MIN = 5
"""With fewer values, a column called `patient` or `phone` is a role or a flag."""
_PEOPLE_MIN = 2 * CELL_ROWS
"""Fewer names in a category are rather those of doctors than of those whose rows these are."""
_ALIAS_SHARE = 0.5
"""Of the rows of a category, whose level only one person has."""
_STREET = r"\b(street|st|road|rd|avenue|ave|lane|drive|rue|calle|via)\b|(stra(ss|ß)e|str|weg)\b"
_ADDRESS = re.compile(rf"\w@\w|^(?=.*\d).*({_STREET})", re.IGNORECASE)


class Persons:
    """The columns of a source that are called like what tells people apart.

    Args:
        columns: their cells.
        row_numbers: of the rows that they have.
        given: the keys of the columns whose kind the user has named.
        options: with which the source is read.
    """

    def __init__(
        self,
        columns: Iterable[Field],
        row_numbers: NDArray[np.int64],
        given: Collection[str],
        options: ReadOptions,
    ) -> None:
        self._row_numbers = row_numbers
        self._given = given
        self._options = options
        found = [column for column in columns if _tells_people(column) and self._counts(column)]
        self._repeating = [read_groups(column) for column in found if has_repeats(column.cells)]
        # a unique `id` may as well number the visits
        self._are_known = any(identifiers.names_subject(column.name) for column in found)

    def marked(self, table: Table) -> Table:
        """The table with its people, and with its personal columns marked."""
        options = self._options
        rows = np.flatnonzero(np.isin(self._row_numbers, table.row_numbers))
        groups = {one.name: one.take(rows) for one in self._repeating}
        groups |= {
            one.name: one for one in table.groups if name_key(one.name) not in table.features
        }
        table = replace(table, people=_people(groups))
        if self._are_known or options.group or options.is_private or options.is_for_score:
            return table
        features, notes = dict(table.features), list(table.notes)
        for key, column in table.features.items():
            if not (isinstance(column, Categories) and _seems_personal(column)):
                continue
            if not self._is_wanted(key, column.levels[:100]):
                features[key] = replace(column, is_personal=True)
                notes.append(
                    f"{quoted(column.name)} may hold names or addresses, so its values are not "
                    f"published; --kind {shell.quote(f'{column.name}=category')} says it does not"
                )
                if len(column.levels) >= _PEOPLE_MIN and _are_personal(column.levels):
                    bits = np.where(column.is_missing, np.uint64(0), column.bits())
                    groups[column.name] = Groups(column.name, bits)
        return replace(table, features=features, notes=tuple(notes), people=_people(groups))

    def without_aliases(self, table: Table) -> Table:
        """A marked table without the categories that have a level for each person.

        Their levels are never named, but the model would learn a weight for each, which anybody
        could look up by its hash.
        """
        # what only looks like names may be those of towns or cars, and is learnt from
        marked = [one.name for one in table.features.values() if _is_marked(one)]
        people = table.people.without(marked)
        aliases = {
            key: column.name
            for key, column in table.features.items()
            if isinstance(column, Categories)
            and key not in self._given
            and _is_alias(column, people)
        }
        if not 0 < len(aliases) < len(table.features):
            return table
        features = {key: one for key, one in table.features.items() if key not in aliases}
        left_out = {**table.left_out, **dict.fromkeys(aliases.values(), identifiers.IDENTIFIER)}
        return replace(table, features=features, left_out=left_out)

    def _counts(self, column: Field) -> bool:
        """A `name` that the user wants learnt is that of a thing, but a `patient` stays one."""
        values = column.cells.distinct(100)[0]
        is_wanted = self._is_wanted(name_key(column.name), values)
        return identifiers.names_subject(column.name) or not is_wanted

    def _is_wanted(self, key: str, levels: Iterable[str]) -> bool:
        """Whether the user has named the column's kind, or a pinned spec lists its levels."""
        return key in self._given or any(self._options.trained.has_level(key, x) for x in levels)


def stands_for_people(column: Column, people: People) -> bool:
    """Whether a column is a category that holds names, or has a level for each person."""
    return isinstance(column, Categories) and (_seems_personal(column) or _is_alias(column, people))


def _is_marked(column: Column) -> bool:
    return isinstance(column, Categories) and column.is_personal


def _is_alias(column: Categories, people: People) -> bool:
    known = ~column.is_missing
    # a person may have moved, or be spelt in two ways
    if not (people.ids and _VALUES_MIN <= len(column.levels) <= 2 * people.count(known)):
        return False
    is_single = people.take(known).counts(column.codes[known], len(column.levels)) == 1
    return bool(column.counts[is_single].sum() > _ALIAS_SHARE * known.sum())


def _tells_people(column: Field) -> bool:
    if not identifiers.names_person(column.name, has_texts=column.look != "number"):
        return False
    values = [one for one in column.cells.distinct(100)[0] if not column.missing.means_none(one)]
    # no flag is called `patient_id`, holds `P7` or `Anna Meier`; a device may have one user
    is_plain = identifiers.names_subject(column.name) and (
        len(identifiers.name_words(column.name)) > 1 or bool(folder_names.numbered(values))
    )
    return len(values) >= _VALUES_MIN or (bool(values) and is_plain) or _are_personal(values)


def _seems_personal(column: Categories) -> bool:
    """Whether a category is called like, or mostly holds, names or addresses."""
    is_varied = len(column.levels) >= _VALUES_MIN
    return is_varied and (identifiers.is_personal(column.name) or _are_personal(column.levels))


def _are_personal(values: Collection[str]) -> bool:
    names = folder_names.full_names([one for one in values if " " in one])
    return 2 * len({*names, *filter(_ADDRESS.search, values)}) > len(values)


def _people(groups: Mapping[str, Groups]) -> People:
    repeating = [one for _, one in sorted(groups.items()) if (one.sizes > 1).any()]
    return People(tuple(map(_ids, repeating)), tuple(one.name for one in repeating))


def _ids(groups: Groups) -> NDArray[np.uint64]:
    """A row without a value is a person of its own."""
    return np.where(groups.bits == 0, np.arange(len(groups.bits), dtype=np.uint64), groups.bits)
