"""What each stage and special case of the update rule gains: it is switched off, alone.

    python benchmarks/ablation.py               all parts, about 20 minutes
    python benchmarks/ablation.py correction    one part; they are listed at the end

The part `race` has the figures of `race.py` on two of its fleets. The others provoke what a guard
is for, with a perceptron on digits. There a run's score is the nodes' mean accuracy over
its second half, in percent. `loss` is how much of it goes without the rule: the mean and standard
error over three seeds that were not used for tuning, each compared with itself. `distance` is the
factor by which the nodes' models are then farther apart.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from statistics import fmean, geometric_mean, stdev
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

import _race_swarm
import numpy as np
from _race_course import DEBIAN_DATA, FLEETS, Course
from _report import progress, run_parts
from optimizer import OPTIMIZERS, SCENARIO, TASK
from race import OURS, SETTINGS, Figures, figures

from p2pfl.config import NodeConfig
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate

SEEDS = (40, 41, 42)
SHORT_CYCLES = "train.steps_max=5"
ON_OFF = "churn={mode='on-off', offline=0.3, session_s=2}"
LONG_SPLIT = "duration.seconds=12", "faults.events=[{at=1, until=7, partition=0.4}]"
DEPARTURE = "duration.seconds=16", "churn.events=[{at=3, kill=['n1-n2']}]"
CASES = {
    "AdamW": ("adamw", []),
    "SGD": ("sgd", [SHORT_CYCLES]),
    "crashes": ("adamw", [ON_OFF]),
    "sleep": ("sgd", [ON_OFF, "churn.state=kept"]),
    "slow nodes": ("adamw", ["compute={distribution='factors', factors=[1, 10]}"]),
    "split": ("sgd", [SHORT_CYCLES, "faults.events=[{at=2, until=6, partition=0.4}]"]),
    "parts": ("sgd", [SHORT_CYCLES, "gossip.codec=near", "gossip.part=0.1"]),
    "round trips": ("sgd", [SHORT_CYCLES, "duration.seconds=14", "network.latency_s=0.3"]),
    "departure": ("sgd", [SHORT_CYCLES, "task.partition=dirichlet:0.1", *DEPARTURE]),
    "long split": ("sgd", LONG_SPLIT),
    "jitter": ("sgd", [SHORT_CYCLES, "network.latency_s=0.05", "network.latency_sigma=1.5"]),
    "unequal": ("sgd", [SHORT_CYCLES, "task.partition=quantity:0.3"]),
}
"""Changes of `optimizer.SCENARIO`, in which five nodes have two classes each."""
UPDATE = "p2pfl.core.update."
FULL_WEIGHT = {"p2pfl.core.exchange.weighting.mixing_weight": lambda tau, weight, **_: weight}
RACE_SECONDS = {"lan": 3, "spread": 8, "churn": 30}


@dataclass(frozen=True)
class Switch:
    """Switches one rule off, by keys of the configuration or by replacing names in the code."""

    cases: str
    keys: tuple[str, ...] = ()
    names: Mapping[str, Any] = field(default_factory=dict)


class Score(NamedTuple):
    """Of the second half of a run."""

    accuracy: float
    distance: float


@cache
def default_score(case: str, seed: int) -> Score:
    """With nothing switched off."""
    return score(case, seed, Switch(case))


def score(case: str, seed: int, switch: Switch) -> Score:
    """Simulate one run."""
    optimizer, changes = CASES[case]
    with TemporaryDirectory() as folder, ExitStack() as patches:
        task = Path(folder, f"digits_{optimizer}.py")
        task.write_text(TASK + OPTIMIZERS[optimizer])
        path = Path(folder, "skewed.toml")
        path.write_text(SCENARIO.format(task=task.name))
        for name, value in switch.names.items():
            patches.enter_context(patch(name, value))
        keys = ["duration.seconds=8", *changes, *switch.keys]
        trace = simulate(load(str(path), keys, seed, allow_code=True))
    late = trace.times >= trace.times[-1] / 2
    accuracy = 100 * float(np.nanmean(trace.accuracy[late]))
    return Score(accuracy, float(np.nanmean(trace.distance[late])))


def rows(switches: Mapping[str, Switch]) -> list[dict[str, Any]]:
    """One row for each switch and each of its cases."""
    found = []
    for name, switch in switches.items():
        progress(name)
        for case in switch.cases.split(", "):
            pairs = [(default_score(case, seed), score(case, seed, switch)) for seed in SEEDS]
            losses = [on.accuracy - off.accuracy for on, off in pairs]
            found.append(
                {
                    "without": name,
                    "case": case,
                    "default": fmean(on.accuracy for on, _ in pairs),
                    "loss": round(fmean(losses), 2),
                    "error": round(stdev(losses) / math.sqrt(len(losses)), 2),
                    "distance": geometric_mean(off.distance / on.distance for on, off in pairs),
                }
            )
    return found


def race_figures(fleet: str, seed: int, tables: dict[str, Any], names: dict[str, Any]) -> Figures:
    """Run a shortened race with these tables of the configuration, and these names replaced."""
    shortened = FLEETS[fleet]._replace(seconds=RACE_SECONDS[fleet])
    course = Course(shortened, seed, SETTINGS[fleet][OURS]["learning_rate"], DEBIAN_DATA)
    with one_thread(), ExitStack() as patches:
        for name, value in names.items():
            patches.enter_context(patch(name, value))
        curve = _race_swarm.run(course, NodeConfig.model_validate(tables))[OURS]
    return figures(curve, shortened.target)


def race() -> list[dict[str, Any]]:
    """The rules that shape the model which users get."""
    changes: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
        "none": ({}, {}),
        "no stages": ({"train": {"momentum": 0}}, {}),
        "no peer's estimate": ({}, {"p2pfl.core.exchange.swarm_mean._GAP_STEPS": math.inf}),
        "every model counts as stale": ({}, {UPDATE + "momentum.FRESH_RATE": 0}),
        "every model counts as fresh": ({}, {UPDATE + "momentum.FRESH_WEIGHT": 1e-9}),
        "no correction": ({"train": {"drift_correction": False}}, {}),
        "correction at full rate": ({}, {UPDATE + "correction.FULL_RATE_NODES": math.inf}),
        "no discount": ({}, FULL_WEIGHT),
    }
    found = []
    for change, (tables, names) in changes.items():
        progress(change)
        for fleet in ("spread", "churn"):
            runs = [race_figures(fleet, seed, tables, names) for seed in SEEDS]
            mean = Figures(*np.mean(runs, axis=0))
            found.append({"change": change, "fleet": fleet, **mean._asdict()})
    return found


def cycles() -> list[dict[str, Any]]:
    """What mixing more often gains on equal devices with fast lines, and what it sends."""
    found = []
    for cycle_s in 0.1, 0.03:
        train = {"cycle_target_s": cycle_s, "cycle_min_s": cycle_s}
        runs = [race_figures("lan", seed, {"train": train}, {}) for seed in SEEDS]
        found.append({"cycle_s": cycle_s, **Figures(*np.mean(runs, axis=0))._asdict()})
    return found


def stages() -> list[dict[str, Any]]:
    """The stages that the simulator's tasks have."""
    others = "drift_correction=true", "share_moments=true"
    no_momentum = tuple(f"train.{key}" for key in ("momentum=0", *others))
    return rows(
        {
            "masses": Switch("unequal", ("train.weighting=equal",)),
            "momentum": Switch("SGD", no_momentum),
            "correction": Switch("SGD", ("train.drift_correction=false",)),
            "shared moments": Switch("AdamW", ("train.share_moments=false",)),
        }
    )


