"""Reads a stream of batches in a thread of its own, so that the learner can give up waiting.

A stream may block for good, as on an empty queue. The thread is a daemon, so it does not keep the
program alive. It reads only when it is asked, and the learner waits meanwhile: a stream that flows
never runs beside a step, and draws the same random numbers in every run.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from functools import partial
from queue import SimpleQueue
from typing import Any

from p2pfl.errors import NoSamplesError
from p2pfl.learning.data.loader import Loader, rows_of

PATIENCE_S = 0.5
"""After so long without a batch, the learner hands over its steps and is free for other work."""
_RETRY_S = 1.0


class Feed:
    """The endless batches of a stream.

    Attributes:
        stream: may be replaced by another, which is read from the next epoch on.
        skips_leftovers: whether a batch of one sample that follows a larger one is left out, as
            BatchNorm needs; None until the model has been tried.

    Args:
        may_be_empty: an epoch without a batch is tried again, instead of being an error.
    """

    def __init__(self, stream: Loader, batch_size: int, *, may_be_empty: bool) -> None:
        self.stream = stream
        self.skips_leftovers: bool | None = None
        self._next: Future[Any] | None = None
        self._requests = SimpleQueue[Future[Any] | None]()
        weakref.finalize(self, self._requests.put, None).atexit = False
        arguments = self._requests, partial(_endless, weakref.proxy(self), batch_size, may_be_empty)
        threading.Thread(target=_serve, args=arguments, name="p2pfl-stream", daemon=True).start()

    @property
    def is_waiting(self) -> bool:
        """Whether the batch that was asked for has not come yet; any thread may ask."""
        pending = self._next
        return pending is not None and not pending.done()

    def has_batch(self, timeout_s: float = PATIENCE_S) -> bool:
        """Wait for the next batch, and return whether it has come."""
        return bool(wait([self._ask()], timeout_s).done)

    def peek(self) -> Any:
        """Return the next batch without using it up, or raise what the stream has raised."""
        return self._ask().result()

    def __iter__(self) -> Feed:
        return self

    def __next__(self) -> Any:
        asked, self._next = self._ask(), None
        return asked.result()

    def drop(self) -> None:
        """Forget the next batch, or the error that has come in its place."""
        self._next = None

    def _ask(self) -> Future[Any]:
        if self._next is None:
            self._next = Future()
            self._requests.put(self._next)
        return self._next


def _endless(feed: Feed, batch_size: int, may_be_empty: bool) -> Iterator[Any]:
    while True:
        previous = 0
        try:
            for batch in feed.stream.epoch(batch_size):
                rows = rows_of(batch)
                if rows > 1 or previous <= 1 or not feed.skips_leftovers:
                    yield batch
                previous = rows
        except NoSamplesError:
            if not may_be_empty:
                raise
            threading.Event().wait(_RETRY_S)


def _serve(asked: SimpleQueue[Future[Any] | None], begin: Callable[[], Iterator[Any]]) -> None:
    batches = begin()
    while (request := asked.get()) is not None:
        try:
            request.set_result(next(batches))
        except BaseException as error:  # the learner's thread raises it
            request.set_exception(error)
            batches = begin()
