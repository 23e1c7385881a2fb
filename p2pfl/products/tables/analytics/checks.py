"""Finds mistakes in the sites' tables by comparing what they have published; nothing is repaired.

Every warning names one site, says what was seen, and gives the fix. Noised summaries are too coarse
for these checks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from statistics import median

from p2pfl.products.tables.analytics.classes import classes_by_site, is_other_coding
from p2pfl.products.tables.analytics.findings import Drift
from p2pfl.products.tables.analytics.label_profile import SiteLabel, opposition
from p2pfl.products.tables.analytics.left_out import left_out_columns
from p2pfl.products.tables.analytics.sites import KnownSite
from p2pfl.products.tables.columns.table import level_key
from p2pfl.products.tables.kinds import KINDS
from p2pfl.products.tables.kinds.category import CategorySummary, number_of
from p2pfl.products.tables.kinds.number import Group, NumberSummary
from p2pfl.products.tables.kinds.protocol import ColumnSummary
from p2pfl.support import shell
from p2pfl.support.records import Record
from p2pfl.support.units import figure, list_text

_ENOUGH_ROWS = 30
_CONTINUOUS_GROUPS = 4
"""A column with fewer groups may hold codes, which have no unit."""
_UNIT_FACTOR = 1.8
_GAP_RANGES = 2.0
"""A repeated value is suspect so many interquartile ranges away from the next."""
_SPARSE_SHARE = 0.75
"""A value in more of the rows is the usual one, as 0 is for a fee that few pay."""
_CONSTANT_SHARE = 0.9
"""Another site's column varies if no value has that share of its rows."""
_LISTED = 5


class DataWarning(Record):
    """Something to look at in one site's table.

    Attributes:
        kind: units, constant, missing-code, coding, left-out, label-coding, label-inverted, drift
            or apart.
        text: what was seen.
        fix: what to do.
    """

    kind: str
    site: str
    column: str
    text: str
    fix: str

    def __str__(self) -> str:
        """The warning as one line."""
        return f"{self.site}: {self.text}. {self.fix}"


def find_warnings(sites: Sequence[KnownSite]) -> list[DataWarning]:
    """All warnings, those about labels first."""
    together = [site for site in sites if not site.apart]
    found = [*_apart(sites), *label_codings(together), *inverted_labels(together)]
    found += _doubtful_guesses(together)
    exact = [site for site in together if site.is_exact]
    labels = {next(iter(site.columns)) for site in exact}
    for key, columns in columns_by_key(exact).items():
        numbers = {at: one for at, one in columns.items() if isinstance(one, NumberSummary)}
        numbers = {at: one for at, one in numbers.items() if one.kind == "number" and one.groups}
        found += [*_missing_codes(numbers), *_units(numbers)]
        if key not in labels:
            found += [*_constants(columns), *_codings(columns)]
    return found + [_drift(site.name, drift) for site in sites for drift in site.findings.drifts]


def columns_by_key(sites: Iterable[KnownSite]) -> dict[str, dict[str, ColumnSummary]]:
    """The summaries of each column by site, the label first."""
    found: dict[str, dict[str, ColumnSummary]] = {}
    for site in sites:
        for key, column in site.columns.items():
            found.setdefault(key, {})[site.name] = column
    return found


# --- labels -------------------------------------------------------------------------------------


def _apart(sites: Sequence[KnownSite]) -> Iterator[DataWarning]:
    for site in sites:
        if site.apart:
            why, _, fix = site.apart.rpartition("; ")
            text = f"it trains apart from the others and is not counted overall: {why}"
            fix = f"{fix[:1].upper()}{fix[1:]}."
            yield DataWarning(kind="apart", site=site.name, column="", text=text, fix=fix)


def label_codings(
    sites: Sequence[KnownSite], counts: Callable[[str, frozenset[str]], bool] = lambda *_: True
) -> Iterator[DataWarning]:
    """Sites that seem to write the classes of most sites in another way.

    Args:
        counts: whether the difference of the site with this name from the usual classes does.
    """
    labels = {site.name: site.summary.label for site in sites if site.summary}
    classes = classes_by_site(sites)
    codings = list(classes.values())
    usual = max(codings, key=lambda one: (codings.count(one), len(one)), default=frozenset[str]())
    others = _listed(site for site, own in classes.items() if own == usual)
    for site, own in classes.items():
        if not (is_other_coding(own, usual, codings) and counts(site, usual)):
            continue
        smaller, larger = sorted([own, usual], key=len)
        here = f"is coded {_levels(own)}"
        there = _levels(usual)
        fix = "Write the classes alike in all files."
        if own == {"positive"}:
            fix = "If it has negative cases, add its spelling of them to --negative at every site."
        elif smaller < larger:
            first, second = sorted(smaller, key=lambda level: (number_of(level), level))
            fix = (
                f"If {_quoted(second)} stands for all classes but {_quoted(first)}, start every "
                f"site with --negative {_argument(first)}; if the others just do not occur, all "
                "is well."
            )
        elif len(own & usual) > 2 or own.isdisjoint(usual):
            if own & usual:
                here = f"has the classes {_levels(own - usual)} here"
                there = _levels(usual - own)
            fix = "If these are different classes, all is well; else write them alike."
        name = labels[site].name
        text = f"the label {_quoted(name)} {here}, but {there} at {others}"
        yield DataWarning(kind="label-coding", site=site, column=name, text=text, fix=fix)


