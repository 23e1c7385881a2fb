"""What a node with `--roster` tells its terminal: who is there, and how the questions stand."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pfl.dashboard.attendance import Attendance
from p2pfl.products.cli.asking import command_for
from p2pfl.products.sums.rules import wording
from p2pfl.products.sums.rules.archive import Record
from p2pfl.products.sums.service import Sums


class RosterNews:
    """Turns a roster node's statuses and questions into lines; none of them has a figure.

    Args:
        is_brief: leave out the single sums, and how a question ends, which the caller prints.
    """

    def __init__(self, sums: Sums, state_dir: Path, *, is_brief: bool = False) -> None:
        self._is_brief = is_brief
        self._sums = sums
        self._command = command_for(state_dir)
        self._attendance = Attendance()
        self._past = {number for number, one in sums.overview.records.items() if one.end}
        self._told: set[str] = set()

    def lines(self, status: Mapping[str, Any], now: float) -> list[str]:
        """What is new; `now` is in seconds since the start."""
        overview = self._sums.overview
        records = [one for number, one in overview.records.items() if number not in self._past]
        self._past |= {record.number for record in records if record.end}
        texts = [f"warning: {note}" for note in overview.notes]
        for record in records:
            texts += self._texts(record, overview.waiting.get(record.number))
        new = [text for text in texts if text not in self._told]
        self._told = set(texts)
        names = self._sums.roster.names if self._sums.roster else {}
        members = [
            {**one, "name": names.get(one["node"], one["name"])} for one in status["members"]
        ]
        return list(filter(None, [self._attendance.changes(members, now), *new]))

    def last_lines(self) -> list[str]:
        """What is left open when the node stops."""
        numbers = ", ".join(map(str, self._sums.overview.waiting))
        return [f"open questions go on at the next start: {numbers}"] if numbers else []

    def _texts(self, record: Record, waiting: wording.Waiting | None) -> list[str]:
        if record.end and self._is_brief:
            return []
        name = f"question {record.number}"
        state = wording.progress(record, waiting, time.time())
        if self._is_brief and state.startswith("is at sum"):
            state = "is being answered"
        if record.has_result:
            state += f"; `{self._command} --show {record.number}` prints it"
        elif not (record.end or record.is_approved):
            state = f"waits for your approval; see `{self._command}`"
        return [
            f"{name}, from {record.asker}: {record.words[0]}",
            *(f"warning: {name}: {text}" for text in record.warnings),
            f"{name} {state}",
        ]
