"""From what is observed of a run to its `Trace`, the same for every stage.

    Sample      how all nodes stood at one time
    Recorder    counts the events of all nodes: as they happen, or from their journals afterwards
    traced      the samples and counts of a run as a `Trace`

Rule of the file: what was not measured is NaN, never filled in. `Recorder` is called some thousand
times a second, and keeps counts only.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields
from functools import partial
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.events import Cycle, Event, Exchanged, Started
from p2pfl.core.topology import Rule
from p2pfl.errors import StateError
from p2pfl.lan.journal import TABLES, read
from p2pfl.scenario.replay import EventLog
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.trace import STALENESS_EDGES, Floats, Trace

E = TypeVar("E", bound=Event)

_WALL_MAX = 2.5e11  # in the year 9892; `datetime` ends soon after
_LINKS_MAX, _LINKED_MAX = 4000, 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """How a swarm stood at one time; each field is an entry of the array of `Trace` of that name.

    `backdoor` and `suspended` are None where there is no trigger, or nobody is hostile.
    """

    times: float
    presence: NDArray[np.int8]
    accuracy: Floats
    cycles: Floats
    age: Floats
    peers: Floats
    sent: Floats
    messages: Floats
    distance: float
    pending: float
    drift: float = math.nan
    optimum: float = math.nan
    backdoor: float | None = None
    suspended: float | None = None


class Recorder:
    """Counts the events of all nodes.

    Args:
        nodes: n.
        now_ns: the present, in nanoseconds.
        log: takes the events as well.

    Attributes:
        outcomes: exchanges that were asked for, by how they ended.
        staleness: (len(STALENESS_EDGES),) int64, answered exchanges by staleness.
        cycles, steps: (n,) training cycles and local steps each node has done in all its lives.
        training_s: (n,) seconds that those steps took.
        stalls: (n,) seconds, the longest pause between two cycles of each node while it was up;
            NaN of one that never was.
    """

    def __init__(self, nodes: int, now_ns: Callable[[], int], log: EventLog | None = None) -> None:
        self.outcomes: Counter[str] = Counter()
        self.staleness = np.zeros(len(STALENESS_EDGES), np.int64)
        self.cycles, self.steps = np.zeros(nodes, np.int64), np.zeros(nodes, np.int64)
        self.training_s = np.zeros(nodes)
        self.stalls: Floats = np.full(nodes, np.nan)
        self._since = [-1] * nodes
        self._now_ns, self._log = now_ns, log

    def record(self, place: int, event: Event) -> None:
        """Node `place` recorded an event, now."""
        now = self._now_ns()
        if self._log is not None:
            self._log.add(now, place, event)
        match event:
            case Exchanged(role="responder"):
                if event.outcome == "flow":
                    self.staleness[bisect_right(STALENESS_EDGES, event.staleness) - 1] += 1
            case Exchanged():
                self.outcomes[event.outcome] += 1
            case Cycle():
                self.cycles[place] += 1
                self.steps[place] += event.steps
                self.training_s[place] += event.seconds
                self._end_pause(place, now)
            case Started():
                self._since[place] = now

    def on_down(self, place: int) -> None:
        """A node was paused or its process ended, now: that is no stall."""
        self._end_pause(place, self._now_ns())
        self._since[place] = -1

    def on_resume(self, place: int) -> None:
        """A node goes on, now."""
        self._since[place] = self._now_ns()

    def end(self) -> None:
        """The run is over: a node that stopped training long ago has stalled until now."""
        for place in range(len(self.stalls)):
            self._end_pause(place, self._now_ns())

    def _end_pause(self, place: int, now: int) -> None:
        since = self._since[place]
        if since >= 0:
            self.stalls[place] = np.fmax(self.stalls[place], (now - since) / 1e9)
            self._since[place] = now


def build_trace(
    scenario: Scenario, engine: str, samples: Sequence[Sample], recorder: Recorder, **facts: Any
) -> Trace:
    """A run as a `Trace`.

    Args:
        samples: at least one.
        recorder: took all events.
        facts: the fields of `Trace` that neither samples nor events tell.
    """
    columns: dict[str, Any] = {}
    for name in (one.name for one in fields(Sample)):
        values = [getattr(sample, name) for sample in samples]
        columns[name] = np.array([value for value in values if value is not None])
    stalls = recorder.stalls.copy()
    stalls[list(scenario.byzantine)] = np.nan
    return Trace(
        scenario=scenario,
        engine=engine,
        **columns,
        staleness=recorder.staleness,
        outcomes=dict(sorted(recorder.outcomes.items())),
        stalls=stalls,
        steps=int(recorder.steps.sum()),
        byzantine=scenario.byzantine,
        **facts,
    )


def topology_links(
    rule: Rule, ids: Mapping[int, str], names: Sequence[str], rng: np.random.Generator
) -> tuple[tuple[int, int], ...]:
    """Pairs of places that are neighbours with all present; of very many a sample.

    Args:
        rule: the neighbour rule; of what it draws anew every cycle there is an example.
        ids: the nodes' ids by place, as far as they are known.
        names: of all nodes, by place.
        rng: chance of examples and samples.
    """
    places = {node: place for place, node in ids.items()}
    if rule.draws is not None:
        count, among = min(rule.draws, len(ids)), np.array(list(ids), np.intp)
        drawn = [(a, int(b)) for a in ids for b in rng.choice(among, count, replace=False)]
    elif rule.links or len(ids) <= _LINKED_MAX:
        members, called = sorted(places), {node: names[place] for node, place in places.items()}
        drawn = [
            (places[one], places[other])
            for one in members
            for other in rule.neighbours(one, members, called)
        ]
    else:
        return ()
    found = sorted({(min(a, b), max(a, b)) for a, b in drawn if a != b})
    if len(found) > _LINKS_MAX:
        kept = rng.choice(len(found), _LINKS_MAX, replace=False)
        found = [found[place] for place in sorted(kept)]
    return tuple(found)


# --- journals of real nodes ---------------------------------------------------------------------


class Recorded(NamedTuple, Generic[E]):
    """An event in a journal: its number in its table, and when it was recorded (since 1970)."""

    id: int
    wall: float
    event: E


def journal_entries(journal: Path, kind: type[E]) -> Iterator[Recorded[E]]:
    """The events of one kind in a journal, in the order in which they were written.

    Raises:
        StateError: the journal cannot be read.
    """
    table = TABLES[kind].name
    for row in read(journal, table):
        number, wall = row.pop("id"), row.pop("wall")
        if not 0 <= wall < _WALL_MAX:
            raise StateError(f"journal {journal} cannot be read: {wall} is no time since 1970")
        try:
            event = kind(**row)
        except TypeError:
            raise StateError(
                f"journal {journal} cannot be read: table {table} lacks a column; "
                "start its node once with this version, or leave it out"
            ) from None
        yield Recorded(number, wall, event)


def from_journals(
    nodes: Sequence[tuple[Iterable[Path], Iterable[tuple[float, float]]]],
    begin: float,
    end: float,
) -> Recorder:
    """Count what the journals of real nodes hold; one that cannot be read says nothing.

    Args:
        nodes: of each its journals, those of lost disks too, and from when until when it was up.
        begin, end: of the run; all times are seconds since 1970.
    """
    now = begin
    found = Recorder(len(nodes), lambda: int(now * 1e9))
    for place, (journals, spans) in enumerate(nodes):
        story: list[tuple[float, Callable[[], None]]] = []
        for since, until in spans:
            if since < until:
                story.append((since, partial(found.on_resume, place)))
                story.append((until, partial(found.on_down, place)))
        for journal in journals:
            with suppress(StateError):
                for kind in (Cycle, Exchanged):
                    for _, wall, event in journal_entries(journal, kind):
                        if begin < wall < end:
                            story.append((wall, partial(found.record, place, event)))
        for now, happen in sorted(story, key=lambda one: one[0]):  # noqa: B007 (`found` reads it)
            happen()
    return found
