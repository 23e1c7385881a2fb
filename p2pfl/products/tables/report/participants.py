"""The section on the records from which a model has learnt: their outcome, values and gaps.

TRIPOD+AI asks for these (Collins et al., BMJ 385, e078378, 2024).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import date, timedelta
from xml.etree.ElementTree import Element  # nosec B405 # written, never parsed

from p2pfl.products.tables.columns.table import level_key
from p2pfl.report.content import Report
from p2pfl.report.estimates import weighted_mean
from p2pfl.report.figures import FEW, Description, Values
from p2pfl.report.markup import Content, bullets, note, paragraph, section, table, tag
from p2pfl.report.notation import COLUMN_NAMES_MAX, amount, names, percent, quoted
from p2pfl.support.records import CELL_ROWS

_SITES_SHOWN = 5
_COLUMNS_SHOWN = 12
_CLASSES_SHOWN = 10
_LEVELS_SHOWN = 3

_Part = tuple[Values, int]
"""A column at one site, and the rows of that site."""


def participants(report: Report) -> Element | None:
    """Return the section; None if no site has described its records."""
    described = {
        site.name: site.figures.description
        for site in report.sites
        if site.figures and site.figures.description
    }
    if not described:
        return None
    sides = {name: [one] for name, one in described.items()}
    if len(sides) > 1:
        own = sides if len(sides) <= _SITES_SHOWN else {}
        is_all = len(described) == len(report.sites)
        sides = {"All sites" if is_all else "These sites": list(described.values()), **own}
    places = _shown_places(report, list(described.values()))
    rows = [*_outcome_rows(report, list(sides.values()))]
    for place in places:
        rows += _column_rows(report.subject.columns[place], place, list(sides.values()))
    remarks = [
        "The table covers the training and the test records. Numbers are means ± standard "
        "deviations; these, and shares of 1, leave out missing values. A site does not count what "
        f"fewer than {CELL_ROWS} of its records have, so totals can be slightly off."
    ]
    if len(places) < len(report.subject.columns) - len(report.subject.embedded):
        remarks.append("Only the columns that matter most are shown.")
    if others := [site.name for site in report.sites if site.name not in described]:
        remarks.append(f"No description comes from {names(others)}.")
    left_out = [text for site in report.sites if site.figures for text in site.figures.left_out]
    return section(
        "Which records did it learn from?",
        table(["", *sides], rows, "described stacks"),
        note(" ".join(remarks)),
        paragraph(events) if (events := _events(report, list(described.values()))) else None,
        paragraph(_missing(report, list(described.values()))),
        bullets(dict.fromkeys(left_out)) if left_out else None,
    )


def _shown_places(report: Report, sites: Sequence[Description]) -> list[int]:
    """The places in the spec of the columns of subgroups, and of those that matter most."""
    columns, overall = report.subject.columns, report.overall
    embedded = {one.column for one in report.subject.embedded}
    grouped = {one.column for one in overall.subgroups}
    known = {place for site in sites for place in site.columns}
    places = [at for at, name in enumerate(columns) if at in known and name not in embedded]
    places.sort(
        key=lambda at: (columns[at] not in grouped, -overall.importance.get(columns[at], 0))
    )
    return sorted(places[:_COLUMNS_SHOWN])


def _outcome_rows(report: Report, sides: list[list[Description]]) -> Iterator[list[Content]]:
    subject = report.subject
    yield ["Records", *(f"{sum(site.rows for site in side):,}" for side in sides)]
    if not subject.classes:
        parts = ([(site.label, site.rows) for site in side if site.label] for side in sides)
        yield [subject.label, *map(_mean_text, parts)]
        return
    totals = sum((Counter(site.classes) for site in sides[0]), Counter[int]())
    for at, _ in sorted(totals.most_common(_CLASSES_SHOWN)):
        if 0 <= at < len(subject.classes):
            name = f"{subject.label}: {subject.classes[at]}"
            yield [name, *(_class_text(at, side) for side in sides)]


def _class_text(number: int, sites: Sequence[Description]) -> Content:
    counts = [site.classes.get(number, 0) for site in sites]
    if sum(counts) == FEW:
        return f"under {CELL_ROWS}"
    share = percent(sum(counts) / sum(site.rows for site in sites))
    is_rough = any(_is_rough(number, site) for site in sites)
    return tag("span", f"{'about ' if is_rough else ''}{sum(counts):,} ({share})")


def _is_rough(number: int, site: Description) -> bool:
    """Whether a class is given as `FEW`, or is the largest and has taken up the difference."""
    counts = site.classes
    return FEW in counts.values() and counts.get(number) in (FEW, max(counts.values()))


def _column_rows(name: str, place: int, sides: list[list[Description]]) -> list[list[Content]]:
    parts = [
        [(site.columns[place], site.rows) for site in side if place in site.columns]
        for side in sides
    ]
    if any(values.days for values, _ in parts[0]):
        return [[f"{name} (middle 90%)", *map(_period_text, parts)]]
    if numbers := [values for values, _ in parts[0] if values.mean is not None]:
        if all(values.is_flag for values in numbers):
            return [[f"{name}: 1", *map(_flag_text, parts)]]
        return [[name, *map(_mean_text, parts)]]
    spellings = {level_key(level): level for values, _ in parts[0] for level in values.levels}
    commonest = _level_rows(parts[0]).most_common(1 if len(spellings) == 2 else _LEVELS_SHOWN)
    keys = [key for key, _ in commonest]
    if spellings.keys() == {"no", "yes"}:
        keys = ["yes"]
    return [
        [f"{name}: {spellings[key]}", *(_level_text(key, one) for one in parts)] for key in keys
    ]


def _level_rows(parts: Sequence[_Part]) -> Counter[str]:
    rows = Counter[str]()
    for values, _ in parts:
        for level, count in values.levels.items():
            rows[level_key(level)] += count
    return rows


def _level_text(key: str, parts: Sequence[_Part]) -> str:
    """The share of a level among all records; a site may have withheld its count."""
    if not (count := _level_rows(parts)[key]):
        return ""
    share = percent(count / sum(rows for _, rows in parts))
    return share if all(key in _level_rows([one]) for one in parts) else f"at least {share}"


def _moments(parts: Sequence[_Part]) -> list[tuple[float, float, int]]:
    """The mean, the deviation and the number of values at each site that gives them."""
    return [
        (values.mean, values.deviation or 0.0, rows - values.missing)
        for values, rows in parts
        if values.mean is not None and rows > values.missing
    ]


def _covered(parts: Sequence[_Part]) -> str:
    """Say of how many records a mean is, if a site with many values has withheld its own."""
    if any(values.mean is None and rows - values.missing >= CELL_ROWS for values, rows in parts):
        return f" (of {sum(rows for _, _, rows in _moments(parts)):,} records)"
    return ""


def _flag_text(parts: Sequence[_Part]) -> str:
    """The share of ones; a site gives a few ones, or a few zeros, as `FEW`."""
    if not (known := _moments(parts)):
        return ""
    share = weighted_mean((own, rows) for own, _, rows in known)
    is_rough = any(round(min(own, 1 - own) * rows) == FEW for own, _, rows in known)
    text = f"{'about ' if is_rough else ''}{percent(share)}"
    if is_rough and len(known) == 1:
        bound = math.ceil(100 * CELL_ROWS / known[0][2])
        text = f"under {bound}%" if share < 0.5 else f"over {100 - bound}%"
    return text + _covered(parts)


def _mean_text(parts: Sequence[_Part]) -> str:
    if not (known := _moments(parts)):
        return ""
    mean = weighted_mean((own, rows) for own, _, rows in known)
    variance = weighted_mean((spread**2 + (own - mean) ** 2, rows) for own, spread, rows in known)
    deviation = math.sqrt(variance)
    if not 1e-3 < deviation < 1e9 or abs(mean) > 1e12:
        return f"{amount(mean)} ± {amount(deviation)}{_covered(parts)}"
    decimals = max(1 - math.floor(math.log10(deviation / 3)), 0)
    return f"{mean:,.{decimals}f} ± {deviation:,.{decimals}f}{_covered(parts)}"


def _period_text(parts: Sequence[_Part]) -> str:
    days = [day for values, _ in parts for day in values.days or ()]
    with suppress(OverflowError, ValueError):
        first, last = (date(1970, 1, 1) + timedelta(day) for day in (min(days), max(days)))
        return f"{first:%Y-%m} to {last:%Y-%m}"
    return ""


def _events(report: Report, sites: Sequence[Description]) -> str:
    """How the rarer of two classes divides into training and test records."""
    classes = report.subject.classes
    cells = [cell for site in report.sites if site.figures for cell in site.figures.cells]
    tested = sum(cell.rows for cell in cells)
    if len(classes) != 2 or len(sites) < len(report.sites) or not cells:
        return ""
    totals = [sum(site.classes.get(at, 0) for site in sites) for at in (0, 1)]
    rarer = int(totals[1] <= totals[0])
    hits = sum(cell.hits for cell in cells)
    in_test = hits if rarer else tested - hits
    trained = sum(site.rows for site in report.sites)
    is_exact = trained + tested == sum(totals)
    is_exact &= not any(FEW in site.classes.values() for site in sites)
    return (
        f"The rarer outcome, {quoted(classes[rarer])}, occurs in {'' if is_exact else 'about '}"
        f"{max(totals[rarer] - in_test, 0):,} of the {trained:,} training records, and in "
        f"{in_test:,} of the {tested:,} test records."
    )


def _gap_text(sites: Sequence[tuple[int, int]]) -> str:
    """The share of missing values, from each site's count of them and of its rows."""
    counts = [count for count, _ in sites if count]
    if set(counts) == {FEW}:
        return f"under {CELL_ROWS * len(counts)} records"
    is_rough = any(FEW in (count, rows - count) for count, rows in sites)
    share = sum(counts) / sum(rows for _, rows in sites)
    return f"{'about ' if is_rough else ''}{percent(share)}"


def _missing(report: Report, sites: Sequence[Description]) -> str:
    columns = report.subject.columns
    gaps = []
    for place, name in enumerate(columns):
        known = [(one.columns[place].missing, one.rows) for one in sites if place in one.columns]
        if missing := sum(count for count, _ in known):
            gaps.append((missing / sum(rows for _, rows in known), name, _gap_text(known)))
    described = max(len(site.columns) for site in sites)
    among = "" if described >= len(columns) else f" in the first {described} columns"
    unlabelled = f"Records without a {quoted(report.subject.label)} were not used."
    if not gaps:
        return f"No value is missing{among}. {unlabelled}"
    listed = [f"{name} ({text})" for _, name, text in sorted(gaps, reverse=True)]
    return (
        f"Values are missing{among} for {names(listed, COLUMN_NAMES_MAX)}. Such records were "
        "kept, and nothing was filled in: the model is told that the value is missing. "
        f"{unlabelled}"
    )
