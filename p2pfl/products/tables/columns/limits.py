"""The largest table that is read; a larger one is refused."""

from __future__ import annotations

from collections.abc import Iterable

from p2pfl.support.readers.grid import Expected

ROWS_MAX = 5_000_000
COLUMNS_MAX = 2_000
CELLS_MAX = 60_000_000
"""Rows times columns; a number takes 8 bytes once it is read."""

BYTES_MAX = 2**30
"""Of a file, unpacked. Its text is in memory until its columns are typed."""

WORKBOOK_BYTES_MAX = 2**29
WORKBOOK_CELLS_MAX = 10_000_000
"""From A1 to a sheet's last cell: the library holds them all, empty or not, in 32 bytes each."""

LEVELS_MAX = 10_000
"""Of a category."""

CLASSES_MAX = 1_000


def workbook_memory_bytes(unpacked_bytes: int) -> int:
    """The memory that reading a workbook may take: two copies of the most cells, and its texts."""
    return 768 * 2**20 + 4 * unpacked_bytes


def expecting(names: Iterable[str]) -> Expected:
    """The limits for a table whose header should have these names."""
    return Expected(
        names=tuple(names),
        rows_max=ROWS_MAX,
        columns_max=COLUMNS_MAX,
        cells_max=CELLS_MAX,
        bytes_max=BYTES_MAX,
    )
