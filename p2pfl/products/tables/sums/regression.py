"""The program of `p2pfl regress`.

Each sum shows more than the last, and is taken only if the last has passed its checks: the numbers
of rows, those of the sites that have each level, the rows and people of each level, the means and
the events of each level, and then the fit.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from p2pfl.errors import SumError
from p2pfl.products.sums.rules.question import Summing, Values
from p2pfl.products.tables.columns.people import People
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.sums import cautions, newton
from p2pfl.products.tables.sums.fit import Fit, RowCounts, Term
from p2pfl.products.tables.sums.terms import Cases, Factor, Quantity
from p2pfl.products.tables.sums.totals import require_sites, summed, too_large
from p2pfl.support.records import CELL_ROWS

ROWS_PER_TERM_MIN = 3


def regression(cases: Cases, spec: Spec, sites: Sequence[str], *, by_site: bool) -> Summing[Fit]:
    """Fit the label of all sites' cases: by logistic regression if it has classes.

    Raises:
        SumError: sites, rows or a level are too few, values are too large, or there is no fit.
    """
    rows, sites_with_rows = yield from _count_rows(cases)
    outside = yield from _count_holders([cases.label, *cases.columns])
    rows = rows.model_copy(update={"outside": outside})
    people = cases.people
    variables, counts = yield from _count_levels([cases.label, *cases.columns], people)
    size = sum(column.width for column in variables[1:]) + (sites_with_rows if by_site else 1)
    if rows.used < ROWS_PER_TERM_MIN * size:
        raise SumError(
            f"{rows.used:,} complete rows are too few for {size} terms, which need "
            f"{ROWS_PER_TERM_MIN} each; leave out a column"
        )
    (label, *columns), events = yield from _scale(variables, counts, rows.used)
    y = label.terms(slice(None))[:, 0]
    problem = newton.Problem(columns, y, by_site, rows.used, sites_with_rows)
    terms, to_own_units = _terms(problem, counts[1:], events[1:])
    if isinstance(label, Factor):
        secret = int(cases.hashes.sum()) / 2**64
        solution = yield from newton.logistic(problem, secret)
    else:
        solution = yield from newton.least_squares(problem)
        to_own_units *= label.scale.spread
    covariance = solution.inverse * solution.variance
    freedom = None if spec.classes else problem.freedom
    persons = people.numbers(len(y))
    (total,) = yield from summed(persons.max(initial=-1) + 1)
    if (count := round(float(total))) < rows.used:
        covariance = yield from newton.by_person(problem, solution, persons, count)
        rows, freedom = rows.model_copy(update={"people": count}), count - 1
    coefficients = to_own_units @ solution.coefficients
    if isinstance(label, Quantity) and not by_site:
        coefficients[-1] += label.scale.centre
    return Fit(
        label=label.name,
        classes=spec.classes,
        negative=spec.negative,
        sites=tuple(sites),
        sites_with_rows=sites_with_rows,
        by_site=by_site,
        rows=rows,
        events=round(counts[0][1]) if spec.classes else None,
        freedom=freedom,
        r2=solution.explained,
    ).with_terms(terms, coefficients, to_own_units @ covariance @ to_own_units.T)


def _count_rows(cases: Cases) -> Summing[tuple[RowCounts, int]]:
    """Those of all sites, and the number of sites that have any."""
    own = len(cases.hashes)
    totals = yield from summed(
        [cases.people.are_enough(np.arange(own)), own > 0, own, cases.in_all, cases.one_class],
        list(cases.missing.values()),
        list(cases.unlisted.values()),
    )
    enough, sites, used, in_all, one_class = map(round, totals[0])
    missing, unlisted = (
        {name: round(rows) for name, rows in zip(cases.missing, total, strict=True) if rows}
        for total in totals[1:]
    )
    fix = "more sites need more rows"
    if lost := {name: missing.get(name, 0) + unlisted.get(name, 0) for name in missing | unlisted}:
        worst = max(lost, key=lost.__getitem__)
        fix = (
            f"leave out '{worst}', which has no usable value in {lost[worst]:,} of {in_all:,} rows"
        )
    if one_class:
        fix = "leave out --by-site, which cannot use a site whose rows all have one class"
    require_sites(enough, "complete rows", fix)
    counts = RowCounts(
        used=used, in_all=in_all, missing=missing, unlisted=unlisted, one_class=one_class
    )
    return counts, sites


def _count_holders(variables: Sequence[Quantity | Factor]) -> Summing[dict[str, int]]:
    """Stop at what one site alone has; return the values outside their range, by column."""
    outside = [one.outside if isinstance(one, Quantity) else 0 for one in variables]
    # A number that is 0 at all sites but one tells that site from the others, as a level does.
    counts = (
        len(one.values) - one.counts if isinstance(one, Quantity) else one.counts
        for one in variables
    )
    beyond, *totals = yield from summed(outside, *map(cautions.holdings, counts))
    for one, total in zip(variables, totals, strict=True):
        if not (alone := cautions.held_by_one_site(total)):
            continue
        if isinstance(one, Quantity):
            what = f"other than {one.usual[alone[0]]:g}"
        else:
            what = f"'{one.levels[alone[0]]}'"
        fix = "leave the column out, or merge levels; --by-site adjusts for the site"
        raise SumError(
            f"'{one.name}' is {what} at one site only, so the fit would show that site's own "
            f"figures; {'another site needs such rows' if one is variables[0] else fix}"
        )
    return {one.name: round(rows) for one, rows in zip(variables, beyond, strict=True) if rows}


def _people_of(variable: Quantity | Factor, people: People) -> list[int]:
    """Those of each level; for a number, those who differ from each of its usual values."""
    if isinstance(variable, Quantity):
        return [people.count(variable.values != value) for value in variable.usual]
    return list(people.counts(variable.codes, len(variable.levels)))


def _count_levels(
    variables: Sequence[Quantity | Factor], people: People
) -> Summing[tuple[list[Quantity | Factor], list[Values]]]:
    """The label and the columns without the levels that no site has, and the rows of the others."""
    is_far = [
        isinstance(one, Quantity) and one.scale.is_too_small_for(one.values) for one in variables
    ]
    own = [_people_of(one, people) for one in variables]
    far, *totals = yield from summed(is_far, *(one.counts for one in variables), *own)
    totals, persons = totals[: len(variables)], totals[len(variables) :]
    kept: list[Quantity | Factor] = []
    counts = []
    for at, (variable, total) in enumerate(zip(variables, totals, strict=True)):
        if far[at]:
            raise SumError(too_large(variable.name))
        if isinstance(variable, Quantity):
            _check_flag(variable, persons[at])
            kept.append(variable)
        else:
            _check_levels(variable, persons[at], is_label=at == 0)
            kept.append(variable.only(total > 0))
        counts.append(total[total > 0])
    return kept, counts


def _check_flag(column: Quantity, others: Values) -> None:
    for value, rows in zip(column.usual, others, strict=True):
        if 0 < rows < CELL_ROWS:
            raise SumError(
                f"'{column.name}' is {value:g} in all but fewer than {CELL_ROWS} people's complete "
                "rows, and the fit would show those; leave it out"
            )


def _check_levels(column: Factor, counts: Values, *, is_label: bool) -> None:
    for level, rows in zip(column.levels, counts, strict=True):
        if rows < CELL_ROWS and (rows or is_label):
            fix = "leave the column out, or merge levels in every site's table"
            raise SumError(
                f"'{column.name}' is '{level}' in fewer than {CELL_ROWS} people's complete rows, "
                f"and the fit would show those; {'more rows are needed' if is_label else fix}"
            )
    if np.count_nonzero(counts) < 2:
        raise SumError(f"'{column.name}' has the same value in all complete rows; leave it out")


def _scale(
    variables: Sequence[Quantity | Factor], counts: Sequence[Values], rows: int
) -> Summing[tuple[list[Quantity | Factor], list[Values]]]:
    """Numbers at the scale of all sites' rows; and for two classes, the events of each level."""
    label = variables[0]
    parts = []
    for one in variables:
        if isinstance(one, Quantity):
            parts.append(one.scale.moments(one.values))
        elif isinstance(label, Factor) and one is not label:
            parts.append(np.bincount(one.codes, label.codes, len(one.levels)).astype(float))
        else:
            parts.append(np.empty(0))
    totals = yield from summed(*parts)
    scaled = list(variables)
    for at, (one, total) in enumerate(zip(variables, totals, strict=True)):
        if isinstance(one, Quantity):
            scaled[at] = replace(one, scale=one.scale.refined(total, rows))
        elif isinstance(label, Factor) and one is not label:
            _check_events(one, label, counts[at], total)
    return scaled, totals


