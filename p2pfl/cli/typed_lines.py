"""Reads what a person types at the terminal of a running node, without ever blocking the node."""

from __future__ import annotations

import os
import signal
import sys
import threading
from contextlib import suppress
from queue import Empty, SimpleQueue

_RETRY_S = 0.5
_LINE_BYTES = 4096


def has_terminal() -> bool:
    """Whether somebody can see a question and answer it."""
    return bool(sys.stdin and sys.stdout and sys.stdin.isatty() and sys.stdout.isatty())


class TypedLines:
    """Collects the lines of standard input in a thread; make it in the main thread."""

    def __init__(self) -> None:
        self._lines: SimpleQueue[str] = SimpleQueue()
        if hasattr(
            signal, "SIGTTIN"
        ):  # or reading would suspend a node that runs in the background
            signal.signal(signal.SIGTTIN, signal.SIG_IGN)
        threading.Thread(target=self._read, name="terminal", daemon=True).start()

    def take(self) -> str | None:
        """Return the next line, or None if none was typed."""
        try:
            return self._lines.get_nowait()
        except Empty:
            return None

    def discard(self) -> None:
        """Forget what was typed before a question was shown, so that it cannot answer that."""
        while self.take() is not None:
            pass

    def _read(self) -> None:
        while True:
            data = b""
            with suppress(OSError):
                # Unlike `input`, this holds no lock that the interpreter needs when it exits.
                data = os.read(sys.stdin.fileno(), _LINE_BYTES)
            for line in data.decode(errors="replace").splitlines():
                self._lines.put(line.strip())
            if not data:
                threading.Event().wait(_RETRY_S)
