"""Keeps users' text from running in a spreadsheet.

A spreadsheet runs a cell that begins with `=`, `+`, `-` or `@` as a formula. Such a cell, unless it
is a plain number, is written behind an apostrophe (OWASP, "CSV Injection").
"""

from __future__ import annotations

import re

_FORMULA = re.compile(r"\s*[-+=@＝＋－＠]|[\t\r]")
_NUMBER = re.compile(r"\s*[-+]([0-9.,' ]*([eE][-+]?[0-9]+)?%?|inf)\s*")


def as_text(cell: str) -> str:
    """The cell in a form that a spreadsheet does not run."""
    return f"'{cell}" if _FORMULA.match(cell) and not _NUMBER.fullmatch(cell) else cell
