"""Runs a scenario on a stage: starts nodes, injects churn and faults, and samples the swarm.

    play       runs a scenario and returns its trace
    fault      registers a kind of fault: one function
    Director   schedules and applies churn and faults
    Run        one scenario on one stage, from its first node to its last sample

Random churn removes only nodes that are up, and restores only those it removed. Byzantine nodes
stay up, which is the worst case, unless an event names them.

This module does not know whether nodes are simulated or real. An action that does not apply to a
node's current state is skipped.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any, Literal, TypeAlias

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.scenario.checks import worst_tenth
from p2pfl.scenario.churn import ChurnAction, initially_absent, schedule, select_nodes
from p2pfl.scenario.load import topology_rule
from p2pfl.scenario.observe import Recorder, Sample, topology_links
from p2pfl.scenario.spec import FAULTS, ChurnEvent, FaultEvent, FaultKind, Scenario, Who
from p2pfl.scenario.stage import Stage, Undo
from p2pfl.scenario.trace import Floats, Mark, NodeProgress, Presence, Progress, Trace
from p2pfl.sim.faults import Link
from p2pfl.sim.world import rng_for
from p2pfl.system import require_posix

NODES_SHOWN = 16
"""Progress lists individual nodes for swarms up to this size."""
OVERRUN_FACTOR = 20
"""A run measured in cycles is cut off after this multiple of its expected duration."""

_LISTED = 6

Show: TypeAlias = Callable[[Progress], None]


def play(
    scenario: Scenario,
    show: Show | None = None,
    *,
    engine: Literal["virtual", "processes"] = "virtual",
    folder: Path | None = None,
    events: Path | None = None,
) -> Trace:
    """Run a scenario and return its trace.

    Args:
        scenario: the experiment.
        show: progress callback.
        engine: the simulator, or real node processes on this device.
        folder: for the state directories and logs of real nodes; `run` if None.
        events: file for the simulator's event log; None writes none.

    Raises:
        ConfigError: the task or a file cannot be used, or the engine cannot play all of it.
        NetworkError: real nodes did not find each other.
    """
    from p2pfl.scenario.baseline import with_baseline  # the stages import this module

    if engine == "virtual":
        from p2pfl.scenario.stage_sim import simulate

        trace = simulate(scenario, show, events=events)
    else:
        from p2pfl.scenario.process_engine.stage import run_processes

        require_posix("a run with real processes")
        trace = asyncio.run(run_processes(scenario, folder or Path("run"), show))
    return with_baseline(trace) if scenario.measure.alone else trace


def first_exception(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Unwrap the first exception of nested exception groups."""
    inner = group.exceptions[0]
    return first_exception(inner) if isinstance(inner, BaseExceptionGroup) else inner


# --- faults -------------------------------------------------------------------------------------

Injector: TypeAlias = Callable[..., Undo]
_INJECTORS: dict[str, Injector] = {}


def fault(key: str, kind: FaultKind | None = None) -> Callable[[Injector], Injector]:
    """Register a kind of fault: a function that injects it and returns a function that undoes it.

    It is called with the stage, the event, and the indices of the affected nodes: one list, or one
    for each side or island (`FaultKind.who`).

    Args:
        key: its key in `[[faults.events]]`.
        kind: its description; None if it is already in `spec.FAULTS`.
    """
    if kind is not None:
        FAULTS[key] = kind

    def register(play: Injector) -> Injector:
        _INJECTORS[key] = play
        return play

    return register


@fault("partition")
def _partition(stage: Stage, _: FaultEvent, *islands: Sequence[int]) -> Undo:
    return _undo_all([stage.cut(a, b) for a in islands for b in islands if a is not b])


@fault("one_way")
def _one_way(stage: Stage, _: FaultEvent, source: Sequence[int], target: Sequence[int]) -> Undo:
    return stage.cut(source, target)


@fault("hold")
def _hold(stage: Stage, _: FaultEvent, one: Sequence[int], other: Sequence[int]) -> Undo:
    return _undo_all([stage.hold(one, other), stage.hold(other, one)])


@fault("pause")
def _pause(stage: Stage, _: FaultEvent, nodes: Sequence[int]) -> Undo:
    # pauses nest: a node resumes when the last one ends
    return _undo_all([stage.pause(index) for index in nodes])


@fault("disk_full")
@fault("torn")
@fault("clock_jump")
def _damage(stage: Stage, event: FaultEvent, nodes: Sequence[int]) -> Undo:
    return _undo_all([stage.damage(index, event) for index in nodes])


