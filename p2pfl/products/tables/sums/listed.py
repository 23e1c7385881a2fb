"""The questions that a study lists, each written like its command without the state directory."""

from __future__ import annotations

import argparse
import math
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NoReturn

from p2pfl.errors import ConfigError, SumError
from p2pfl.products.sums.rules.messages import OPEN_MAX
from p2pfl.products.sums.rules.question import Question
from p2pfl.products.tables.columns.table import name_key
from p2pfl.products.tables.kinds.category import CategorySpec
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.sums import planner
from p2pfl.products.tables.sums.arguments import Regress, Stats, Train, find_columns
from p2pfl.products.tables.sums.fit import parse_increases, parse_references
from p2pfl.products.tables.sums.training import EXACT_STEPS, PRIVATE_STEPS
from p2pfl.support.text import one_line


@dataclass(frozen=True)
class Listed:
    """One question of a study.

    Attributes:
        title: what is asked, in plain words.
        references, increases: how its result is stated; see `Fit.restated`.
    """

    question: Question
    title: str
    references: Mapping[str, str] = field(default_factory=dict)
    increases: Mapping[str, float] = field(default_factory=dict)


class _Parser(argparse.ArgumentParser):
    """Raises `ConfigError` for a mistake, where argparse would end the process."""

    def error(self, message: str) -> NoReturn:
        raise ConfigError(message)


def parse_listed(
    lines: Sequence[str], spec: Spec, epsilon: float | None = None
) -> tuple[Listed, ...]:
    """Check the questions of a study against its spec.

    Args:
        epsilon: the study's budget, which a `train` without an epsilon of its own spends whole.

    Raises:
        ConfigError: one is no question, or the sites would have to refuse it.
    """
    if len(lines) > OPEN_MAX:
        raise ConfigError(f"a study lists at most {OPEN_MAX} questions, not {len(lines)}")
    found: list[Listed] = []
    for line in lines:
        try:
            found.append(_listed(line, spec, epsilon, found))
        except (ConfigError, SumError, ValueError) as error:
            raise ConfigError(one_line(f'the question "{line[:80]}": {error}')) from None
    if epsilon is not None and not is_affordable(found, epsilon):
        raise ConfigError(
            f"the questions spend more than the study's epsilon of {epsilon:g}; list fewer, or "
            "give each a smaller --epsilon"
        )
    return tuple(found)


def is_affordable(listed: Sequence[Listed], epsilon: float) -> bool:
    """Whether an unspent budget surely pays for these questions; it pays for no exact one."""
    return math.fsum(one.question.arguments.get("epsilon") or math.inf for one in listed) <= epsilon


def _listed(line: str, spec: Spec, budget: float | None, earlier: Sequence[Listed]) -> Listed:
    program, *words = shlex.split(line) or [""]
    parser = _Parser(add_help=False, allow_abbrev=False)
    references: dict[str, str] = {}
    increases: dict[str, float] = {}
    if program == Stats.program:
        parser.add_argument("--column", action="append", default=[])
        arguments = {"columns": parser.parse_args(words).column}
    elif program == Regress.program:
        parser.add_argument("columns", nargs="+")
        parser.add_argument("--by-site", action="store_true")
        parser.add_argument("--reference", action="append", default=[])
        parser.add_argument("--per", action="append", default=[])
        parser.add_argument("--rows-of", type=int)
        given = parser.parse_intermixed_args(words)
        complete = [] if given.rows_of is None else _needed_by(earlier, given.rows_of)
        arguments = {"columns": given.columns, "by_site": given.by_site, "complete": complete}
        references, increases = parse_references(given.reference), parse_increases(given.per)
        _check_restating(spec, given.columns, references, increases)
    elif program == Train.program:
        parser.add_argument("--epsilon", type=float, default=budget)
        parser.add_argument("--steps", type=int)
        arguments = vars(parser.parse_args(words))
        if arguments["steps"] is None:
            arguments["steps"] = EXACT_STEPS if arguments["epsilon"] is None else PRIVATE_STEPS
    else:
        raise ConfigError("it must begin with stats, regress or train")
    checked = planner.check(Question(program, arguments), spec)
    if budget is not None and not isinstance(checked, Train):
        raise ConfigError("in a study with epsilon, sites answer only train")
    return Listed(checked.question(), planner.title(checked, spec), references, increases)


def _needed_by(earlier: Sequence[Listed], number: int) -> list[str]:
    """The columns in which the rows of the regression at this place in the list have a value."""
    if not (1 <= number <= len(earlier) and earlier[number - 1].question.program == "regress"):
        raise ConfigError(f"--rows-of {number} must be the place of an earlier regress in the list")
    return Regress.of(earlier[number - 1].question).needed


def _check_restating(
    spec: Spec, names: Sequence[str], references: Mapping[str, str], increases: Mapping[str, float]
) -> None:
    columns = find_columns(spec, names)
    for name, level in references.items():
        column = columns.get(name_key(name))
        if not (isinstance(column, CategorySpec) and column.has_level(level)):
            raise ConfigError(f"--reference: its columns have no level {name}={level}")
    for name in increases:
        if isinstance(columns.get(name_key(name)), CategorySpec | None):
            raise ConfigError(f"--per: '{name}' is no number among its columns")
