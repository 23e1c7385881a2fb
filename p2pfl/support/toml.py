"""Parsing untrusted TOML, and finding scenario and topology files by name.

`tomllib` checks the syntax. Nesting depth and integer size are bounded here, so that later code
meets neither a recursion error nor an integer that Python refuses to print.
"""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

from p2pfl.errors import ConfigError
from p2pfl.support.decoding import decode_text

DEPTH_MAX = 32
"""Tables and lists within each other; ours need five."""

INTEGER_BITS = 64
"""Of signed integers: what TOML 1.0.0 asks for, and what everything of ours fits in."""

_LONG_KEY = re.compile(
    r"""(?:^|[{,])[ \t\[]*+(?:(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+){100}""",
    re.MULTILINE,
)
"""A dotted key of very many parts, for which tomllib needs quadratic time and memory."""

_SLIPS = {
    r"[“”„‘’]": 'it has typographic quotes; use straight ones (")',
    r"[\xa0\u2000-\u200f\u202f\u2060\u3000]": "it has a no-break or invisible space; retype it",
    r"[−–—]": "it has a typographic dash; use a plain one (-)",
    r"[\uff01-\uff5e]": "it has full-width characters; use plain ones",
    r"=\s*[-+]?\d[\d.]*,\d": "write decimals with a point, and no mark between thousands",
    r"=\s*(True|TRUE|False|FALSE)\b": "write true and false in lower case",
    r'=\s*"[^"]*\\': "put a path with backslashes in single quotes",
    r"^\s*(//|;)": "comments begin with #",
    r"^\s*[\w.-]+\s*:": "write key = value, with an equals sign",
    r"=\s*(?!true|false|inf|nan)[^\W\d]": "put a text in double quotes",
}
"""What people type by mistake, and how to say so without repeating the line: it may be secret."""

TOPOLOGY_ENDINGS = (
    ".toml",
    ".graphml",
    ".gml",
    ".json",
    ".csv",
    ".tsv",
    ".edgelist",
    ".edges",
    ".txt",
)
_SHIPPED = Path(__file__).parents[1] / "shipped"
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
    files = [
        path
        for folder in folders
        for ending in endings
        for path in sorted(folder.glob("*"))
        if path.suffix.lower() == ending
    ]
    return {path.stem: path for path in reversed(files)}


def parse_toml(text: str | bytes) -> dict[str, Any]:
    """Parse a TOML document into plain values.

    Args:
        text: if bytes, a file's content in any usual encoding.

    Raises:
        ConfigError: it is not TOML, or a value of it is out of bounds; without the file's name.
    """
    try:
        document = decode_text(text) if isinstance(text, bytes) else text
    except ConfigError as error:
        raise ConfigError(f"not TOML: {error}") from None
    if _LONG_KEY.search(document):
        raise ConfigError(f"not TOML: a key is nested deeper than {DEPTH_MAX}")
    try:
        values = tomllib.loads(document)
    except RecursionError:
        raise ConfigError(f"not TOML: nested deeper than {DEPTH_MAX}") from None
    except ValueError as error:
        # of a wrong integer it may be another kind than tomllib's own
        raise ConfigError(f"not TOML: {error}{_slip(document, str(error))}") from None
    _check(values, (), DEPTH_MAX)
    return values


def _slip(document: str, error: str) -> str:
    """Name the likely cause in the line that tomllib's error points at; "" if none is known."""
    place = re.search(r"at line (\d+)", error)
    lines = document.split("\n")
    line = lines[int(place[1]) - 1][:1000] if place else ""
    return next((f": {cause}" for slip, cause in _SLIPS.items() if re.search(slip, line)), "")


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
