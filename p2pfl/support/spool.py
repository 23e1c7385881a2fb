"""Writes a node's output in a thread, so that no terminal, pipe or disk can hold the node up.

What cannot be written waits in memory, and follows in order once the terminal is resumed or the
disk has room. Beyond a bound the oldest lines are dropped, and a line in their place counts them.
Nothing is kept for a reader that has gone.
"""

from __future__ import annotations

import atexit
import errno
import io
import logging
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import TextIO

from p2pfl.support.text import SPELL_OUT

WAITING_BYTES_MAX = 1 << 20
PATIENCE_S = 3.0
"""A process that ends waits so long for an output that takes nothing."""
_PIECE_BYTES = 1024
"""Even a serial console takes this much within `PATIENCE_S`."""
_RETRY_S = 0.5
_IN_ORDER_S = 0.2
_NO_ROOM = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}


class Spool:
    """A queue in front of a stream's file; `write` neither blocks nor fails.

    It writes past the stream's buffer, whose lock the interpreter needs in order to exit.

    Args:
        on_error: is called from the spool's thread with the first of consecutive errors.
    """

    def __init__(
        self, stream: TextIO, on_error: Callable[[OSError], object] = lambda error: None
    ) -> None:
        file = getattr(stream.buffer, "raw", stream.buffer)
        self._write: Callable[[bytes], int | None] = file.write
        self._encoding = stream.encoding
        self._on_error = on_error
        self._changed = threading.Condition()
        self._waiting = bytearray()
        self._piece = b""  # which the thread is writing
        self._dropped_lines = 0
        self._is_failing = False
        self._progress = 0
        self._thread = threading.Thread(target=self._run, name="p2pfl-output", daemon=True)
        with suppress(RuntimeError):  # the system grants no further thread
            self._thread.start()
        atexit.register(self.drain)

    @property
    def is_empty(self) -> bool:
        """Whether nothing is left to write."""
        return not (self._waiting or self._piece or self._dropped_lines)

    def write(self, text: str) -> None:
        """Queue text; a forked child, which lacks the thread, writes it at once."""
        data = self._encode(text)
        if not self._thread.is_alive():
            with suppress(OSError, ValueError):
                self._write(data)
            return
        with self._changed:
            excess = len(self._waiting) - WAITING_BYTES_MAX
            if excess > 0 and self._piece:
                end = self._waiting.find(b"\n", excess, excess + _PIECE_BYTES) + 1 or excess
                self._dropped_lines += self._waiting.count(b"\n", 0, end)
                del self._waiting[:end]
            self._waiting += data
            self._changed.notify_all()

    def drain(self, patience_s: float | None = PATIENCE_S) -> None:
        """Wait until all is written, a write has failed, or nothing has moved for so long."""
        if not self._thread.is_alive():
            return
        with self._changed:
            while not self.is_empty and self._await_progress(patience_s):
                if self._is_failing:
                    return

    def _await_progress(self, patience_s: float | None) -> bool:
        before = self._progress
        return self._changed.wait_for(lambda: self._progress != before, patience_s)

    def _encode(self, text: str) -> bytes:
        return text.replace("\n", os.linesep).encode(self._encoding, SPELL_OUT)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: not self.is_empty)
                self._piece = self._piece or self._next_piece()
            done = self._attempt()
            with self._changed:
                self._piece = self._piece[done or 0 :]
                self._progress += done is not None
                self._changed.notify_all()
            if not done:
                threading.Event().wait(_RETRY_S)

    def _next_piece(self) -> bytes:
        if self._dropped_lines:
            count, self._dropped_lines = self._dropped_lines, 0
            return self._encode(f"p2pfl: the output was blocked; lines left out here: {count:,}\n")
        # whole lines, so that those of other processes fall between them
        end = self._waiting.find(b"\n", _PIECE_BYTES) + 1 or len(self._waiting)
        piece = bytes(self._waiting[:end])
        del self._waiting[:end]
        return piece

    def _attempt(self) -> int | None:
        """Return how many bytes are dealt with; None if a non-blocking file takes none now."""
        try:
            done = self._write(self._piece)
        except ValueError:  # the program has closed the stream
            return len(self._piece)
        except OSError as error:
            if not self._is_failing:
                self._on_error(error)
            self._is_failing = True
            return 0 if error.errno in _NO_ROOM else len(self._piece)
        self._is_failing = False
        return done


def tell(line: str) -> None:
    """Print a line to the standard error of a user's program, without harm to its node."""
    stream = sys.stderr
    with suppress(OSError, ValueError):
        if stream is sys.__stderr__ and type(stream) is io.TextIOWrapper:
            spool = _spool_of(stream)
            was_empty = spool.is_empty
            spool.write(f"{line}\n")
            if was_empty:  # so that it stands before what the program prints next
                spool.drain(_IN_ORDER_S)
        elif stream is not None:  # as in a notebook, or with the command line's own spool
            stream.write(f"{line}\n")


@cache
def _spool_of(stream: TextIO) -> Spool:
    return Spool(stream)


class _LastResort(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        try:
            tell(self.format(record))
        except Exception:  # as in logging's own handlers
            self.handleError(record)


def spool_unconfigured_logging() -> None:
    """Send through `tell` the warnings that Python prints if a program has set up no logging."""
    usual = logging.lastResort
    if usual is getattr(logging, "_defaultLastResort", None) and usual is not None:
        logging.lastResort = _LastResort(usual.level)
        logging.lastResort.formatter = usual.formatter