def momentum() -> list[dict[str, Any]]:
    """What is added to quasi-global momentum; `beta.py` has the lower beta."""
    bridge = UPDATE + "delay.Delay.is_between_flows"
    return rows(
        {
            "beta by size": Switch("AdamW", ("train.momentum=0.9",)),
            "gate": Switch("split", names={bridge: True}),
            "clip": Switch("sleep", names={UPDATE + "momentum.JUMP": math.inf}),
            "bridge": Switch("round trips", names={bridge: False}),
        }
    )


def correction() -> list[dict[str, Any]]:
    """ProxSkip's control variate, and what is added to it."""

    def without(cases: str, **constants: float) -> Switch:
        return Switch(cases, names={f"{UPDATE}correction.{n}": v for n, v in constants.items()})

    return rows(
        {
            "leak": without("crashes, departure", LEAK=0.0),
            "all of it": Switch("crashes, long split, parts", ("train.drift_correction=false",)),
            "pace": without("slow nodes", PACE_MIN=1.0),
        }
    )


def staleness() -> list[dict[str, Any]]:
    """The rules of exchanges for late models."""
    return rows({"discount": Switch("jitter", names=FULL_WEIGHT)})


if __name__ == "__main__":
    run_parts(__doc__, [race, cycles, stages, momentum, correction, staleness], ["numpy"])
