"""Writes a node's metrics as TensorBoard scalars (`--tensorboard DIR`).

    record(event)   event loop: buffers the values and forwards the event to the journal
    run(status)     writes the buffer in a thread every two seconds

Each node writes to a folder of its own below the directory, so one TensorBoard shows a whole
device's nodes side by side. The step of a scalar is the node's training cycle.

The event loop never blocks on the disk, and a failed write only logs a warning.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
import time
from collections.abc import Callable, Iterable, Mapping
from importlib.util import find_spec
from numbers import Real
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, Any

from p2pfl.core.events import Cycle, Evaluated, Event, Exchanged, Outcome
from p2pfl.errors import ConfigError
from p2pfl.ports import Journal

if TYPE_CHECKING:
    from torch.utils.tensorboard import SummaryWriter

log = logging.getLogger(__name__)

EVERY_S = 2.0
WAITING = 2000
"""Maximum number of buffered scalars; further ones are dropped."""

_OF_EVENTS = ("loss", "age", "accuracy")
"""The figures of the status that are written as they happen, and so are not sampled."""


class Scalars:
    """A `Journal` that wraps another and also writes scalars.

    Args:
        journal: receives every event.
        folder: this node's log directory; created if missing.
        wall: Unix seconds.
        fields: the keys of the status that are written, where they hold a number.

    Raises:
        ConfigError: torch or tensorboard is missing, or the folder cannot be made.
    """

    def __init__(
        self,
        journal: Journal,
        folder: Path,
        *,
        wall: Callable[[], float] = time.time,
        fields: Iterable[str] = (),
    ) -> None:
        check()
        from torch.utils.tensorboard import SummaryWriter

        self.journal = journal
        self.folder = folder
        self._wall = wall
        self._rows: list[tuple[str, float, int, float]] = []
        self._fields = [key for key in fields if key not in _OF_EVENTS]
        self._traffic = {"bytes_in": 0, "bytes_out": 0}
        self._cycle = 0
        self._exchanges: list[Exchanged] = []
        self._since = wall()
        # a flush cancelled at shutdown may still be running when `close` is called
        self._write_lock = Lock()
        try:
            self._writer: SummaryWriter | None = SummaryWriter(str(folder))
        except OSError as error:
            raise ConfigError(
                f"tensorboard: {folder} cannot be written: {error.strerror}; give another directory"
            ) from None

    def record(self, event: Event) -> None:
        """Forward an event and buffer its values; cheap, and never raises."""
        self.journal.record(event)
        if isinstance(event, Cycle):
            self._cycle = event.cycle
            self._add("train/loss", event.loss)
            self._add("train/age_steps", event.age)
        elif isinstance(event, Evaluated):
            self._add("test/loss", event.loss)
            self._add("test/accuracy", event.accuracy)
            for name, value in event.metrics.items():
                self._add("test/metrics_loss" if name == "loss" else f"test/{name}", value)
        elif isinstance(event, Exchanged) and len(self._exchanges) < WAITING:
            self._exchanges.append(event)

    async def run(self, status: Callable[[], Mapping[str, Any]]) -> None:
        """Write periodically in a thread until cancelled; call `close` afterwards.

        Args:
            status: returns the node's status, which holds the swarm-wide figures.
        """
        while True:
            try:
                await asyncio.sleep(EVERY_S)
            finally:  # the last figures too, which are all that a short run has
                self.sample(status())
            await asyncio.to_thread(self.flush)

    def sample(self, status: Mapping[str, Any]) -> None:
        """Buffer the values that are not events: rates, and figures of the node and the swarm."""
        now, ended = self._wall(), self._exchanges
        if now > self._since:
            self._add("exchanges/per_second", len(ended) / (now - self._since))
            for key in self._traffic.keys() & status.keys():
                grown, self._traffic[key] = status[key] - self._traffic[key], status[key]
                if grown >= 0:  # a node that takes another model counts anew
                    self._add(f"node/{key}_per_second", grown / (now - self._since))
        self._since, self._exchanges = now, []
        if mixed := [event for event in ended if event.outcome == Outcome.FLOW]:
            for name, values in (
                ("staleness_cycles", [event.staleness for event in mixed]),
                ("distance", [event.distance for event in mixed]),
            ):
                self._add(f"exchanges/{name}", sum(values) / len(mixed))
        for key in self._fields:
            self._add(f"node/{key}", status.get(key))
        for key, value in (status.get("overall") or {}).items():
            self._add(f"swarm/{key}", value)

    def flush(self) -> None:
        """Write the buffered scalars; blocks, and never raises.

        After a failure nothing more is written, since the file may end in a partial record.
        """
        with self._write_lock:
            rows, self._rows = self._rows, []
            if self._writer is None or not rows:
                return
            try:
                for row in rows:
                    self._writer.add_scalar(*row)
                self._writer.flush()
            except OSError as error:
                log.warning(
                    "scalars in %s cannot be written, giving up: %s", self.folder, error.strerror
                )
                self._close_writer()

    def close(self) -> None:
        """Flush and close the writer; idempotent."""
        self.flush()
        with self._write_lock:
            self._close_writer()

    def _close_writer(self) -> None:
        writer, self._writer = self._writer, None
        try:
            if writer is not None:
                writer.close()
        except OSError as error:
            log.debug("scalars in %s: %s", self.folder, error)

    def _add(self, name: str, value: object) -> None:
        if isinstance(value, Real) and math.isfinite(value) and len(self._rows) < WAITING:
            self._rows.append((name, float(value), self._cycle, self._wall()))


def check() -> None:
    """Check that torch and tensorboard are installed.

    Raises:
        ConfigError: one is missing; the message says how to install it.
    """
    missing = [package for package in ("torch", "tensorboard") if find_spec(package) is None]
    if missing:
        raise ConfigError(
            f"tensorboard needs {' and '.join(missing)}, which this Python lacks; "
            f"pip install {' '.join(missing)}, or start the node without --tensorboard"
        )


def folder_of(directory: Path, name: str, node: str) -> Path:
    """The log directory of one node below the shared `directory`."""
    return directory / f"{re.sub(r'[^A-Za-z0-9_.-]+', '-', name)[:64]}-{node[:8]}"
