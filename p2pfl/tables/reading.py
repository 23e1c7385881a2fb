"""Reads a table from a file, a DataFrame or a list of dicts."""

from __future__ import annotations

import csv
import gzip
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.errors import TaskError
from p2pfl.tables.options import ReadOptions
from p2pfl.tables.table import (
    MISSING,
    Categories,
    Cells,
    Column,
    Kind,
    Numbers,
    Table,
    level_key,
    name_key,
)

_ENDINGS = (".csv", ".tsv", ".gz", ".xlsx", ".parquet")


def is_table(path: str | os.PathLike[str]) -> bool:
    """Whether a file's name says that it is a table."""
    return os.fspath(path).lower().endswith(_ENDINGS)


def read_table(source: Any, options: ReadOptions, kinds: Mapping[str, Kind] | None = None) -> Table:
    """Read a table to learn from."""
    return _read(source, options, kinds)[0]


def read_for_prediction(
    source: Any, kinds: Mapping[str, Kind], options: ReadOptions | None = None
) -> tuple[Table, Cells]:
    """Read the rows to predict."""
    return _read(source, options or ReadOptions(), kinds)


def describe(table: Table) -> list[str]:
    """Say what was understood."""
    return [f"{table.source}: {table.rows:,} rows, {len(table.features)} features"]


def _read(
    source: Any, options: ReadOptions, kinds: Mapping[str, Kind] | None
) -> tuple[Table, Cells]:
    if isinstance(source, str | os.PathLike):
        name = Path(source).name
        with (gzip.open if name.endswith(".gz") else open)(source, "rt") as file:
            header, *rows = csv.reader(file)
    else:
        name = "the rows"
        records = source if isinstance(source, list) else source.to_dict("records")
        header = list(records[0])
        rows = [[str(record[key]) for key in header] for record in records]
    cells = Cells(tuple(header), tuple(zip(*rows, strict=True)))
    texts = dict(zip(map(name_key, header), cells.columns, strict=True))
    label = None
    if options.label is not None:
        if name_key(options.label) not in texts:
            raise TaskError(f"{name} has no column '{options.label}'")
        values = texts.pop(name_key(options.label))
        if options.negative:
            keys = set(map(level_key, options.negative))
            values = ["negative" if level_key(value) in keys else "positive" for value in values]
        label = _column(options.label, values, "category" if len(set(values)) <= 10 else None)
    wanted = {name_key(key): kind for key, kind in (kinds or {}).items()}
    features = {
        key: _column(key, values, wanted.get(key))
        for key, values in texts.items()
        if key not in map(name_key, options.ignore) and (kinds is None or key in wanted)
    }
    assert label is None or isinstance(label, Numbers | Categories)
    return Table(name, np.arange(len(rows), dtype=np.int64) + 2, features, label), cells


def _column(name: str, cells: Sequence[str], kind: Kind | None) -> Column:
    known = {cell for cell in cells if cell.lower() not in ("", "?", "na", "nan", "none")}
    if kind != "category":
        try:
            return Numbers(name, np.array([float(c) if c in known else np.nan for c in cells]))
        except ValueError:
            pass
    spellings = {level_key(cell): cell for cell in sorted(known)}
    index = {key: code for code, key in enumerate(sorted(spellings))}
    codes = np.array([index.get(level_key(cell), MISSING) for cell in cells], np.int32)
    return Categories(name, tuple(spellings[key] for key in index), codes)
