"""Synthetic journals with given incarnations, cycles and exchanges."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from p2pfl.core.events import Cycle, Event, Exchanged, Started, Stopped
from p2pfl.scenario.record import Journal, Timed
from p2pfl.storage.identity import IDENTITY, JOURNAL
from p2pfl.storage.journal import SqliteJournal

WALL = 1.7e9
BOOTED = WALL - 5000.0
"""When the devices' own clocks began."""
VALUES = 2410


def write_journal(path: Path, *events: Timed, **options: int) -> Path:
    """Write events to a journal, each with its wall-clock time."""
    walls = (wall for wall, _ in events)
    with closing(SqliteJournal(path, wall=lambda: next(walls), **options)) as journal:
        for _, event in events:
            journal.record(event)
    return path


@dataclass
class FakeNode:
    """A node with a synthetic journal; times are seconds since `WALL`."""

    name: str
    step_s: float = 0.01
    steps: int = 10
    period_s: float = 0.2
    trip_s: float = 0.01
    jitter: float = 0.0
    seed: int = 0
    swarm: str = "kitchen"
    layout: str = "0123456789abcdef"
    events: list[Timed] = field(default_factory=list)
    slept_s: float = 0.0
    age: int = 0
    starts: int = 0

    @property
    def id(self) -> str:
        return self.name.encode().hex().ljust(32, "0")

    def record(self, at: float, kind: type[Event], *values: object) -> None:
        wall = WALL + at
        self.events.append((wall, kind(wall - BOOTED - self.slept_s, *values)))  # type: ignore[arg-type]

    def runs(
        self,
        begin: float,
        end: float,
        *,
        stops: bool = False,
        resumed: bool | None = None,
        silent: tuple[float, float] | None = None,
        asleep: bool = False,
        peer: FakeNode | None = None,
        outcomes: Sequence[str] = ("flow",),
    ) -> FakeNode:
        """Add one incarnation: cycles, each followed by an exchange with `peer`."""
        rng = np.random.default_rng([self.seed, self.starts])
        known = self.starts > 0 if resumed is None else resumed
        self.starts += 1
        at, number = begin + self.period_s, 0
        self.record(
            begin, Started, self.id, self.name, self.swarm, self.layout, "h:1", self.starts,
            self.age if known else 0, known,
        )  # fmt: skip
        while at <= end:
            cold = 20.0 if number == 0 else 1.0
            seconds = self.steps * self.step_s * math.exp(self.jitter * rng.standard_normal())
            if silent is not None and at > silent[0]:
                if asleep:
                    self.slept_s += silent[1] - silent[0]
                at, silent = silent[1], None
            self.age += self.steps
            self.record(at, Cycle, number, self.steps, self.age, self.age, 0.1, cold * seconds)
            if peer is not None and number:
                outcome = outcomes[number % len(outcomes)]
                trip = 1.0 if outcome == "timeout" else self.trip_s * (1 + rng.random())
                reply_bytes = 0 if outcome == "timeout" else 4 * VALUES
                self.record(
                    at + 0.001, Exchanged, peer.id, "initiator", outcome, 0.5, 0.0, 1.0,
                    reply_bytes, 4 * VALUES, trip,
                )  # fmt: skip
            number += 1
            at += self.period_s
        if stops:
            self.record(end, Stopped, "cancelled")
        return self

    @property
    def journal(self) -> Journal:
        by_time = sorted(self.events, key=lambda timed: timed[0])
        return Journal(
            state_dir=f"/state/{self.name}",
            swarm=self.swarm,
            layout=self.layout,
            label=self.name,
            ids=frozenset([self.id]),
            events=by_time,
            values=VALUES,
            joined=by_time[0][0],
        )

    def save(self, folder: Path) -> Path:
        """Write the journal to a state directory."""
        path = folder / self.name
        path.mkdir(parents=True)
        about = {"node": self.id, "incarnation": 1, "swarm": "r", "layout": "l", "values": VALUES}
        (path / IDENTITY).write_text(json.dumps(about))
        write_journal(path / JOURNAL, *self.events, buffered=10**6)
        return path
