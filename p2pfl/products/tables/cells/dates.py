"""Reads dates in the usual spellings, with or without a time of day, as days since 1970.

A time zone is converted to UTC; a time without one is taken as it stands.
"""

from __future__ import annotations

import datetime
import math
import re
import unicodedata
from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from p2pfl.support.readers.columns import BREAK, RawColumn
from p2pfl.support.readers.numbers import parse_number

type Order = Literal["dmy", "mdy", "ymd"]

ORDERS: dict[Order, str] = {"dmy": "day first", "mdy": "month first", "ymd": "year first"}

_EPOCH = datetime.date(1970, 1, 1).toordinal()
_SERIAL_OF_EPOCH = 25569
_DAY_S = 86_400
_CENTURY_TURN = 40
"""A year of two digits below this is 20xx, others are 19xx."""

_MONTH_NAMES = (
    "january januar janner janvier enero gennaio janeiro januari",
    "february februar fevrier febrero febbraio fevereiro februari",
    "march marz mrz mars marzo marco maart mrt",
    "april avril abril aprile",
    "may mai mayo maggio maio mei",
    "june juni juin junio giugno junho",
    "july juli juillet julio luglio julho",
    "august aout agosto augustus",
    "september septembre septiembre settembre setembro",
    "october oktober octobre octubre ottobre outubro",
    "november novembre noviembre novembro",
    "december dezember decembre diciembre dicembre dezembro",
)
_MONTHS = {
    name[:length]: month
    for month, names in enumerate(_MONTH_NAMES, start=1)
    for name in names.split()
    for length in range(3, len(name) + 1)
    if name[:length] != "jui"
}
_WEEKDAY = re.compile(r"(mon|tue|wed|thu|fri|sat|sun)[a-z]*[.,]* ")
_FILLERS = re.compile(r"(?<=\d)(st|nd|rd|th|er)\b|\b(of|de)\b")
_NUMERIC = re.compile(r"(\d{1,4})([-/.]) ?(\d\d?)\2 ?(\d{1,4})\.?", re.ASCII)
_YEAR_FIRST = re.compile(r"(\d{4}) ?[-/年년] ?(\d\d?)(?: ?[月월](?: ?(\d\d?) ?[日일])?)?", re.ASCII)
_MONTH_AND_YEAR = re.compile(r"(\d\d?)/(\d{4})", re.ASCII)
_TIME = re.compile(
    r"(\d\d?):([0-5]\d)(?::([0-5]\d(?:[.,]\d+)?))? ?(?:([ap])\.?m\.?)?"
    r" ?(?:z|utc|gmt)?(?:([-+])(\d\d):?(\d\d)?)?",
    re.ASCII | re.IGNORECASE,
)
_OFFSET = re.compile(r":\d\d[^-+:\0]{0,14}[-+](?!00:?(?:00)?(?:\0|$))\d\d")
_ISO_PIECE = re.compile(r"(?:(?:\d{4}-\d\d-\d\d(?:[T ]\d\d:\d\d(?::\d\d(?:\.\d{1,6})?)?)?)?\0)*+")


def readings(cell: str) -> dict[Order, float]:
    """Return a cell's date under each order that makes it one; empty if it is no date."""
    if len(cell) > 80:
        return {}
    day, time = _split(cell)
    share = _share_of_day(time)
    if share is None:
        return {}
    return {order: days + share for order, days in _day_readings(day).items()}


