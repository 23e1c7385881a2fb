"""Tells from a path alone whether it may hold a table, so that other tasks load no reader."""

from __future__ import annotations

import os
from typing import Any

from p2pfl.learning.task.built_in_tasks import BUILT_IN

TEXT_ENDINGS = (".csv", ".tsv", ".tab", ".txt", ".data", ".dat", ".jsonl", ".ndjson")
TYPED_ENDINGS = (".xlsx", ".xlsm", ".xlsb", ".xltx", ".xltm", ".xls", ".ods", ".parquet", ".pq")
ENDINGS = (*TEXT_ENDINGS, ".json", ".gz", ".zip", *TYPED_ENDINGS)


def has_table_ending(path: str | os.PathLike[str]) -> bool:
    """Whether a file's name says that it is a table."""
    return os.fspath(path).lower().endswith(ENDINGS)


def may_be_table(path: str | os.PathLike[str]) -> bool:
    """Whether a task is a table by its name, or a folder, which may hold images or texts."""
    return has_table_ending(path) or is_folder(path)


def is_folder(source: Any) -> bool:
    """Whether a source is the path of a folder; the bare name of a built-in task is not."""
    is_path = isinstance(source, os.PathLike) or (
        isinstance(source, str) and source not in BUILT_IN
    )
    return is_path and os.path.isdir(os.path.expanduser(source))  # noqa: PTH111 (never raises)
