"""What `stats`, `regress` and `train` share: getting a result, and printing or saving its table."""

from __future__ import annotations

import codecs
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfl.cli.new_files import check_new, overwrite_option, write_new
from p2pfl.cli.options import UserPath, combine
from p2pfl.cli.output import echo
from p2pfl.errors import ConfigError, StateError, SumError
from p2pfl.support import shell
from p2pfl.support.text import json_text

if TYPE_CHECKING:
    from p2pfl.products.sums.rules.question import Question
    from p2pfl.products.tables.sums.sheet import Sheet
    from p2pfl.support.records import Record


_SEPARATORS = {".csv": ",", ".tsv": "\t"}

question_option = click.option(
    "--question",
    "number",
    type=int,
    metavar="N",
    help="Ask nothing, and take the result of this one of `p2pfl questions`.",
)
quiet_option = click.option("--quiet", is_flag=True, help="Do not say for whom it waits.")
sheet_options = combine(
    click.option(
        "--out",
        type=UserPath(path_type=Path),
        help="Also write the table: .html for a word processor, .csv or .tsv for a spreadsheet.",
    ),
    click.option("--tsv", "as_tsv", is_flag=True, help="Print it with tabs, for the clipboard."),
    overwrite_option,
)


@dataclass(frozen=True)
class Output:
    """Where a table goes.

    Raises:
        ConfigError: the file may not be written; that is known before anybody is asked.
    """

    out: Path | None
    as_tsv: bool
    as_json: bool
    overwrite: bool

    def __post_init__(self) -> None:
        if self.as_tsv and self.as_json:
            raise ConfigError("give either --tsv or --json")
        if self.out is None:
            return
        if self.out.suffix.lower() not in (*_SEPARATORS, ".html"):
            raise ConfigError(f"--out {self.out}: the table is written as .html, .csv or .tsv")
        check_new(self.out, overwrite=self.overwrite)

    def show(self, result: Record, sheet: Sheet, for_terminal: Sheet | None = None) -> None:
        """Print the result, and write the file."""
        if self.as_json:
            echo(json_text(result.model_dump(mode="json")))
        elif self.as_tsv:
            sys.stdout.write(sheet.delimited("\t"))  # its cells are printable; `echo` drops tabs
            sys.stdout.flush()
        else:
            echo((for_terminal or sheet).text())
        if self.out is not None:
            check_new(self.out, overwrite=self.overwrite)  # days may have passed
            write_new(self.out, _file(sheet, self.out.suffix.lower()), private=False)
            echo(f"wrote {self.out}", err=True)


def asked(state_dir: Path, question: Question, *, quiet: bool = False) -> Mapping[str, Any]:
    """Ask the sites, wait, and return the values of the result.

    Raises:
        SumError: the question does not fit the spec, is refused, or ends without a result.
        StateError: the node has no roster, or does not run.
    """
    from p2pfl.products.cli import asking
    from p2pfl.products.tables.sums.planner import check

    check(question, asking.spec_of(state_dir))
    number = asking.ask(state_dir, question, quiet=quiet)
    result = asking.result_of(state_dir, number)
    command = f"p2pfl {question.program} {shell.quote(str(state_dir))} --question {number}"
    if not quiet:
        echo(f"question {number} is answered; `{command}` gives the result again", err=True)
    return result.values


def earlier(state_dir: Path, number: int, program: str) -> Mapping[str, Any]:
    """The values of the result of an earlier question.

    Raises:
        SumError: it has no result, or is not of this program.
    """
    from p2pfl.products.cli import asking

    if (found := asking.question_of(state_dir, number).program) != program:
        raise SumError(
            f"question {number} is a `{found}`, not a `{program}`; "
            f"`{asking.command_for(state_dir)}` lists them"
        )
    return asking.result_of(state_dir, number).values


def parsed[R: "Record"](kind: type[R], values: Mapping[str, Any]) -> R:
    """A result as its record.

    Raises:
        StateError: it is of a later release.
    """
    try:
        return kind.model_validate(values)
    except ValueError:
        raise StateError("this result was stored by a newer p2pfl; upgrade to read it") from None


def _file(sheet: Sheet, suffix: str) -> bytes:
    from p2pfl.products.tables.sums.sheet import sheet_page

    if suffix not in _SEPARATORS:
        return sheet_page(sheet).encode()
    data = sheet.delimited(_SEPARATORS[suffix]).encode()
    return data if data.isascii() else codecs.BOM_UTF8 + data  # Excel needs it
