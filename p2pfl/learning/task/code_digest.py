"""A short digest of a user's program, by which members show whether they run the same code."""

from __future__ import annotations

import ast
import warnings
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from p2pfl.learning.task_type import source_digest
from p2pfl.support.files import read_bounded

_DIGITS = 8
_SOURCE_BYTES_MAX = 1 << 24


def code_digest(program: Path) -> str:
    """Return the digest of a Python file and of the files beside it that it imports.

    The imports are read from the source, so it does not matter what else the process has loaded.
    A file that imports none has the first digits of its `source_digest`. One that cannot be read
    has an empty digest.
    """
    digests: dict[Path, str] = {}
    waiting = [program]
    while waiting:
        if (file := waiting.pop()) in digests:
            continue
        with suppress(OSError):
            if file.is_file():
                source = read_bounded(file, _SOURCE_BYTES_MAX)
                digests[file] = source_digest(source)
                waiting += _imported(source, file, program.parent)
    if len(digests) <= 1:
        return digests.get(program, "")[:_DIGITS]
    return source_digest(" ".join(sorted(digests.values())).encode())[:_DIGITS]


def _imported(source: bytes, file: Path, root: Path) -> Iterator[Path]:
    """Yield the paths at which the modules that a file names would lie, most of which are none."""
    try:
        with warnings.catch_warnings(action="ignore"):  # Python has warned as it ran the file
            tree = ast.parse(source)
    except SyntaxError, ValueError, RecursionError:
        return
    for one in ast.walk(tree):
        if isinstance(one, ast.Import):
            for alias in one.names:
                yield from _files_of(root, alias.name)
        elif isinstance(one, ast.ImportFrom) and one.level <= len(file.parents):
            folder = file.parents[one.level - 1] if one.level else root
            for alias in one.names:
                yield from _files_of(folder, f"{one.module or ''}.{alias.name}")


def _files_of(folder: Path, module: str) -> Iterator[Path]:
    """An import also runs each package on the way to its module."""
    for part in filter(None, module.split(".")):
        if part == "p2pfl":  # its release is shown by itself
            return
        yield folder / f"{part}.py"
        folder /= part
        yield folder / "__init__.py"
