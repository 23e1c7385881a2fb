"""Takes the cells of sources that have types: Parquet, DataFrames, lists of dicts, dicts of lists.

pandas is never imported, and pyarrow only for a Parquet file.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, BinaryIO

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.tables.readers.columns import JoinedPiece, NumberColumn, RawColumn, TextColumn, cell_text
from p2pfl.tables.readers.grid import Expected, Grid, name_key, quoted

_BLOCK_ROWS = 4096


def read_parquet(file: BinaryIO, expected: Expected) -> Grid:
    """Read a Parquet file, column by column.

    Raises:
        ConfigError: pyarrow is not installed, or the file is damaged or beyond a limit.
    """
    try:
        import pyarrow as pa
        import pyarrow.parquet as pq
    except ImportError:
        raise ConfigError("Parquet needs pyarrow; pip install pyarrow, or save it as CSV") from None
    try:
        parquet = pq.ParquetFile(file)
        about = parquet.metadata
        expected.check_size(about.num_rows, about.num_columns)
        size = sum(about.row_group(at).total_byte_size for at in range(about.num_row_groups))
        budget = _Budget(expected.bytes_max)
        budget.spend(size)
        names = [name for name in parquet.schema_arrow.names if not name.startswith("__index_")]
        if len(set(names)) < len(names):
            raise ConfigError("two of its columns have the same name; rename one")
        columns = [_parquet_column(parquet, name, budget) for name in names]
    except (pa.ArrowException, OSError, OverflowError, UnicodeError) as error:
        cause = str(error).partition("\n")[0].rstrip(".")
        raise ConfigError(f"it cannot be read as Parquet ({cause}); save it again") from None
    return _grid(names, columns, about.num_rows)


class _Budget:
    """Counts unpacked bytes: a text that Parquet stores once may stand in every row."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._spent = 0

    def spend(self, size: int) -> None:
        self._spent += size
        if self._spent > self._limit:
            raise ConfigError(
                f"unpacked it has more than {self._limit:,} bytes, which is the limit; "
                "save a part of it"
            )


def _parquet_column(parquet: Any, name: str, budget: _Budget) -> RawColumn:
    import pyarrow as pa

    stored = parquet.schema_arrow.field(name).type
    if pa.types.is_integer(stored) or pa.types.is_floating(stored):
        return NumberColumn(parquet.read([name], use_threads=False).column(name).to_numpy())
    column = TextColumn()
    for batch in parquet.iter_batches(_BLOCK_ROWS, columns=[name], use_threads=False):
        values = batch.column(name)
        if pa.types.is_temporal(stored) and not pa.types.is_duration(stored):
            values = values.cast(pa.string())
        elif pa.types.is_decimal(stored):
            values = values.cast(pa.float64())
        cells = list(map(cell_text, values.to_pylist()))
        budget.spend(sum(map(len, cells)))
        column.append(JoinedPiece.of(cells))
    return column


def read_objects(source: Any, expected: Expected) -> Grid:
    """Take a DataFrame or Series, a list of dicts, a dict of columns, or one row as a dict.

    Raises:
        ConfigError: it is none of these, its columns differ in length, or it is beyond a limit.
    """
    if hasattr(source, "column_names"):  # pyarrow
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
    return _grid([name for name, _ in pairs], [_column(values) for _, values in pairs], rows)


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
        if array.ndim == 1 and array.dtype.kind in "iuf":
            return NumberColumn(array)
        if array.dtype.kind == "M":
            texts = np.datetime_as_string(array, "s").tolist()
            return TextColumn(text.removesuffix("T00:00:00") for text in texts)
    return TextColumn(map(cell_text, values))


def _grid(names: Sequence[Any], columns: list[RawColumn], rows: int) -> Grid:
    header = [" ".join(str(name).split()) for name in names]
    return Grid(header, columns, np.arange(1, rows + 1, dtype=np.int64))
