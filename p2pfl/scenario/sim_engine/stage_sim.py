"""The stage that runs a scenario in the simulator, on the hosts of a `World`.

Samples are exact snapshots of the models. Byzantine nodes are left out of every figure.

Results depend only on the scenario and its seed. Sampling changes no state, takes no virtual time
and draws no random numbers; the real clock is read only for `wall_s`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import AUTO
from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.parts import Part
from p2pfl.core.results.provenance import BEST, choose
from p2pfl.core.wire.messages import Flow
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.node import Node
from p2pfl.results.keeper import Keeper
from p2pfl.scenario.checks import known_mean
from p2pfl.scenario.engine.capacity import check_capacity
from p2pfl.scenario.engine.churn import scenario_step_times
from p2pfl.scenario.engine.epochs import partial_seals
from p2pfl.scenario.engine.observe import Recorder, Sample
from p2pfl.scenario.engine.run import Run, Show
from p2pfl.scenario.load import common_config, topology_rules
from p2pfl.scenario.replay import EventLog, LoggedEvent
from p2pfl.scenario.sim_engine.hosts import HostStage
from p2pfl.scenario.sim_engine.learners import COMMON_CHOICE, Learners
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.spec.scenario import SWARM
from p2pfl.scenario.spec.selectors import ByName
from p2pfl.scenario.trace import Floats, Trace
from p2pfl.sim.byzantine import Adversary
from p2pfl.sim.faults import Conditions
from p2pfl.sim.host import Host
from p2pfl.sim.isolation import outside
from p2pfl.sim.world import World
from p2pfl.support.groups import first_exception
from p2pfl.support.outside_loop import run_outside_loop

STEPWISE_NODES = 5
"""Up to so many nodes get the torch learner of a device. That rules batches out, without which
eight nodes with a small model take four times as long."""


def simulate(
    scenario: Scenario,
    show: Show | None = None,
    *,
    events: Path | None = None,
    recorded: Iterator[LoggedEvent] | None = None,
    folder: Path | None = None,
    is_alone: bool = False,
) -> Trace:
    """Run a scenario in virtual time.

    Args:
        scenario: the experiment.
        show: progress callback.
        events: file for the event log; None writes none.
        recorded: events of an earlier run of the same scenario, which these must equal.
        folder, is_alone: for a program; see `ProgramStage`.

    Raises:
        ConfigError: the task or a file of the scenario cannot be used.
        ProgramError: the program raised.
        Diverged: an event differs from the recorded one.
        Deadlock, Escape: see `p2pfl.sim`.
    """
    began, log = time.monotonic(), EventLog(events, recorded)
    with one_thread(), ExitStack() as files:
        simulation = open_simulation(scenario, files, log, show, folder, is_alone=is_alone)
        try:
            with simulation.warnings_once():
                run_outside_loop(lambda: simulation.world.play(simulation.script))
            log.close()
        except BaseExceptionGroup as group:
            error = first_exception(group)
            raise error from error.__cause__
        finally:
            log.close_file()
            if log.diverged is not None:
                raise log.diverged from None  # it came through the task groups of a node
    return simulation.trace(time.monotonic() - began)


def open_simulation(
    scenario: Scenario,
    files: ExitStack,
    log: EventLog,
    show: Show | None = None,
    folder: Path | None = None,
    *,
    is_alone: bool = False,
) -> Simulation:
    """Load a scenario's task or prepare for its program; `files` closes what that opens."""
    check_capacity(scenario, "virtual")
    if scenario.program is None:
        return Simulation(scenario, files.enter_context(closing(Learners(scenario))), log, show)
    from p2pfl.scenario.sim_engine.programs import ProgramStage  # tasks need no `join`

    stage = partial(ProgramStage, files=files, folder=folder, is_alone=is_alone)
    return Simulation(scenario, stage, log, show)


