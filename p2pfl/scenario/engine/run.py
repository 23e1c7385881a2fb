"""One scenario on one stage, from its first node to its last sample."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from dataclasses import fields, replace
from typing import Any

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.scenario.absences import churn_notes
from p2pfl.scenario.checks import known_mean, worst_tenth
from p2pfl.scenario.engine.caveats import caveats, caveats_of_run
from p2pfl.scenario.engine.director import Director
from p2pfl.scenario.engine.graph_check import graph_notes, link_use
from p2pfl.scenario.engine.members import members
from p2pfl.scenario.engine.observe import Recorder, Sample, by_name, topology_links, used_links
from p2pfl.scenario.engine.stage import Stage
from p2pfl.scenario.evidence import doubts
from p2pfl.scenario.load import topology_rules
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.spec.selectors import ByName
from p2pfl.scenario.trace import Floats, NodeProgress, Presence, Progress, Trace
from p2pfl.sim.overhead import LEAST_CYCLE_S, factor_of
from p2pfl.sim.world import rng_for

NODES_SHOWN = 16
"""Progress lists individual nodes for swarms up to this size."""
OVERRUN_FACTOR = 20
"""A run measured in cycles is cut off after this multiple of its expected duration."""
SETTLE_PATIENCE_S = 60.0
"""A run stops waiting for `duration.settle_steps` if no step is gained for so long."""

_FIRST_SAMPLE_S = 0.02

type Show = Callable[[Progress], None]


class Run:
    """One execution of a scenario on a stage.

    Args:
        scenario: the experiment.
        stage: runs the nodes.
        step_s: (n,) seconds of a local step of each node.
        show: progress callback.

    Attributes:
        scenario: as the trace will state it.
        samples: in time order.
        director: applies churn and faults.
        notes: deviations from the scenario.
    """

    def __init__(
        self, scenario: Scenario, stage: Stage, step_s: Floats, show: Show | None = None
    ) -> None:
        self.samples: list[Sample] = []
        self.notes = caveats(scenario)
        self.director = Director(scenario, stage, self.announce)
        self.scenario = scenario
        self._stage = stage
        self._step_s = step_s
        self._show = show
        duration = scenario.duration
        cycles = duration.cycles or 1
        least_s = cycles * factor_of(scenario.compute.overhead, scenario.node) * LEAST_CYCLE_S
        self._seconds = duration.seconds or max(expected_s(cycles, scenario.node, step_s), least_s)
        if not (duration.seconds or duration.cycles):
            self._seconds = math.inf
        self._last: Sample | None = None
        self._starting_at: dict[str, float] = {}  # when each node was last seen starting
        self._disturbed_at_age = 0.0  # of the oldest model, when a node last came or went
        self._done = 0.0
        self._has_begun = self._has_ended = False
        privacy = scenario.node.privacy
        if privacy.is_on and 3600 * privacy.hours > self._seconds:
            self.notes.append(f"node.privacy.hours is {privacy.hours:g}, longer than the run")

    async def play(self) -> None:
        """Start the nodes and sample the swarm until the duration is over or they have ended."""
        if self._stage.may_end:
            await self._play_to_end()
        else:
            await self._play_for_duration()
        measure = self.scenario.measure
        if measure.pooled or measure.fedavg:
            self.announce("training the baselines, for comparison ...")
        elif measure.alone:
            self.announce("training each node alone, for comparison ...")

    async def begin(self, horizon_s: float) -> None:
        """Plan the scenario's events, with random churn until then, and start the first nodes."""
        self.director.connect()
        self.director.plan(horizon_s)
        await self._stage.begin(self.director.start_first(), self.announce)
        self._has_begun = True

    def first_interval_s(self, limit_s: float, samples: int) -> float:
        """The time between the first samples; if the nodes may end early, it doubles later."""
        shortest_s = max(self._stage.sample_s, _FIRST_SAMPLE_S)
        if math.isinf(limit_s):
            return shortest_s
        halvings = max(math.floor(math.log2(limit_s / samples / shortest_s)), 0)
        return limit_s / samples / 2.0 ** (halvings * self._stage.may_end)

    def take_sample(self) -> None:
        """Add a sample to the trace."""
        sample = self._sample()
        if self._stage.may_end:  # nodes that are down know of no progress
            before = [one.progress or 0.0 for one in self.samples[-1:]]
            sample = replace(sample, progress=max([self._stage.progress(), *before]))
        self.samples.append(sample)

    def check_end(self) -> bool:
        """Return whether nodes with an end of their own are done, and note that for the trace."""
        is_over = self._stage.may_end and self._is_over()
        self._has_ended = is_over and bool(self._stage.ended)
        return is_over

    async def _play_to_end(self) -> None:
        """Sample a run of unknown length: whenever the samples are used up, keep every other."""
        stage, duration = self._stage, self.scenario.duration
        samples = self.scenario.measure.samples
        limit_s = duration.seconds or math.inf
        if duration.seconds:  # a run that lasts has the same samples as one of a task
            samples = min(samples, max(int(limit_s / (stage.sample_s or 1e-9)), 2))
        every_s = self.first_interval_s(limit_s, samples)
        await self.begin(math.inf)
        while True:
            due_s = max(len(self.samples) * every_s, stage.now() + stage.sample_s / 2)
            await self._sleep_until(min(due_s, limit_s))
            self.take_sample()
            if self.check_end():
                return
            if due_s >= limit_s * (1 - 1e-9) or stage.cycles() >= (duration.cycles or math.inf):
                break
            if len(self.samples) > samples:
                del self.samples[1::2]
                every_s *= 2
        await self._wait_for_steps(every_s)

    def _is_over(self) -> bool:
        """Whether all nodes have ended, but for those that are gone for good."""
        stage, scenario = self._stage, self.scenario
        ending = {*range(scenario.nodes)} - scenario.without_data - {*scenario.byzantine}
        if ending <= stage.ended.keys():
            return True
        is_busy = any(map(stage.is_busy, ending)) and not stage.is_stuck()
        return not (is_busy or self.director.expects_return())

    async def _play_for_duration(self) -> None:
        stage = self._stage
        samples = self.scenario.measure.samples
        wanted = self.scenario.duration.cycles
        horizon_s = self._seconds
        if wanted is not None:
            horizon_s *= OVERRUN_FACTOR
        if stage.sample_s:
            samples = min(samples, max(int(self._seconds / stage.sample_s), 1))
        await self.begin(horizon_s)
        every_s = self._seconds / samples
        number = 0
        while True:
            await self._sleep_until(number * every_s)
            self.take_sample()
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
        await self._wait_for_steps(every_s)
        asked = self.scenario.measure.samples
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
        scenario = self.scenario
        for name in (one.name for one in fields(Sample)):
            values = [getattr(sample, name) for sample in self.samples]
            if name == "metrics":
                facts[name] = by_name(values, np.full(scenario.nodes, np.nan))
            else:
                facts[name] = np.array([value for value in values if value is not None])
        stalls = recorder.stalls.copy()
        stalls[list(scenario.byzantine)] = np.nan
        rng = rng_for(scenario.seed, "links")
        stage = self._stage
        if stage.may_end:
            facts["members"] = members(
                stage.statuses(), recorder, stage.reports, scenario.names, self._step_s
            )
            last = max((one.progress for one in facts["members"].values()), default=0.0)
            facts["progress"][-1:] = np.maximum(facts["progress"][-1:], last)
        exchanges = recorder.exchanges()
        planned = (
            topology_links(one, ids, scenario.names, rng) for one in topology_rules(scenario)
        )
        trace = Trace(
            final_accuracy=known_mean(facts["accuracy"][-1:]),
            scenario=scenario,
            staleness=recorder.staleness,
            outcomes=dict(sorted(recorder.outcomes.items())),
            stalls=stalls,
            steps=int(recorder.steps.sum()),
            node_steps=tuple(recorder.steps.astype(int).tolist()),
            cycle_ends=recorder.cycle_ends(),
            uptimes=recorder.uptimes(self.samples[-1].times if self.samples else 0.0),
            planned_links=tuple(sorted({link for links in planned for link in links})),
            links=used_links(exchanges, rng),
            exchanges=exchanges,
            start_links=tuple(sorted(recorder.start_links)),
            overloaded=tuple(sorted(recorder.overloaded)),
            marks=tuple(self.director.marks),
            done=dict(self.director.done),
            byzantine=scenario.byzantine,
            ended_s=ByName({scenario.names[at]: s for at, s in sorted(self._stage.ended.items())}),
            has_ended=self._has_ended,
            may_end=self._stage.may_end,
            node_labels=self.director.labels,
            warnings=stage.warnings.texts(),
            **facts,
        )
        trace = replace(trace, link_use=link_use(trace))
        found = *doubts(trace), *churn_notes(trace), *graph_notes(trace, ids)
        notes = *found, *trace.notes, *caveats_of_run(trace)
        return replace(trace, notes=notes)

    async def _wait_for_starting(self, every_s: float) -> None:
        """Extend the run until no node was starting in the samples behind the final figures.

        A period of the same length before those samples lets the models settle. Once all nodes have
        started, the run continues for at most its planned duration.
        """
        stage = self._stage
        planned_s = self._stage.now()
        share = 2 * self.scenario.measure.last_share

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
                self.take_sample()
            self.notes.append(f"ran {stage.now() - planned_s:.0f} s longer, waiting for {names}")

    async def _wait_for_steps(self, every_s: float) -> None:
        """Extend the run until `duration.settle_steps` are taken, or training has stopped."""
        wanted = self.scenario.duration.settle_steps
        best = self._settled_steps()
        if wanted is None or best >= wanted:
            return
        stage = self._stage
        planned_s = gained_at = stage.now()
        self.announce(f"training on until every model has {wanted:,} undisturbed steps")
        while best < wanted and stage.now() - gained_at < SETTLE_PATIENCE_S:
            await self._sleep_until(stage.now() + every_s)
            self.take_sample()
            if (steps := self._settled_steps()) > best:
                best = steps
                gained_at = stage.now()
        self.notes.append(
            f"ran {stage.now() - planned_s:.0f} s longer, for {min(best, wanted):,.0f} of "
            f"{wanted:,} steps after the last node came or went"
        )

    def _settled_steps(self) -> float:
        """The steps that the youngest model has gained since a node last came or went."""
        ages = self.samples[-1].age
        known = ages[np.isfinite(ages)]
        return max(float(known.min()) - self._disturbed_at_age, 0.0) if len(known) else 0.0

    async def _sleep_until(self, seconds: float) -> None:
        """Sleep until a time of the run, refreshing the progress display meanwhile."""
        while True:
            left_s = max(seconds - self._stage.now(), 0.0)
            await asyncio.sleep(min(left_s, self._stage.refresh_s))
            if left_s <= self._stage.refresh_s:
                return
            self._sample()

    def _sample(self) -> Sample:
        before = self._last
        self._last = self._stage.sample()
        if before is not None and (before.presence != self._last.presence).any():
            ages = self._last.age
            self._disturbed_at_age = ages[np.isfinite(ages)].max(initial=self._disturbed_at_age)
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
        stage = self._stage
        last = self._last or self._stage.sample()
        is_known = bool(np.isfinite(last.accuracy).any())
        cycles = stage.cycles()
        wanted = self.scenario.duration.cycles
        done = stage.now() / self._seconds if wanted is None else cycles / wanted
        if stage.may_end and self._has_begun:
            ended = len(stage.ended) / self.scenario.nodes
            done = self._done = max(self._done, done, ended, stage.progress())
        nodes: list[NodeProgress] = []
        if self.scenario.nodes <= NODES_SHOWN:
            rows = zip(self.scenario.names, last.accuracy, last.age, strict=True)
            nodes = [
                NodeProgress(
                    name,
                    stage.state(index),
                    float(accuracy) if np.isfinite(accuracy) else None,
                    int(age) if np.isfinite(age) else None,
                    self.director.labels.shown.get(name, ""),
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
                page_once=stage.page_once,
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
