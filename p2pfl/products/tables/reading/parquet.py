"""Reads a Parquet file with pyarrow, which is imported only then.

Parquet stores a repeated value once, so a small file may hold a huge table. Sizes are counted from
its metadata and its dictionaries, before the values are written out.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, BinaryIO

from p2pfl.errors import ConfigError
from p2pfl.products.tables.reading.frames import is_rounded, typed_grid
from p2pfl.support.readers.columns import (
    JoinedPiece,
    NumberColumn,
    RawColumn,
    TextColumn,
    cell_text,
)
from p2pfl.support.readers.grid import Expected, Grid, quoted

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
        about = pq.read_metadata(file)
        _check_metadata(about, expected)
        parquet = pq.ParquetFile(
            file,
            metadata=about,
            read_dictionary=_dictionary_paths(about),
            coerce_int96_timestamp_unit="us",  # Spark's times overflow nanoseconds after 2262
        )
        names = [name for name in parquet.schema_arrow.names if not name.startswith("__index_")]
        if len(set(names)) < len(names):
            raise ConfigError("two of its columns have the same name; rename one")
        budget = _Budget(expected.bytes_max)
        columns = [_column(parquet, name, budget) for name in names]
    except (pa.ArrowException, OSError, UnicodeError) as error:
        cause = str(error).partition("\n")[0].rstrip(".")
        raise ConfigError(f"it cannot be read as Parquet ({cause}); save it again") from None
    grid = typed_grid(names, columns, about.num_rows)
    coded = _categories_of_pandas(parquet.schema_arrow)
    grid.categories = frozenset(at for at, name in enumerate(names) if name in coded)
    return grid


def _categories_of_pandas(schema: Any) -> set[str]:
    """Parquet has no categories of numbers, so pandas names them in its own metadata."""
    with suppress(LookupError, TypeError, ValueError):
        columns = schema.pandas_metadata["columns"]
        return {one["field_name"] for one in columns if one["pandas_type"] == "categorical"}
    return set()


class _Budget:
    """Counts unpacked bytes."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._spent = 0

    def check(self, size: int) -> None:
        if self._spent + size > self._limit:
            raise ConfigError(
                f"unpacked it has more than {self._limit:,} bytes, which is the limit; "
                "save a part of it"
            )

    def spend(self, size: int) -> None:
        self.check(size)
        self._spent += size


def _chunks(about: Any, leaf: int) -> list[Any]:
    return [about.row_group(at).column(leaf) for at in range(about.num_row_groups)]


def _check_metadata(about: Any, expected: Expected) -> None:
    expected.check_size(about.num_rows, about.num_columns)
    budget = _Budget(expected.bytes_max)
    cells = 0
    for leaf in range(about.num_columns):
        fixed_width = about.schema.column(leaf).length or 0
        for chunk in _chunks(about, leaf):
            budget.spend(max(chunk.total_uncompressed_size, fixed_width * chunk.num_values))
            cells += chunk.num_values  # each value of a list counts
    if cells > expected.cells_max:
        raise ConfigError(
            f"its lists hold more than {expected.cells_max:,} values, which is the limit of cells; "
            "save it without the columns of lists"
        )


def _dictionary_paths(about: Any) -> list[str]:
    """The columns of texts that can be read without writing each text out."""
    return [
        about.schema.column(leaf).path
        for leaf in range(about.num_columns)
        if about.schema.column(leaf).physical_type == "BYTE_ARRAY"
        and not any("DELTA" in name for chunk in _chunks(about, leaf) for name in chunk.encodings)
    ]


def _column(parquet: Any, name: str, budget: _Budget) -> RawColumn:
    import pyarrow as pa

    stored = parquet.schema_arrow.field(name).type
    if pa.types.is_integer(stored) or pa.types.is_floating(stored):
        numbers = parquet.read([name], use_threads=False).column(name).to_numpy()
        if not (pa.types.is_integer(stored) and numbers.dtype.kind == "f" and is_rounded(numbers)):
            return NumberColumn(numbers)
    column = TextColumn()
    for group in range(parquet.num_row_groups):
        for batch in parquet.iter_batches(_BLOCK_ROWS, [group], [name], use_threads=False):
            budget.check(_unpacked_bytes(batch.column(name)))
            try:
                cells = list(map(cell_text, _python_values(batch.column(name))))
            except OverflowError:
                raise ConfigError(
                    f"column {quoted(name)} has a date or a duration that is too large; "
                    "correct it, or save the column as numbers"
                ) from None
            budget.spend(sum(map(len, cells)))
            column.append(JoinedPiece.of(cells))
    return column


def _unpacked_bytes(values: Any) -> int:
    import pyarrow as pa
    import pyarrow.compute as compute

    if isinstance(values, pa.DictionaryArray) and not pa.types.is_primitive(values.type.value_type):
        return int(compute.binary_length(values.dictionary).take(values.indices).sum().as_py() or 0)
    if isinstance(values, pa.ExtensionArray):
        return _unpacked_bytes(values.storage)
    if isinstance(values, pa.StructArray):
        return sum(map(_unpacked_bytes, values.flatten()))
    if pa.types.is_nested(values.type):
        return _unpacked_bytes(values.values)
    return int(values.nbytes)


def _python_values(values: Any) -> list[Any]:
    import pyarrow as pa

    stored = values.type
    if pa.types.is_dictionary(stored):
        values = values.dictionary_decode()
    elif pa.types.is_decimal(stored):
        values = values.cast(pa.float64())
    elif pa.types.is_duration(stored):
        try:
            return list(values.to_pylist())
        except ValueError:  # nanoseconds need pandas
            values = values.cast(pa.duration("us"), safe=False)
    elif pa.types.is_temporal(stored):
        try:
            values = values.cast(pa.string())
        except pa.ArrowInvalid:  # the zone is unknown here, but the moments are stored in UTC
            moments = values.cast(pa.timestamp(stored.unit)).cast(pa.string())
            return [moment and f"{moment}Z" for moment in moments.to_pylist()]
    return list(values.to_pylist())
