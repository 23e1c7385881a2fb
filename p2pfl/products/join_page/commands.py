"""Runs p2pfl's own commands as child processes, so that the page does what a terminal would."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from p2pfl.support.text import printable

_P2PFL = sys.executable, "-P", "-X", "utf8", "-m", "p2pfl"
"""With `-P`, no module is imported from the working directory, which may hold downloads."""
_STOP_S = 60.0
_LOG_BYTES = 1 << 15
_ERROR = "p2pfl: "
_REMARK = re.compile(r"(?:[\d:]{8} +)?(?:note|warning)(?: p2pfl[\w.]*)?: (.*)", re.IGNORECASE)


class NodeProcess:
    """A `p2pfl join` that runs until its study ends, it is stopped, or this process dies.

    Raises:
        OSError: the log cannot be written.
    """

    def __init__(self, arguments: Sequence[str | Path], log: Path) -> None:
        self.is_stopped = False
        with log.open("wb") as file:
            self._process = subprocess.Popen(  # noqa: S603 (our own command, without a shell)
                [*_P2PFL, "join", *arguments, "--until-stdin-closes"],
                stdin=subprocess.PIPE,
                stdout=file,
                stderr=subprocess.STDOUT,
                # or Ctrl-C would reach it twice, and it would exit without saving
                start_new_session=True,
                creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
            )

    @property
    def exit_status(self) -> int | None:
        """None while it runs."""
        return self._process.poll()

    async def stop(self) -> None:
        """Let it save and leave, and wait for that."""
        self.is_stopped |= self.exit_status is None
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            await asyncio.to_thread(self._process.wait, _STOP_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            await asyncio.to_thread(self._process.wait)


def run_command(arguments: Sequence[str | Path], folder: Path) -> str:
    """Run a command to its end in a folder, and return its notes and errors; blocks."""
    done = subprocess.run(  # noqa: S603 (our own command, without a shell)
        [*_P2PFL, *arguments],
        cwd=folder,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    )
    return done.stderr.decode(errors="replace")


def end_of_log(log: Path) -> str:
    """The last lines of a node's output; empty if there are none."""
    with suppress(OSError), log.open("rb") as file:
        start = file.seek(max(file.seek(0, os.SEEK_END) - _LOG_BYTES, 0))
        lines = file.read().decode(errors="replace").splitlines()
        return printable("\n".join(lines[1:] if start else lines), lines=True)
    return ""


def errors_in(output: str) -> list[str]:
    """The sentences with which a command has said that it failed."""
    return [line.removeprefix(_ERROR) for line in output.splitlines() if line.startswith(_ERROR)]


def remarks_in(output: str) -> list[str]:
    """The notes and warnings in a command's output."""
    return [found[1] for line in output.splitlines() if (found := _REMARK.fullmatch(line))]
