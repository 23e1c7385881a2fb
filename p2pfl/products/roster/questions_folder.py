"""The folder `questions` of a state directory, through which commands talk to a roster node.

    N.question, N.T.total, N.result   see `sums/rules/archive.py`
    ledger                            see `ledger.py`
    roll-call                         see `sums/rules/roll_call.py`; only in a study
    status.json                       the node's `Status`, for commands
    requests/TOKEN.request, .reply    a `Command`, and the node's `Reply` to it

Only the node writes, but for requests. No route serves any of it, since the host could read that.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Mapping
from contextlib import suppress
from errno import EBADF
from pathlib import Path
from typing import Any, Literal

import numpy as np
from pydantic import BaseModel

from p2pfl.errors import ConfigError, StateError
from p2pfl.ports import pack_json
from p2pfl.products.sums.rules.archive import Archive
from p2pfl.products.sums.rules.question import Result
from p2pfl.products.sums.rules.roll_call import Standing
from p2pfl.products.sums.rules.wording import Waiting
from p2pfl.storage.identity import QUESTIONS, is_in_use
from p2pfl.storage.model_file import SavedModel
from p2pfl.support.atomic_write import TEMPORARY, sync_directory, write_private
from p2pfl.support.presence import exists
from p2pfl.support.records import read_json

ROLL_CALL = "roll-call"
_STATUS = "status.json"
_REQUESTS = "requests"
_POLL_S = 0.05


class Status(BaseModel):
    """What a roster node tells the commands of its own site.

    Attributes:
        spec: as JSON; empty without a table.
        limits: who sees what, in plain words.
        waiting, notes, unheard, outdated: see `Respondent`.
        roster: in hex, the digest that its questions have; empty before the roll call has ended.
        study, study_name, study_epsilon: the digest, name and epsilon of its study, if any.
        roll_call: None if the roster is from a file.
        listed_lines: the questions of its study, as that words them.
        listed: the numbers of those that have been asked in this run, in the same order.
        earlier_listed: the same of each earlier run.
        can_ask_again: this run has ended, and no privacy budget stands in the way of the next.
    """

    format: Literal[1] = 1
    spec: str = ""
    epsilon: float | None = None
    delta: float
    limits: list[str]
    waiting: dict[int, Waiting] = {}
    notes: list[str] = []
    unheard: list[str] = []
    roster: str = ""
    study: str = ""
    study_name: str = ""
    study_epsilon: float | None = None
    roll_call: Standing | None = None
    listed_lines: list[str] = []
    listed: list[int] = []
    earlier_listed: list[list[int]] = []
    outdated: list[int] = []
    can_ask_again: bool = False


class Command(BaseModel):
    """What a command asks of the node.

    Attributes:
        number: of the question to approve or decline.
        accepts: the warnings that the person has read.
        program, arguments: of the question to ask.
        site, digits: what a person has heard in the roll call, to confirm.
    """

    format: Literal[1] = 1
    verb: Literal["ask", "approve", "decline", "confirm", "call-again", "ask-again"]
    number: int = 0
    accepts: tuple[str, ...] = ()
    program: str = ""
    arguments: dict[str, Any] = {}
    site: str = ""
    digits: str = ""


class Reply(BaseModel):
    """The number of the question, or why the node refuses."""

    format: Literal[1] = 1
    number: int = 0
    error: str = ""


class QuestionsFolder:
    """The `sums.rules.archive.Files` of a state directory.

    Attributes:
        archive: the questions in it.
    """

    def __init__(self, state_dir: Path) -> None:
        self.path = state_dir / QUESTIONS
        self.archive = Archive(self)
        self._requests = self.path / _REQUESTS
        self._writing = threading.Lock()
        self.is_open = False

    def open(self) -> None:
        """Let the node that has locked the state directory write, and remove what was left over.

        Raises:
            OSError: the folder cannot be made.
        """
        for folder in (self.path, self._requests):
            folder.mkdir(mode=0o700, exist_ok=True)
        sync_directory(self.path.parent)
        for file in (*self.path.glob(TEMPORARY), *self._requests.iterdir()):
            file.unlink(missing_ok=True)
        self.is_open = True

    def close(self) -> None:
        """Refuse all further writes, or a worker thread could overwrite those of the next node."""
        with self._writing:
            self.is_open = False

    def names(self) -> list[str]:
        """See `Files`."""
        return [file.name for file in self.path.iterdir()] if exists(self.path) else []

    def read(self, name: str) -> bytes:
        """See `Files`."""
        return (self.path / name).read_bytes()

    def write(self, name: str, data: bytes) -> None:
        """See `Files`."""
        with self._writing:
            if not self.is_open:
                raise OSError(EBADF, "the node has stopped")
            write_private(self.path / name, data)

    def delete(self, name: str) -> None:
        """See `Files`."""
        with self._writing:
            if self.is_open:
                (self.path / name).unlink(missing_ok=True)

    # --- the node's side -------------------------------------------------------------------------

    def save_status(self, status: Status) -> None:
        """Replace the status; raises `OSError`."""
        self.write(_STATUS, status.model_dump_json().encode())

    def commands(self) -> list[tuple[Path, Command | None]]:
        """The requests that wait; None for one that cannot be read."""
        return [
            (file, read_json(Command, file)) for file in sorted(self._requests.glob("*.request"))
        ]

    def reply(self, request: Path, reply: Reply) -> None:
        """Answer a request; its command also notices if only the removal succeeds."""
        with suppress(OSError):
            write_private(request.with_suffix(".reply"), reply.model_dump_json().encode())
        with suppress(OSError):
            request.unlink()

    # --- the commands' side ----------------------------------------------------------------------

    def status(self) -> Status:
        """As the node has last written it.

        Raises:
            StateError: it cannot be read.
        """
        status = read_json(Status, self.path / _STATUS)
        if status is None:
            raise StateError(
                f"{self.path / _STATUS} cannot be read; start the node once more, with this "
                "release of p2pfl"
            )
        return status

    def is_served(self) -> bool:
        """Whether a node runs in the state directory."""
        try:
            return is_in_use(self.path.parent)
        except OSError:
            return False

    def newest_result(self, program: str) -> Result | None:
        """Of the questions with this program, the result that has come last.

        Raises:
            StateError: a file is damaged.
        """
        records = map(self.archive.record, self.archive.numbers())
        done = [one for one in records if one.has_result and one.request.program == program]
        newest = max(done, key=lambda one: one.changed_at, default=None)
        return None if newest is None else self.archive.result(newest.number)

    def send(self, command: Command) -> Reply:
        """Have the running node carry out a command; blocks.

        Raises:
            StateError: no node runs, or it does not reply.
        """
        request = self._requests / f"{secrets.token_hex(8)}.request"
        answer = request.with_suffix(".reply")
        try:
            write_private(request, command.model_dump_json().encode())
            while request.exists() and self.is_served():
                threading.Event().wait(_POLL_S)
            reply = read_json(Reply, answer)
        except OSError as error:
            raise StateError(f"cannot write to {self._requests}: {error.strerror}") from None
        finally:
            for file in (request, answer):
                with suppress(OSError):
                    file.unlink()
        if reply is None:
            how = "`p2pfl node ... --roster FILE`"
            if (self.path / ROLL_CALL).exists():
                how = "`p2pfl join ... --stay`"
            why = f"does not run; start it with {how}, then ask again"
            if self.is_served():
                why = "has not replied; try again"
            raise StateError(f"the node of {self.path.parent} {why}")
        return reply


def summed_model(values: Mapping[str, Any]) -> SavedModel:
    """The model in the result of a `train` question."""
    model = values["model"]
    arrays = {name: np.array(one, np.float32) for name, one in model["arrays"].items()}
    entries = {name: pack_json(one) for name, one in model["entries"].items()}
    return SavedModel(arrays | entries, model["about"])


def newest_model(state_dir: Path, choice: str | None) -> SavedModel:
    """As `read_model`, for the state directory of a roster's site."""
    if choice is not None:
        raise ConfigError(
            f"{state_dir} has a roster, and offers its newest model; `p2pfl train NODE "
            "--question N --out FILE` writes an earlier one"
        )
    result = QuestionsFolder(state_dir).newest_result("train")
    if result is None:
        raise ConfigError(f"{state_dir} has a roster, and no model yet; `p2pfl train` makes one")
    return summed_model(result.values)
