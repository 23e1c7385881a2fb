"""The cases of the board. They also run on the package of an earlier commit, from 0.8 on."""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import _race.swarm
import _real.cases
import _skew.cases
import numpy as np
from _harm.gossip_draws import GossipDraw
from _harm.gossip_runs import gossip
from _race.course import DEBIAN_DATA, FLEETS, Course, Sample, figures
from _shared.results import Figures, join_options

from p2pfl import NodeConfig, Swarm
from p2pfl.config.configuring import from_mapping
from p2pfl.scenario.load import load
from p2pfl.scenario.play import play
from p2pfl.scenario.spec import Scenario

Case = Callable[[int, Sequence[str]], Figures]
"""Runs with a seed, and with further keys of the nodes' configuration."""

RATE_FACTOR = 1.0
"""Multiplies the learning rate of every case but the table; `--rates` replaces it."""

_RACE_SETTINGS = tomllib.loads((Path(__file__).parents[1] / "race.toml").read_text())
_DIGITS_SCENARIO = """
nodes = 5
task = {{ name = "{task}", partition = "classes:2" }}
duration.seconds = 8
node = {{ checkpoint_every_s = 1, train.evaluate_every_s = 100 }}
measure.samples = 25
"""
_DIGITS_TASK = """
from _board.adamw import AdamW
from p2pfl.learning import datasets
from p2pfl.learning.numpy_learner import MLP

batch_size = 16
train_data = lambda: datasets.digits().train
test_data = lambda: datasets.digits().test
model = lambda: MLP(64, 32, 10)
"""
_OPTIMIZERS = {
    "adamw": "class learner(AdamW):\n    rate = 0.001 * {}",
    "sgd": "learning_rate = 0.1 * {}",
}


class CannotRunError(Exception):
    """The package under test lacks what a case needs."""


def _scenario(name: str, seed: int, keys: Sequence[str]) -> Figures:
    trace = play(load(name, keys, seed, allow_code=True))
    if trace.deaths:
        raise RuntimeError(f"nodes have exited unexpectedly: {trace.deaths}")
    late = trace.times >= trace.times[-1] / 2
    return {
        "accuracy": 100 * float(np.nanmean(trace.accuracy[late])),
        "early accuracy": 100 * float(np.nanmean(trace.accuracy[~late])),
        "MB": float(np.nansum(trace.sent[-1])) / 1e6,
    }


def _digits(optimizer: str, *changes: str) -> Case:
    """A task file: five nodes have two classes of digits each, and train a perceptron."""

    def run(seed: int, keys: Sequence[str]) -> Figures:
        with TemporaryDirectory() as folder:
            task, path = Path(folder, f"digits_{optimizer}.py"), Path(folder, "skewed.toml")
            task.write_text(_DIGITS_TASK + _OPTIMIZERS[optimizer].format(RATE_FACTOR))
            path.write_text(_DIGITS_SCENARIO.format(task=task.name))
            return _scenario(str(path), seed, [*changes, *keys])

    return run


def _table(seed: int, keys: Sequence[str]) -> Figures:
    return _scenario("clinics", seed, ["measure.alone=false", "measure.samples=20", *keys])


def _course(fleet: str, seed: int, **changes: Any) -> Course:
    rate = RATE_FACTOR * _RACE_SETTINGS[fleet]["p2pfl"]["learning_rate"]
    return Course(FLEETS[fleet]._replace(**changes), seed, rate, DEBIAN_DATA)


