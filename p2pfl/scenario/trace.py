"""The record of one run: everything that was measured, as arrays over time and nodes.

Times are seconds of node time since the start of the run. Missing measurements, and those of nodes
that were down, are NaN; nothing is interpolated.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.learning.comparison.paired import Difference
from p2pfl.ports import State
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.spec.labels import Labels
from p2pfl.scenario.spec.selectors import ByName
from p2pfl.sim.host import Presence

__all__ = ["STALENESS_EDGES", "Floats", "Mark", "NodeProgress", "Presence", "Progress", "Trace"]

Floats = NDArray[np.float64]
type Scores = Mapping[str, float]
"""One node's "accuracy", "loss", "metrics.NAME", and "seconds" to its end, as far as known."""

STALENESS_EDGES = (0.0, 0.25, 0.5, 0.75, 1.0, 1.5, 2.0, 3.0, 5.0, 10.0, 30.0, 100.0)
"""In cycles; the last bin of `Trace.staleness` holds all that is above the last edge."""


@dataclass(frozen=True, slots=True)
class Mark:
    """A scheduled event or fault, for annotating curves.

    Attributes:
        at, until: begin and end; `until` is None for what happens at one moment or never ends.
        text: in words, as in "partition of n1-n5".
        nodes: indices of the affected nodes; empty if it affects all.
        kind: kill, stop, start, attack, or one of `spec.FAULTS`; random and traced churn have no
            marks.
        miss: says whom it was meant for and did not hit; empty if it hit all.
        is_void: it hit nobody.
        sides: the groups of nodes that a fault names; a cut lies between them.
    """

    at: float
    until: float | None
    text: str
    nodes: tuple[int, ...] = ()
    kind: str = ""
    miss: str = ""
    is_void: bool = False
    sides: tuple[frozenset[int], ...] = ()


class NodeData(NamedTuple):
    """The owners, values of `split_by` or tables that a node got, and their rows if known."""

    parts: tuple[str, ...]
    rows: int | None


class LinkUse(NamedTuple):
    """How many links of the topology have carried a model.

    Attributes:
        planned: all pairs of nodes if any two may meet. None for a graph that is too large to
            count; `used` then has the links off the graph too.
        only_at_start: those among `used` that real nodes used only before the run's time began.
    """

    used: int = 0
    planned: int | None = None
    only_at_start: int = 0

    def __str__(self) -> str:
        text = f"{self.used:,}" + ("" if self.planned is None else f" of {self.planned:,}")
        early = f", {self.only_at_start:,} of them only while the nodes started"
        return text + early * bool(self.only_at_start)


