"""Collects the warnings of a run's nodes, so that each is shown once, whoever repeats it."""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy

_KINDS_MAX = 20
_NUMBER = re.compile(r"[0-9a-f]*\d[0-9a-f]*")


class NodeWarnings:
    """Warnings count as the same if they differ only in numbers, ids and the names of nodes."""

    def __init__(self) -> None:
        self._kinds: dict[str, tuple[str, dict[str, None]]] = {}

    def add(self, node: str, text: str) -> bool:
        """Note a warning, of no node if that is empty; return whether it is to be shown."""
        kind = _NUMBER.sub("", text)
        is_new = kind not in self._kinds and len(self._kinds) < _KINDS_MAX
        if is_new:
            self._kinds[kind] = text, {}
        if kind in self._kinds and node:
            self._kinds[kind][1][node] = None
        return is_new

    def texts(self) -> tuple[str, ...]:
        """Each warning in the words of the first node that gave it."""
        found = []
        for text, nodes in self._kinds.values():
            more = f" and {len(nodes) - 1:,} more" if len(nodes) > 1 else ""
            found.append(f"{next(iter(nodes))}{more}: {text}" if nodes else text)
        return tuple(found)

    @contextmanager
    def from_log(self, speaker: Callable[[logging.LogRecord], str | None]) -> Iterator[None]:
        """Take the warnings that p2pfl logs in a block, and pass each on to the log once.

        Args:
            speaker: names the node that has logged a record; None drops the record.
        """
        root, own = logging.getLogger(), logging.getLogger("p2pfl")
        # looked up now, since a program has its own handlers and its own stderr during its turns
        handlers = root.handlers[:] or [logging.StreamHandler(sys.stderr)]
        is_verbose = root.level < logging.WARNING

        def take(record: logging.LogRecord) -> None:
            if (node := speaker(record)) is None:
                return
            text = record.getMessage()
            is_warning = record.levelno >= logging.WARNING
            if not is_warning or self.add(node, text) or is_verbose:
                record = copy(record)
                record.msg, record.args = f"{node}: {text}" if node else text, None
                for handler in handlers if is_warning else root.handlers:
                    if propagates and record.levelno >= handler.level:
                        handler.handle(record)

        taker = Taker(take)
        propagates, own.propagate = own.propagate, False
        own.addHandler(taker)
        try:
            yield
        finally:
            own.removeHandler(taker)
            own.propagate = propagates


class Taker(logging.Handler):
    """Hands each record to a function."""

    def __init__(self, take: Callable[[logging.LogRecord], None]) -> None:
        super().__init__()
        self._take = take

    def emit(self, record: logging.LogRecord) -> None:
        """Overrides logging."""
        self._take(record)