def _undo_all(undos: Sequence[Undo]) -> Undo:
    return lambda: [undo() for undo in undos]


# --- the director -------------------------------------------------------------------------------


class Director:
    """Applies a scenario's churn and faults to a stage.

    Args:
        scenario: the experiment.
        stage: runs the nodes.
        announce: called with a description of each action.

    Attributes:
        marks: the actions so far, without random or traced churn.
        done: how often nodes were killed, started again and so on, by all causes.
    """

    def __init__(self, scenario: Scenario, stage: Stage, announce: Callable[[str], None]) -> None:
        self.marks: list[Mark] = []
        self.done: Counter[str] = Counter()
        self._scenario, self._stage, self._announce = scenario, stage, announce
        self._rng = rng_for(scenario.seed, "faults")
        self._all_nodes = range(scenario.nodes)
        self._byzantine = frozenset(scenario.byzantine)
        self._churned: dict[int, Undo] = {}
        self._ever_started = set[int]()

    def connect(self) -> None:
        """Apply the scenario's per-node and per-link network settings."""
        stage, network = self._stage, self._scenario.network
        for line in network.nodes:
            for index in self._select(line.who, self._all_nodes):
                stage.connect(index, line)
        for link in network.links:
            ends = (self._select(who, self._all_nodes) for who in (link.from_, link.to))
            sources, targets = (frozenset(map(stage.address, indices)) for indices in ends)
            stage.change(
                Link(sources, targets, link.latency_s, link.loss_probability, link.blocked)
            )

    def plan(self, horizon_s: float) -> None:
        """Schedule all events, and random churn up to the horizon."""
        scenario, at = self._scenario, self._stage.at
        for action in schedule(scenario, horizon_s, rng_for(scenario.seed, "churn")):
            if action.node not in self._byzantine:
                at(action.at, partial(self._apply_action, action))
        if self._byzantine:
            at(scenario.adversary.begins_s, self._mark_attack)
        for churn in scenario.churn.events:
            at(churn.at, partial(self._apply_event, churn))
        for event in scenario.faults.events:
            at(event.at, partial(self._inject, event))

    def start_first(self) -> list[int]:
        """Start the initial nodes and return their indices."""
        missing = set(initially_absent(self._scenario))
        first = [index for index in self._all_nodes if index not in missing]
        for index in first:
            self._stage.start(index)
        self._ever_started.update(first)
        return first

    def _apply_action(self, action: ChurnAction) -> None:
        """Apply one action of random or traced churn."""
        stage, index = self._stage, action.node
        if action.what in ("kill", "pause"):
            if not stage.is_up(index):
                return
            if action.what == "pause":
                self._churned[index] = stage.pause(index, asleep=True)
                self.done["fell asleep"] += 1
            else:
                self._churned[index] = partial(stage.start, index)
                stage.kill(index)
                self.done["killed"] += 1
        elif index in self._churned:
            if action.what == "wipe":
                stage.wipe(index)
                return
            self._churned.pop(index)()
            self.done["started again"] += action.what == "start"

    def _apply_event(self, event: ChurnEvent) -> None:
        stage = self._stage
        if event.start is None:
            kind, text, act = ("kill", "killed", stage.kill)
            if event.kill is None:
                kind, text, act = ("stop", "asked to stop", stage.stop)
            honest = [index for index in self._alive() if index not in self._byzantine]
            who = self._select(getattr(event, kind), honest)
            affected = [index for index in who if stage.is_alive(index)]
            for index in affected:
                act(index)
            self.done[text] += len(affected)
        else:
            kind, text = "start", "started"
            down = [index for index in self._all_nodes if not stage.is_alive(index)]
            # named nodes may be up already; those are neither wiped nor restarted
            who = self._select(event.start, down)
            affected = [index for index in who if stage.start(index, wiped=event.lost_state)]
            for index in affected:
                self._churned.pop(index, None)
                self.done["started again" if index in self._ever_started else "joined late"] += 1
            self._ever_started.update(affected)
        self._mark(event.at, None, f"{self._names_text(affected)} {text}", affected, kind)

    def _inject(self, event: FaultEvent) -> None:
        """Inject a fault and schedule its repair."""
        kind, stage = FAULTS[event.kind], self._stage
        among = self._all_nodes if kind.who in ("two", "islands") else self._alive()
        groups = [self._select(who, among) for who in event.who]
        if kind.who == "islands":
            groups = self._islands(groups)
        elif kind.who == "running":
            groups = [[index for index in groups[0] if stage.is_alive(index)]]
        affected = [] if kind.who == "islands" else [index for group in groups for index in group]
        listed = [self._names_text(group) for group in groups]
        text = kind.message.format(*listed, all=" | ".join(listed), by_s=event.by_s)
        if event.kind == "pause":
            self.done["frozen"] += len(affected)
        undo = _INJECTORS[event.kind](stage, event, *groups)
        self._mark(event.at, event.until, text, affected, event.kind)
        if event.until is not None:
            stage.at(event.until, partial(self._repair, undo, text))

    def _repair(self, undo: Undo, text: str) -> None:
        undo()
        self._announce(f"over: {text}")

    def _mark_attack(self) -> None:
        """Mark the start of the attack; the byzantine nodes time it themselves."""
        adversary, affected = self._scenario.adversary, self._scenario.byzantine
        text = f"{adversary.attack} by {self._names_text(affected)}"
        self._mark(adversary.begins_s, adversary.ends_s, text, affected, "attack")

    def _alive(self) -> list[int]:
        return [index for index in self._all_nodes if self._stage.is_alive(index)]

    def _islands(self, groups: Iterable[Sequence[int]]) -> list[list[int]]:
        """Make the groups disjoint, and add the remaining nodes as one more island."""
        islands, rest = [], list(self._all_nodes)
        for group in groups:
            islands.append([index for index in group if index in rest])
            rest = [index for index in rest if index not in islands[-1]]
        return [island for island in (*islands, rest) if island]

    def _select(self, who: Who, among: Sequence[int]) -> list[int]:
        return select_nodes(who, self._scenario.nodes, among, self._rng)

    def _names_text(self, indices: Sequence[int]) -> str:
        if len(indices) > _LISTED:
            return f"{len(indices)} nodes"
        return ", ".join(self._scenario.names[index] for index in indices) or "nobody"

    def _mark(
        self, at: float, until: float | None, text: str, affected: Iterable[int], kind: str
    ) -> None:
        self.marks.append(Mark(at, until, text, tuple(affected), kind))
        self._announce(text)


