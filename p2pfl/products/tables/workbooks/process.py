"""Reads a workbook in a process of its own, whose memory is limited.

The library holds every cell between a sheet's corners, copies a shared text into each cell that
uses it, and ends its process if memory runs out. A file of a kilobyte can so ask for gigabytes, in
any format. Here that ends only the helper, and the user gets a sentence.

The helper gets a request with the workbook's bytes. It answers with an error, or with the grid
without its cells and then each column's pieces. Both are msgpack.
"""

from __future__ import annotations

import io
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict
from typing import Any, BinaryIO

import msgpack
import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.products.tables.columns import limits
from p2pfl.products.tables.workbooks.sheets import read_sheet
from p2pfl.support.memory_limit import OUT_OF_MEMORY, limit_memory
from p2pfl.support.readers.columns import JoinedPiece, RawColumn, TextColumn
from p2pfl.support.readers.grid import Expected, Grid

_ALLOCATION_FAILED = (b"memory allocation of", b"MemoryError")


def read_workbook(file: BinaryIO, size: int, expected: Expected, sheet: str | None) -> Grid:
    """Read one sheet, as `read_sheet` does.

    Args:
        file: the workbook.
        size: its bytes, unpacked.
        expected: names and limits.
        sheet: its name, or None.

    Raises:
        ConfigError: it is damaged, has a password, lacks the sheet, or is beyond a limit.
        OSError: the helper cannot be started.
    """
    if size > limits.WORKBOOK_BYTES_MAX:
        raise ConfigError(
            f"unpacked it has {size:,} bytes, the limit for a workbook is "
            f"{limits.WORKBOOK_BYTES_MAX:,}; save the sheet as CSV"
        )
    memory = limits.workbook_memory_bytes(size)
    file.seek(0)
    request = {"expected": asdict(expected), "sheet": sheet, "memory": memory, "data": file.read()}
    done = _run_helper(msgpack.packb(request, unicode_errors="replace"))
    if done.returncode == OUT_OF_MEMORY or any(sign in done.stderr for sign in _ALLOCATION_FAILED):
        raise ConfigError(
            f"it needs more memory than is free, or than the limit of {memory >> 20:,} MiB for a "
            "workbook of its size; delete stray cells far from the table (Ctrl+End goes to the "
            "last one), or save the sheet as CSV"
        )
    if done.returncode:
        last = done.stderr.decode(errors="replace").strip().rpartition("\n")[2][:200]
        cause = last or f"its reader ended with the status {done.returncode}"
        raise ConfigError(f"it cannot be read as a workbook ({cause}); save the sheet as CSV")
    return _grid_of(msgpack.Unpacker(io.BytesIO(done.stdout), max_buffer_size=0))


def _run_helper(request: bytes) -> subprocess.CompletedProcess[bytes]:
    settings = {
        "PYTHONPATH": os.pathsep.join(map(str, sys.path)),
        "OPENBLAS_NUM_THREADS": "1",
        "RUST_BACKTRACE": "0",
    }
    return subprocess.run(  # noqa: S603 - this interpreter, and this module
        [sys.executable, "-P", "-m", __name__],
        input=request,
        capture_output=True,
        env=os.environ | settings,
        check=False,
    )


def _grid_of(answer: Iterator[Any]) -> Grid:
    about = next(answer)
    if "error" in about:
        raise ConfigError(about["error"])
    columns: list[RawColumn] = []
    for pieces in answer:
        column = TextColumn()
        for text, count in pieces:
            column.append(JoinedPiece(text, count))
        columns.append(column)
    numbers = np.frombuffer(about.pop("row_numbers"), np.int64).copy()
    return Grid(columns=columns, row_numbers=numbers, **about)


def _answer(data: bytes, expected: Expected, sheet: str | None) -> Iterator[Any]:
    try:
        grid = read_sheet(data, expected, sheet)
    except ConfigError as error:
        yield {"error": str(error)}
        return
    yield {
        "header": grid.header,
        "row_numbers": grid.row_numbers.tobytes(),
        "notes": grid.notes,
        "warnings": grid.warnings,
        "may_have_units": grid.may_have_units,
        "doubtful_last_rows": grid.doubtful_last_rows,
    }
    for column in grid.columns:
        yield [(piece.text(), len(piece)) for piece in column.pieces()]


def _main() -> None:
    request = msgpack.unpackb(sys.stdin.buffer.read())
    limit_memory(request["memory"])
    for part in _answer(request["data"], Expected(**request["expected"]), request["sheet"]):
        sys.stdout.buffer.write(msgpack.packb(part))


if __name__ == "__main__":
    _main()
