"""A watchdog process that kills a process group when its parent exits, leaving no orphans.

The guard leads a process group of its own and reads from a pipe whose other end only we hold.
Every child we start joins that group before its program begins. When the pipe ends, because we
closed it or because we died in whatever way (SIGKILL included), the guard kills the whole group,
itself last. That also works for children that are stopped (SIGSTOP), needs no list of process ids
that could be out of date, and leaves no gap: a child that comes too late finds no group to join,
and then its program never begins.

This file runs as a script and imports only the standard library, so it starts quickly. Ctrl-C goes
to the foreground group, hence to the parent only, which shuts the children down gracefully.

On Windows a job object does the watchdog's work.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from typing import IO

_READY = b"."
_ENDING_S = 2.0
_CREATE_SUSPENDED = 0x4


class _Watchdog:
    """Starts processes that cannot outlive us, on POSIX."""

    def __init__(self) -> None:
        """Start the guard and wait until it ignores terminating signals."""
        self._process = subprocess.Popen(  # noqa: S603 (our own file)
            [sys.executable, "-I", "-S", __file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,
        )
        assert self._process.stdout is not None
        self._process.stdout.read(len(_READY))

    @property
    def group(self) -> int:
        """The id of the guarded process group; processes started elsewhere can join it."""
        return self._process.pid

    def start(
        self, command: Sequence[str], *, out: IO[bytes], errors: IO[bytes] | None = None
    ) -> subprocess.Popen[bytes]:
        """Start a process in the guarded group.

        Args:
            command: program and arguments; no shell.
            out: receives stdout.
            errors: receives stderr; `out` if None.

        Raises:
            OSError: it cannot be started.
        """
        return subprocess.Popen(  # noqa: S603 (a list of arguments, no shell)
            list(command),
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT if errors is None else errors,
            process_group=self._process.pid,
        )

    def close(self) -> None:
        """Kill whatever is left of the group, and the guard; closing twice does nothing."""
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                pipe.close()
        try:
            self._process.wait(_ENDING_S)
        except subprocess.TimeoutExpired:
            _kill_group(self._process.pid)
            self._process.wait()


if sys.platform == "win32":
    import psutil

    from p2pfl.support.windows import Job, add_to_job

    class Guard:
        """Starts processes that cannot outlive us, with the interface of `_Watchdog`."""

        def __init__(self) -> None:
            job = Job()
            self.group, self.close = job.number, job.close

        def start(
            self, command: Sequence[str], *, out: IO[bytes], errors: IO[bytes] | None = None
        ) -> subprocess.Popen[bytes]:
            """Start a process that Ctrl-C does not reach, and that runs only within the job."""
            process = subprocess.Popen(  # noqa: S603 (a list of arguments, no shell)
                list(command),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT if errors is None else errors,
                env=os.environ | {"PYTHONIOENCODING": "utf-8"},  # logs are read as that
                creationflags=subprocess.CREATE_NEW_PROCESS_GROUP | _CREATE_SUSPENDED,
            )
            try:
                add_to_job(self.group, process.pid)
            except BaseException:
                process.kill()
                process.wait()
                raise
            psutil.Process(process.pid).resume()
            return process

else:
    Guard = _Watchdog


def join_group(group: int) -> None:
    """Put this process under the guard with that `group`.

    Raises:
        OSError: the guard has ended.
    """
    if sys.platform == "win32":
        add_to_job(group, os.getpid())
    else:
        os.setpgid(0, group)


def _kill_group(group: int) -> None:
    if sys.platform != "win32":
        os.killpg(group, signal.SIGKILL)


def _watch() -> None:
    for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGTTIN", "SIGTSTP"):
        signal.signal(signal.Signals[name], signal.SIG_IGN)
    sys.stdout.buffer.write(_READY)
    sys.stdout.buffer.flush()
    sys.stdin.buffer.read()
    _kill_group(os.getpid())  # the guard leads its group


if __name__ == "__main__":
    _watch()
