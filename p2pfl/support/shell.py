"""Quoting for commands that are printed for the user to paste into this system's shell."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterable
from pathlib import PurePath

_PLAIN_ON_WINDOWS = re.compile(r"[\w+=:./\\~-]+")
_SPECIAL_TO_POWERSHELL = re.compile(r"\$(?=[\w({?^$:])|[`\u201c-\u201e]")


def quote(word: str, platform: str = sys.platform) -> str:
    """Return a word as one argument of a command.

    Windows gets double quotes, which both `cmd.exe` and PowerShell remove. What PowerShell
    would run within them is escaped for it, which `cmd.exe` does not undo. No spelling keeps
    `cmd.exe` from expanding `%NAME%`.
    """
    if platform != "win32":
        return shlex.quote(word)
    if _PLAIN_ON_WINDOWS.fullmatch(word):
        return word
    word = _SPECIAL_TO_POWERSHELL.sub(r"`\g<0>", word)
    # a backslash escapes only where a quote follows, as the closing one does
    escaped = re.sub(r'(\\+)(?="|\Z)', r"\1\1", word).replace('"', '""')
    return f'"{escaped}"'


def join(words: Iterable[str]) -> str:
    """Return the command line that has these words."""
    return " ".join(map(quote, words))


def path(file: PurePath) -> str:
    """Return a path as one argument of a command, with the slashes that every shell takes."""
    return quote(file.as_posix())
