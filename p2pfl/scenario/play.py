"""Plays a scenario on a stage: starts nodes, does to them what it says, and samples the swarm.

    play       a scenario goes in, its trace comes out
    fault      registers a kind of fault: one function
    Director   who comes and goes, and what goes wrong, when it is due
    Run        one scenario on one stage, from its first node to its last sample

Chance takes away whoever is up, and brings back only whom it took away. Hostile nodes stay up,
which is the worst case: only an event that names them takes them away.

Rule of the file: nothing here knows whether nodes are simulated or real. What makes no sense in a
node's present condition is left undone.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Literal, TypeAlias

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.scenario.checks import worst_tenth
from p2pfl.scenario.churn import ChurnAction, initially_absent, schedule, select_nodes
from p2pfl.scenario.observe import Sample
from p2pfl.scenario.spec import (
    FAULTS,
    ChurnEvent,
    FaultEvent,
    FaultKind,
    Scenario,
    Who,
)
from p2pfl.scenario.stage import Stage, Undo
from p2pfl.scenario.trace import Floats, Mark, NodeProgress, Presence, Progress, Trace
from p2pfl.sim.faults import Link

NODES_SHOWN = 16
"""Of so many nodes at most each is shown by itself while a run goes on."""
PATIENCE = 20
"""A run in cycles ends after so many times the time they should take: nobody trains any more."""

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
    """Play a scenario from beginning to end.

    Args:
        scenario: what runs, and what hits it.
        show: told now and then how it stands.
        engine: the simulator, or real node processes on this device.
        folder: of real nodes: their state directories and logs go there; `run` if None.
        events: file in which the simulator keeps every event; none if None.

    Raises:
        ConfigError: the task or a file cannot be used, or the engine cannot play all of it.
        NetworkError: real nodes did not find each other.
    """
    from p2pfl.scenario.baseline import with_baseline  # they build on this file

    if engine == "virtual":
        from p2pfl.scenario.stage_sim import simulate

        trace = simulate(scenario, show, events=events)
    else:
        from p2pfl.scenario.stage_processes import run_processes

        trace = asyncio.run(run_processes(scenario, folder or Path("run"), show))
    return with_baseline(trace) if scenario.measure.alone else trace


def first_exception(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """What really happened; task groups wrap it."""
    inner = group.exceptions[0]
    return first_exception(inner) if isinstance(inner, BaseExceptionGroup) else inner


# --- faults -------------------------------------------------------------------------------------

Play: TypeAlias = Callable[..., Undo]
_PLAYS: dict[str, Play] = {}


def fault(key: str, kind: FaultKind | None = None) -> Callable[[Play], Play]:
    """Register a kind of fault: a function that begins it, and gives what ends it.

    It is called with the stage, the event, and the places of those it is about: one list of nodes,
    or one for each side or island (`FaultKind.who`).

    Args:
        key: what `[[faults.events]]` call it.
        kind: what it is; None where `spec.FAULTS` says so already.
    """
    if kind is not None:
        FAULTS[key] = kind

    def register(play: Play) -> Play:
        _PLAYS[key] = play
        return play

    return register


@fault("partition")
def _partition(stage: Stage, _: FaultEvent, *islands: Sequence[int]) -> Undo:
    return _each([stage.cut(a, b) for a in islands for b in islands if a is not b])


@fault("one_way")
def _one_way(stage: Stage, _: FaultEvent, source: Sequence[int], target: Sequence[int]) -> Undo:
    return stage.cut(source, target)


@fault("hold")
def _hold(stage: Stage, _: FaultEvent, one: Sequence[int], other: Sequence[int]) -> Undo:
    return _each([stage.hold(one, other), stage.hold(other, one)])


@fault("pause")
def _pause(stage: Stage, _: FaultEvent, nodes: Sequence[int]) -> Undo:
    # who is frozen or asleep already goes on when that is over too
    return _each([stage.pause(place) for place in nodes])


@fault("disk_full")
@fault("torn")
@fault("clock_jump")
def _damage(stage: Stage, event: FaultEvent, nodes: Sequence[int]) -> Undo:
    return _each([stage.damage(place, event) for place in nodes])


def _each(undone: Sequence[Undo]) -> Undo:
    return lambda: [undo() for undo in undone]


# --- the director -------------------------------------------------------------------------------


class Director:
    """Does to the nodes of a stage what a scenario says.

    Args:
        scenario: what happens.
        stage: where.
        say: told in words what was just done.

    Attributes:
        marks: what was done so far, churn by chance or trace left out.
        done: how often nodes were killed, started again and so on, by all causes.
    """

    def __init__(self, scenario: Scenario, stage: Stage, say: Callable[[str], None]) -> None:
        self.marks: list[Mark] = []
        self.done: Counter[str] = Counter()
        self._scenario, self._stage, self._say = scenario, stage, say
        self._rng = rng_for(scenario.seed, "faults")
        self._everybody = range(scenario.nodes)
        self._byzantine = frozenset(scenario.byzantine)
        self._by_chance: dict[int, Undo] = {}
        self._been = set[int]()

    def connect(self) -> None:
        """Make the network what the scenario says it is from the beginning."""
        stage, network = self._stage, self._scenario.network
        for link in network.nodes:
            for place in self._chosen(link.who, self._everybody):
                stage.connect(place, link)
        for way in network.links:
            ends = (self._chosen(who, self._everybody) for who in (way.from_, way.to))
            sources, targets = (frozenset(map(stage.address, places)) for places in ends)
            stage.change(Link(sources, targets, way.latency_s, way.loss_probability, way.blocked))

    def plan(self, horizon_s: float) -> None:
        """Plan all that is to happen; churn by chance only until the horizon."""
        scenario, at = self._scenario, self._stage.at
        for action in schedule(scenario, horizon_s, rng_for(scenario.seed, "churn")):
            if action.node not in self._byzantine:
                at(action.at, partial(self._by_itself, action))
        if self._byzantine:
            at(scenario.adversary.begins_s, self._attack)
        for churn in scenario.churn.events:
            at(churn.at, partial(self._churn, churn))
        for event in scenario.faults.events:
            at(event.at, partial(self._fault, event))

    def start_first(self) -> list[int]:
        """Start those who are there from the beginning; who they are."""
        missing = set(initially_absent(self._scenario))
        first = [place for place in self._everybody if place not in missing]
        for place in first:
            self._stage.start(place)
        self._been.update(first)
        return first

    def _by_itself(self, action: ChurnAction) -> None:
        """Churn by chance or by a trace."""
        stage, place = self._stage, action.node
        if action.what in ("kill", "pause"):
            if not stage.is_up(place):
                return
            if action.what == "pause":
                self._by_chance[place] = stage.pause(place, asleep=True)
                self.done["fell asleep"] += 1
            else:
                self._by_chance[place] = partial(stage.start, place)
                stage.kill(place)
                self.done["killed"] += 1
        elif place in self._by_chance:
            if action.what == "wipe":
                stage.wipe(place)
                return
            self._by_chance.pop(place)()
            self.done["started again"] += action.what == "start"

    def _churn(self, event: ChurnEvent) -> None:
        stage = self._stage
        if event.start is None:
            kind, text, act = ("kill", "killed", stage.kill)
            if event.kill is None:
                kind, text, act = ("stop", "asked to stop", stage.stop)
            honest = [place for place in self._alive() if place not in self._byzantine]
            who = self._chosen(getattr(event, kind), honest)
            hit = [place for place in who if stage.is_alive(place)]
            for place in hit:
                act(place)
            self.done[text] += len(hit)
        else:
            kind, text = "start", "started"
            down = [place for place in self._everybody if not stage.is_alive(place)]
            # names mean these, whether they are up or not; the disk of one that is up is in use
            who = self._chosen(event.start, down)
            hit = [place for place in who if stage.start(place, wiped=event.lost_state)]
            for place in hit:
                self._by_chance.pop(place, None)
                self.done["started again" if place in self._been else "joined late"] += 1
            self._been.update(hit)
        self._mark(event.at, None, f"{self._listed(hit)} {text}", hit, kind)

    def _fault(self, event: FaultEvent) -> None:
        """Begin it, and plan its end."""
        kind, stage = FAULTS[event.kind], self._stage
        among = self._everybody if kind.who in ("two", "islands") else self._alive()
        groups = [self._chosen(who, among) for who in event.who]
        if kind.who == "islands":
            groups = self._apart(groups)
        elif kind.who == "running":
            groups = [[place for place in groups[0] if stage.is_alive(place)]]
        hit = [] if kind.who == "islands" else [place for group in groups for place in group]
        listed = [self._listed(group) for group in groups]
        text = kind.told.format(*listed, all=" | ".join(listed), by_s=event.by_s)
        if event.kind == "pause":
            self.done["frozen"] += len(hit)
        undo = _PLAYS[event.kind](stage, event, *groups)
        self._mark(event.at, event.until, text, hit, event.kind)
        if event.until is not None:
            stage.at(event.until, partial(self._over, undo, text))

    def _over(self, undo: Undo, text: str) -> None:
        undo()
        self._say(f"over: {text}")

    def _attack(self) -> None:
        """Say that it begins; the hostile nodes know by themselves."""
        adversary, hit = self._scenario.adversary, self._scenario.byzantine
        text = f"{adversary.attack} by {self._listed(hit)}"
        self._mark(adversary.begins_s, adversary.ends_s, text, hit, "attack")

    def _alive(self) -> list[int]:
        return [place for place in self._everybody if self._stage.is_alive(place)]

    def _apart(self, groups: Iterable[Sequence[int]]) -> list[list[int]]:
        """Islands that have nobody in common, and the rest as one more."""
        islands, rest = [], list(self._everybody)
        for group in groups:
            islands.append([place for place in group if place in rest])
            rest = [place for place in rest if place not in islands[-1]]
        return [island for island in (*islands, rest) if island]

    def _chosen(self, who: Who, among: Sequence[int]) -> list[int]:
        return select_nodes(who, self._scenario.names, among, self._rng)

    def _listed(self, places: Sequence[int]) -> str:
        if len(places) > _LISTED:
            return f"{len(places)} nodes"
        return ", ".join(self._scenario.names[place] for place in places) or "nobody"

    def _mark(
        self, at: float, until: float | None, text: str, hit: Iterable[int], kind: str
    ) -> None:
        self.marks.append(Mark(at, until, text, tuple(hit), kind))
        self._say(text)


# --- the run ------------------------------------------------------------------------------------


class Run:
    """One scenario on one stage.

    Args:
        scenario: what runs.
        stage: where.
        step_s: (n,) seconds of a local step of each node.
        show: told now and then how it stands.

    Attributes:
        samples: how the swarm stood, by time.
        director: what was done to it.
        notes: what could not be as the scenario says.
    """

    def __init__(
        self, scenario: Scenario, stage: Stage, step_s: Floats, show: Show | None = None
    ) -> None:
        self.samples: list[Sample] = []
        self.notes: list[str] = []
        self.director = Director(scenario, stage, self.say)
        self._scenario, self._stage, self._show = scenario, stage, show
        duration = scenario.duration
        self._seconds = duration.seconds or expected_s(duration.cycles or 1, scenario.node, step_s)
        self._last: Sample | None = None
        self._has_begun = False

    async def play(self) -> None:
        """Play it from beginning to end."""
        stage, samples = self._stage, self._scenario.measure.samples
        wanted, horizon_s = self._scenario.duration.cycles, self._seconds
        if wanted is not None:
            horizon_s *= PATIENCE
        if stage.sample_s:
            samples = min(samples, max(int(self._seconds / stage.sample_s), 1))
        self.director.connect()
        self.director.plan(horizon_s)
        await stage.begin(self.director.start_first(), self.say)
        self._has_begun = True
        every_s, number = self._seconds / samples, 0
        while True:
            await self._until(number * every_s)
            self.samples.append(self._look())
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
        if self._scenario.measure.alone:
            self.say("now each node's data alone, to compare with ...")
        asked = self._scenario.measure.samples
        if samples < asked and wanted is None:
            self.notes.append(
                f"{len(self.samples)} looks instead of {asked}: real nodes are looked at every "
                f"{stage.sample_s:g} s at most"
            )

    async def _until(self, seconds: float) -> None:
        """Wait for a time of the run; show meanwhile how it stands, where that costs little."""
        while True:
            left_s = max(seconds - self._stage.now(), 0.0)
            await asyncio.sleep(min(left_s, self._stage.glance_s))
            if left_s <= self._stage.glance_s:
                return
            self._look()

    def _look(self) -> Sample:
        self._last = self._stage.look()
        self._tell()
        return self._last

    def say(self, text: str = "") -> None:
        """Show how it stands, and what has just been done."""
        if not self._has_begun:
            self._last = self._stage.look()
        self._tell(text)

    def _tell(self, said: str = "") -> None:
        if self._show is None:
            return
        stage, last = self._stage, self._last or self._stage.look()
        is_known = bool(np.isfinite(last.accuracy).any())
        cycles, wanted = stage.cycles(), self._scenario.duration.cycles
        done = stage.now() / self._seconds if wanted is None else cycles / wanted
        nodes: list[NodeProgress] = []
        if self._scenario.nodes <= NODES_SHOWN:
            told = zip(self._scenario.names, last.accuracy, last.age, strict=True)
            nodes = [
                NodeProgress(
                    name,
                    stage.state(place),
                    float(accuracy) if np.isfinite(accuracy) else None,
                    int(age) if np.isfinite(age) else None,
                )
                for place, (name, accuracy, age) in enumerate(told)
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
                said=said,
                nodes=tuple(nodes),
                has_begun=self._has_begun,
                page=stage.page,
            )
        )


def rng_for(seed: int, concern: str) -> np.random.Generator:
    """The generator of one concern, the same as the simulator's for it (`World.rng`)."""
    digest = hashlib.blake2b(concern.encode(), digest_size=8).digest()
    return np.random.default_rng([seed, int.from_bytes(digest, "big")])


def expected_s(cycles: int, config: NodeConfig, step_s: Floats) -> float:
    """How long so many cycles take on average over nodes with these step times.

    Args:
        cycles: wanted.
        config: its `train` says how many steps a cycle has, and how long it waits.
        step_s: (n,) seconds.
    """
    train = config.train
    steps = np.clip(np.rint(train.cycle_target_s / step_s), 1, train.steps_max)
    return float(cycles / np.mean(1 / np.maximum(steps * step_s, train.cycle_min_s)))
