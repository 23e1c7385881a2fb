"""The child process of one real node, across restarts.

    PLANNED ── start ──► RUNNING ── SIGSTOP ──► FROZEN ── SIGCONT ──► RUNNING
                            │ SIGKILL              │ SIGKILL
                            ▼                      ▼
                          KILLED ── start ──► RUNNING        continues from its checkpoint
                            ·
                          STOPPED  shut down on request      DIED  exited unexpectedly
                          ENDED    its program or its epochs are over

This module sends signals and keeps the latest status; the stage makes all decisions.
"""

from __future__ import annotations

import asyncio
import math
import subprocess
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Any

from p2pfl.errors import NetworkError
from p2pfl.scenario.process_engine.guard import Guard
from p2pfl.storage.identity import JOURNAL
from p2pfl.support.system import SignalName, replace_file, send_signal

STOPPING_S = 3.0
"""Grace period between SIGTERM and SIGKILL."""
UNFLUSHED_S = 0.6
"""The last seconds before a kill, which may be missing from the node's journal."""

TICK_S = 0.02


class Condition(StrEnum):
    """The state of a process, as seen by its parent."""

    PLANNED = "waiting"
    RUNNING = "running"
    FROZEN = "frozen"
    KILLED = "killed"
    STOPPED = "stopped"
    DIED = "died"
    ENDED = "ended"


class NodeProcess:
    """One node of a run.

    Args:
        name: its label, the same at every start.
        command: program and arguments.
        folder: of the run; exists.
        guard: starts processes that cannot outlive us.

    Attributes:
        state_dir, log: its state directory, and the output of all its incarnations.
        condition: see the drawing above.
        starts: how often it was started.
        began: start time of the current incarnation; infinite before the first.
        status, status_at: its latest `/v1/status`, and when that was; empty before the first.
        up_since: start of the current uptime; None while it is not up.
        spans: past (begin, end) uptime intervals, less what its journal may lack.
        cycles, sent: training cycles and bytes reported by all its incarnations.
    """

    def __init__(self, name: str, command: Iterable[str], folder: Path, guard: Guard) -> None:
        self.name = name
        self.state_dir, self.log = folder / name, folder / f"{name}.log"
        self.condition = Condition.PLANNED
        self.starts, self.began = 0, math.inf
        self.status: Mapping[str, Any] = {}
        self.status_at = -math.inf
        self.up_since: float | None = None
        self.spans: list[tuple[float, float]] = []
        self.cycles = self.sent = 0
        self._command, self._guard = tuple(command), guard
        self._lost: list[Path] = []
        self._stalls: list[object] = []
        self._is_suspended = False
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def is_alive(self) -> bool:
        """Whether there is a process that was not asked to end."""
        return self.condition in (Condition.RUNNING, Condition.FROZEN)

    @property
    def exit_code(self) -> int | None:
        """Exit code of the latest process, negative for a signal; None while it runs."""
        return None if self._process is None else self._process.poll()

    @property
    def journals(self) -> list[Path]:
        """The existing journals: those of wiped disks, and the current one."""
        paths = (folder / JOURNAL for folder in (*self._lost, self.state_dir))
        return [path for path in paths if path.is_file()]

    def start(self, now: float, options: Iterable[str] = ()) -> None:
        """Start or restart the process; a restart resumes from the checkpoint.

        Args:
            options: are added to the command, for this start only.

        Raises:
            NetworkError: this device cannot start a process.
        """
        try:
            with self.log.open("ab") as out:
                self._process = self._guard.start((*self._command, *options), out=out)
        except OSError as error:
            raise NetworkError(f"{self.name} cannot be started: {error.strerror}") from None
        self.condition, self.began = Condition.RUNNING, now
        self.starts += 1
        self._stalls.clear()
        self._is_suspended = False

    def signal(self, name: SignalName, condition: Condition, now: float) -> None:
        """Send a signal to the running process and record the resulting condition."""
        assert self._process is not None
        if condition is not Condition.RUNNING:
            self.mark_down(now - UNFLUSHED_S)
        self.condition = condition
        if name in ("SIGSTOP", "SIGCONT"):
            self._suspend_or_continue()
        else:
            send_signal(self._process, name)

    def stall(self) -> Callable[[], None]:
        """Stop the process without a change of its condition; return what ends this stall only."""
        self._stalls.append(stall := object())
        self._suspend_or_continue()

        def end() -> None:
            if stall in self._stalls:
                self._stalls.remove(stall)
                self._suspend_or_continue()

        return end

    def _suspend_or_continue(self) -> None:
        """Signal only a change, since pauses and stalls overlap, and Windows counts suspensions."""
        is_due = self.condition is Condition.FROZEN or (self.is_alive and bool(self._stalls))
        if self._process is not None and is_due != self._is_suspended:
            self._is_suspended = is_due
            send_signal(self._process, "SIGSTOP" if is_due else "SIGCONT")

    def mark_down(self, now: float) -> None:
        """Close the current uptime interval."""
        if self.up_since is not None:
            self.spans.append((self.up_since, max(self.up_since, now)))
            self.up_since = None

    def wipe(self) -> None:
        """Simulate a lost disk by moving the state directory aside."""
        if self.state_dir.exists():
            aside = self.state_dir.with_name(f"{self.name}.lost-{len(self._lost) + 1}")
            replace_file(self.state_dir, aside)
            self._lost.append(aside)

    def has_died(self, now: float) -> bool:
        """Whether the process exited without being asked to; true once per exit."""
        if self.is_alive and self.exit_code is not None:
            self.condition = Condition.DIED
            self.mark_down(now)
            return True
        return False

    async def wait_for_exit(self) -> bool:
        """Wait for the process to exit; kill it and return False if it takes too long."""
        process = self._process  # a restart may replace it meanwhile
        if process is None:
            return True
        with suppress(TimeoutError):
            async with asyncio.timeout(STOPPING_S):
                while process.poll() is None:  # noqa: ASYNC110
                    await asyncio.sleep(TICK_S)
        if process.poll() is not None:
            return True
        send_signal(process, "SIGKILL")
        process.wait()
        return False

    def exit_report(self, lines: int = 6) -> str:
        """Describe an unexpected exit, with the tail of the log."""
        tail = ""
        with suppress(OSError), self.log.open(encoding="utf-8", errors="replace") as file:
            tail = "".join(deque((line for line in file if line.strip()), lines)).rstrip()
        code = self.exit_code
        how = f"exit code {code}" if code is None or code >= 0 else f"signal {-code}"
        return (
            f"{self.name} exited unexpectedly ({how}); the end of {self.log}:\n"
            f"{tail or 'the log is empty'}"
        )

    def update_status(self, now: float, status: Mapping[str, Any]) -> None:
        """Store a `/v1/status` reply and accumulate its counters."""
        last, self.status, self.status_at = self.status, status, now
        is_same = last.get("node") == status["node"]  # a wiped node has a new identity
        is_same_process = is_same and last["incarnation"] == status["incarnation"]
        if is_same_process or not is_same:
            self.cycles += status["cycles"] - (last["cycles"] if is_same_process else 0)
        # otherwise its count includes an unknown number of cycles from the checkpoint
        self.sent += max(status["bytes_out"] - (last["bytes_out"] if is_same_process else 0), 0)