class Simulation:
    """A scenario and its simulated world: call `world.play(script)`, then `trace`.

    Args:
        scenario: the experiment.
        learners: of its nodes; or what makes a stage whose programs bring their own.
        log: receives every event.
        show: progress callback.
    """

    def __init__(
        self,
        scenario: Scenario,
        learners: Learners | Callable[[Scenario, World, Recorder], HostStage],
        log: EventLog,
        show: Show | None = None,
    ) -> None:
        self.scenario, self._log = scenario, log
        self._at_end: dict[str, Any] = {}
        step_s = scenario_step_times(scenario)
        self.recorder = Recorder(
            scenario.nodes, lambda: self.world.loop.now_ns, log, keeps_partners=scenario.may_end
        )
        are_few = scenario.nodes <= STEPWISE_NODES
        config, create = _node_config(scenario), None
        if not callable(learners):  # loading a model may take threads
            create = outside()(partial(learners.of_node, needs_cues=are_few))
            if learners.may_end:  # also if it is lean
                config = config.model_copy(update={"seal": True, "status": config.status})
        self.world = World(
            seed=scenario.seed,
            names=scenario.names,
            config=config,
            learner=create,
            step_s=step_s,
            jitter=scenario.compute.jitter,
            overhead=scenario.compute.overhead,
            conditions=conditions(scenario),
            recorder=self.recorder,
            signs=scenario.adversary.definition.equivocates,
            is_lean=scenario.lean,
            has_ordered_ids=any(rule.follows_ids for rule in topology_rules(scenario)),
            is_stepwise=True,
        )
        self.world.network.is_keyed = scenario.adversary.keyed
        self.stage: HostStage
        if callable(learners):
            self.stage = learners(scenario, self.world, self.recorder)
        else:
            self.stage = SimulatedStage(scenario, self.world, learners, self.recorder)
        self.run = Run(scenario, self.stage, step_s, show and outside()(show))

    def warnings_once(self) -> AbstractContextManager[None]:
        """A block in which each warning of the nodes is logged once, and kept for the trace."""
        return self.stage.warnings.from_log(self.stage.speaker)

    async def script(self) -> None:
        """Run the scenario; this is the world's main coroutine."""
        async with self.staged():
            await self.run.play()
            self.take_facts()

    @asynccontextmanager
    async def staged(self) -> AsyncIterator[None]:
        """A block in which the stage can start nodes; what is left of them ends with it."""
        async with asyncio.TaskGroup() as self.stage.stops:
            try:
                yield
            finally:
                self.stage.end()

    def take_facts(self) -> None:
        """Keep for the trace what only the running nodes can tell."""
        self._at_end = self.stage.facts()
        self._at_end["notes"] = (*self.run.notes, *self._at_end["notes"])
        self._at_end["shared_bytes"] = self.world.network.shared_bytes
        self.recorder.end()

    def trace(self, wall_s: float) -> Trace:
        """Return the trace of the finished run, which took `wall_s` real seconds."""
        ids = {one.place: self.world.id_of(one) for one in self.world.hosts}
        return self.run.trace(
            self.recorder,
            ids,
            engine="virtual",
            events=self._log.count,
            event_hash=self._log.digest(),
            wall_s=wall_s,
            deaths=dict(self.world.deaths),
            **self._at_end,
        )


def _node_config(scenario: Scenario) -> NodeConfig:
    node = common_config(scenario)
    changes: dict[str, Any] = {"swarm": SWARM}
    if not scenario.lean:  # a `World` has these two only if they are set
        changes |= {"seal": node.seal, "status": node.status}
    if scenario.byzantine and node.gossip.codec == AUTO:  # attacks forge and read whole models
        changes["gossip"] = node.gossip.model_copy(update={"codec": "float32"})
    return node.model_copy(update=changes)


def conditions(scenario: Scenario) -> Conditions:
    """The scenario's default network conditions; nodes and links may override them."""
    network, faults = scenario.network, scenario.faults
    return Conditions(
        latency_s=network.latency_s,
        latency_sigma=network.latency_sigma,
        loss_probability=network.loss_probability,
        duplicate_probability=faults.duplicate_probability,
        reorder_probability=faults.reorder_probability,
        corrupt_probability=faults.corrupt_probability,
        shared_bytes_per_s=network.shared_bytes_per_s,
        fifo=network.fifo,
        sees=network.sees,
    )


