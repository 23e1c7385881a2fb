"""Which spellings are one level: `Male` is `male`, but the genotype `Aa` is not `aa`.

Spellings with one `level_key` are one level, unless a list names several of them. A summary does so
where one table has them side by side, each in many rows, and they differ as codes do.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfl.support.records import CELL_ROWS

_LOOKALIKES = str.maketrans("‘’“”‐–—−", "''\"\"----", "\u200b\u200e\u200f\xad")
_NUMBER = re.compile(r"(-?)0*([0-9]+?)(?:(?:\.|,(?![0-9]{3}$))([0-9]+))?")
_DIGITS = re.compile(r"[0-9]+(?:[.,][0-9]+)?")
_WORD_LETTERS_MIN = 3
_SHORT_WORDS = {"no", "ok", "ja", "si"}


def level_key(level: str) -> str:
    """The form in which levels are compared: `Male.` is `male`, and `1.0` and `01` are `1`."""
    plain = unicodedata.normalize("NFKC", level).translate(_LOOKALIKES)
    key = " ".join(plain.casefold().split()).rstrip(". ")
    if len(key) < 40 and (number := _NUMBER.fullmatch(key)):
        sign, whole, fraction = number.groups("")
        return f"{sign}{whole}.{fraction}".rstrip("0").removesuffix(".")
    return key


class LevelIndex:
    """Finds values in a list of levels.

    Attributes:
        split: the keys of which it has several spellings; only those exact spellings are found.
    """

    def __init__(self, levels: Sequence[str]) -> None:
        keys = [*map(level_key, levels)]
        self.split = {key for key, count in Counter(keys).items() if count > 1}
        self._by_spelling = {level: at for at, level in enumerate(levels)}
        self._by_key = {key: at for at, key in enumerate(keys) if key not in self.split}
        self._count = len(levels)

    def places(self, values: Iterable[str]) -> NDArray[np.intp]:
        """The index of each value's level; the number of levels where there is none."""
        return np.array([self._place(value) for value in values], np.intp)

    def counts(self, rows: Iterable[tuple[str, int]]) -> list[int]:
        """Of these values and their rows: the rows of each level, and then those of no level."""
        counts = [0] * (self._count + 1)
        for value, count in rows:
            counts[self._place(value)] += count
        return counts

    def _place(self, value: str) -> int:
        if value in self._by_spelling:
            return self._by_spelling[value]
        return self._by_key.get(level_key(value), self._count)


def are_codes(spellings: Mapping[str, int]) -> bool:
    """Whether spellings with one key, given with their rows in one table, are different levels."""
    return len({_code(one) for one, rows in spellings.items() if rows >= CELL_ROWS}) > 1


def _code(spelling: str) -> str:
    """What tells spellings with one key apart: the zeros of a number, or the case of no word."""
    if number := _DIGITS.fullmatch(spelling):
        return re.sub(r"\.0+$", "", number[0].replace(",", "."))
    letters = "".join(filter(str.isalpha, spelling))
    is_long = len(letters) >= _WORD_LETTERS_MIN or letters.casefold() in _SHORT_WORDS
    cases = (spelling.lower(), spelling.upper(), spelling.title(), spelling.capitalize())
    return "" if is_long and spelling in cases else letters
