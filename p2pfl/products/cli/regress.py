"""`p2pfl regress`: odds ratios or a linear fit over the rows of all sites of a roster."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from p2pfl.cli.models import state_dir_argument
from p2pfl.cli.options import json_option
from p2pfl.errors import ConfigError, SumError
from p2pfl.products.cli import answers


@click.command(
    epilog="""\b
Examples:
  p2pfl regress north age sex smoker
  p2pfl regress north age sex --rows-of 3 --by-site
  p2pfl regress north --question 3 --per age=10 --out table.html
"""
)
@state_dir_argument
@click.argument("columns", metavar="COLUMN...", nargs=-1)
@click.option("--by-site", is_flag=True, help="Give each site an intercept of its own.")
@click.option(
    "--rows-of",
    type=int,
    metavar="N",
    help="Use only rows that are also complete in the columns of this earlier question.",
)
@click.option(
    "--reference",
    "references",
    multiple=True,
    metavar="COLUMN=LEVEL",
    help="The level with which the others are compared. Default: the spec's first. Repeatable.",
)
@click.option(
    "--per",
    "increases",
    multiple=True,
    metavar="COLUMN=SIZE",
    help="State a number's effect for this increase, as in age=10. Repeatable.",
)
@answers.question_option
@answers.sheet_options
@json_option
@answers.quiet_option
def regress(
    state_dir: Path,
    columns: tuple[str, ...],
    by_site: bool,
    rows_of: int | None,
    references: tuple[str, ...],
    increases: tuple[str, ...],
    number: int | None,
    quiet: bool,
    **outputs: Any,
) -> None:
    """Fit the spec's label to these columns, over the rows of all sites of a roster.

    A label with two classes gets odds ratios, and a quantity a linear fit, each with 95% intervals.
    The figures are those of one pooled table. Every site has to approve; Ctrl-C leaves the
    question open.
    """
    from p2pfl.products.sums.rules.question import Question
    from p2pfl.products.tables.sums.fit import Fit, parse_increases, parse_references
    from p2pfl.products.tables.sums.fit_sheet import fit_sheet

    output = answers.Output(**outputs)
    levels, sizes = parse_references(references), parse_increases(increases)
    if number is not None:
        if columns or by_site or rows_of is not None:
            raise ConfigError("--question asks nothing; leave out columns, --by-site and --rows-of")
        values = answers.earlier(state_dir, number, "regress")
    elif columns:
        _check_named([*levels, *sizes], columns)
        complete = [] if rows_of is None else _needed_by(state_dir, rows_of)
        arguments = {"columns": list(columns), "by_site": by_site, "complete": complete}
        values = answers.asked(state_dir, Question("regress", arguments), quiet=quiet)
    else:
        raise ConfigError("name the columns to fit, as in `p2pfl regress north age sex`")
    fit = answers.parsed(Fit, values).restated(levels, sizes)
    output.show(fit, fit_sheet(fit))


def _check_named(names: Sequence[str], columns: Sequence[str]) -> None:
    from p2pfl.products.tables.columns.table import name_key

    for name in names:
        if name_key(name) not in map(name_key, columns):
            raise ConfigError(
                f"--reference or --per names '{name}', which is not among the columns"
            )


def _needed_by(state_dir: Path, number: int) -> list[str]:
    """The columns in which the rows of an earlier regression have a value."""
    from p2pfl.products.cli.asking import question_of
    from p2pfl.products.tables.sums.arguments import Regress

    question = question_of(state_dir, number)
    if question.program != Regress.program:
        raise SumError(f"--rows-of {number}: that question is no regression")
    return Regress.of(question).needed
