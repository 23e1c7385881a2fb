"""Which cells mean "no value": the usual spellings, and those that `--missing` adds."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable

from p2pfl.products.tables.columns.table import level_key
from p2pfl.support.readers.numbers import parse_number

_SPREADSHEET_ERRORS = "#n/a #na #nv #div/0! #value! #wert! #ref! #name? #num! #null!"
_EVERYWHERE = frozenset(
    ["", *f"? ?? . -- --- na n/a n.a. n.a nan null <na> nat \\n {_SPREADSHEET_ERRORS}".split()]
)
_AMONG_NUMBERS = frozenset(["-", "–", "—", "none", "nil", "unknown", "missing", "k.a.", "n.d."])
"""In a category these may be levels."""


class Missing:
    """The spellings of "no value" in one column.

    Args:
        given: those that the user named for it.
        kept: usual ones that the user named as values.

    Attributes:
        blanks: all texts that mean it among numbers and dates, case-folded.
        numbers: the numbers that mean it.
    """

    def __init__(self, given: Iterable[str] = (), kept: Iterable[str] = ()) -> None:
        texts = [text.strip().casefold() for text in given]
        values = {text.strip().casefold() for text in kept} - {""}
        self._kept = set(map(level_key, values)) - {""}
        self.blanks = ((_EVERYWHERE | _AMONG_NUMBERS) - values) | set(texts)
        self.numbers = [value for value in map(parse_number, texts) if value is not None]
        self._given = set(map(level_key, texts))
        self._keys = (set(map(level_key, _EVERYWHERE)) - self._kept) | self._given

    def without_levels(self, is_level: Callable[[str], bool]) -> Missing:
        """The same, but a word such as "none" or "NA" is a level if a spec lists it as one.

        What the user has named as missing stays so.
        """
        usual = _AMONG_NUMBERS | (_EVERYWHERE - {""})
        levels = {level_key(text) for text in usual if is_level(text)} - {""}
        found = copy.copy(self)
        found._kept = self._kept | levels
        found._keys = (self._keys - levels) | self._given
        return found

    def is_blank(self, cell: str) -> bool:
        """Whether a cell among numbers or dates has no value, by its text alone."""
        return cell.strip().casefold() in self.blanks

    def means_none(self, cell: str) -> bool:
        """Whether a cell has no value, also by a number that the user named."""
        return self.is_blank(cell) or bool(self.numbers and parse_number(cell) in self.numbers)

    def among(self, keys: Iterable[str], *, are_numbers: bool, is_private: bool) -> set[str]:
        """Return those of a category's level keys that are no levels.

        Args:
            keys: all that the column has.
            are_numbers: the levels are numbers, so a word such as "none" is not one of them.
            is_private: what one key means must not depend on the others.
        """
        found = set(keys)
        missing = found & self._keys
        unsure = found - self._kept
        if is_private:
            return missing
        if are_numbers:
            return missing | (unsure & _AMONG_NUMBERS)
        is_sign = any("+" in key for key in found) or found - missing == {"-"}
        return missing if is_sign else missing | (unsure & {"-"})