def numeric_date(cell: str) -> float | None:
    """Read 20240131, or 45322, a spreadsheet's count of days."""
    value = parse_number(cell)
    if value is None:
        return None
    if 3000 <= value < 80_000:
        return value - _SERIAL_OF_EPOCH
    if value.is_integer() and 1800_00_00 < value < 2200_00_00:
        return _days(int(value) // 10_000, int(value) // 100 % 100, int(value) % 100)
    return None


def unix_date(cell: str) -> float | None:
    """Read seconds or milliseconds since 1970, of the years 1973 to 2096."""
    value = parse_number(cell)
    if value is None:
        return None
    seconds = value / 1000 if value >= 1e11 else value
    return seconds / _DAY_S if 1e8 <= seconds < 4e9 else None


def has_offset(column: RawColumn) -> bool:
    """Whether a time has a zone other than UTC, so that it is not read as it stands."""
    return any(_OFFSET.search(piece.text()) for piece in column.pieces() if piece.holds(":"))


def possible_orders(cells: Iterable[str]) -> tuple[set[Order], str | None]:
    """Return the orders that the cells allow, and a cell for which the choice among them matters.

    Of cells that contradict each other, the earlier one counts.
    """
    possible = set(ORDERS)
    doubtful: dict[str, dict[Order, float]] = {}
    for cell in cells:
        day = _split(cell)[0][:80]
        found = _day_readings(day)
        possible = possible & found.keys() or possible
        if len(possible) == 1:
            return possible, None
        if len(set(found.values())) > 1 and day not in doubtful:
            doubtful[day] = found
    for day, found in doubtful.items():
        if len({found.get(order) for order in possible}) > 1:
            return possible, day
    return possible, None


def is_iso(column: RawColumn) -> bool:
    """Whether all cells are empty or like 2024-01-31 08:30:00, so that no order is needed."""
    return all(_ISO_PIECE.fullmatch(piece.text() + BREAK) for piece in column.pieces())


def parse_dates(column: RawColumn, order: Order, blanks: Collection[str]) -> NDArray[np.float64]:
    """Read a whole column; a blank is NaN, and a cell that is no date is infinite.

    Args:
        column: its cells.
        order: of cells whose spelling does not show it.
        blanks: the texts that mean "no value", case-folded.
    """
    return np.concatenate([_parse_piece(p.text(), order, blanks) for p in column.pieces()])


def _parse_piece(piece: str, order: Order, blanks: Collection[str]) -> NDArray[np.float64]:
    cells = piece.split(BREAK)
    if _ISO_PIECE.fullmatch(piece + BREAK):
        try:
            moments = np.array(cells, "datetime64[us]")
        except ValueError:
            pass  # a day that does not exist, which is found below
        else:
            days = moments.astype("datetime64[D]")
            one_day = np.timedelta64(1, "D")
            whole = (days - np.datetime64("1970-01-01")) / one_day
            return np.asarray(whole + (moments - days) / one_day, np.float64)
    return np.array([_value(cell, order, blanks) for cell in cells])


def _value(cell: str, order: Order, blanks: Collection[str]) -> float:
    if cell.strip().casefold() in blanks:
        return math.nan
    value = readings(cell).get(order)
    if value is None:
        value = numeric_date(cell)
    if value is None:
        value = unix_date(cell)
    return math.inf if value is None else value


def _split(cell: str) -> tuple[str, str]:
    """Separate the day from the time, which begins with the digits before the first colon."""
    colon = cell.find(":")
    if colon < 2:
        return cell.strip(), ""
    start = colon - 2 if cell[colon - 2].isdigit() else colon - 1
    return cell[:start].rstrip("T ,\xa0").lstrip(), cell[start:].strip()


@lru_cache(2**17)
def _share_of_day(time: str) -> float | None:
    if not time:
        return 0.0
    found = _TIME.fullmatch(unicodedata.normalize("NFKC", time))
    if found is None:
        return None
    hours, minutes, seconds, half, sign, zone_hours, zone_minutes = found.groups("")
    hour = int(hours)
    if hour > (12 if half else 24):
        return None
    if half:
        hour = hour % 12 + (12 if half.lower() == "p" else 0)
    zone_min = 60 * int(zone_hours or 0) + int(zone_minutes or 0)
    minute = 60 * hour + int(minutes) + (zone_min if sign == "-" else -zone_min)
    return (60 * minute + float(seconds.replace(",", ".") or 0)) / _DAY_S


@lru_cache(2**15)
def _day_readings(day: str) -> dict[Order, float]:
    text = unicodedata.normalize("NFKC", day).casefold().replace("–", "-")
    if weekday := _WEEKDAY.match(text):
        text = text[weekday.end() :]
    if found := _NUMERIC.fullmatch(text):
        first, _, second, third = found.groups()
        if len(first) < 3:
            return _numeric_readings(first, second, third)
        value = _days(int(first), int(second), int(third)) if len(first) == 4 else None
    elif found := _YEAR_FIRST.fullmatch(text):
        value = _days(int(found[1]), int(found[2]), int(found[3] or 1))
    elif found := _MONTH_AND_YEAR.fullmatch(text):
        value = _days(int(found[2]), int(found[1]), 1)
    else:
        value = _with_month_name(text)
    return {} if value is None else dict.fromkeys(ORDERS, value)


def _numeric_readings(first: str, second: str, third: str) -> dict[Order, float]:
    found: dict[Order, float | None] = {}
    if len(third) in (2, 4):
        found["dmy"] = _days(_year(third), int(second), int(first))
        found["mdy"] = _days(_year(third), int(first), int(second))
    if len(first) == len(third) == 2:
        found["ymd"] = _days(_year(first), int(second), int(third))
    return {order: days for order, days in found.items() if days is not None}


def _with_month_name(text: str) -> float | None:
    """Read 31 Jan 2024, 31-Jan-24, January 31st, 2024, 2024 Jan 31, 31JAN2024 and Jan 2024."""
    plain = unicodedata.normalize("NFD", text).encode("ascii", "ignore").decode()
    parts = re.findall(r"[a-z]+|\d+", _FILLERS.sub(" ", plain))
    numbers = [part for part in parts if part.isdigit()]
    words = [part for part in parts if not part.isdigit()]
    if len(words) != 1 or words[0] not in _MONTHS:
        return None
    if len(numbers) == 1 and len(numbers[0]) == 4:
        numbers.append("1")
    if len(numbers) != 2:
        return None
    year, day = numbers if len(numbers[0]) == 4 else reversed(numbers)
    return _days(_year(year), _MONTHS[words[0]], int(day)) if len(year) in (2, 4) else None


def _year(digits: str) -> int:
    year = int(digits)
    if len(digits) > 2:
        return year
    return year + (2000 if year < _CENTURY_TURN else 1900)


def _days(year: int, month: int, day: int) -> float | None:
    try:
        return float(datetime.date(year, month, day).toordinal() - _EPOCH)
    except ValueError, OverflowError:
        return None
