"""A site that has approved a study: its node, and what the page shows of it.

The node is a child process that the page asks for its status, as any reader would. So a node that
was started elsewhere, or has outlived its page, is shown in the same way.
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
from p2pfl.join_page import progress, results
from p2pfl.join_page.choices import merged
from p2pfl.join_page.commands import NodeProcess, end_of_log, errors_in, remarks_in
from p2pfl.join_page.kept import Joined, Kept, write_private
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.storage.identity import JOURNAL, is_in_use
from p2pfl.lan.storage.journal import last_address
from p2pfl.lan.storage.question_list import listing
from p2pfl.lan.storage.questions_folder import Command, QuestionsFolder
from p2pfl.lan.transport.status_request import request_statuses
from p2pfl.report.answers_page import read_answers
from p2pfl.study import read_invitation

_STATUS_KEPT_S = 15.0
"""A node does not answer while it changes to the model that the sites have agreed on."""
_PARTIAL = 3
"""The exit status of a node after a partial end, which is no failure."""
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
        self._dashboard = Proxy(self._credentials)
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
        if self.has_child:
            return True
        with suppress(OSError):
            return is_in_use(self.kept.state_dir)
        return False

    async def serve_dashboard(self) -> None:
        """Serve it until cancelled. It shows what peers send, and so has a port of its own."""
        await self._dashboard.serve()

    def start(self) -> None:
        """Start the node, unless it runs. It gets no `--approve`, so it needs the stored approval.

        Raises:
            StateError: the copy of the table is gone, or the directory cannot be written.
        """
        if self.is_running:
            return
        if not self._table.is_file():
            raise StateError("the copy of the table is gone; go back to the start, and choose it")
        kept = self.kept
        place = {"name": self.joined.site, "state_dir": str(kept.state_dir)}
        settings = merged(merged(self.joined.settings, self._own), place)
        arguments = [kept.invitation, self._table, "--config", kept.settings, "--out", kept.report]
        stay = ["--stay"] if self.study.method == "sums" else []
        with kept.writing():
            write_private(kept.settings, tomli_w.dumps(settings))
            self._process = NodeProcess([*map(str, arguments), *stay], kept.log)
        self._status = {}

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
            "dashboard": self._dashboard.page(self._address) if phase == "running" else "",
            "result": self._result and asdict(self._result),
            "has_copy": has_copy,
            "folder": str(self.kept.state_dir),
            "log": log,
            "remarks": len(set(remarks_in(log))),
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
                journal = self.kept.state_dir / JOURNAL
                address = await asyncio.to_thread(last_address, journal)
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
            call = folder.status().roll_call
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
        return {"roll_call": call and call.model_dump(), "questions": questions, "notes": notes}
