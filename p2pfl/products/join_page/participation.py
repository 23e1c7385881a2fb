"""A site that has approved a study: its node, and what the page shows of it.

The node is a child process that the page asks for its status, as any reader would. So a node that
was started elsewhere is shown in the same way.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import Any

import tomli_w

from p2pfl.dashboard.proxy import Proxy
from p2pfl.dashboard.view import progress_of
from p2pfl.errors import P2pflError, StateError, SumError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.transport.status_request import request_statuses
from p2pfl.products.join_page import progress, results
from p2pfl.products.join_page.choices import Choices, merged
from p2pfl.products.join_page.commands import NodeProcess, end_of_log, errors_in, remarks_in
from p2pfl.products.join_page.kept import Joined, Kept
from p2pfl.products.join_page.uploads import Upload
from p2pfl.products.roster.answers_page import read_answers
from p2pfl.products.roster.question_list import listing
from p2pfl.products.roster.questions_folder import Command, QuestionsFolder
from p2pfl.products.study import check, read_invitation
from p2pfl.products.sums.rules.wording import AGAIN
from p2pfl.storage.state_files import local_address
from p2pfl.support.atomic_write import write_private

_STATUS_KEPT_S = 15.0
"""A node does not answer while it changes to the model that the sites have agreed on."""
_PARTIAL = 3
"""The exit status of a node after a partial end, which is no failure."""
_ALL_ANSWERED: dict[str, Any] = {
    "title": "No question is open",
    "text": "Once the others have their results, you can pause, or stay for further questions.",
    "warnings": [],
}
_IDLE_TITLES = {
    "starting": "Starting",
    "stopping": "Saving and stopping",
    "paused": "Paused",
    "failed": "It has stopped with an error",
    "ended": "The study has ended",
}


class Participation:
    """One site in one study.

    Args:
        own: the settings that the command was given; they go before those of the approval.

    Raises:
        ConfigError: the kept invitation cannot be read.
    """

    def __init__(self, kept: Kept, joined: Joined, own: Mapping[str, Any]) -> None:
        self.kept, self.joined = kept, joined
        self.study, self._invitation = read_invitation(kept.invitation)
        self._own = own
        self._table = kept.table(joined.table)
        self._questions = QuestionsFolder(kept.state_dir)
        assert self._invitation.key is not None  # `invited` refuses a study without one
        self._credentials = Credentials.observer(self._invitation.key)
        # it shows what peers send, and so has a port of its own
        self.dashboard = Proxy(self._credentials)
        self._process: NodeProcess | None = None
        self._address = ""
        self._status: Mapping[str, Any] = {}
        self._status_at = 0.0
        self._result: results.Result | None = None
        self._is_result_current = False

    @property
    def has_child(self) -> bool:
        """Whether a node runs that this page has started."""
        return self._process is not None and self._process.exit_status is None

    @property
    def is_running(self) -> bool:
        """Whether the site's node runs, here or elsewhere."""
        return self.has_child or self._questions.is_served()

    def needs_approval(self) -> bool:
        """Whether something has changed that the approval does not cover; blocks.

        Raises:
            P2pflError: the node could not start.
        """
        if self.is_running or not self._table.is_file():
            return False
        return not check(self._invitation, self._table, self._settings()).is_approved

    def choices(self, table: Upload | None) -> Choices:
        """Return the steps before an approval, filled in as last time or with a newer table."""
        choices = Choices(self._own)
        choices.choose_again(self.study, self._invitation, self._settings())
        choices.choose_table(table or Upload.of(self._table))
        return choices

    def _settings(self) -> dict[str, Any]:
        place = {"name": self.joined.site, "state_dir": str(self.kept.state_dir)}
        return merged(merged(self.joined.settings, self._own), place)

    def start(self, *, next_run: bool = False) -> None:
        """Start the node, unless it runs. It gets no `--approve`, so it needs the stored approval.

        Raises:
            StateError: the copy of the table is gone, or the directory cannot be written.
        """
        if self.is_running:
            return
        if not self._table.is_file():
            raise StateError("the copy of the table is gone; go back to the start, and choose it")
        kept = self.kept
        arguments = [kept.invitation, self._table, "--config", kept.settings, "--out", kept.report]
        flags = ["--overwrite"]  # the report may be of the study before its amendment
        flags += ["--stay"] if self.study.method == "sums" else []
        flags += ["--next-run"] if next_run else []
        with kept.writing():
            write_private(kept.settings, tomli_w.dumps(self._settings()))
            self._process = NodeProcess([*map(str, arguments), *flags], kept.log)
        self._status = {}
        self._is_result_current = False
        if next_run:
            self._result = None

    async def stop(self) -> None:
        """Stop the node if this page has started it."""
        if self._process is not None:
            await self._process.stop()

    def delete_table(self) -> None:
        """Delete the copy of the table, or raise `StateError`."""
        if self.is_running:
            raise StateError("the table is needed while this site takes part; pause first")
        with self.kept.writing():
            self._table.unlink(missing_ok=True)

    async def send(self, command: Command) -> None:
        """Give the node a person's answer in the roll call or to a question.

        Raises:
            P2pflError: the node refuses, or does not run.
        """
        reply = await asyncio.to_thread(self._questions.send, command)
        if reply.error:
            raise SumError(reply.error)

    async def view(self) -> dict[str, Any]:
        """What the page shows now."""
        is_running = self.is_running
        await self._ask_node(is_running)
        sums = await asyncio.to_thread(self._sums)
        await self._update_result(is_running, sums["questions"])
        log = end_of_log(self.kept.log)
        phase = self._phase(is_running)
        run: dict[str, Any] = {"text": "", "sites": [], "warnings": []}
        run["title"] = _IDLE_TITLES.get(phase)
        if phase == "running":
            run = progress.describe(self.study, self._status, self._invitation.addresses)
            states = {one["state"] for one in sums["questions"] or ()}
            if states and states <= {"result", "ended"}:
                run |= _ALL_ANSWERED
        elif phase == "failed":
            run["text"] = (
                " ".join(errors_in(log)) or "The messages of the program, below, say more."
            )
        has_copy = self._table.is_file()
        return {
            **self.joined.model_dump(include={"name", "site", "table", "terms"}),
            "purpose": self.study.purpose,
            **run,
            **sums,
            "phase": phase,
            "is_running": is_running,
            "can_start": has_copy and not is_running,
            "can_stop": self.has_child and phase != "stopping",
            "dashboard": self.dashboard.page(self._address) if phase == "running" else "",
            "result": self._result and asdict(self._result),
            "has_copy": has_copy,
            "next_run": self._next_run(sums),
            "folder": str(self.kept.state_dir),
            "log": log,
            "remarks": len(set(remarks_in(log))),
        }

    def _next_run(self, sums: Mapping[str, Any]) -> dict[str, str]:
        """What to know before a next run, and the words of its button if this table allows one."""
        if self.study.method == "sums":
            button = "Ask the study's questions again" if sums.get("can_ask_again") else ""
            return {"hint": AGAIN, "button": button}
        if self.study.epsilon is not None:
            hint = (
                "A run spends the privacy budget of its rows, so the table may hold only new "
                "people, and needs a new name. Otherwise ask for a study with a larger epsilon."
            )
            return {"hint": hint, "button": ""}
        has_ended = self._result is not None and not self._result.is_partial
        hint = "The next run needs all sites, also those without new rows. This result is kept."
        return {
            "hint": hint,
            "button": "Start the next run with the same table" if has_ended else "",
        }

    def _phase(self, is_running: bool) -> str:
        process, result = self._process, self._result
        if self.has_child and process is not None and process.is_stopped:
            return "stopping"
        if is_running:
            return "running" if self._status else "starting"
        if (
            process is not None
            and process.exit_status not in (0, _PARTIAL)
            and not process.is_stopped
        ):
            return "failed"
        return "ended" if result is not None and self.study.method == "model" else "paused"

    async def _ask_node(self, is_running: bool) -> None:
        if not is_running or time.monotonic() - self._status_at > _STATUS_KEPT_S:
            self._status = {}
        if not is_running:
            return
        if not self._status:
            with suppress(P2pflError):
                address = await asyncio.to_thread(local_address, self.kept.state_dir)
                self._address = address or ""
        if self._address:
            (reply,) = await request_statuses([self._address], self._credentials)
            if reply.outcome == "node":
                self._status, self._status_at = reply.status, time.monotonic()

    async def _update_result(self, is_running: bool, questions: list[Any] | None) -> None:
        """Read the result when the run has ended, and once more when the node has saved all."""
        if self.study.method == "sums":
            self._result = results.result_of_sums(questions or [])
            return
        state = (progress_of(self._status) or {}).get("state")
        if is_running and state not in (None, "ended"):
            self._result = None  # a run goes on after a partial end
        is_due = state == "ended" and self._result is None
        if is_due or not (is_running or self._is_result_current):
            self._result = await asyncio.to_thread(
                results.result_of_training, self.kept.state_dir, self.study
            )
        self._is_result_current = not is_running

    def _sums(self) -> dict[str, Any]:
        """The roll call and the questions of a study with secure sums."""
        folder = self._questions
        nothing: dict[str, Any] = {"roll_call": None, "questions": None, "notes": []}
        if self.study.method != "sums":
            return nothing
        damaged: list[str] = []
        try:
            status = folder.status()
            found = listing(folder, damaged.append)
            answers = {one.record.number: one for one in read_answers(folder)}
        except StateError:  # the node has not written its folder yet
            return nothing
        # what an earlier study has asked in this directory has ended, and is not among the answers
        questions = [
            entry | results.shown_answer(answers.get(entry["number"]))
            for entry in found["questions"]
            if entry["number"] in answers or entry["state"] in ("approved", "unapproved")
        ]
        notes = [*found["notes"], *damaged]
        return {
            "roll_call": status.roll_call and status.roll_call.model_dump(),
            "questions": questions,
            "notes": notes,
            "can_ask_again": status.can_ask_again,
        }