def inverted_labels(
    sites: Sequence[KnownSite], counts: Callable[[KnownSite, KnownSite], bool] = lambda *_: True
) -> Iterator[DataWarning]:
    """Sites whose label goes against that of most other sites.

    Args:
        counts: whether the opposition of two sites does.
    """
    profiled = [site for site in sites if site.findings.profile and site.summary]
    for site in profiled:
        assert site.summary is not None
        opposed = {}
        for other in profiled:
            if (found := opposition(label_of(site), label_of(other))) and counts(site, other):
                opposed[other.name] = found
        if 2 * len(opposed) < len(profiled):
            continue
        name = site.summary.label.name
        sign = next(iter(opposed.values()))
        seen = "it runs the other way than"
        if sign.ours:
            seen = f"its {_quoted(sign.ours)} rows look like the {_quoted(sign.theirs)} rows"
        text = (
            f"the label {_quoted(name)} seems inverted: {seen} at {_listed(opposed)} (correlation "
            f"with {_quoted(sign.term)} {sign.here:+.2f}, there {sign.there:+.2f})"
        )
        fix = (
            "Check what its values mean at each site and correct the file that is wrong; if both "
            "are right, --ignore the columns that mean different things."
        )
        yield DataWarning(kind="label-inverted", site=site.name, column=name, text=text, fix=fix)


def label_of(site: KnownSite) -> SiteLabel:
    """What a site has published of its label."""
    label = site.summary.label if site.summary else None
    classes = label.levels if isinstance(label, CategorySummary) else {}
    return SiteLabel(site.findings.profile, site.rows, classes)


# --- columns ------------------------------------------------------------------------------------


def _doubtful_guesses(sites: Sequence[KnownSite]) -> Iterator[DataWarning]:
    """One warning for each column that a guess may have cost, at a site that has guessed."""
    for column in left_out_columns(sites):
        for site in column.doubters[:1]:
            yield DataWarning(
                kind="left-out", site=site, column=column.name, text=column.fact, fix=column.fix
            )


def _constants(columns: Mapping[str, ColumnSummary]) -> Iterator[DataWarning]:
    commonest = {site: _commonest(one) for site, one in columns.items() if one.rows >= _ENOUGH_ROWS}
    varied = [site for site, (_, share) in commonest.items() if share < _CONSTANT_SHARE]
    is_constant_everywhere = len(set(commonest.values())) == 1
    for site, (value, share) in commonest.items():
        if share < 1 or not (varied or is_constant_everywhere):
            continue
        column = columns[site]
        text = f"{_quoted(column.name)} is {value[:40]} in all {column.rows:,} rows"
        fix = f"If that means 'not measured', {_missing_option(column.name, value)}."
        if varied:
            text += f", but varies at {_listed(varied)}"
        yield DataWarning(kind="constant", site=site, column=column.name, text=text, fix=fix)


def _commonest(column: ColumnSummary) -> tuple[str, float]:
    """The most frequent value that is known, and its share of the values."""
    value, rows = column.commonest()
    return value, rows / column.rows


def _missing_codes(columns: Mapping[str, NumberSummary]) -> Iterator[DataWarning]:
    for site, column in columns.items():
        if (code := _missing_code(column)) is None:
            continue
        low, high = _without(column, code).quantiles([0.05, 0.95])
        value = f"{code.mean:.10g}"
        text = (
            f"{_quoted(column.name)} is {value} in {code.rows:,} of {column.rows:,} rows, far from "
            f"its other values ({figure(low)} to {figure(high)})"
        )
        fix = f"If that means 'missing', {_missing_option(column.name, value)}."
        yield DataWarning(kind="missing-code", site=site, column=column.name, text=text, fix=fix)


def _missing_code(column: NumberSummary) -> Group | None:
    """A repeated value at either end that stands apart from all others, as 0, -9 or 999 do."""
    groups = column.groups
    if len(groups) <= _CONTINUOUS_GROUPS:
        return None
    for end, neighbour in ((groups[0], groups[1]), (groups[-1], groups[-2])):
        low, high = _without(column, end).quantiles([0.25, 0.75])
        is_repeated = end.is_constant and end.rows < _SPARSE_SHARE * column.rows
        if is_repeated and abs(end.mean - neighbour.mean) > _GAP_RANGES * (high - low) > 0:
            return end
    return None


def _without(column: NumberSummary, group: Group | None) -> NumberSummary:
    return column.model_copy(update={"groups": tuple(one for one in column.groups if one != group)})


