"""The baselines that a scenario asks for: each node alone, pooled data, and FedAvg (`central.py`).

They use the run's learners, shards and test set, and no more steps than the run's nodes took.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.errors import LearnerError
from p2pfl.learning.comparison.local_run import LocalRun
from p2pfl.learning.comparison.scoring import Candidate
from p2pfl.ports import Clock, Evaluation, Learner, State, with_defaults
from p2pfl.scenario.checks import known_mean
from p2pfl.scenario.engine.alone import with_scores_alone
from p2pfl.scenario.load import common_config
from p2pfl.scenario.sim_engine import central
from p2pfl.scenario.sim_engine.learners import Learners
from p2pfl.scenario.sim_engine.own_gains import OwnGains
from p2pfl.scenario.sim_engine.step_history import StepHistory
from p2pfl.scenario.spec.measures import METRIC
from p2pfl.scenario.spec.selectors import ByName
from p2pfl.scenario.trace import Floats, Scores, Trace
from p2pfl.sim.host import Batchable
from p2pfl.support.units import count_text

STEPS_MAX = 2000
CENTRAL_LIMIT_S = 120.0
CENTRAL_LIMIT_RUNS = 20.0
"""A centralised baseline is given up after so many seconds, or so many times the run's, if more."""

_BLOCK = 100
_EVALUATIONS = 100
_POOLED_PARTS = 200
"""Pooled training takes its steps in so many parts, however often the run was sampled."""
_FINAL_SCORES = 11
"""A final figure is the mean of so many scores, as that of a swarm with the default samples."""


def with_baselines(trace: Trace, clock: Clock = time.monotonic) -> Trace:
    """Return the trace with the baselines of its scenario, and notes on how they were measured.

    Raises:
        TaskError: the task cannot be used.
    """
    measure = trace.scenario.measure
    if measure.alone and not trace.may_end:  # else see `engine/alone.py`
        trace = with_baseline(trace)
    if measure.pooled or measure.fedavg:
        trace = _with_central(trace, clock)
    return trace


def _with_central(trace: Trace, clock: Clock) -> Trace:
    scenario = trace.scenario
    measure = scenario.measure
    nodes = [at for at, steps in enumerate(trace.node_steps) if steps and at not in trace.byzantine]
    if not nodes:
        return replace(trace, notes=(*trace.notes, "no baseline: no node took a step"))
    history = StepHistory(trace, nodes)
    with closing(Learners(scenario)) as learners:
        if measure.pooled:
            times = np.linspace(0, history.seconds, _POOLED_PARTS + 1)
            steps = history.steps_by(times)
            pooled = central.on_schedule(learners.pooled(nodes), int(steps[-1].sum()))
            how = f"pooled: one model took {steps[-1].sum():,} steps on the data of all nodes"
            models = central.train_pooled(pooled, steps)
            trace = _with_curve(trace, "pooled", how, times, models, [pooled], clock)
        if measure.fedavg:
            clients = [
                central.on_schedule(learners.create(index, 0), trace.node_steps[index])
                for index in nodes
            ]
            round_steps = measure.fedavg_steps or _steps_per_exchange(trace, nodes)
            name = f"FedProx (mu {measure.fedprox_mu:g})" if measure.fedprox_mu else "FedAvg"
            length = count_text(round(round_steps), "step")
            how = f"{name}: the same steps, in synchronous rounds of about {length}"
            rounds = max(math.ceil(history.seconds * history.steps_per_s / round_steps), 1)
            times = np.linspace(0, history.seconds, rounds + 1)
            models = central.train_fedavg(clients, history.steps_by(times[1:]), measure.fedprox_mu)
            trace = _with_curve(trace, "fedavg", how, times, models, clients, clock)
    return trace


def _steps_per_exchange(trace: Trace, nodes: Sequence[int]) -> float:
    """The steps of the busiest node for each exchange that it may initiate."""
    busiest = max(nodes, key=lambda index: trace.node_steps[index])
    cycles = max(float(np.nan_to_num(trace.cycles[:, busiest]).max()), 1.0)
    exchanges = cycles * common_config(trace.scenario).gossip.exchanges_per_cycle
    return max(trace.node_steps[busiest] / exchanges, 1.0)


