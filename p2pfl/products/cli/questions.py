"""`p2pfl questions`: what the sites of a roster are asked, to approve or decline."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfl.cli.models import state_dir_argument
from p2pfl.cli.options import json_option
from p2pfl.cli.output import echo
from p2pfl.errors import SumError
from p2pfl.products.cli.wrapping import wrap
from p2pfl.support.text import json_text
from p2pfl.support.units import and_list

if TYPE_CHECKING:
    from p2pfl.products.roster.questions_folder import QuestionsFolder

_ENDED_SHOWN = 20
_MODEL = "model"
"""The weights in a result, for which there is `p2pfl train`."""
_INDENT = " " * 5


@click.command(
    epilog="""\b
Examples:
  p2pfl questions south               what is asked, and who is missing
  p2pfl questions south --approve 3
  p2pfl questions south --show 3      its result
"""
)
@state_dir_argument
@click.option("--approve", type=int, metavar="N", help="Answer this question.")
@click.option("--accept-warning", is_flag=True, help="Approve it although it has a warning.")
@click.option("--decline", type=int, metavar="N", help="End this question at all sites.")
@click.option("--show", type=int, metavar="N", help="Print the result of this question.")
@json_option
def questions(
    state_dir: Path,
    approve: int | None,
    accept_warning: bool,
    decline: int | None,
    show: int | None,
    as_json: bool,
) -> None:
    """List the questions to a node with --roster, and approve or decline them.

    A question is answered once every site has approved it, and every site gets the result. Each
    site numbers the questions for itself.
    """
    from p2pfl.products.cli import asking
    from p2pfl.products.roster.questions_folder import Command

    if sum(number is not None for number in (approve, decline, show)) > 1:
        raise click.UsageError("give only one of --approve, --decline and --show")
    if accept_warning and approve is None:
        raise click.UsageError("--accept-warning goes with --approve N")
    folder = asking.folder_of(state_dir)
    if show is not None:
        result = asking.result_of(state_dir, show)
        figures = {key: value for key, value in result.values.items() if key != _MODEL}
        echo(json_text(figures) if as_json else result.text)
    elif approve is not None:
        record = asking.record_of(state_dir, approve)
        if record.warnings and not (accept_warning or record.is_approved or record.end):
            raise SumError(
                f"question {approve} has a warning: {'; '.join(record.warnings)}. To answer it "
                "all the same, add --accept-warning"
            )
        asking.send(state_dir, Command(verb="approve", number=approve, accepts=record.warnings))
        _tell(folder, approve, "approved", as_json=as_json)
    elif decline is not None:
        asking.send(state_dir, Command(verb="decline", number=decline))
        _tell(folder, decline, "declined", as_json=as_json)
    elif as_json:
        echo(json_text(_listing(folder)))
    else:
        echo("\n".join(_lines(folder, asking.command_for(state_dir))))


def _tell(folder: QuestionsFolder, number: int, verb: str, *, as_json: bool) -> None:
    from p2pfl.products.roster import question_list

    record = folder.archive.record(number)
    entry = question_list.entry(record, folder.status())
    if as_json:
        echo(json_text(entry))
        return
    echo(f"{verb} question {number}: {record.words[0]}")
    if verb == "approved":
        echo(f"it {entry['standing']}")
    elif record.keys:
        echo("the answers that have left this site cannot be taken back, and stay counted")


def _listing(folder: QuestionsFolder) -> dict[str, Any]:
    from p2pfl.products.roster.question_list import listing

    return listing(folder, lambda sentence: echo(f"p2pfl: {sentence}", err=True))


def _lines(folder: QuestionsFolder, command: str) -> Iterator[str]:
    listing = _listing(folder)
    entries = listing["questions"]
    ended = [entry for entry in entries if entry["state"] in ("result", "ended")]
    yield from wrap(f"Secure sums {' '.join(listing['limits'])}")
    yield ""
    if len(ended) > _ENDED_SHOWN:
        yield f"{len(ended) - _ENDED_SHOWN:,} earlier questions have ended; --json lists all"
    opened = [entry for entry in entries if entry["state"] in ("approved", "unapproved")]
    for entry in (*ended[-_ENDED_SHOWN:], *opened):
        yield from _entry_lines(entry, command)
    if not entries:
        yield "No question has been asked yet."
    for note in listing["notes"]:
        yield from wrap(f"warning: {note}")
    if listing["unheard"]:
        yield from wrap(
            f"Nothing has come from {and_list(listing['unheard'])} in the last day: is the node "
            "there running in this swarm, and is its id in the roster right?"
        )
    if not listing["is_running"]:
        yield "This site's node does not run, so nothing is heard or answered."


def _entry_lines(entry: dict[str, Any], command: str) -> Iterator[str]:
    from p2pfl.products.sums.rules.calls import PROGRAM

    number = entry["number"]
    is_call = entry["program"] == PROGRAM
    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(entry["asked_at"]))
    yield from wrap(entry["title"], f"{number:>3}  ", _INDENT)
    details = [f"Asked by {entry['asker']}, here since {when}. It {entry['standing']}."]
    if entry["state"] in ("approved", "unapproved"):
        details += [*entry["description"], *(f"WARNING: {text}." for text in entry["warnings"])]
    for text in details:
        yield from wrap(text, _INDENT, _INDENT)
    if entry["state"] == "result" and not is_call:
        yield f"{_INDENT}{command} --show {number}"
    elif entry["state"] == "unapproved" and not is_call:
        accept = " --accept-warning" if entry["warnings"] else ""
        yield f"{_INDENT}{command} --approve {number}{accept}   (or --decline {number})"
    yield ""
