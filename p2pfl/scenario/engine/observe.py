"""Observations of a run, for both stages: samples, event counts and topology links.

    Sample        the state of all nodes at one time
    Recorder      counts the events of all nodes, live or from their journals

Missing measurements are NaN, never interpolated. `Recorder` is called thousands of times a second
and keeps only counts and times.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.events import (
    ACCEPTED,
    OVERLOADED,
    Cycle,
    Event,
    Exchanged,
    Notice,
    Outcome,
    Started,
)
from p2pfl.core.parameters import Layout, Vector
from p2pfl.core.topology import Rule
from p2pfl.errors import StateError
from p2pfl.ports import MODEL, State, with_prefix
from p2pfl.scenario.replay import EventLog
from p2pfl.scenario.trace import STALENESS_EDGES, Floats
from p2pfl.storage.journal import TABLES, read

_WALL_MAX = 2.5e11  # in the year 9892; `datetime` ends soon after
LINKS_MAX, _LINKED_MAX = 4000, 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """The state of a swarm at one time; each field is a row of the `Trace` array of that name.

    `backdoor` is None without a backdoor attack, `suspended` without byzantine nodes, and
    `progress` for nodes without an end of their own.
    """

    times: float
    presence: NDArray[np.int8]
    accuracy: Floats
    loss: Floats
    metrics: Mapping[str, Floats]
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
    progress: float | None = None


def by_name(rows: Sequence[Mapping[str, Any]], missing: Any = math.nan) -> dict[str, Floats]:
    """Stack the values of each name, with `missing` for the rows that lack it."""
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: np.array([row.get(name, missing) for row in rows], np.float64) for name in names}


def named_arrays(layout: Layout, weights: Vector, state: State) -> State:
    """Copies of a model's shared arrays, and of the private ones in its learner's state."""
    arrays = layout.arrays(weights) | with_prefix(state, MODEL)
    return {name: np.array(array) for name, array in arrays.items()}


class Recorder:
    """Counts the events of all nodes.

    Args:
        nodes: n.
        now_ns: the clock, in nanoseconds.
        log: also receives every event.
        keeps_partners: notes who has mixed with whom, which for thousands of nodes takes memory.

    Attributes:
        outcomes: initiated exchanges by outcome.
        staleness: (len(STALENESS_EDGES),) int64, answered exchanges by staleness.
        cycles, steps: (n,) training cycles and local steps of each node, over all incarnations.
        training_s: (n,) seconds that those steps took.
        stalls: (n,) seconds, the longest pause between two cycles of each node while it was up;
            NaN of one that never was.
        start_links, overloaded: as in `Trace`.
    """

    def __init__(
        self,
        nodes: int,
        now_ns: Callable[[], int],
        log: EventLog | None = None,
        *,
        keeps_partners: bool = True,
    ) -> None:
        self.outcomes: Counter[str] = Counter()
        self.staleness = np.zeros(len(STALENESS_EDGES), np.int64)
        self.cycles, self.steps = np.zeros(nodes, np.int64), np.zeros(nodes, np.int64)
        self.training_s = np.zeros(nodes)
        self.stalls: Floats = np.full(nodes, np.nan)
        self.start_links = set[tuple[int, int]]()
        self.overloaded = set[int]()
        self._since = [-1] * nodes
        self._partners = [set[str]() for _ in range(nodes if keeps_partners else 0)]
        self._indices: dict[str, int] = {}  # by id; a wiped node has several
        self._exchanges = array("d")
        self._cycle_ends = array("d")
        self._uptimes = array("d")
        self._up_since: dict[int, float] = {}
        self._now_ns, self._log = now_ns, log

    def record(self, index: int, event: Event) -> None:
        """Count an event that a node has just recorded."""
        now = self._now_ns()
        if self._log is not None:
            self._log.add(now, index, event)
        if self._partners and type(event) is Exchanged and event.outcome in ACCEPTED:
            self._partners[index].add(event.peer)
        match event:
            case Exchanged(role="responder"):
                if event.outcome == Outcome.FLOW:
                    self.staleness[bisect_right(STALENESS_EDGES, event.staleness) - 1] += 1
            case Exchanged():
                self.outcomes[event.outcome] += 1
                if event.outcome in ACCEPTED:
                    self.on_exchange(index, event.peer)
            case Cycle():
                self.cycles[index] += 1
                self.steps[index] += event.steps
                self.training_s[index] += event.seconds
                self._cycle_ends.extend((now / 1e9, index, event.steps))
                self._end_pause(index, now)
            case Started():
                self.on_resume(index)
                self.identify(index, event.node)
            case Notice() if event.kind == OVERLOADED:
                self.overloaded.add(index)

    def record_of_start(self, index: int, event: Event) -> None:
        """Take what still matters of an event from before the run's time began."""
        match event:
            case Exchanged() if event.outcome in ACCEPTED and event.peer in self._indices:
                peer = self._indices[event.peer]
                self.start_links.add((min(index, peer), max(index, peer)))
            case Notice():
                self.record(index, event)

    def identify(self, index: int, node: str) -> None:
        """Note an id that a node has had."""
        self._indices[node] = index

    def on_exchange(self, index: int, peer: str) -> None:
        """Note that a node has used its link to the peer with this id."""
        if peer in self._indices:
            self._exchanges.extend((self._now_ns() / 1e9, index, self._indices[peer]))

    def add_exchanges(self, rows: Iterable[tuple[float, int, int]]) -> None:
        """Add rows of `Trace.exchanges` that no event has told."""
        self._exchanges.extend(value for row in rows for value in row)

    def exchanges(self) -> Floats:
        """See `Trace`."""
        rows: Floats = np.array(self._exchanges).reshape(-1, 3)
        return rows[np.argsort(rows[:, 0], kind="stable")]

    def cycle_ends(self) -> Floats:
        """See `Trace`."""
        return np.array(self._cycle_ends).reshape(-1, 3)

    def uptimes(self, until_s: float) -> Floats:
        """See `Trace`; the periods of the nodes that are up end at `until_s`."""
        lasting = [(since, until_s, index) for index, since in self._up_since.items()]
        rows = np.concatenate([self._uptimes, np.ravel(lasting)]).reshape(-1, 3)
        rows[:, :2] = np.minimum(rows[:, :2], until_s)
        return rows

    def partners(self, index: int) -> set[int]:
        """The nodes whose models this one has mixed with."""
        return {self._indices[peer] for peer in self._partners[index] if peer in self._indices}

    def on_down(self, index: int) -> None:
        """Note that a node was paused or exited; downtime does not count as a stall."""
        self._end_pause(index, self._now_ns())
        self._since[index] = -1
        if index in self._up_since:
            self._uptimes.extend((self._up_since.pop(index), self._now_ns() / 1e9, index))

    def on_resume(self, index: int) -> None:
        """Note that a node has started or resumed."""
        self._since[index] = self._now_ns()
        self._up_since.setdefault(index, self._now_ns() / 1e9)

    def end(self) -> None:
        """Count the time since each node's last cycle as a stall; the run may still go on."""
        since = self._since.copy()
        for index in range(len(self.stalls)):
            self._end_pause(index, self._now_ns())
        self._since = since

    def _end_pause(self, index: int, now: int) -> None:
        since = self._since[index]
        if since >= 0:
            # `max` keeps its first argument if the second is NaN
            self.stalls[index] = max((now - since) / 1e9, self.stalls.item(index))
            self._since[index] = now