def _of_curve(course: Course, curve: list[Sample]) -> Figures:
    found = figures(curve, course.fleet.target)
    return {
        "accuracy": 100 * found.final,
        "early accuracy": 100 * fmean(one.accuracy for one in curve[: len(curve) // 2]),
        "seconds": found.seconds,
        "MB to target": found.megabytes,
        "MB": curve[-1].sent_bytes / 1e6,
    }


def _tasks_on(course: Course, keys: Sequence[str]) -> Figures:
    world = _race.swarm.world_of(course, from_mapping(join_options(keys), NodeConfig))
    curves = _race.swarm.play(course, world, {"result": _race.swarm.VIEWS["p2pfl"]})
    return _of_curve(course, curves["result"])


def _fleet(fleet: str, **changes: Any) -> Case:
    """A fleet of `race.py`, made shorter or smaller."""
    return lambda seed, keys: _tasks_on(_course(fleet, seed, **changes), keys)


def _short_schedule(seed: int, keys: Sequence[str]) -> Figures:
    """The cosine schedule of one of two devices ends after a quarter of the run."""
    course = _course("lan", seed, devices=2, seconds=12, has_cosine=True)
    course.devices[0].learner.seconds = 3
    return _tasks_on(course, keys)


def _script(name: str, runner: str, **changes: Any) -> Case:
    """A case of `recipes.py`."""

    def run(seed: int, keys: Sequence[str]) -> Figures:
        if "program" not in Scenario.model_fields:
            raise CannotRunError("its simulator runs no programs")
        if runner == "epochs" and not hasattr(Swarm, "epochs"):
            raise CannotRunError("it has no swarm.epochs")
        import _recipes.swarm
        import torch

        torch.set_num_threads(1)
        case = _recipes.cases.CASES[name][0]._replace(**changes)
        case = case._replace(rate=RATE_FACTOR * case.rate)
        found = _recipes.swarm.simulate(case, runner, seed, join_options(keys))
        del found["models"]
        return found

    return run


def _skewed(case: _skew.cases.Case) -> Case:
    """A case of `skew.py`, as a run by epochs."""

    def run(seed: int, keys: Sequence[str]) -> Figures:
        if not hasattr(Swarm, "epochs"):
            raise CannotRunError("it has no swarm.epochs")
        from _skew.runners import in_swarm  # it needs torch

        scaled = case._replace(rate=RATE_FACTOR * case.rate)
        return in_swarm(scaled, seed, "epochs", join_options(keys))

    return run


def _long(**changes: Any) -> Case:
    """A task file of `harm.py --mode long`: few devices have few classes of Fashion-MNIST each."""
    draw = GossipDraw(**changes)
    return lambda seed, keys: gossip(draw._replace(rate=RATE_FACTOR * draw.rate), seed, keys)


def _of_real_model(case: _real.cases.RealCase) -> Case:
    return lambda seed, keys: case.run(seed, keys, RATE_FACTOR)


_sgd = partial(_digits, "sgd", "train.steps_max=5")
_ON_OFF = "churn={mode='on-off', offline=0.3, session_s=2}"

REAL = {name: _of_real_model(case) for name, case in _real.cases.ALL.items()}
"""With their references."""
USUAL: dict[str, Case] = {
    **{name: REAL[name] for name in _real.cases.GOSSIP},
    "script-resnet": _script("resnet", "epochs", epoch_steps=70),
    "script-waker": _script("waker", "epochs", epoch_steps=70),
    "script-joined": _script("disjoint", "joined", epoch_steps=100),
    "spread": _fleet("spread", seconds=6, devices=6),
    "churn": _fleet("churn", seconds=20, devices=8, session_s=5),
    "disjoint-adamw": _digits("adamw"),
    "disjoint-sgd": _sgd(),
    "crashes": _digits("adamw", _ON_OFF),
    "split": _sgd("faults.events=[{at=2, until=6, partition=0.4}]"),
    "round-trips": _sgd("duration.seconds=14", "network.latency_s=0.3"),
    "table": _table,
    "long-sgd": _long(),
    "long-deep": _long(framework="torch", depth=4, optimizer="momentum", rate=0.01, step_s=0.01),
    **{name: _skewed(case) for name, case in _skew.cases.SMALL.items()},
}
RARE: dict[str, Case] = {
    "heavy-ball": _fleet("heavy-ball", seconds=5, devices=6),
    "short-schedule": _short_schedule,
    "sleep": _digits("sgd", _ON_OFF, "churn.state=kept"),
    "slow-nodes": _digits("adamw", "compute={distribution='factors', factors=[1, 10]}"),
    "parts": _sgd("gossip.codec=near", "gossip.part=0.1"),
    "departure": _sgd(
        "task.partition=dirichlet:0.1",
        "duration.seconds=16",
        "churn.events=[{at=3, kill=['n1-n2']}]",
    ),
    "long-split": _digits(
        "sgd", "duration.seconds=12", "faults.events=[{at=1, until=7, partition=0.4}]"
    ),
    "long-round-trips": _sgd(
        "nodes=10", "duration.seconds=180", "network.latency_s=0.5", "checkpoint_every_s=100"
    ),
    "long-churn": _sgd(_ON_OFF, "duration.seconds=50", "checkpoint_every_s=5"),
    "long-sleep": _sgd(_ON_OFF, "nodes=10", "duration.seconds=40", "churn.state=kept"),
    "jam": _sgd(
        "nodes=8",
        "duration.seconds=12",
        "network={latency_s=0.01, up_bytes_per_s=20e3, down_bytes_per_s=20e3}",
    ),
    "jitter": _sgd("network.latency_s=0.05", "network.latency_sigma=1.5"),
    "longest-sgd": _long(cycles=10_000),
    "longest-adamw": _long(
        depth=4,
        optimizer="adamw",
        rate=0.001,
        devices=3,
        split="classes:4",
        step_s=0.02,
        churn="crashes",
        cycles=10_000,
    ),
    "unequal-rows": _sgd("task.partition=quantity:0.3"),
    **{name: _skewed(case) for name, case in _skew.cases.CONTROLS.items()},
}
"""These are dear, or provoke what one rule is for. They run only when they are named."""
CASES = USUAL | RARE | REAL
