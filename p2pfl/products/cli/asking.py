"""How a command asks the sites of a roster a question, through the node of its own site."""

from __future__ import annotations

import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pfl.cli.output import echo
from p2pfl.errors import StateError, SumError
from p2pfl.products.roster.questions_folder import Command, QuestionsFolder
from p2pfl.products.sums.rules import wording
from p2pfl.products.sums.rules.archive import Record
from p2pfl.products.sums.rules.question import Question, Result
from p2pfl.storage.identity import swarm_of
from p2pfl.storage.protection import has_roster
from p2pfl.support import shell

if TYPE_CHECKING:
    from p2pfl.products.tables.spec.spec import Spec

_POLL_S = 0.2


def folder_of(state_dir: Path) -> QuestionsFolder:
    """The questions of a roster node.

    Raises:
        StateError: the directory is not that of one.
    """
    swarm_of(state_dir)
    if not has_roster(state_dir):
        raise StateError(
            f"the node of {state_dir} has no roster; start it with `p2pfl node TABLE --spec FILE "
            "--roster FILE`"
        )
    return QuestionsFolder(state_dir)


def spec_of(state_dir: Path) -> Spec:
    """The spec of a roster node.

    Raises:
        StateError: it has none.
    """
    from p2pfl.products.tables.spec.spec import Spec

    if not (spec := folder_of(state_dir).status().spec):
        raise StateError(f"the node of {state_dir} has no table, and answers only node.sum")
    return Spec.model_validate_json(spec)


def privacy_of(state_dir: Path) -> tuple[float, float] | None:
    """The epsilon and delta of a roster node; None without `--epsilon`."""
    status = folder_of(state_dir).status()
    return None if status.epsilon is None else (status.epsilon, status.delta)


def record_of(state_dir: Path, number: int) -> Record:
    """A question by its number at this site.

    Raises:
        SumError: there is none.
    """
    archive = folder_of(state_dir).archive
    if number not in archive.numbers():
        raise SumError(f"there is no question {number}; `{command_for(state_dir)}` lists them")
    return archive.record(number)


def question_of(state_dir: Path, number: int) -> Question:
    """What was asked; raises as `record_of`."""
    return record_of(state_dir, number).request.question()


def result_of(state_dir: Path, number: int) -> Result:
    """The result of a question.

    Raises:
        SumError: it has none, or none yet.
    """
    record = record_of(state_dir, number)
    if not record.end:
        raise SumError(f"question {number} is open; `{command_for(state_dir)}` says how it stands")
    if not record.has_result:
        raise SumError(f"question {number} {wording.standing(record, None)}")
    folder = folder_of(state_dir)
    with suppress(StateError):  # a result outlives a damaged status
        if number in folder.status().outdated:
            echo(wording.dating(record, is_outdated=True), err=True)
    return folder.archive.result(number)


def ask(state_dir: Path, question: Question, *, quiet: bool = False) -> int:
    """Ask, wait for the end, and return the number for `result_of`; progress is on standard error.

    Asking is this site's approval, unless there is a warning. The same question is not asked twice
    while it is open, so a command that was interrupted can be repeated.

    Raises:
        SumError: it is refused.
        StateError: the node does not run.
    """
    asking = Command(verb="ask", program=question.program, arguments=dict(question.arguments))
    number = send(state_dir, asking)
    try:
        _wait(state_dir, number, quiet=quiet)
    except KeyboardInterrupt:
        echo(
            f"\nquestion {number} stays open; `{command_for(state_dir)} --show {number}` prints "
            f"its result later, and `--decline {number}` ends it",
            err=True,
        )
        raise
    return number


def send(state_dir: Path, command: Command) -> int:
    """Have the node carry out a command; return the number of its question.

    Raises:
        SumError: the node refuses.
        StateError: it does not run.
    """
    reply = folder_of(state_dir).send(command)
    if reply.error:
        raise SumError(reply.error)
    return reply.number


def command_for(state_dir: Path) -> str:
    """The command that lists the questions of a node."""
    return f"p2pfl questions {shell.quote(str(state_dir))}"


def _wait(state_dir: Path, number: int, *, quiet: bool) -> None:
    folder = folder_of(state_dir)
    told: list[str] = []
    while not (record := folder.archive.record(number)).end:
        if not record.is_approved:
            _accept_warnings(state_dir, record)
            continue
        status = folder.status()
        waiting = status.waiting.get(number)
        lines = [f"the node of {state_dir} does not run; the question goes on when it does"]
        if folder.is_served():
            progress = f"question {number} {wording.progress(record, waiting, time.time())}"
            lines = list(status.notes) if quiet else [progress, *status.notes]
        for line in lines:
            if line not in told:
                echo(line, err=True)
        told = lines
        threading.Event().wait(_POLL_S)


def _accept_warnings(state_dir: Path, record: Record) -> None:
    """Ask the person at the terminal.

    Raises:
        SumError: there is none.
    """
    number = record.number
    warnings = "; ".join(record.warnings)
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise SumError(
            f"question {number} waits for your approval, since {warnings}. To go on, run "
            f"`{command_for(state_dir)} --approve {number} --accept-warning`; to end it, "
            f"`--decline {number}`"
        )
    echo(f"warning: {warnings}", err=True)
    if click.confirm("Answer it all the same?", err=True):
        send(state_dir, Command(verb="approve", number=number, accepts=record.warnings))
    else:
        send(state_dir, Command(verb="decline", number=number))
