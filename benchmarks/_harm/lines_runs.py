"""Runs a draw of `harm.py --mode lines` in gossip or by epochs, for the same number of steps.

A scenario can end only by seconds or cycles, which would favour the release whose cycles cost less.
So gossip is watched from within the simulation, and ended once the devices have taken their steps.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from _harm.gossip_draws import CYCLE_S
from _harm.gossip_runs import dealt_rows, scenario_of, task_of
from _harm.gossip_torch import torch_parts
from _harm.lines_draws import LineDraw
from _harm.lines_models import model_of
from _shared.results import Figures

import p2pfl
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.ports import State
from p2pfl.scenario.play import play
from p2pfl.scenario.replay import EventLog
from p2pfl.scenario.sim_engine.stage_sim import open_simulation
from p2pfl.scenario.spec import Scenario
from p2pfl.sim.host import Presence

_SCORED_AT = 0.9, 0.95, 1
"""Shares of the steps."""
_OWN_TEST_ROWS = 200
"""With these the nodes score themselves, which would otherwise be much of a run's cost."""
_PATIENCE = 30
"""A run fails if it takes so many times the seconds of its steps."""


def _loop(draw: LineDraw, seed: int, *, by_epochs: bool) -> Callable[[int, int], None]:
    swarm, shards, parts = draw.swarm, dealt_rows(draw.swarm, seed), torch_parts(draw.swarm)
    x, y = map(torch.tensor, task_of(swarm).train_data)
    each = round(draw.all_steps / swarm.devices)
    if by_epochs:  # its schedule spans the steps of the mean device
        parts = torch_parts(swarm._replace(cycles=each, step_s=CYCLE_S))

    def program(rank: int, world_size: int) -> None:
        torch.manual_seed(seed + rank * (draw.event == "first weights differ"))
        rng, model = np.random.default_rng([seed, rank]), model_of(draw)
        optimizer = parts["optimizer"]([one for one in model.parameters() if one.requires_grad])
        scheduler = parts["scheduler"](optimizer) if "scheduler" in parts else None
        with p2pfl.join("drawn", model, optimizer, samples=len(shards[rank]), quiet=True) as node:
            present = world_size - (draw.event == "late starter")
            run = partial(node.steps, each, each_step=scheduler, wait_for=present)
            for _ in run() if by_epochs else count():
                rows = rng.choice(shards[rank], swarm.batch_size)
                optimizer.zero_grad()
                loss = torch.nn.functional.cross_entropy(model(x[rows]), y[rows])
                loss.backward()
                optimizer.step()
                if scheduler is not None and not by_epochs:
                    scheduler.step()
                node.step(loss)

    return program


def _task(draw: LineDraw) -> SimpleNamespace:
    task = task_of(draw.swarm)
    is_numpy = draw.model == "numpy"
    task.model = MLP(196, draw.width, draw.width, 10) if is_numpy else partial(model_of, draw)
    task.test_data = tuple(one[:_OWN_TEST_ROWS] for one in task.test_data)
    return task


def _scenario(draw: LineDraw, seed: int, keys: Sequence[str], *, by_epochs: bool) -> Scenario:
    swarm = draw.swarm
    seconds, last = swarm.steps * swarm.step_s, f"n{swarm.devices}"
    values = scenario_of(swarm._replace(framework="numpy", optimizer="sgd"), seed, keys)
    values |= {"duration": {"seconds": _PATIENCE * seconds}}
    if swarm.framework == "loop" or (by_epochs and draw.model != "numpy"):
        del values["task"]
        values["program"] = _loop(draw, seed, by_epochs=by_epochs)
    else:
        task = values["task"]["name"] = _task(draw)
        if by_epochs:
            task.epochs = round(draw.all_steps * swarm.batch_size / len(task.train_data[1]))
    network: dict[str, Any] = {"latency_s": draw.latency_s}
    nbytes = sum(one.nbytes for one in model_of(draw).parameters() if one.requires_grad)
    for way in (["shared"] if draw.is_shared else ["up", "down"]) * bool(draw.line_steps):
        network[f"{way}_bytes_per_s"] = nbytes / (draw.line_steps * swarm.step_s)
    match draw.event:
        case "sleep" | "crashes":  # it outlasts gossip, and lets a run by epochs end
            values["churn"] |= {"session_s": seconds / 2, "ends_s": 2 * seconds}
        case "late starter":
            values["churn"] = {"absent": last, "events": [{"at": 0.4 * seconds, "start": last}]}
        case "partition":
            cut = {"at": 0.3 * seconds, "until": 0.6 * seconds, "partition": [["n1", last]]}
            values["faults"] = {"events": [cut]}
        case "relay":
            network["outbound_only"] = f"n2-{last}"
    return Scenario(**values, network=network)