def used_links(exchanges: Floats, rng: np.random.Generator) -> tuple[tuple[int, int], ...]:
    """Return the index pairs in `Trace.exchanges`; a random subset if they are very many."""
    pairs = np.unique(np.sort(exchanges[:, 1:].astype(np.int32)), axis=0)
    kept = np.sort(rng.permutation(len(pairs))[:LINKS_MAX])
    return tuple(map(tuple, pairs[kept].tolist()))


def topology_links(
    rule: Rule, ids: Mapping[int, str], names: Sequence[str], rng: np.random.Generator
) -> tuple[tuple[int, int], ...]:
    """Return the index pairs that are neighbours when all nodes are up; a subset if very many.

    Args:
        rule: the topology rule; for one that draws peers every cycle, one draw is returned.
        ids: the nodes' ids by index, as far as they are known.
        names: of all nodes, by index.
        rng: for that draw and the subset.
    """
    indices = {node: index for index, node in ids.items()}
    if rule.draws is not None:
        count, among = min(rule.draws, len(ids)), np.array(list(ids), np.intp)
        drawn = [(a, int(b)) for a in ids for b in rng.choice(among, count, replace=False)]
    elif rule.links and len(ids) == len(names):
        places = {name: index for index, name in enumerate(names)}
        drawn = [(places[a], places[b]) for a, b in rule.links]
    elif rule.links or len(ids) <= _LINKED_MAX:
        members, labels = sorted(indices), {node: names[index] for node, index in indices.items()}
        drawn = [
            (indices[one], indices[other])
            for one in members
            for other in rule.neighbours(one, members, labels)
        ]
    else:
        return ()
    result = sorted({(min(a, b), max(a, b)) for a, b in drawn if a != b})
    if len(result) > LINKS_MAX:
        kept = rng.choice(len(result), LINKS_MAX, replace=False)
        result = [result[index] for index in sorted(kept)]
    return tuple(result)


# --- journals of real nodes ---------------------------------------------------------------------


def journal_entries[E: Event](journal: Path, kind: type[E]) -> Iterator[tuple[int, float, E]]:
    """Yield (row id, Unix time, event) for a journal's events of one kind, in written order.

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
        yield number, wall, event


def from_journals(
    nodes: Sequence[tuple[Sequence[Path], Iterable[tuple[float, float]]]],
    begin: float,
    end: float,
    launched: float = math.inf,
) -> Recorder:
    """Count the events in the journals of real nodes, skipping unreadable journals.

    Args:
        nodes: for each, its journals (wiped disks included) and its (begin, end) uptime intervals.
        begin, end: of the run; all times are seconds since 1970.
        launched: when the first process was started; earlier events are those of another run.
    """
    now = begin
    result = Recorder(len(nodes), lambda: round(max(now - begin, 0) * 1e9))
    for index, (journals, _) in enumerate(nodes):
        for journal in journals:
            with suppress(StateError):
                for *_, started in journal_entries(journal, Started):
                    result.identify(index, started.node)
    for index, (journals, spans) in enumerate(nodes):
        timeline: list[tuple[float, Callable[[], None]]] = []
        for since, until in spans:
            if since < until:
                timeline.append((since, partial(result.on_resume, index)))
                timeline.append((until, partial(result.on_down, index)))
        for journal in journals:
            with suppress(StateError):
                for kind in (Cycle, Exchanged, Notice):
                    for _, wall, event in journal_entries(journal, kind):
                        if begin < wall < end:
                            timeline.append((wall, partial(result.record, index, event)))
                        elif launched <= wall <= begin:
                            result.record_of_start(index, event)
        for now, apply in sorted(timeline, key=lambda one: one[0]):  # noqa: B007 (`found` reads it)
            apply()
    return result
