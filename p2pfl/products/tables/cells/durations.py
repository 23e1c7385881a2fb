"""Reads durations and times of day as hours: 36:30:00, `1 day, 12:30:00` and PT36H30M.

These are the spellings of spreadsheets, of Python and pandas, and of ISO 8601. Typed cells arrive
in them too. 36:30 alone may as well be minutes or a ratio, so it is never guessed to be one.
"""

from __future__ import annotations

import re

_CLOCK = re.compile(
    r"(?:(?P<days>-?\d{1,9}) days?,? ?)?"
    r"(?:(?P<sign>[-+]?)(?P<hours>\d{1,9}):(?P<minutes>[0-5]\d)"
    r"(?::(?P<seconds>[0-5]\d(?:[.,]\d{1,9})?))?)?",
    re.ASCII,
)
_ISO = re.compile(
    r"(?P<sign>-?)P(?:(?P<days>\d{1,9})D)?T(?=\d)(?:(?P<hours>\d{1,9})H)?"
    r"(?:(?P<minutes>\d{1,9})M)?(?:(?P<seconds>\d{1,12}(?:[.,]\d{1,9})?)S)?",
    re.ASCII,
)


def parse_hours(cell: str) -> float | None:
    """Read one cell; None if it is no duration."""
    text = " ".join(cell.split())
    found = _CLOCK.fullmatch(text) or _ISO.fullmatch(text)
    if found is None or not text:
        return None
    parts = found.groupdict("0")
    seconds = 3600 * int(parts["hours"]) + 60 * int(parts["minutes"])
    clock = (seconds + float(parts["seconds"].replace(",", "."))) / 3600
    days = 24 * int(parts["days"])
    if parts["sign"] != "-":
        return days + clock  # Python writes minus one hour as -1 day, 23:00:00
    return -days - clock if found.re is _ISO else days - clock


def is_certain(cell: str) -> bool:
    """Whether a cell is a duration, and shows its unit."""
    return (cell.count(":") == 2 or "PT" in cell or "DT" in cell) and parse_hours(cell) is not None
