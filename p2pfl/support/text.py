"""Sanitising and normalising untrusted text for terminals, logs, comparisons and JSON.

Call these wherever text from a peer or a file is shown or compared.
"""

from __future__ import annotations

import codecs
import json
import math
import unicodedata
from collections.abc import Mapping
from typing import Any

VALID_NAME = "1 to 64 printable characters in at most 249 bytes"
"""What `is_valid_name` expects, for messages."""
_TXT_STRING_BYTES = 255
"""Limit on `key=value` (RFC 6763, section 6.1)."""

LINE_MAX = 2000
"""Characters of an error or a log line: some show what they found, which may be a whole file."""

_FIGURE_BYTES = 28
"""The most that a number and its punctuation add to a name in JSON."""

SPELL_OUT = "p2pfl.spell_out"
"""The `errors` of an output whose encoding may lack characters, as Windows's code pages do.

Signs get their usual ASCII form. Other characters become escapes, so that names stay distinct.
"""
_IN_ASCII = str.maketrans(
    {"≤": "<=", "≥": ">=", "±": "+/-", "→": "->", "…": "...", "²": "^2", "✓": "ok", "✗": "X"}
    | dict(zip("×·−–—“”‘’▁▂▃▄▅▆▇█", "x*---\"\"''_.:-=+*#", strict=True))
)


def printable(text: str, *, lines: bool = False) -> str:
    """Replace unprintable characters by '?', so that the text is safe in a terminal or log.

    That is every control character (escape sequences, carriage returns), every invisible one
    (bidirectional overrides among them), every separator but the space, and lone surrogates.

    Args:
        text: whatever it is.
        lines: it may have several lines, and keeps them.
    """
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or (lines and c == "\n") else "?" for c in text)


def is_valid_name(key: str, name: str) -> bool:
    """Whether a node's or swarm's name is safe to print, and fits an mDNS record as `key=name`."""
    # Only printable text is sure to have an encoding: a lone surrogate has none.
    if not (0 < len(name) <= 64 and name.isprintable()):
        return False
    return len(f"{key}={name}".encode()) <= _TXT_STRING_BYTES


def one_line(text: str) -> str:
    """Make a text printable and join its lines with spaces.

    Of a line longer than `LINE_MAX` the middle is left out: what is wrong stands at its beginning,
    and what to do about it at its end.
    """
    if len(text) > LINE_MAX:
        text = f"{text[: LINE_MAX // 2]} [...] {text[-LINE_MAX // 2 :]}"
    return printable(" ".join(text.splitlines()))


def nfc(text: str) -> str:
    """Normalise to Unicode NFC, the form in which names are compared.

    macOS, and files that come from there, write 'ü' as two characters.
    """
    return unicodedata.normalize("NFC", text)


def first_figures(figures: Mapping[str, float], nbytes: int) -> dict[str, float]:
    """Return as many of the first figures as are sure to fit into so many bytes of JSON."""
    kept = {}
    for name, value in figures.items():
        nbytes -= len(json.dumps(name)) + _FIGURE_BYTES
        if nbytes < 0:
            break
        kept[name] = value
    return kept


def json_text(value: Any) -> str:
    """Serialise as strict JSON: infinity and NaN become null."""
    try:
        return json.dumps(value, separators=(",", ":"), allow_nan=False)
    except ValueError:
        return json.dumps(_finite(value), separators=(",", ":"), allow_nan=False)


def _finite(value: Any) -> Any:
    match value:
        case float():
            return value if math.isfinite(value) else None
        case Mapping():
            return {key: _finite(inner) for key, inner in value.items()}
        case list() | tuple():
            return [_finite(inner) for inner in value]
    return value


def _spell_out(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    text = error.object[error.start : error.end].translate(_IN_ASCII)
    return text.encode("ascii", "backslashreplace").decode(), error.end


codecs.register_error(SPELL_OUT, _spell_out)
