"""The shipped scenarios hold what they expect: PROTOCOL section 7.7 among them.

Some are made smaller here. As they stand they, the larger ones (mnist-50, mnist-50-churn,
diurnal-100, thousand, ten-thousand) and more seeds are run by `benchmarks/learning.py` and
`benchmarks/simulator.py`.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pfl.scenario.checks import check_expectations, passed
from p2pfl.scenario.load import load
from p2pfl.scenario.stage_sim import simulate

SECTION_7_7 = (("clean-20", 0), ("churn-30", 1), ("churn-50", 2), ("amnesia", 0))
OTHERS = {
    "demo": [],
    "hello-8": ["duration.seconds=12"],
    "ring-16": ["duration.cycles=120"],
    "stragglers": ["duration.seconds=25"],
    "lossy-wifi": ["duration.seconds=20"],
    "blackout": ["nodes=16"],
    "partition-heal": [
        "nodes=12",
        "duration.seconds=30",
        "faults.events=[{at=8, until=18, partition=0.5}]",
    ],
}
SHIPPED = sorted(path.stem for path in Path("scenarios").glob("*.toml"))


def holds(name: str, seed: int, *changes: str) -> None:
    trace = simulate(load(name, [*changes, "measure.samples=30"], seed=seed))
    verdicts = check_expectations(trace)
    missed = [f"{v.name} {v.bound}: {v.value}" for v in verdicts if not v.held]
    assert verdicts
    assert passed(trace), f"p2pfl run {name} --seed {seed}: {missed} {trace.deaths}"


@pytest.mark.slow
@pytest.mark.parametrize(("name", "seed"), SECTION_7_7)
def test_learning_reaches_what_section_7_7_promises(name: str, seed: int) -> None:
    holds(name, seed)


@pytest.mark.slow
@pytest.mark.parametrize("name", OTHERS)
def test_a_shipped_scenario_holds(name: str) -> None:
    holds(name, 0, *OTHERS[name])


@pytest.mark.parametrize("name", SHIPPED)
def test_every_shipped_scenario_loads_and_expects_something(name: str) -> None:
    scenario = load(name)
    assert scenario.name == name
    assert scenario.description.endswith(".")
    assert scenario.expect.bounds()


def test_a_bound_that_is_not_reached_fails_a_run() -> None:
    """The twin: nothing can be learnt in two cycles."""
    trace = simulate(load("hello-8", ["duration.seconds=0.3"]))
    assert not passed(trace)