@torch.no_grad()
def _accuracy(draw: LineDraw, arrays: State) -> float:
    x, y = task_of(draw.swarm).test_data
    if draw.model == "numpy":
        return 100 * float(np.mean(_task(draw).model.outputs(arrays, x).argmax(1) == y))
    model = model_of(draw).eval()
    state = model.state_dict()
    for name, array in arrays.items():
        state[name].copy_(torch.tensor(array))
    return 100 * float(np.mean(model(torch.tensor(x)).argmax(1).numpy() == y))


@one_thread()
def by_epochs(draw: LineDraw, seed: int) -> Figures:
    """Return the accuracy with which the draw ends by epochs; a torch task runs as a loop."""
    began = time.process_time()
    with TemporaryDirectory() as prints:
        trace = play(_scenario(draw, seed, [], by_epochs=True), folder=Path(prints))
    if not trace.ended_s:
        raise RuntimeError(f"no program has ended within {trace.seconds:.0f} s: {draw}")
    first, seconds = min(trace.ended_s.items(), key=lambda pair: pair[1])
    return {
        "accuracy": _accuracy(draw, trace.models[first]),
        "MB": float(trace.sent[-1].sum()) / 1e6,
        "seconds": seconds,
        "CPU s": time.process_time() - began,
    }


@one_thread()
def in_gossip(draw: LineDraw, seed: int, keys: Sequence[str]) -> Figures:
    """Return the "accuracy" that the nodes serve over the last tenth of the steps, and the costs.

    "true mean" is that of the mean of the own models, weighted by the root of their rows as in a
    swarm with the defaults. Both leave out nodes that are away.
    """
    began, scenario = time.process_time(), _scenario(draw, seed, keys, by_epochs=False)
    masses = np.sqrt([len(rows) for rows in dealt_rows(draw.swarm, seed)], dtype=np.float32)
    served: list[State] = []
    means: list[State] = []
    costs: Figures = {}

    async def watch() -> None:
        hosts, stage = simulation.world.hosts, simulation.stage
        async with simulation.staged():
            await simulation.run.begin(math.inf)
            for share in _SCORED_AT:
                up: dict[int, Any] = {}
                while not up or simulation.recorder.steps.sum() < share * draw.all_steps:
                    if simulation.world.deaths or stage.now() > scenario.duration.seconds:
                        raise RuntimeError(f"{draw}: {simulation.world.deaths or 'no progress'}")
                    await asyncio.sleep(draw.swarm.step_s)
                    up = {one.place: one.node for one in hosts if one.presence is Presence.UP}
                layout = next(iter(up.values())).layout
                results = (node.result(sealed=False).weights.copy() for node in up.values())
                served.extend(map(layout.arrays, results))
                own = [node.state.x for node in up.values()]
                means.append(layout.arrays(np.average(own, 0, masses[list(up)])))
            costs.update({"MB": float(stage.sample().sent.sum()) / 1e6, "seconds": stage.now()})
            costs["cycles"] = float(simulation.recorder.cycles.mean())

    with ExitStack() as files:
        simulation = open_simulation(scenario, files, EventLog())
        simulation.world.play(watch)
    score = partial(_accuracy, draw)
    scores = {"accuracy": served, "true mean": means}
    figures = {name: float(np.mean(list(map(score, models)))) for name, models in scores.items()}
    return {**figures, **costs, "CPU s": time.process_time() - began}
