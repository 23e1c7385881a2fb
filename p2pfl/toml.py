"""Parsing untrusted TOML, and finding scenario and topology files by name.

`tomllib` checks the syntax. Nesting depth and integer size are bounded here, so that later code
meets neither a recursion error nor an integer that Python refuses to print.
"""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

from p2pfl.errors import ConfigError

DEPTH_MAX = 32
"""Tables and lists within each other; ours need five."""

INTEGER_BITS = 64
"""Of signed integers: what TOML 1.0.0 asks for, and what everything of ours fits in."""


_SHIPPED = Path(__file__).with_name("shipped")
"""Where an installed package has the folders that lie beside the package in a clone."""


def shipped_dir(kind: str) -> Path:
    """The folder of the scenarios or topologies that come with p2pfl."""
    return (_SHIPPED if _SHIPPED.is_dir() else _SHIPPED.parents[1]) / kind


def files_by_name(kind: str, *endings: str) -> dict[str, Path]:
    """Files by name: the user's own in `./KIND`, then those that come with p2pfl.

    Args:
        kind: `scenarios` or `topologies`.
        endings: of the files, those that win first.
    """
    folders = [Path(kind), shipped_dir(kind)]
    files = [path for at in folders for end in endings for path in sorted(at.glob(f"*{end}"))]
    return {path.stem: path for path in reversed(files)}


def parse_toml(text: str | bytes) -> dict[str, Any]:
    """Parse a TOML document into plain values.

    Args:
        text: UTF-8 if bytes.

    Raises:
        ConfigError: it is not TOML, or a value of it is out of bounds; without the file's name.
    """
    try:
        values = tomllib.loads(text.decode() if isinstance(text, bytes) else text)
    except RecursionError:
        raise ConfigError(f"not TOML: nested deeper than {DEPTH_MAX}") from None
    except ValueError as error:
        # of a wrong integer or encoding it may be another kind than tomllib's own
        raise ConfigError(f"not TOML: {error}") from None
    _check(values, (), DEPTH_MAX)
    return values


def _check(value: Any, key: tuple[str, ...], deeper: int) -> None:
    if isinstance(value, int) and value.bit_length() >= INTEGER_BITS and value != -(2**63):
        raise ConfigError(
            f"'{'.'.join(key)}' is an integer of {value.bit_length()} bits, expected -2^63 to "
            "2^63 - 1"
        )
    if not isinstance(value, dict | list):
        return
    if deeper == 0:
        raise ConfigError(f"'{key[0]}' is nested deeper than {DEPTH_MAX}")
    if isinstance(value, dict):
        for name, inner in value.items():
            _check(inner, (*key, name), deeper - 1)
    else:
        for inner in value:
            _check(inner, key, deeper - 1)
