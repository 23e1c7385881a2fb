"""Takes the cells of Python objects: DataFrames, lists of dicts, dicts of lists.

Neither pandas nor pyarrow is imported.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.support.readers.columns import NumberColumn, RawColumn, TextColumn, cell_text
from p2pfl.support.readers.grid import Expected, Grid, name_key, quoted


def read_objects(source: Any, expected: Expected) -> Grid:
    """Take a DataFrame or Series, a list of dicts, a dict of columns, or one row as a dict.

    Raises:
        ConfigError: it is none of these, its columns differ in length, or it is beyond a limit.
    """
    if hasattr(source, "column_names"):  # pyarrow
        expected.check_size(len(source), len(source.column_names))
        source = source.to_pydict()
    elif hasattr(source, "iloc") and not hasattr(source, "columns"):  # one row of pandas
        source = [source.to_dict()]
    if hasattr(source, "iloc"):
        pairs = list(source.items())
    elif hasattr(source, "columns"):  # polars
        pairs = [(name, source[name]) for name in source.columns]
    elif isinstance(source, Mapping) and source and all(map(_is_column, source.values())):
        pairs = list(source.items())
    else:
        pairs = _transposed([source] if isinstance(source, Mapping) else source, expected)
    rows = len(pairs[0][1]) if pairs else 0
    expected.check_size(rows, len(pairs))
    for name, values in pairs:
        if len(values) != rows:
            raise ConfigError(
                f"column {quoted(str(name))} has {len(values):,} values, the first has {rows:,}"
            )
    grid = typed_grid([name for name, _ in pairs], [_column(values) for _, values in pairs], rows)
    types = [str(getattr(values, "dtype", "")) for _, values in pairs]
    grid.categories = frozenset(at for at, name in enumerate(types) if name == "category")
    return grid


def _is_column(values: object) -> bool:
    return hasattr(values, "__len__") and not isinstance(values, str | bytes)


def _transposed(source: Any, expected: Expected) -> list[tuple[Any, Any]]:
    """Turn rows into columns; a key that a row lacks is a missing value."""
    is_rows = isinstance(source, Iterable)
    rows = list(islice(source, expected.rows_max + 1)) if is_rows else [source]
    if not all(isinstance(row, Mapping) for row in rows):
        raise ConfigError(
            f"its columns have no names (it is of the type {type(source).__name__}); "
            "give a path, a DataFrame or a list of dicts"
        )
    spellings: dict[str, list[Any]] = {}
    for name in dict.fromkeys(name for row in rows for name in row):
        spellings.setdefault(name_key(str(name)), []).append(name)
    expected.check_size(len(rows), len(spellings))
    return [(names[0], _values(rows, names)) for names in spellings.values()]


def _values(rows: Sequence[Mapping[Any, Any]], names: Sequence[Any]) -> list[Any]:
    if len(names) == 1:
        return [row.get(names[0]) for row in rows]
    found = [[row[name] for name in names if name in row] for row in rows]
    if max(map(len, found)) > 1:
        raise ConfigError(f"two columns are called {quoted(str(names[0]))}; rename one")
    return [values[0] if values else None for values in found]


def _column(values: Any) -> RawColumn:
    if hasattr(values, "dtype"):
        array = np.asarray(values)
        if array.dtype.kind == "f" and "int" in str(values.dtype).lower() and is_rounded(array):
            return TextColumn(map(cell_text, values))
        if array.ndim == 1 and array.dtype.kind in "iuf":
            return NumberColumn(array)
        if array.dtype.kind == "M":
            texts = np.datetime_as_string(array, "s").tolist()
            return TextColumn(text.removesuffix("T00:00:00") for text in texts)
    return TextColumn(map(cell_text, values))


def is_rounded(floats: NDArray[Any]) -> bool:
    """Whether integers may have lost digits when a gap among them made them floats."""
    return bool((np.abs(floats) >= 2.0**53).any())


def typed_grid(names: Sequence[Any], columns: list[RawColumn], rows: int) -> Grid:
    """The grid of a source that names its columns, and has nothing but data in its rows."""
    header = [" ".join(str(name).split()) for name in names]
    return Grid(header, columns, np.arange(1, rows + 1, dtype=np.int64))
