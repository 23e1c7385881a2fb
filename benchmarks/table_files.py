"""Time and memory of reading a CSV table of a million rows, beside pandas.read_csv.

    python benchmarks/table_files.py [--json]

The table has 30 columns of dates, categories and numbers. Each reading runs in a process of its
own. Times are CPU seconds without imports, and memory is the peak of the whole process.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
from _report import run_parts

ROWS = 1_000_000
FEATURES = 29
BLOCK_ROWS = 50_000
"""The file repeats a block of this many different rows."""

MEASURE = """
import json, sys, time
{setup}
path = sys.argv[1]
began = time.process_time()
{statement}
cpu_s = time.process_time() - began
peak_kb = int(open("/proc/self/status").read().split("VmHWM:")[1].split()[0])
print(json.dumps([cpu_s, peak_kb / 1000]))
"""
OURS = "from p2pfl.tables.reading.reading import ReadOptions, read_table"
READ = "read_table(path, ReadOptions(label='label'))"


def measure(path: Path, setup: str, statement: str) -> tuple[float, float]:
    program = MEASURE.format(setup=setup, statement=statement)
    output = subprocess.check_output([sys.executable, "-c", program, str(path)])
    return tuple(json.loads(output))


def decimals(rng: np.random.Generator) -> list[str]:
    return [f"{value:.4f}" for value in rng.normal(50, 20, BLOCK_ROWS).tolist()]


def mixed(rng: np.random.Generator, column: int) -> list[str]:
    """One column of dates, nine of categories, and numbers of which 5 % are missing."""
    if column == 0:
        return rng.integers(15_000, 20_000, BLOCK_ROWS).astype("datetime64[D]").astype(str).tolist()
    if column < 10:
        return [f"ward {level}" for level in rng.integers(20, size=BLOCK_ROWS).tolist()]
    return np.where(rng.random(BLOCK_ROWS) < 0.05, "", decimals(rng)).tolist()


def write(path: Path) -> None:
    rng = np.random.default_rng(0)
    columns = [mixed(rng, column) for column in range(FEATURES)]
    columns.append(rng.choice(["yes", "no"], BLOCK_ROWS).tolist())
    block = "".join(",".join(row) + "\n" for row in zip(*columns, strict=True))
    header = [*(f"x{column}" for column in range(FEATURES)), "label"]
    with path.open("w", encoding="utf-8") as file:
        file.write(",".join(header) + "\n")
        file.writelines([block] * (ROWS // BLOCK_ROWS))


def speed() -> list[dict[str, Any]]:
    readers = {
        "p2pfl": (OURS, READ),
        "p2pfl without pyarrow": (f"sys.modules['pyarrow'] = None; {OURS}", READ),
        "pandas": ("import pandas", "pandas.read_csv(path)"),
    }
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "table.csv")
        write(path)
        for name, reader in readers.items():
            cpu_s, peak_mb = measure(path, *reader)
            size = {"file MB": path.stat().st_size / 1e6}
            rows.append({"reader": name, **size, "CPU s": cpu_s, "peak MB": peak_mb})
    return rows


if __name__ == "__main__":
    run_parts(__doc__, [speed], ["numpy", "pandas"])