def _check_events(column: Factor, label: Factor, counts: Values, events: Values) -> None:
    for level, rows, hits in zip(column.levels, counts, events, strict=True):
        if hits in (0, rows):
            raise SumError(
                f"'{label.name}' is '{label.levels[bool(hits)]}' in all complete rows in which "
                f"'{column.name}' is '{level}', so that level has no odds ratio; leave the column "
                "out, or merge levels in every site's table"
            )


def _terms(
    problem: newton.Problem, counts: Sequence[Values], events: Sequence[Values]
) -> tuple[list[Term], Values]:
    """The terms, with the references, and the matrix from the scaled coefficients to theirs."""
    units = iter(np.eye(problem.size))
    intercept = np.eye(problem.size)[-1]
    terms, rows = [], []
    for column, sizes, hits in zip(problem.columns, counts, events, strict=True):
        if isinstance(column, Quantity):
            terms.append(Term(column=column.name, per=1, is_date=column.is_date))
            rows.append(next(units) / column.scale.spread)
            intercept -= rows[-1] * column.scale.centre
            continue
        for at, level in enumerate(column.levels):
            term = Term(
                column=column.name,
                level=level,
                is_reference=at == 0,
                rows=round(sizes[at]),
                events=round(hits[at]) if len(hits) else None,
            )
            terms.append(term)
            rows.append(next(units) if at else np.zeros(problem.size))
    if not problem.by_site:
        terms.append(Term(column=None))
        rows.append(intercept)
    return terms, np.array(rows)