def _units(columns: Mapping[str, NumberSummary]) -> Iterator[DataWarning]:
    """Sites whose values are a multiple of those of most others; of two sites, the smaller."""
    sizes = {site: size for site, column in columns.items() if (size := _sizes(column))}
    for site in sorted(sizes, key=lambda site: columns[site].rows)[
        : 1 if len(sizes) == 2 else None
    ]:
        factors = {other: _factor(sizes[site], size) for other, size in sizes.items()}
        larger = [other for other, factor in factors.items() if factor > _UNIT_FACTOR]
        smaller = [other for other, factor in factors.items() if factor < 1 / _UNIT_FACTOR]
        others = max(larger, smaller, key=len)
        if 2 * len(others) < len(sizes):
            continue
        name = columns[site].name
        here = sizes[site][1]
        there = median(sizes[other][1] for other in others)
        factor = figure(max(here / there, there / here), digits=2)
        text = (
            f"{_quoted(name)} is about {factor} times {'larger' if here > there else 'smaller'} "
            f"than at {_listed(others)} (typically {figure(here)} against {figure(there)})"
        )
        fix = "If the units differ, convert the file that has the wrong one."
        yield DataWarning(kind="units", site=site, column=name, text=text, fix=fix)


def _sizes(column: NumberSummary) -> list[float]:
    """The quartiles of the absolute values, without zeros and a code for missing; or none."""
    groups = _without(column, _missing_code(column)).groups
    sizes = sorted(one._replace(mean=abs(one.mean)) for one in groups if abs(one.mean) > 1e-100)
    if len(sizes) < _CONTINUOUS_GROUPS:
        return []
    return list(column.model_copy(update={"groups": sizes}).quantiles([0.25, 0.5, 0.75]).tolist())


def _factor(here: Sequence[float], there: Sequence[float]) -> float:
    """The ratio of quartiles that is nearest to 1: another unit moves them all."""
    ratios = [ours / theirs for ours, theirs in zip(here, there, strict=True)]
    return min(ratios, key=lambda ratio: abs(math.log(ratio)))


def _codings(columns: Mapping[str, ColumnSummary]) -> Iterator[DataWarning]:
    """Sites that have another kind in a column, or none of the levels that the others share."""
    filled = {site: one for site, one in columns.items() if one.rows >= _ENOUGH_ROWS}
    if not filled:
        return
    levels = {
        site: set(map(level_key, one.levels)) if isinstance(one, CategorySummary) else set()
        for site, one in filled.items()
    }

    def is_alike(first: str, second: str) -> bool:
        if filled[first].kind != filled[second].kind:
            return False
        # a single level may be the site's own, such as its town
        has_few = min(len(levels[first]), len(levels[second])) < 2
        return has_few or bool(levels[first] & levels[second]) or hides(first) or hides(second)

    def hides(site: str) -> bool:
        """Whether its levels that are too rare to be published may well be the others'."""
        column = filled[site]
        return isinstance(column, CategorySummary) and column.others > column.rows / 4

    def content(site: str) -> str:
        kind = filled[site].kind
        return _levels(levels[site]) or ("texts" if kind == "category" else KINDS[kind].plural)

    alike = {site: [other for other in filled if is_alike(site, other)] for site in filled}
    usual = max(filled, key=lambda site: (len(alike[site]), filled[site].rows))
    if len(filled) > 2 and len(alike[usual]) == 1:
        return  # every site has levels of its own
    for site, column in filled.items():
        if site not in alike[usual]:
            text = (
                f"{_quoted(column.name)} holds {content(site)}, but {content(usual)} at "
                f"{_listed(alike[usual])}"
            )
            fix = "If they mean the same, write them alike in all files."
            yield DataWarning(kind="coding", site=site, column=column.name, text=text, fix=fix)


def _drift(site: str, drift: Drift) -> DataWarning:
    change = f"its mean is {figure(drift.after)}, and was {figure(drift.before)}"
    if drift.figure != "mean":
        what = "missing" if drift.figure == "missing" else _quoted(drift.level)
        change = f"{drift.after:.0%} are {what}, and {drift.before:.0%} were"
    text = f"{_quoted(drift.column)} has drifted in {drift.rows:,} new or changed rows: {change}"
    fix = (
        "If a device, unit or coding has changed, convert those rows; if the cases have, the "
        "model follows, so watch its score."
    )
    return DataWarning(kind="drift", site=site, column=drift.column, text=text, fix=fix)


# --- wording ------------------------------------------------------------------------------------


def _missing_option(column: str, value: str) -> str:
    return f"restart it with --missing {_argument(f'{column}={value}')}"


def _argument(text: str) -> str:
    """A peer's text as one word of a command that the user may paste."""
    return shell.quote(text[:100])


def _quoted(text: str) -> str:
    return f"'{text[:40]}'"


def _levels(levels: Iterable[str]) -> str:
    return _listed(sorted(levels, key=lambda level: (number_of(level), level)))


def _listed(names: Iterable[str]) -> str:
    return list_text([name[:48] for name in names], _LISTED)
