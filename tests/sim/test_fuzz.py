"""Whole swarms under faults of every kind: see `swarm_fuzz`; `make fuzz` runs more of them."""

from __future__ import annotations

import logging
import tomllib
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from p2pfl.gossip.rules.exchange import low_rank_flows
from p2pfl.scenario.spec import Scenario
from p2pfl.sim.faults import Conditions
from tests.sim.fuzz import OWN_WORLDS, report
from tests.sim.swarm_fuzz import (
    CALM_S,
    Result,
    failure_report,
    keeps_state,
    play,
    quiet_s,
    scenario_of,
)
from tests.sim.troubles import Troubles

pytestmark = pytest.mark.slow

SEEDS = 2
"""`make test-extended` goes on from here."""
REPLAYED = 12
REPEATED = {66, 636, 1871}
"""These regression seeds found the same fault as the one before them."""
REGRESSIONS = Path(__file__).with_name("regressions.txt")


def _regressions() -> dict[int, bool]:
    """Seed -> whether what it found is still to be mended."""
    lines = [line.partition("#")[0].strip() for line in REGRESSIONS.read_text().splitlines()]
    return {int(line.lstrip("! ").split()[0]): line.startswith("!") for line in lines if line}


OPEN = {seed for seed, is_open in _regressions().items() if is_open}


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    """Faults are what this is about; thousands of lines about them are not."""
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


def _checked_run(seed: int) -> Result:
    result = play(scenario_of(seed))
    assert not result.failures, failure_report(seed, result)
    return result


def check_seed(seed: int) -> None:
    result = _checked_run(seed)
    if seed % REPLAYED == 0:
        assert _checked_run(seed).event_hash == result.event_hash, "it is not deterministic"


@pytest.mark.extended
@pytest.mark.parametrize("seed", sorted(set(range(SEEDS)) - OPEN))
def test_invariants_hold_under_random_faults(seed: int) -> None:
    check_seed(seed)


@pytest.mark.extended
def test_one_seed_in_ten_has_a_model_that_is_exchanged_in_low_rank() -> None:
    with patch.object(low_rank_flows, "subtract", wraps=low_rank_flows.subtract) as subtract:
        check_seed(34)
    assert subtract.call_count > 100


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(
            seed,
            marks=[pytest.mark.xfail(strict=True)] * is_open
            + [pytest.mark.extended] * (seed in REPEATED),
        )
        for seed, is_open in _regressions().items()
    ],
)
def test_regression_seeds_pass(seed: int) -> None:
    _checked_run(seed)


@pytest.mark.extended
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.extended)])
@pytest.mark.parametrize("kind", OWN_WORLDS)
def test_invariants_of_table_sites_and_of_loops_hold(kind: str, seed: int) -> None:
    result = OWN_WORLDS[kind](seed)
    assert not result.failures, report(kind, seed, result)
    if seed == 0:
        assert OWN_WORLDS[kind](seed).event_hash == result.event_hash, "it is not deterministic"


@pytest.mark.ci_cases("2134")
@pytest.mark.parametrize(
    # in 10 and 20, histories part; in 2134, a member restarts alone as others come; in 30, one
    # restarts during a split, and the others fetch its model afterwards
    "seed",
    [
        n if n in (10, 30, 2134) else pytest.param(n, marks=pytest.mark.extended)
        for n in (*range(2, 32), 2134)
    ],
)
def test_runs_by_epochs_end_well_under_random_troubles(seed: int) -> None:
    result = OWN_WORLDS["epochs"](seed)
    assert not result.failures, report("epochs", seed, result)


@pytest.mark.extended
def test_a_script_that_is_started_after_its_end_is_refused_and_that_is_no_failure() -> None:
    def starts(troubles: Troubles, _: float) -> list[tuple[object, ...]]:
        hosts = troubles._world.hosts
        return [(at, troubles.start, host) for at in (0, *range(70, 90)) for host in hosts]

    with (
        patch.object(Troubles, "plan", starts),
        patch("tests.sim.epochs_fuzz.conditions_of", lambda _: Conditions()),
    ):
        result = OWN_WORLDS["epochs"](0)
    assert not result.failures, report("epochs", 0, result)
    assert any("a finished run" in line for line in result.story)


def test_the_fuzzer_generates_every_kind_of_fault() -> None:
    """A fuzzer that lost a fault finds nothing, and nobody notices."""
    scenarios = [scenario_of(seed) for seed in range(300)]

    def some(what: str, holds: list[bool]) -> None:
        assert 3 <= sum(holds) <= 297, what

    for key in ("duplicate_probability", "reorder_probability", "corrupt_probability"):
        some(key, [getattr(s.faults, key) > 0 for s in scenarios])
    kinds = [{event.kind for event in s.faults.events} for s in scenarios]
    for kind in ("partition", "one_way", "hold", "pause", "disk_full", "torn", "clock_jump"):
        some(kind, [kind in found for found in kinds])
    for state in ("kept", "checkpoint", "lost"):
        some(state, [s.churn.mode == "on-off" and s.churn.state == state for s in scenarios])
    for what in ("kill", "stop", "start"):
        some(what, [any(getattr(e, what) for e in s.churn.events) for s in scenarios])
    for key in ("loss_probability", "latency_sigma", "up_bytes_per_s", "sees", "nodes", "links"):
        some(key, [bool(getattr(s.network, key)) for s in scenarios])
    for task in ("averaging", "quadratic", "digits-numpy"):
        some(task, [s.task.name == task for s in scenarios])
    for codec in ("auto", "float16", "int8"):
        some(codec, [s.node.gossip.codec == codec for s in scenarios])
    some("mean", [keeps_state(s) for s in scenarios])
    assert {s.nodes for s in scenarios} == set(range(3, 13))
    assert len({s.topology.partition(":")[0] for s in scenarios}) == 10


def test_all_faults_end_before_the_quiet_period() -> None:
    for seed in range(100):
        scenario = scenario_of(seed)
        assert scenario.duration.seconds == pytest.approx(quiet_s(scenario) + CALM_S)
        for event in scenario.faults.events:
            if event.kind in ("torn", "clock_jump"):
                continue  # at one moment
            assert event.until is not None
            assert event.until <= quiet_s(scenario)


def test_a_failure_report_has_the_scenario_and_the_replay_command() -> None:
    text = failure_report(7, Result(("n1 died: of curiosity",)))
    assert "seed 7 failed" in text
    assert "n1 died: of curiosity" in text
    assert "python -m tests.sim.fuzz --from 7 --seeds 1" in text
    toml = text[text.index("\n\n") : text.index("replay:")]
    assert Scenario.model_validate(tomllib.loads(toml)) == scenario_of(7)