# --- the run ------------------------------------------------------------------------------------


class Run:
    """One execution of a scenario on a stage.

    Args:
        scenario: the experiment.
        stage: runs the nodes.
        step_s: (n,) seconds of a local step of each node.
        show: progress callback.

    Attributes:
        samples: in time order.
        director: applies churn and faults.
        notes: deviations from the scenario.
    """

    def __init__(
        self, scenario: Scenario, stage: Stage, step_s: Floats, show: Show | None = None
    ) -> None:
        self.samples: list[Sample] = []
        self.notes: list[str] = []
        self.director = Director(scenario, stage, self.announce)
        self._scenario, self._stage, self._show = scenario, stage, show
        duration = scenario.duration
        self._seconds = duration.seconds or expected_s(duration.cycles or 1, scenario.node, step_s)
        self._last: Sample | None = None
        self._starting_at: dict[str, float] = {}  # when each node was last seen starting
        self._has_begun = False
        privacy = scenario.node.privacy
        if privacy.is_on and 3600 * privacy.hours > self._seconds:
            self.notes.append(f"node.privacy.hours is {privacy.hours:g}, longer than the run")

    async def play(self) -> None:
        """Start the nodes and sample the swarm until the duration is over."""
        stage, samples = self._stage, self._scenario.measure.samples
        wanted, horizon_s = self._scenario.duration.cycles, self._seconds
        if wanted is not None:
            horizon_s *= OVERRUN_FACTOR
        if stage.sample_s:
            samples = min(samples, max(int(self._seconds / stage.sample_s), 1))
        self.director.connect()
        self.director.plan(horizon_s)
        await stage.begin(self.director.start_first(), self.announce)
        self._has_begun = True
        every_s, number = self._seconds / samples, 0
        while True:
            await self._sleep_until(number * every_s)
            self.samples.append(self._sample())
            number = max(number + 1, math.ceil(stage.now() / every_s - 1e-6))
            if wanted is None:
                if number > samples:
                    break
            elif stage.cycles() >= wanted:
                break
            elif stage.now() >= horizon_s:
                done = f"{stage.cycles():.0f} of {wanted} cycles"
                self.notes.append(f"ended after {stage.now():.0f} s with {done}")
                break
        await self._wait_for_starting(every_s)
        if self._scenario.measure.alone:
            self.announce("training each node alone, for comparison ...")
        asked = self._scenario.measure.samples
        if max(samples, len(self.samples) - 1) < asked and wanted is None:
            self.notes.append(
                f"{len(self.samples)} samples instead of {asked}: real nodes are sampled every "
                f"{stage.sample_s:g} s at most"
            )

    def trace(self, recorder: Recorder, ids: Mapping[int, str], **facts: Any) -> Trace:
        """Combine the samples, actions and event counts of the finished run.

        Args:
            recorder: has counted all events.
            ids: the nodes' ids by index, as far as they are known.
            facts: the fields of `Trace` that only the stage knows.
        """
        scenario = self._scenario
        for name in (one.name for one in fields(Sample)):
            values = [getattr(sample, name) for sample in self.samples]
            facts[name] = np.array([value for value in values if value is not None])
        stalls = recorder.stalls.copy()
        stalls[list(scenario.byzantine)] = np.nan
        rng = rng_for(scenario.seed, "links")
        return Trace(
            scenario=scenario,
            staleness=recorder.staleness,
            outcomes=dict(sorted(recorder.outcomes.items())),
            stalls=stalls,
            steps=int(recorder.steps.sum()),
            links=topology_links(topology_rule(scenario), ids, scenario.names, rng),
            marks=tuple(self.director.marks),
            done=dict(self.director.done),
            byzantine=scenario.byzantine,
            **facts,
        )

    async def _wait_for_starting(self, every_s: float) -> None:
        """Extend the run until no node was starting in the samples behind the final figures.

        A period of the same length before those samples lets the models settle. Once all nodes have
        started, the run continues for at most its planned duration.
        """
        stage, planned_s = self._stage, self._stage.now()
        share = 2 * self._scenario.measure.last_share

        def unsettled() -> list[str]:
            return [
                name
                for name, at in self._starting_at.items()
                if stage.now() - at < min(share * stage.now(), planned_s)
            ]

        if names := ", ".join(stage.starting() or unsettled()):
            self.announce(f"waiting for {names} to catch up")
            while stage.starting() or unsettled():
                await self._sleep_until(stage.now() + every_s)
                self.samples.append(self._sample())
            self.notes.append(f"ran {stage.now() - planned_s:.0f} s longer, waiting for {names}")

    async def _sleep_until(self, seconds: float) -> None:
        """Sleep until a time of the run, refreshing the progress display meanwhile."""
        while True:
            left_s = max(seconds - self._stage.now(), 0.0)
            await asyncio.sleep(min(left_s, self._stage.refresh_s))
            if left_s <= self._stage.refresh_s:
                return
            self._sample()

    def _sample(self) -> Sample:
        self._last = self._stage.sample()
        self._starting_at |= dict.fromkeys(self._stage.starting(), self._last.times)
        self._report()
        return self._last

    def announce(self, text: str = "") -> None:
        """Report progress, with an optional message."""
        if not self._has_begun:
            self._last = self._stage.sample()
        self._report(text)

    def _report(self, message: str = "") -> None:
        if self._show is None:
            return
        stage, last = self._stage, self._last or self._stage.sample()
        is_known = bool(np.isfinite(last.accuracy).any())
        cycles, wanted = stage.cycles(), self._scenario.duration.cycles
        done = stage.now() / self._seconds if wanted is None else cycles / wanted
        nodes: list[NodeProgress] = []
        if self._scenario.nodes <= NODES_SHOWN:
            rows = zip(self._scenario.names, last.accuracy, last.age, strict=True)
            nodes = [
                NodeProgress(
                    name,
                    stage.state(index),
                    float(accuracy) if np.isfinite(accuracy) else None,
                    int(age) if np.isfinite(age) else None,
                )
                for index, (name, accuracy, age) in enumerate(rows)
            ]
        self._show(
            Progress(
                done=min(done, 1.0) if self._has_begun else 0.0,
                seconds=stage.now() if self._has_begun else 0.0,
                up=int((last.presence == Presence.UP).sum()),
                mean=float(np.nanmean(last.accuracy)) if is_known else None,
                worst_tenth=float(worst_tenth(last.accuracy[None, :])[0]) if is_known else None,
                distance=last.distance if np.isfinite(last.distance) else None,
                cycles=cycles,
                message=message,
                nodes=tuple(nodes),
                has_begun=self._has_begun,
                page=stage.page,
            )
        )


def expected_s(cycles: int, config: NodeConfig, step_s: Floats) -> float:
    """Estimate the seconds until nodes with these step times average `cycles` cycles.

    Args:
        cycles: the target.
        config: its `train` sets the steps and the minimum length of a cycle.
        step_s: (n,) seconds.
    """
    train = config.train
    steps = np.clip(np.rint(train.cycle_target_s / step_s), 1, train.steps_max)
    return float(cycles / np.mean(1 / np.maximum(steps * step_s, train.cycle_min_s)))
