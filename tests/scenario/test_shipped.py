"""The shipped scenarios hold what they expect: PROTOCOL section 7.7 among them.

Most must reach their bounds in a shorter run here, with the numpy model of the same size, which
converges sooner. `make test-extended` runs all of them at full size.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pfl.scenario.checks import check_expectations, passed
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate

NUMPY = "task.name=digits-numpy"
OF_LEARNING = {
    "clean-20": [NUMPY, "duration.cycles=80"],
    "churn-30": ["seed=1"],
    "churn-50": [NUMPY, "duration.cycles=100", "seed=2"],
    "amnesia": [NUMPY, "duration.cycles=100"],
}
OTHERS = {
    "demo": ["train.cycle_min_s=0.3"],
    "hello-8": ["duration.seconds=12"],
    "ring-16": [NUMPY, "duration.cycles=80"],
    "stragglers": [NUMPY, "duration.seconds=15"],
    "starved": [],
    "lossy-wifi": [NUMPY, "duration.seconds=12"],
    "blackout": [
        NUMPY,
        "nodes=12",
        "duration.seconds=18",
        "churn.events=[{at=6, kill=0.7}, {at=14, start=4}]",
    ],
    "partition-heal": [
        NUMPY,
        "nodes=10",
        "duration.seconds=20",
        "faults.events=[{at=4, until=14, partition=0.5}]",
    ],
    "adversary-sign-flip": [NUMPY, "duration.cycles=120"],
    "adversary-alie-churn": [NUMPY, "nodes=10", "adversary.who=2", "duration.cycles=180"],
}
NEAR_QUARTER = [NUMPY, "gossip.codec=near", "gossip.part=0.25", "expect.final_accuracy=>=0.955"]
SHIPPED = sorted(path.stem for path in Path("scenarios").glob("*.toml"))
EXTENDED = {
    "clean-20",
    "blackout",
    "stragglers",
    "churn-30",
    "churn-50",
    "hello-8",
    "demo",
    "adversary-sign-flip",
}
"""They take long, and others here have churn, unequal speeds, a plain swarm and an attack too."""


def in_tiers(names):
    return [pytest.param(one, marks=[pytest.mark.extended] * (one in EXTENDED)) for one in names]


def holds(name: str, *changes: str, samples: int | None = 30) -> None:
    sampling = [f"measure.samples={samples}"] if samples else []
    trace = simulate(load(name, [*changes, *sampling, "measure.pooled=false"], allow_code=True))
    verdicts = check_expectations(trace)
    missed = [f"{v.name} {v.bound}: {v.value}" for v in verdicts if not v.held]
    assert verdicts
    options = " ".join(f"--set '{change}'" for change in changes)
    assert passed(trace), f"p2pfl run {name} {options}: {missed} {trace.deaths}"


@pytest.mark.extended
@pytest.mark.parametrize("name", in_tiers(OF_LEARNING))
def test_learning_with_and_without_churn_meets_the_scenarios_expectations(name: str) -> None:
    holds(name, *OF_LEARNING[name])


@pytest.mark.extended
@pytest.mark.parametrize("name", in_tiers(OTHERS))
def test_a_shipped_scenario_holds(name: str) -> None:
    holds(name, *OTHERS[name])


@pytest.mark.extended
def test_a_quarter_of_the_model_in_near_keeps_the_bars_of_churn_30() -> None:
    holds("churn-30", *NEAR_QUARTER, "nodes=8", "duration.cycles=150")


@pytest.mark.parametrize("name", SHIPPED)
def test_every_shipped_scenario_loads_and_expects_something(name: str) -> None:
    scenario = load(name, allow_code=True)
    assert scenario.name == name
    assert scenario.description.endswith(".")
    assert scenario.expect.bounds()


@pytest.mark.extended
def test_a_bound_that_is_not_reached_fails_a_run() -> None:
    """The negative control: nothing can be learnt in two cycles."""
    trace = simulate(load("hello-8", [NUMPY, "duration.seconds=0.3"]))
    assert not passed(trace)
