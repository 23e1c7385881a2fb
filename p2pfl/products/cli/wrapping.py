"""Breaks long lines for a terminal, and leaves them whole for a pipe."""

from __future__ import annotations

import shutil
import sys
import textwrap


def wrap(text: str, first: str = "", later: str = "", *, width_max: int = 100) -> list[str]:
    """The lines of a text, with `first` before the first and `later` before each other."""
    if not sys.stdout.isatty():
        return [first + text]
    width = min(shutil.get_terminal_size().columns, width_max)
    return textwrap.wrap(
        text, width, initial_indent=first, subsequent_indent=later, break_on_hyphens=False
    )
