"""The result of a regression, in the columns' own units; `--json` prints it.

It has the whole covariance, so another reference level or unit needs no new question.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Literal, Self

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.products.sums.rules.question import Values
from p2pfl.products.tables.columns.spellings import LevelIndex
from p2pfl.products.tables.columns.table import name_key
from p2pfl.products.tables.sums.distributions import critical_value, p_value
from p2pfl.support.records import Count, Record
from p2pfl.support.units import list_text

_LOG_MAX = 700.0


class Term(Record):
    """One line of a regression's table.

    Attributes:
        column: None for the intercept.
        level: of a category; its coefficient is the difference to the reference level.
        per: of a number, the increase that the coefficient stands for; of a date, in days.
        rows, events: of a level.
        low, high: the ends of the coefficient's 95 % confidence interval.
        odds_ratio, odds_ratio_low, odds_ratio_high: e to the power of these three; None in a
            linear fit, and where that overflows.
    """

    column: str | None
    level: str | None = None
    is_reference: bool = False
    per: float | None = None
    is_date: bool = False
    rows: Count | None = None
    events: Count | None = None
    coefficient: float = 0.0
    standard_error: float = 0.0
    low: float = 0.0
    high: float = 0.0
    p: float | None = None
    odds_ratio: float | None = None
    odds_ratio_low: float | None = None
    odds_ratio_high: float | None = None


class RowCounts(Record):
    """The rows of all sites; see `terms.Cases`.

    Attributes:
        outside: by column, the used values outside the spec's range; None if they were not counted.
        people: of the used rows, if some have several; the intervals are then cluster-robust.
    """

    used: Count
    in_all: Count
    missing: dict[str, Count]
    unlisted: dict[str, Count]
    one_class: Count
    outside: dict[str, Count] | None = None
    people: Count | None = None


class Fit(Record):
    """A regression over all sites.

    Attributes:
        study: the digest of the sites' study, if they have one.
        classes: none for a linear fit; the odds are those of the second.
        negative: as in `ClassLabel`.
        events: the used rows that have the second class.
        freedom: of the t intervals; None for Wald's.
        r2: of a linear fit; with `by_site`, R² is that within the sites.
        covariance: of the terms' coefficients, in their order.
    """

    program: Literal["regress"] = "regress"
    version: Literal[1] = 1
    study: str = ""
    label: str
    classes: tuple[str, ...]
    negative: tuple[str, ...]
    sites: tuple[str, ...]
    sites_with_rows: Count
    by_site: bool
    rows: RowCounts
    events: Count | None
    freedom: Count | None
    r2: float | None
    terms: tuple[Term, ...] = ()
    covariance: tuple[tuple[float, ...], ...] = ()

    def with_terms(self, terms: Sequence[Term], coefficients: Values, covariance: Values) -> Self:
        """With these terms, and their Wald or t intervals."""
        critical = critical_value(0.05, self.freedom)
        done = []
        for term, value, variance in zip(
            terms, coefficients.tolist(), covariance.diagonal(), strict=True
        ):
            error = math.sqrt(variance)
            low, high = value - critical * error, value + critical * error
            figures = {"coefficient": value, "standard_error": error, "low": low, "high": high}
            odds = {"odds_ratio": value, "odds_ratio_low": low, "odds_ratio_high": high}
            done.append(
                term.model_dump()
                | figures
                | {"p": None if term.is_reference else p_value(value / error, self.freedom)}
                | {name: self._odds(one) for name, one in odds.items()}
            )
        return self.model_validate({**dict(self), "terms": done, "covariance": covariance.tolist()})

    def restated(self, references: Mapping[str, str], per: Mapping[str, float]) -> Self:
        """The same fit with other reference levels, and for other increases of numbers, by column.

        Raises:
            ConfigError: it has no such column or level.
        """
        terms = list(self.terms)
        change = np.eye(len(terms))
        for name, level in references.items():
            places = self._places(name, "--reference", is_category=True)
            levels = [terms[at].level or "" for at in places]
            (found,) = LevelIndex(levels).places([level])
            if found == len(levels):
                raise ConfigError(
                    f"--reference: no row of the fit has {name} = {level}; its levels are "
                    f"{list_text(levels, 20)}"
                )
            reference = change[places[found]].copy()
            change[places] -= reference
            if not self.by_site:
                change[-1] += reference
            for at in places:
                terms[at] = terms[at].model_copy(update={"is_reference": at == places[found]})
        for name, increase in per.items():
            (at,) = self._places(name, "--per", is_category=False)
            change[at, at] = increase / (terms[at].per or 1)
            terms[at] = terms[at].model_copy(update={"per": increase})
        coefficients = change @ np.array([term.coefficient for term in terms])
        return self.with_terms(terms, coefficients, change @ np.array(self.covariance) @ change.T)

    def _places(self, name: str, option: str, *, is_category: bool) -> list[int]:
        places = [
            at
            for at, term in enumerate(self.terms)
            if term.column is not None
            and name_key(term.column) == name_key(name)
            and (term.level is not None) == is_category
        ]
        if not places:
            kind = "category" if is_category else "number"
            raise ConfigError(f"{option}: '{name}' is no {kind} among the columns of the fit")
        return places

    def _odds(self, log_odds: float) -> float | None:
        return math.exp(log_odds) if self.classes and log_odds < _LOG_MAX else None


def parse_references(given: Sequence[str]) -> dict[str, str]:
    """Return the levels that `--reference` names, by column, or raise `ConfigError`."""
    return _pairs("--reference", given, "sex=female")


def parse_increases(given: Sequence[str]) -> dict[str, float]:
    """Return the increases that `--per` names, by column, or raise `ConfigError`."""
    return {name: _size(size) for name, size in _pairs("--per", given, "age=10").items()}


def _pairs(option: str, given: Sequence[str], example: str) -> dict[str, str]:
    pairs = {}
    for text in given:
        name, is_pair, value = text.partition("=")
        if not (name and is_pair and value):
            raise ConfigError(f"{option} {text}: write it as in {option} {example}")
        pairs[name.strip()] = value.strip()
    return pairs


def _size(text: str) -> float:
    try:
        size = float(text)
    except ValueError:
        size = math.nan
    if not 1e-12 <= size <= 1e12:
        raise ConfigError(f"--per: '{text}' is no increase; give a number above 0, as in age=10")
    return size
