"""Time and memory of reading tables and traces, as ratios to pandas.read_csv on the same file.

    python benchmarks/table_files.py [speed] [growth] [traces] [refusals] [--json]

Each reading runs in a process of its own. Times are CPU seconds without imports; memory is the
peak of the whole process. The files, up to 600 MB, go to a temporary folder.
"""

from __future__ import annotations

import gzip
import json
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from _report import run_parts

ROWS = 1_000_000
FEATURES = 29
BLOCK_ROWS = 50_000
"""Larger files repeat a block of this many different rows."""

MEASURE = """
import json, sys, time
{setup}
path = sys.argv[1]
began = time.process_time()
try:
    {statement}
    refusal = None
except ValueError as error:
    refusal = str(error)
cpu_s = time.process_time() - began
peak_kb = int(open("/proc/self/status").read().split("VmHWM:")[1].split()[0])
print(json.dumps([cpu_s, peak_kb / 1000, refusal]))
"""
OURS = "from p2pfl.tables.reading.reading import ReadOptions, read_table"
READ = "read_table(path, ReadOptions(label='label'))"

Cells = Callable[[np.random.Generator, int], list[str]]


def measure(path: Path, setup: str, statement: str) -> tuple[float, float, str | None]:
    program = MEASURE.format(setup=setup, statement=statement)
    output = subprocess.check_output([sys.executable, "-c", program, str(path)])
    return tuple(json.loads(output))


def compared(path: Path, ours: tuple[str, str] = (OURS, READ), dialect: str = "") -> dict[str, Any]:
    cpu_s, peak_mb, refusal = measure(path, *ours)
    assert refusal is None, refusal
    pandas_s, pandas_mb, _ = measure(path, "import pandas", f"pandas.read_csv(path, {dialect})")
    return {
        "file MB": path.stat().st_size / 1e6,
        "CPU s": cpu_s,
        "pandas s": pandas_s,
        "ratio": cpu_s / pandas_s,
        "peak MB": peak_mb,
        "pandas MB": pandas_mb,
    }


def digits(rng: np.random.Generator, column: int) -> list[str]:
    return list(map(str, rng.integers(10, size=BLOCK_ROWS).tolist()))


def decimals(rng: np.random.Generator, column: int) -> list[str]:
    return [f"{value:.4f}" for value in rng.normal(50, 20, BLOCK_ROWS).tolist()]


def full_precision(rng: np.random.Generator, column: int) -> list[str]:
    return list(map(repr, rng.normal(size=BLOCK_ROWS).tolist()))


def mixed(rng: np.random.Generator, column: int) -> list[str]:
    """One column of dates, nine of categories, and numbers of which 5 % are missing."""
    if column == 0:
        return rng.integers(15_000, 20_000, BLOCK_ROWS).astype("datetime64[D]").astype(str).tolist()
    if column < 10:
        return [f"ward {level}" for level in rng.integers(20, size=BLOCK_ROWS).tolist()]
    return np.where(rng.random(BLOCK_ROWS) < 0.05, "", decimals(rng, column)).tolist()


def german(rng: np.random.Generator, column: int) -> list[str]:
    cells = mixed(rng, column)
    if column == 0:
        return [".".join(reversed(cell.split("-"))) for cell in cells]
    return [cell.replace(".", ",") for cell in cells]


def quoted(rng: np.random.Generator, column: int) -> list[str]:
    return [f'"{cell}"' for cell in mixed(rng, column)]


def write(path: Path, cells: Cells, rows: int, separator: str = ",") -> None:
    rng = np.random.default_rng(0)
    columns = [cells(rng, column) for column in range(FEATURES)]
    columns.append(rng.choice(["yes", "no"], BLOCK_ROWS).tolist())
    block = "".join(separator.join(row) + "\n" for row in zip(*columns, strict=True))
    header = [*(f"x{column}" for column in range(FEATURES)), "label"]
    with path.open("w", encoding="utf-8") as file:
        file.write(separator.join(header) + "\n")
        file.writelines([block] * (rows // BLOCK_ROWS))


def speed() -> list[dict[str, Any]]:
    """A million rows of 30 columns, for several kinds of cells."""
    found = []
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "table.csv")
        for cells in (digits, decimals, full_precision, mixed, quoted, german):
            write(path, cells, ROWS, ";" if cells is german else ",")
            dialect = "sep=';', decimal=','" if cells is german else ""
            figures = compared(path, dialect=dialect)
            plain_s, _, _ = measure(path, f"sys.modules['pyarrow'] = None; {OURS}", READ)
            plain = {"ratio without pyarrow": plain_s / figures["pandas s"]}
            found.append({"cells": cells.__name__, **figures, **plain})
    return found


def growth() -> list[dict[str, Any]]:
    """The mixed table at three sizes."""
    found = []
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "table.csv")
        for rows in (100_000, 300_000, ROWS):
            write(path, mixed, rows)
            figures = compared(path)
            found.append({"rows": rows, **figures, "us per row": 1e6 * figures["CPU s"] / rows})
    return found


def traces() -> list[dict[str, Any]]:
    """A churn trace of 100 nodes, up to nearly the limit of its size."""
    ours = "from p2pfl.scenario.engine.traces import read_changes", "read_changes(path, 100)"
    found = []
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "churn.csv")
        for rows in (400_000, 4_000_000):
            lines = (f"n{at % 100 + 1},{at / 100},{at // 100 % 2}\n" for at in range(rows))
            path.write_text("node,at,up\n" + "".join(lines), encoding="utf-8")
            figures = compared(path, ours)
            found.append({"lines": rows, **figures, "us per line": 1e6 * figures["CPU s"] / rows})
    return found


def refusals() -> list[dict[str, Any]]:
    """Files beyond each limit."""
    wide = ",".join(f"x{column}" for column in range(5000))
    files = {
        "rows": b"x,label\n" + b"1,0\n2,1\n" * 3_000_000,
        "columns": f"{wide},label\n".encode() + (b"1," * 5000 + b"0\n") * 1000,
        "cells": f"{wide[: wide.index('x99,')]}label\n".encode() + (b"1," * 99 + b"0\n") * 700_000,
        "levels": b"x,label\n" + b"".join(b"w%d,0\n" % (at // 10) for at in range(500_000)),
        "unpacked size": gzip.compress(b"x,label\n") + gzip.compress(b"1,0\n" * 2**22) * 100,
        "line": gzip.compress(b"x" * 2**24) * 100,
    }
    found = []
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "table.csv")
        for limit, content in files.items():
            path.write_bytes(content)
            cpu_s, peak_mb, refusal = measure(path, OURS, READ)
            assert refusal is not None, limit
            found.append({"beyond": limit, "CPU s": cpu_s, "peak MB": peak_mb, "says": refusal})
    return found


if __name__ == "__main__":
    run_parts(__doc__, [speed, growth, traces, refusals], ["numpy", "pandas"])