class SimulatedStage(HostStage):
    """A `Stage` of simulated hosts that learn a task."""

    def __init__(
        self, scenario: Scenario, world: World, learners: Learners, recorder: Recorder
    ) -> None:
        super().__init__(scenario, world, recorder)
        self._learners = learners
        self._chose_by_common_test = False
        self.may_end = learners.may_end
        if self.may_end:
            world.on_finished = self._on_end
        adversary = scenario.adversary
        reads = adversary.definition.reads
        self._curious = learners.curious(world, scenario) if reads else None
        if adversary.attack != "none" and not reads:
            Adversary(
                world,
                adversary.attack,
                scenario.byzantine,
                strength=adversary.strength,
                begins_s=adversary.begins_s,
                ends_s=adversary.ends_s,
                adaptive=adversary.adaptive,
            )
        for host in world.hosts:
            host.disk.newest = learners.initial_checkpoint(host.place)

    def sample(self) -> Sample:
        """Take an exact sample of the honest nodes."""
        up = self._honest_up()
        if self._learners.has_common_test and any(map(_chooses_by_score, up.values())):
            self._chose_by_common_test = True
        results = {at: node.result(sealed=False).weights for at, node in up.items()}
        if self._scenario.measure.model == "own":
            results = {at: node.state.weights.read() for at, node in up.items()}
        results |= {at: final.weights for at, final in self._final.items()}
        handed_out = _stacked(list(results.values()))
        scores = self._learners.evaluate_all(handed_out, list(results))
        off = np.nan
        if self._learners.optimum is not None and up:
            mean = _stacked([node.state.weights.read() for node in up.values()]).mean(
                axis=0, dtype=np.float64
            )
            off = float(np.linalg.norm(mean - self._learners.optimum))
        return replace(
            self._sample(dict(zip(results, scores, strict=False))),
            drift=self._drift(),
            optimum=off,
            backdoor=self._learners.backdoor_success(handed_out),
            suspended=self._suspended() if self._byzantine else None,
        )

    def facts(self) -> dict[str, Any]:
        """See `HostStage`."""
        learners, names, models = self._learners, self._scenario.names, self.models()
        return {
            "notes": [
                *learners.dealer.notes,
                *learners.notes(models),
                *partial_seals(self._final, names),
                *[COMMON_CHOICE] * self._chose_by_common_test,
            ],
            "models": ByName({names[at]: learners.arrays(at, one) for at, one in models.items()}),
            "gains": ByName({names[at]: found for at, found in learners.gains.items()}),
            "node_data": learners.dealer.node_data,
            "latest_accuracy": self.latest_accuracy(),
            "records_read": self._curious and self._curious.records_read,
            "epsilon": max((budget.spent for budget in learners.budgets.values()), default=None),
        }

    def finish_work(self) -> None:
        """See `HostStage`."""
        self._learners.finish_batches()

    def latest_accuracy(self) -> float | None:
        """Mean accuracy of the own models of the honest nodes that are up."""
        up = self._honest_up()
        found = self._learners.evaluate_all(
            _stacked([n.state.weights.read() for n in up.values()]), list(up)
        )
        return known_mean(np.array([one.accuracy for one in found], np.float64))

    def models(self) -> dict[int, Vector]:
        """The model that each honest node would hand out now, if it has one."""
        found = {}
        for host in self._world.hosts:
            if host.place in self._final:
                found[host.place] = self._final[host.place].weights
            elif host.node is not None:
                found[host.place] = host.node.result(sealed=False).weights
            elif (listing := host.disk.listing()).models:
                name = listing.choose(sealed=False).name
                found[host.place] = host.disk.choose(name).saved.weights
            elif initial := host.disk.newest:
                found[host.place] = initial.weights
        return {at: model for at, model in found.items() if at not in self._byzantine}

    def _suspended(self) -> float:
        """The mean share of byzantine nodes that an honest node has suspended or banned."""
        now, hosts = self._world.loop.time(), self._world.hosts
        bad = [hosts[index].disk.node for index in self._byzantine]
        shares = []
        for host in hosts:
            if host.place not in self._byzantine and host.node is not None:
                trust = host.node.trust
                held = trust.reputation
                away = [node in trust.denied or held.is_suspended(node or "", now) for node in bad]
                shares.append(np.mean(away))
        return float(np.mean(shares)) if shares else np.nan

    def _drift(self) -> float:
        """‖Σx - Σx⁰‖/n; a flow that was added at one end and is yet to be subtracted counts."""
        initial = self._learners.initial
        if initial is None:
            return np.nan
        hosts = self._world.hosts
        total = -initial.sum(axis=0, dtype=np.float64)
        by_id = {h.disk.node: h.node for h in hosts if h.node is not None}
        for host in hosts:
            total += _weights(host, initial[host.place])
            for flow in _flows_in_flight(host, by_id):
                total -= flow
        return float(np.linalg.norm(total)) / len(hosts)


def _chooses_by_score(node: Node) -> bool:
    """Whether a node would hand out another model if it had no test data."""
    keeper = node.keeper
    if node.result(sealed=False).name == BEST:
        return True
    if not isinstance(keeper, Keeper) or (shared := keeper.shared_model) is None:
        return False
    blind = choose(keeper.latest(), replace(shared.provenance, score=None), None, None)
    return blind.name != node.result(sealed=False).name


def _stacked(models: Sequence[Vector]) -> Vector:
    return np.stack(models) if models else np.empty((0, 1), np.float32)


def _weights(host: Host, initial: Vector) -> Vector:
    """A host's weights: of its running node, else of its checkpoint, else the initial ones."""
    if host.node is not None:
        return host.node.state.weights.read()
    saved = host.disk.newest or host.disk.previous
    return initial if saved is None else saved.weights


def _flows_in_flight(host: Host, by_id: dict[str, Node]) -> Iterator[Floats]:
    """Yield flows that a responder has added and this initiator has yet to subtract."""
    node = host.node
    if node is None:
        return
    for pending in node.state.open_exchanges:
        responder = by_id.get(pending.peer)
        if responder is None or pending.lineage != node.state.lineage:
            continue
        cached = responder.state.reply_cache.find(host.disk.node, pending.seq)
        if cached is not None and isinstance(cached.reply, Flow):
            payload, whole = cached.reply.payload, np.zeros_like(node.state.weights.read())
            rest = slice(pending.settled, payload.size)
            Part(whole, payload.part)[rest] = payload.values(rest)
            yield whole.astype(np.float64)
