"""A regression as the table of a paper, with the notes that belong under it."""

from __future__ import annotations

import math
from collections.abc import Iterator

from p2pfl.products.tables.sums.cautions import by_column, outside_note
from p2pfl.products.tables.sums.fit import Fit, Term
from p2pfl.products.tables.sums.sheet import Sheet, study_notes
from p2pfl.support.units import and_list, count_text

_EVENTS_PER_TERM = 10
"""A rule of thumb, below which Wald intervals are not to be trusted."""
_DECIMALS_MAX = 10


def fit_sheet(fit: Fit) -> Sheet:
    """Odds ratios, or the coefficients of a linear fit."""
    header = ["term", "rows", "coefficient", "95% CI from", "to", "p"]
    title = f"Linear regression of {fit.label}"
    terms = fit.terms
    if fit.classes:
        header[2:3] = ["events", "odds ratio"]
        title = f"Odds ratios for {_event(fit)}"
        terms = tuple(term for term in terms if term.column is not None)
    rows = [[_name(term), *_counts(fit, term), *_figures(fit, term)] for term in terms]
    return Sheet(
        f"{title}, at {and_list(fit.sites)}", header, rows, [*_notes(fit), *study_notes(fit.study)]
    )


def _event(fit: Fit) -> str:
    if fit.negative:
        return f"{fit.label} other than {' or '.join(fit.negative)}"
    return f"{fit.label} = {fit.classes[1]} (against {fit.classes[0]})"


def _name(term: Term) -> str:
    """A level never stands alone, or a spreadsheet would take `1-2` for a date."""
    if term.column is None:
        return "(intercept)"
    if term.level is not None:
        return f"{term.column} = {term.level}"
    unit = "" if not term.is_date else " day" if term.per == 1 else " days"
    return f"{term.column}, per {term.per:.10g}{unit}"


def _counts(fit: Fit, term: Term) -> list[str]:
    rows, events = (fit.rows.used, fit.events) if term.level is None else (term.rows, term.events)
    return [str(rows), str(events)] if fit.classes else [str(rows)]


def _figures(fit: Fit, term: Term) -> list[str]:
    """With the decimals that show the width of the interval."""
    if term.p is None:
        return ["reference", "", "", ""]
    p = "<0.001" if term.p < 0.001 else f"{term.p:.3f}"
    if not fit.classes:
        decimals = max(_decimals(term.high - term.low) + 1, 0)
        return [*(_number(one, decimals) for one in (term.coefficient, term.low, term.high)), p]
    value, low, high = (
        math.inf if one is None else one
        for one in (term.odds_ratio, term.odds_ratio_low, term.odds_ratio_high)
    )
    decimals = max(_decimals(high - low), _decimals(low), 2)
    while decimals < 4 and 1 in (round(low, decimals), round(high, decimals)):
        decimals += 1  # whether the interval includes 1 is what a reader looks for
    return [*(_number(one, decimals) for one in (value, low, high)), p]


def _decimals(size: float) -> int:
    """Those that give two digits of it."""
    return 1 - math.floor(math.log10(size)) if 0 < size < math.inf else _DECIMALS_MAX + 1


def _number(value: float, decimals: int) -> str:
    if decimals > _DECIMALS_MAX or abs(value) >= 1e12:
        return f"{value:.4g}"
    return f"{value:z.{decimals}f}"


def _notes(fit: Fit) -> Iterator[str]:
    yield " ".join(_rows(fit))
    if fit.rows.outside:
        yield outside_note(fit.rows.outside)
    is_adjusted = len({term.column for term in fit.terms} - {None}) > 1
    adjusted = [*["the other columns"] * is_adjusted, *["the site"] * fit.by_site]
    how = f"adjusted for {' and for '.join(adjusted)}" if adjusted else "not adjusted"
    if not fit.by_site:
        how += "; differences between the sites are not taken into account"
    if fit.rows.people:
        yield (
            f"The rows are of {fit.rows.people:,} people, so the standard errors are "
            "cluster-robust, with each person as a cluster."
        )
    tests = "Wald's"
    if fit.freedom is not None:
        tests = f"from the t distribution with {fit.freedom:,} degrees of freedom"
    if not fit.classes:
        within = " within the sites" if fit.by_site else ""
        yield (
            f"Least squares, {how}. Intervals and p-values are {tests}. R²{within} is {fit.r2:.3f}."
        )
        return
    yield f"Logistic regression, {how}. Intervals and p-values are {tests}."
    fewer = min(fit.events or 0, fit.rows.used - (fit.events or 0))
    terms = sum(term.column is not None and not term.is_reference for term in fit.terms)
    if fewer < _EVENTS_PER_TERM * terms:
        yield (
            f"The rarer class has {fewer:,} rows for {terms} terms, under {_EVENTS_PER_TERM} a "
            "term: the odds ratios may be too far from 1, and the intervals unreliable."
        )


def _rows(fit: Fit) -> Iterator[str]:
    rows = fit.rows
    left_out = rows.in_all - rows.used
    yield (
        f"Of {rows.in_all:,} rows with a value of {fit.label}, {rows.used:,} were used and "
        f"{f'{left_out:,}' if left_out else 'none'} left out."
    )
    if rows.missing:
        yield f"Missing values: {by_column(rows.missing)}."
    if rows.unlisted:
        yield f"Levels that the spec does not list: {by_column(rows.unlisted)}."
    if rows.one_class:
        yield f"At sites with only one class: {count_text(rows.one_class, 'row')}."
    if fit.sites_with_rows < len(fit.sites):
        yield f"The rows used are from {fit.sites_with_rows} of the {len(fit.sites)} sites."
