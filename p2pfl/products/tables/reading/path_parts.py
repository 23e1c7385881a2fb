"""Finds the columns that repeat a part of the images' paths, such as the folder of each.

Files and folders are often named after persons, and the frequent values of a feature are published.
Cells are compared with the path in their own row, so the name of a column plays no part.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path, PureWindowsPath

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.products.tables.cells.conversion import Field
from p2pfl.products.tables.cells.files import Locator
from p2pfl.products.tables.cells.identifiers import name_words
from p2pfl.support.text import nfc

_SAMPLE_ROWS = 500


class ImagePaths:
    """The words in the paths of a sample of a table's rows.

    Args:
        columns: those that name images; at least one.
        locate: finds their files, which may lie in folders that the cells leave out.
    """

    def __init__(self, columns: Sequence[Field], locate: Locator) -> None:
        rows = len(columns[0].cells)
        self._is_sampled = np.zeros(rows, bool)
        self._is_sampled[np.linspace(0, rows - 1, _SAMPLE_ROWS).astype(int)] = True
        paths = [_with_folders(self._sample(column), locate) for column in columns]
        self._words = [_words(" ".join(row)) for row in zip(*paths, strict=True)]

    def are_repeated_in(self, column: Field) -> bool:
        """Whether most values of a column stand in the path of every row that has them."""
        is_in_path: dict[str, bool] = {}
        for cell, path in zip(self._sample(column), self._words, strict=True):
            # a folder may be written from another root than its files
            if path and (words := _words(PureWindowsPath(cell).name)):
                is_in_path[cell] = is_in_path.get(cell, True) and words <= path
        return 2 * sum(is_in_path.values()) > len(is_in_path)

    def _sample(self, column: Field) -> list[str]:
        cells = column.cells.select(self._is_sampled)
        return ["" if column.missing.means_none(cell) else cell for cell in cells]


def _with_folders(cells: Sequence[str], locate: Locator) -> list[str]:
    """Each cell with the folders of its file, below the one that holds all the files."""
    folders = [_folders(cell, locate) if cell else () for cell in cells]
    levels = zip(*filter(None, folders), strict=False)
    shared = len(list(takewhile(lambda names: len(set(names)) == 1, levels)))
    return [" ".join([*one[shared:], cell]) for one, cell in zip(folders, cells, strict=True)]


def _folders(cell: str, locate: Locator) -> tuple[str, ...]:
    try:
        file = locate(cell)
    except ConfigError:  # it is reported if the images are read
        return ()
    return file.parent.parts if isinstance(file, Path) else ()


def _words(text: str) -> set[str]:
    """`AnnaMeier_007` and `7 Meier, Anna` have the same."""
    words = re.findall(r"\d+|[^\d ]+", " ".join(name_words(nfc(text))))
    return {word.lstrip("0") or "0" for word in words}