class Reported(NamedTuple):
    """When a program last reported a figure: the time of the run, and its steps until then."""

    at: float
    steps: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """What one node of a program, or of a task with epochs, has done.

    Attributes:
        layout, parameters: the digest of its model's names and shapes, and its number of values.
        steps, stepping_s: over all its starts, and the seconds that the scenario gives them.
        is_limited_by_line: it says that its updates were cut to fit the line.
        partners: the names of those that it has mixed with, or has sealed a model with.
        epochs, progress: those that it has asked for, and the share of them that was done.
        sealed, trainers, shortfall: the id of the model that has ended its run, who has trained
            that, and why the end is partial; empty where there is none.
        reported: by figure, as in `Scores`; since its last start.
    """

    layout: str
    parameters: int
    steps: int
    partners: frozenset[str]
    stepping_s: float = 0.0
    is_private: bool = False
    is_limited_by_line: bool = False
    epochs: int = 0
    progress: float = 0.0
    sealed: str = ""
    trainers: frozenset[str] = frozenset()
    shortfall: str = ""
    reported: Mapping[str, Reported] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Trace:
    """The measurements of one run: T samples of n nodes.

    Attributes:
        scenario: as it was run, overrides included.
        engine: "virtual" or "processes".
        times: (T,) seconds.
        presence: (T, n) int8 of `Presence`.
        accuracy: (T, n) of each node's model that `measure.model` names, on the common test set.
        loss, metrics: (T, n) its test loss, and each of the task's metrics by name.
        models: by node, the served model's arrays by name at the end, without frozen ones. A node
            that is down has that of its checkpoint, if there is one.
        cycles, age: (T, n) training cycles over all incarnations; model ages.
        peers: (T, n) how many others each node believes alive.
        sent: (T, n) bytes of message bodies each node has sent since the beginning.
        messages: (T, n) messages each node has sent; NaN with real processes.
        distance: (T,) consensus distance of the models that are up.
        pending: (T,) the most unresolved exchanges any node has.
        drift: (T,) mass drift, only where nothing is learnt.
        optimum: (T,) distance of the mean model from the optimum, only of quadratic tasks.
        backdoor: (T,) mean share of triggered samples that honest models give to the trigger's
            class; empty where there is no trigger.
        suspended: (T,) mean share of the byzantine nodes that an honest node has suspended or
            banned; empty without byzantine nodes.
        progress: (T,) how much of a run by epochs is done, from 0 to 1; empty unless `may_end`.
        staleness: (len(STALENESS_EDGES),) int64, answered exchanges by staleness.
        outcomes: initiated exchanges by outcome.
        stalls: (n,) longest pause between two cycles while up, in seconds.
        steps: local steps taken by all nodes together.
        exchanges: (k, 3) the time at which each exchange ended, and the indices of its caller and
            of its peer. By epochs, each answered call for updates is one.
        links: the pairs of indices among these; a sample of 4,000 if there are more.
        planned_links: the pairs that are neighbours in one of the topologies, if all are present.
        start_links: the pairs of real nodes that exchanged before the run's time began.
        link_use: counts the links of both kinds.
        overloaded: indices of the nodes that have said so; a private node does not.
        marks: scheduled events and faults, in time order.
        done: how often nodes were killed, started again and so on, by all causes.
        deaths: exit reports of nodes that exited unexpectedly, by name.
        unready: names of the real nodes that were still starting at the end.
        events, event_hash: how many events the run had and their hash; None with processes.
        byzantine: indices of the byzantine nodes, which count in no figure but `deaths`.
        alone: mean accuracy of the local-only baseline; NaN unless `measure.alone` is set.
        scores_alone: those of each node in it, by name.
        gains: by name, a node's model against training alone, on test rows like its own data. The
            first figure is the main one.
        baselines: (T,) accuracy of "pooled" and "fedavg", if `measure` asks for them.
        baseline_losses: (T,) their test loss, and the final one of "alone" at every sample.
        node_steps: local steps taken by each node.
        baseline_figures: the final figures of "pooled" and "fedavg", by their names in `Expect`.
        cycle_ends: (k, 3) the time at which each cycle ended, its node's index, and its steps.
        uptimes: (m, 3) the begin and end of each period in which a node was up, and its index.
        final_accuracy, latest_accuracy, records_read, epsilon: as in `spec.Expect`; None where they
            do not apply.
        may_end: the nodes run a program, or a task with epochs.
        has_ended: they have ended the run, and not its duration.
        ended_s: when each node's program returned, or its epochs ended, by name. From then on it
            is down, and keeps its last score.
        results: what those programs returned; in the simulator only.
        members: by name, the nodes that have run, if `may_end`.
        shared_bytes: all that was sent over `network.shared_bytes_per_s`.
        warnings: those of the nodes, each once.
        wall_s: real seconds that the run took.
        notes: deviations from the scenario.
        folder: has the logs and state directories of real nodes.
        node_labels: the topology's names of the nodes. Mappings by name also take these.
        node_data: by node, which data it got, where their parts have names.
    """

    scenario: Scenario
    engine: str
    times: Floats
    presence: NDArray[np.int8]
    accuracy: Floats
    cycles: Floats
    age: Floats
    peers: Floats
    sent: Floats
    messages: Floats
    distance: Floats
    pending: Floats
    drift: Floats
    optimum: Floats
    staleness: NDArray[np.int64]
    outcomes: Mapping[str, int]
    stalls: Floats
    links: tuple[tuple[int, int], ...]
    marks: tuple[Mark, ...]
    events: int | None = None
    event_hash: str | None = None
    wall_s: float
    steps: int
    done: Mapping[str, int] = field(default_factory=dict)
    deaths: Mapping[str, str] = field(default_factory=dict)
    unready: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    byzantine: tuple[int, ...] = ()
    backdoor: Floats = field(default_factory=lambda: np.zeros(0))
    suspended: Floats = field(default_factory=lambda: np.zeros(0))
    progress: Floats = field(default_factory=lambda: np.zeros(0))
    alone: float = math.nan
    baselines: Mapping[str, Floats] = field(default_factory=dict)
    baseline_losses: Mapping[str, Floats] = field(default_factory=dict)
    node_steps: tuple[int, ...] = ()
    final_accuracy: float | None = None
    latest_accuracy: float | None = None
    loss: Floats = field(default_factory=lambda: np.zeros((0, 0)))
    metrics: Mapping[str, Floats] = field(default_factory=dict)
    models: Mapping[str, State] = field(default_factory=dict)
    records_read: int | None = None
    epsilon: float | None = None
    may_end: bool = False
    has_ended: bool = False
    scores_alone: Mapping[str, Scores] = field(default_factory=dict)
    ended_s: Mapping[str, float] = field(default_factory=dict)
    results: Mapping[str, Any] = field(default_factory=dict)
    members: Mapping[str, Member] = field(default_factory=dict)
    shared_bytes: float = 0.0
    warnings: tuple[str, ...] = ()
    exchanges: Floats = field(default_factory=lambda: np.zeros((0, 3)))
    planned_links: tuple[tuple[int, int], ...] = ()
    folder: Path | None = None
    node_labels: Labels = field(default_factory=Labels)
    node_data: Mapping[str, NodeData] = field(default_factory=dict)
    cycle_ends: Floats = field(default_factory=lambda: np.zeros((0, 3)))
    uptimes: Floats = field(default_factory=lambda: np.zeros((0, 3)))
    baseline_figures: Mapping[str, float | None] = field(default_factory=dict)
    start_links: tuple[tuple[int, int], ...] = ()
    link_use: LinkUse = field(default_factory=LinkUse)
    overloaded: tuple[int, ...] = ()
    gains: Mapping[str, Sequence[Difference]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        by_name = self.models, self.results, self.ended_s, self.members, self.scores_alone
        for values in (*by_name, self.node_data, self.gains):
            if isinstance(values, ByName):
                values.labelled(self.node_labels.indices)

    @property
    def titles(self) -> tuple[str, ...]:
        """The nodes' names for display, by index, as in "gateway (n6)"."""
        return tuple(map(self.node_labels.title, self.names))

    @property
    def label_column(self) -> tuple[str, ...]:
        """Each node's label, or else its name; empty if no node has a label."""
        shown = self.node_labels.shown
        return tuple(shown.get(name, name) for name in self.names) if shown else ()

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes' names, by index."""
        return self.scenario.names

    @property
    def seconds(self) -> float:
        """The duration of the run in node time."""
        return float(self.times[-1]) if len(self.times) else 0.0


@dataclass(frozen=True, slots=True)
class NodeProgress:
    """The current state of one node, for display.

    Attributes:
        state: in a word or two: waiting, starting, training, frozen, killed, ...
        accuracy: its latest, None where it has none or does not answer.
        age: of its model, None where it does not answer.
        label: its name in the topology, if it has one there.
    """

    name: str
    state: str
    accuracy: float | None = None
    age: int | None = None
    label: str = ""


@dataclass(frozen=True, slots=True)
class Progress:
    """The current state of a run, for display.

    Attributes:
        done: 0 .. 1.
        seconds: of the nodes' time.
        up: nodes that are up.
        mean, worst_tenth: accuracy, None where there is none yet.
        distance: consensus distance.
        cycles: mean over nodes.
        message: a description of the latest action; empty if there is none.
        nodes: per-node state; empty for large swarms.
        has_begun: False while real nodes start and look for each other.
        page: URL of a real node's dashboard; empty until it replies.
        page_once: leads there once, and so may show in a browser's command line.
    """

    done: float
    seconds: float
    up: int
    mean: float | None
    worst_tenth: float | None
    distance: float | None
    cycles: float
    message: str = ""
    nodes: tuple[NodeProgress, ...] = ()
    has_begun: bool = True
    page: str = ""
    page_once: str = ""