def _with_curve(
    trace: Trace,
    name: str,
    how: str,
    times: Floats,
    models: Iterator[Vector],
    learners: Sequence[Learner],
    clock: Clock,
) -> Trace:
    """Evaluate a baseline's models, one for each of `times`; the curve ends where training does."""
    last_share = 0.0 if trace.has_ended else trace.scenario.measure.last_share
    final_times = np.linspace(1 - last_share, 1, _FINAL_SCORES) * trace.seconds
    at_samples = _latest(times, trace.times)
    at_end = _latest(times, final_times)
    every = -(-len(trace.times) // _EVALUATIONS)
    wanted = {*at_samples[::every].tolist(), *at_end.tolist()}
    accuracy, loss = np.full((2, len(times)), np.nan)
    limit_s = max(CENTRAL_LIMIT_S, CENTRAL_LIMIT_RUNS * trace.wall_s)
    deadline = clock() + limit_s
    try:
        for place, weights in enumerate(models):
            if place in wanted:
                accuracy[place], loss[place] = central.scores_of(learners, weights)
            if clock() > deadline and place < len(times) - 1:
                how = f"the {name} baseline was given up after {limit_s:.0f} s of computing"
                break
    except LearnerError as error:
        how = f"the {name} baseline diverged: {error}"
    figures = {
        f"{name}_{kind}": None if np.isnan(scores[-1]) else known_mean(scores[at_end])
        for kind, scores in (("accuracy", accuracy), ("loss", loss))
    }
    return replace(
        trace,
        baselines={**trace.baselines, name: central.filled(accuracy[at_samples])},
        baseline_losses={**trace.baseline_losses, name: central.filled(loss[at_samples])},
        baseline_figures={**trace.baseline_figures, **figures},
        notes=(*trace.notes, how),
    )


def _latest(times: Floats, moments: Floats) -> NDArray[np.intp]:
    """For each moment, the place of the last of the sorted times that is not after it."""
    return np.searchsorted(times, moments * (1 + 1e-9), "right") - 1  # despite rounding


def with_baseline(trace: Trace) -> Trace:
    """Return the trace with the scores of training alone, and a note on how they were measured.

    Raises:
        TaskError: the task cannot be used.
    """
    scenario = trace.scenario
    with closing(Learners(scenario)) as learners:
        training = [at for at in range(scenario.nodes) if at not in scenario.without_data]
        honest = [index for index in training if index not in scenario.byzantine]
        taken = trace.node_steps or [trace.steps // len(training)] * scenario.nodes
        steps = [min(taken[index], STEPS_MAX) for index in honest]
        own, runs = OwnGains(trace, learners, honest), {}
        for index, limit in zip(honest, steps, strict=True):
            learner = with_defaults(learners.create(index, 0))
            start = Candidate(learner.initial(), learner.state_without_moments())
            runs[index] = LocalRun(learner, start, limit, own.scorers.get(index))
        found = train_alone(list(runs.values()))
        trace = _with_gains(trace, own, runs if found else {})
    names = scenario.names
    scores = {names[index]: _scores(one) for index, one in zip(honest, found, strict=False)}
    if not any(scores.values()):
        return replace(trace, notes=(*trace.notes, "accuracy alone could not be measured"))
    count = " to ".join(f"{one:,}" for one in sorted({min(steps), max(steps)}))
    note = f"alone: each node learnt from its own data for {count} steps"
    if max(taken) > STEPS_MAX:
        note += f"; in the swarm it took up to {max(taken):,}"
    if scenario.task.has_tables and trace.engine != "virtual":
        note += "; it was scored on the rows of all sites, unlike a real node"
    return with_scores_alone(trace, scores, note)


def _scores(found: Evaluation) -> Scores:
    scores = {"accuracy": found.accuracy, "loss": found.loss}
    scores |= {METRIC + name: value for name, value in found.metrics.items()}
    return {name: one for name, one in scores.items() if one is not None and not math.isnan(one)}


def with_own_gains(trace: Trace, models_alone: Mapping[int, State]) -> Trace:
    """Return the trace of a task with epochs, compared with the models of its nodes' runs alone.

    Raises:
        TaskError: the task cannot be used.
    """
    with closing(Learners(trace.scenario)) as learners:
        return _with_gains(trace, OwnGains(trace, learners, list(models_alone)), models_alone)


def _with_gains(trace: Trace, own: OwnGains, alone: Mapping[int, LocalRun | State]) -> Trace:
    gains = ByName({**trace.gains, **own.against(alone)})
    return replace(trace, gains=gains, notes=(*trace.notes, *own.notes))


def train_alone(runs: Sequence[LocalRun]) -> list[Evaluation]:
    """Advance the runs together, so that their steps can be batched.

    Returns:
        Their last models' scores on the common test set; none if a learner failed.
    """
    try:
        while blocks := [(run, steps) for run in runs if (steps := run.next_steps(_BLOCK))]:
            for run, steps in blocks:
                if isinstance(run.learner, Batchable):
                    run.learner.begin(run.last.weights, steps, None)
            for run, steps in blocks:
                run.advance(steps)
        return [run.learner.evaluate(run.last.weights) for run in runs]
    except LearnerError:
        return []
