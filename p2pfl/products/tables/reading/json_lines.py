"""Reads JSON lines: one object a line, whose keys are the columns.

A key that a line lacks is a missing value. The keys of a nested object become columns such as
`user.age`, and a list stays one cell.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import batched, repeat
from typing import Any

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.support.decoding import Readable, TextReader
from p2pfl.support.readers.columns import JoinedPiece, TextColumn, cell_text
from p2pfl.support.readers.delimited import LINE_MAX
from p2pfl.support.readers.grid import Expected, Grid, quoted

_BEGINNING = re.compile(rb'\s*((```|//|#).*\s+)?\{\s*"')
"""Also below a comment, so that the error is about that line and not about a CSV file."""
_BLOCK_ROWS = 4096
_ONE_A_LINE = 'write one object a line, as pandas does with orient="records", lines=True'


def is_json_lines(head: bytes) -> bool:
    """Whether a file begins with an object, in UTF-8, UTF-16 or UTF-32."""
    return bool(_BEGINNING.match(head.lstrip(b"\0\xef\xbb\xbf\xfe\xff").replace(b"\0", b"")))


def read_json_lines(file: Readable, expected: Expected, encoding: str | None = None) -> Grid:
    """Read a file of JSON lines; its rows have the numbers of their lines.

    Raises:
        ConfigError: a line is no object, or the file is beyond a limit.
    """
    reader = TextReader(file, expected.bytes_max, LINE_MAX, encoding)
    columns: dict[str, TextColumn] = {}
    numbers = []
    block: list[dict[str, str]] = []
    rows = 0
    number = 0
    for chunk in reader:
        in_block = []
        for line in chunk[:-1].split("\n"):
            number += 1
            if line.strip():
                block.append(_row(line, number))
                in_block.append(number)
        new = dict.fromkeys(name for row in block for name in row if name not in columns)
        expected.check_size(rows + len(block), len(columns) + len(new))
        columns |= {name: TextColumn(repeat("", rows)) for name in new}
        for part in batched(block, _BLOCK_ROWS, strict=False):
            for name, column in columns.items():
                column.append(JoinedPiece.of([row.get(name, "") for row in part]))
        rows += len(block)
        numbers.append(np.array(in_block, np.int64))
        block.clear()
    header = [" ".join(name.split()) for name in columns]
    return Grid(header, list(columns.values()), np.concatenate(numbers), encoding=reader.encoding)


def _row(line: str, number: int) -> dict[str, str]:
    try:
        found = json.loads(line, object_pairs_hook=_object)
        if not isinstance(found, dict):
            raise ConfigError(f"is no JSON object; {_ONE_A_LINE}")
        if number == 1 and found and all(map(_is_whole_column, found.values())):
            raise ConfigError(f"holds a whole JSON table; {_ONE_A_LINE}")
        return _object(list(_cells(found, "")))
    except ConfigError as error:
        raise ConfigError(f"line {number} {error}") from None
    except json.JSONDecodeError as error:
        raise ConfigError(
            f"line {number} is no whole JSON object (see its character {error.pos + 1:,}); "
            f"{_ONE_A_LINE}"
        ) from None
    except ValueError, RecursionError:
        raise ConfigError(f"line {number} is nested too deeply, or has too long a number") from None


def _is_whole_column(value: Any) -> bool:
    return isinstance(value, list) or (isinstance(value, dict) and "0" in value)


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """JSON allows a key twice, and would keep only the last value."""
    found = dict(pairs)
    if len(found) < len(pairs):
        twice = next(key for key, _ in pairs if found.pop(key, pairs) is pairs)
        raise ConfigError(f"has the key {quoted(twice)} twice; rename one")
    return found


def _cells(values: dict[str, Any], prefix: str) -> Iterator[tuple[str, str]]:
    for key, value in values.items():
        if isinstance(value, dict):
            yield from _cells(value, f"{prefix}{key}.")
        elif isinstance(value, list):
            yield _whole(prefix + key), _whole(json.dumps(value, ensure_ascii=False))
        elif isinstance(value, bool):
            yield _whole(prefix + key), "true" if value else "false"
        else:
            yield _whole(prefix + key), _whole(cell_text(value))


def _whole(text: str) -> str:
    """Without half of a surrogate pair, as a text that was cut within an emoji has."""
    return text if text.isascii() else text.encode(errors="replace").decode()
