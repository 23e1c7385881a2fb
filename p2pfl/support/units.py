"""Parsing and formatting of sizes, durations, rates and weekly time ranges.

Text that cannot be parsed raises a `ConfigError` with examples of the expected form.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, timedelta

from p2pfl.errors import ConfigError


def size_text(nbytes: float) -> str:
    """Format a number of bytes: `3.1 MB`."""
    for unit in ("B", "kB", "MB", "GB"):
        if nbytes < 999.5:
            return f"{nbytes:.3g} {unit}"
        nbytes /= 1000
    return f"{nbytes:.3g} TB"


def list_text(texts: Sequence[str], most: int = 5) -> str:
    """Join at most so many texts and count the rest, as in `anna, ben and 3 more`."""
    more = f" and {len(texts) - most:,} more" if len(texts) > most else ""
    return ", ".join(texts[:most]) + more


def and_list(texts: Sequence[str]) -> str:
    """As in `north, south and west`."""
    return " and ".join(filter(None, [", ".join(texts[:-1]), *texts[-1:]]))


def count_text(count: int, noun: str, plural: str = "") -> str:
    """Format a count with its noun: `1 node`, `1,000 nodes`; `plural` is for irregular ones."""
    return f"1 {noun}" if count == 1 else f"{count:,} {plural or noun + 's'}"


def duration_text(seconds: float) -> str:
    """Format a duration: `42 s`, `1:05:00`, `3 days, 4:00:00`."""
    return f"{seconds:.3g} s" if seconds < 99.5 else str(timedelta(seconds=round(seconds)))


# --- rates --------------------------------------------------------------------------------------

_RATE = re.compile(
    r"\s*(?P<number>[\d_]*\.?\d*(?:e\d+)?)\s*(?P<prefix>[kmg]?)(?P<binary>i?)b?\s*(?:/\s*s)?\s*",
    re.IGNORECASE,
)
_BITS = re.compile(r"(?:bits?|bps|[KMG]i?b)\s*(?:/\s*s)?\s*$")


def bytes_per_s(text: str | float) -> float:
    """Parse a rate such as `1MB/s` into bytes per second.

    Args:
        text: a number, then k, M or G, each also with B (1000) or iB (1024), then /s or nothing, in
            small letters too. `8Mb` is how megabits are written: it is refused, and not taken for
            eight times what was meant.

    Raises:
        ConfigError: it is no rate; the text says how one is written.
    """
    if not isinstance(text, str):
        return text
    found, is_bits = _RATE.fullmatch(text), _BITS.search(text) is not None
    if found is not None and not is_bits:
        power = " kmg".index(found["prefix"].lower() or " ")
        with suppress(ValueError):
            return float(found["number"]) * float(1024 if found["binary"] else 1000) ** power
    why = "counts bits, of which 8 are a byte" if is_bits else "is no rate"
    raise ConfigError(
        f"'{text}' {why}; give bytes per second, as in 1000000, 500kB, 1MB/s or 2MiB/s"
    )


def parse_plan(text: str) -> tuple[float, str]:
    """Parse a data plan such as `2GB/month` into bytes and period.

    Raises:
        ConfigError: it is not written so, or is too small to stay a member.
    """
    size, _, period = text.partition("/")
    with suppress(ConfigError):
        if bytes_per_s(size) >= 3e6 * {"day": 1, "week": 7, "month": 30}.get(period, math.nan):
            return min(bytes_per_s(size), 1e18), period
    raise ConfigError("expected bytes per day, week or month, as in 2GB/month; 3MB/day at least")


# --- hours of the week --------------------------------------------------------------------------

DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
DAY_MIN, WEEK_MIN = 24 * 60, 7 * 24 * 60
_HOURS = re.compile(
    r"(?:(?P<first>[A-Z][a-z]{2})(?:-(?P<last>[A-Z][a-z]{2}))? )?"
    r"(?P<from>[0-2][0-9]:[0-5][0-9])-(?P<to>[0-2][0-9]:[0-5][0-9])"
)


@dataclass(frozen=True, slots=True)
class Hours:
    """A weekly time range, in local time.

    Attributes:
        text: as it was written.
        spans: (begin, minutes) of each, begin in minutes since Monday 00:00; one that begins on
            Sunday may go on into Monday.
    """

    text: str
    spans: tuple[tuple[int, int], ...]

    def left_min(self, minute: float) -> float:
        """Minutes from `minute` of the week to the end of the hours it is in; 0 outside of them."""
        for begin, length in self.spans:
            into = (minute - begin) % WEEK_MIN
            if into < length:
                return length - into
        return 0.0


def parse_hours(text: str) -> Hours:
    """Parse a time range: `22:00-07:00`, `Sat 00:00-24:00`, `Mon-Fri 08:00-18:00`.

    Days are those on which the hours begin; hours that end before they begin end on the next day.

    Raises:
        ConfigError: it is not written so.
    """
    found = _HOURS.fullmatch(text)
    if found is None:
        raise ConfigError(
            f"'{text}' is not HH:MM-HH:MM or DAY HH:MM-HH:MM; write it as in '22:00-07:00', "
            "'Sat 00:00-24:00' or 'Mon-Fri 08:00-18:00'"
        )
    for day in (found["first"], found["last"]):
        if day is not None and day not in DAYS:
            raise ConfigError(f"'{text}': no day is called {day}; they are {', '.join(DAYS)}")
    begin, end = (_minute(text, found[name]) for name in ("from", "to"))
    if begin in (end, DAY_MIN):
        why = "begins where it ends" if begin == end else "begins at 24:00, which is 00:00"
        raise ConfigError(f"'{text}' {why}; a whole day is 00:00-24:00")
    first = 0 if found["first"] is None else DAYS.index(found["first"])
    last = DAYS.index(found["last"]) if found["last"] is not None else first
    days = range(7) if found["first"] is None else range(first, first + (last - first) % 7 + 1)
    length = (end - begin) % DAY_MIN or DAY_MIN
    return Hours(text, tuple((day % 7 * DAY_MIN + begin, length) for day in days))


def check_hours(text: str) -> str:
    """Return the text unchanged if it is a valid time range.

    Raises:
        ConfigError: it is not.
    """
    return parse_hours(text).text


def _minute(text: str, clock: str) -> int:
    minute = 60 * int(clock[:2]) + int(clock[3:])
    if minute > DAY_MIN:
        raise ConfigError(f"'{text}': {clock} is later than 24:00")
    return minute


def figure(value: float, digits: int = 4) -> str:
    """So many significant digits; a whole number in place of an exponent, as in 61,480."""
    if 10 ** min(digits, 3) <= abs(value) < 1e12:
        return f"{value:,.0f}"
    return f"{value:.{digits}g}"


def date_text(days: float) -> str:
    """Format days since 1970 as an ISO date; as a number if they are beyond the calendar."""
    try:
        return str(date(1970, 1, 1) + timedelta(days))
    except OverflowError:
        return figure(days)
