"""PROTOCOL section 7 with whole nodes in the simulator, each promise with a twin that breaks it.

A twin is the same test with the feature switched off that the promise is about: it must fail, or
the test proves nothing. Invariants 2 and 3 are tested where their mathematics is (in `tests/core`,
`test_mixing.py` and `test_topology_analysis.py`).
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from p2pfl.core.codecs import CODECS, encode
from p2pfl.core.exchange.mixing import (
    FlowNorm,
    Mixing,
    MixingBudget,
    add_flow_step,
    subtract_flow_step,
)
from p2pfl.gossip.exchange.initiator import Initiator
from p2pfl.gossip.rules.exchange.reply_cache import OpenExchange, OpenExchanges
from p2pfl.scenario.sim_engine.stage_sim import simulate
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.trace import Trace
from tests.core.world import run_all
from tests.tiers import extended_case

pytestmark = pytest.mark.slow


def ran(seconds: float = 30.0, **values: Any) -> Trace:
    whole = {"duration": {"seconds": seconds}, "seed": 1, "measure": {"samples": 40}, **values}
    trace = simulate(Scenario.model_validate(whole))
    assert trace.deaths == {}
    return trace


# --- 1: x_i + x_j is unchanged by an exchange ----------------------------------------------------


def worst_change(codec: str, *, both_ends: bool) -> float:
    """The largest change of a sum of two models, in units of what rounding allows."""
    rng, worst = np.random.default_rng(3), 0.0
    for _ in range(300):
        x, y = (rng.normal(size=17, scale=10).astype(np.float32) for _ in range(2))
        before = x.astype(np.float64) + y
        payload = encode(codec, y, rng)
        weight = float(rng.uniform(0.05, 1))
        run_all(Mixing(payload, add_flow_step(x, payload, weight, rng, FlowNorm())))
        if both_ends:
            run_all(Mixing(payload, subtract_flow_step(y, payload, FlowNorm())))
        allowed = np.spacing(np.abs(x)) + np.spacing(np.abs(y))
        worst = max(worst, float((np.abs(x.astype(np.float64) + y - before) / allowed).max()))
    return worst


@pytest.mark.parametrize("codec", CODECS)
def test_1_one_flow_at_both_ends_keeps_the_sum_to_rounding(codec: str) -> None:
    assert worst_change(codec, both_ends=True) <= 1


@pytest.mark.parametrize("codec", CODECS)
def test_1_twin_a_flow_at_one_end_only_does_not(codec: str) -> None:
    assert worst_change(codec, both_ends=False) > 1e4


# --- 4: loss, churn and delay do not move the mean -----------------------------------------------


def with_loss_and_churn(cycles: int) -> Trace:
    """Nothing is learnt; 30% loss, 30% away with their state, delay of one cycle."""
    return ran(
        nodes=10,
        duration={"cycles": cycles},
        task={"name": "averaging", "size": 16},
        node={"train": {"cycle_min_s": 0.2}, "gossip": {"exchanges_per_cycle": 2}},
        network={"latency_s": 0.1, "loss_probability": 0.3},
        churn={"mode": "on-off", "offline": 0.3, "session_s": 8.0, "state": "kept"},
    )


def check_that_the_mean_stays(cycles: int) -> None:
    trace = with_loss_and_churn(cycles)
    assert trace.outcomes["flow"] > 200
    assert trace.outcomes["timeout"] > 200
    assert trace.drift.max() < 1e-5, "all flows under way are accounted for: only rounding is left"
    # sleepers come back with old models all the time, so it never gets to nothing
    assert np.nanmedian(trace.distance[-20:]) < 2e-2 * trace.distance[0]


@pytest.mark.extended
def test_4_the_mean_stays_under_loss_churn_and_delay() -> None:
    check_that_the_mean_stays(200)


@pytest.mark.extended
def test_4_twin_without_outcome_queries_the_mean_moves(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """QueryOutcome is switched off: what was not answered in time is forgotten."""

    async def forget(initiator: Initiator, pending: OpenExchange) -> None:
        initiator.state.open_exchanges.close(pending)

    monkeypatch.setattr(Initiator, "resolve", forget)
    assert with_loss_and_churn(100).drift[-1] > 0.1


# --- 5: crossing exchanges do not diverge --------------------------------------------------------


def crossing(max_in_flight: int) -> Trace:
    """Eight nodes in step, an exchange takes three cycles, all send as many requests as allowed."""
    scenario = Scenario.model_validate(
        {
            "nodes": 8,
            "seed": 1,
            "topology": f"random-{max_in_flight}",
            "task": {"name": "averaging", "size": 16},
            "duration": {"seconds": 12.0},
            "compute": {"jitter": 0.0},
            "network": {"latency_s": 0.15},
            "node": {
                "train": {"cycle_min_s": 0.1, "momentum": 0.0},
                "gossip": {"staleness_exponent": 0.0},
            },
            "measure": {"samples": 30},
        }
    )
    node = scenario.node  # a configuration would refuse mixing_weight x max_in_flight > 1
    changes = {"max_in_flight": max_in_flight, "exchanges_per_cycle": max_in_flight}
    gossip = node.gossip.model_copy(update=changes)
    node = node.model_copy(update={"gossip": gossip})
    return simulate(scenario.model_copy(update={"node": node}))


@pytest.mark.extended
@pytest.mark.parametrize("max_in_flight", [extended_case(2), 16])
def test_5_models_agree_though_exchanges_cross(max_in_flight: int) -> None:
    trace = crossing(max_in_flight)
    assert trace.distance.max() <= 1.001 * trace.distance[0]
    assert trace.distance[-1] < 1e-5 * trace.distance[0]
    assert trace.drift[-1] < 1e-5


@pytest.mark.extended
def test_5_twin_sixteen_in_flight_diverge_without_the_mixing_budget(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The mixing budget is switched off."""
    monkeypatch.setattr(MixingBudget, "request_weight", lambda *_: 0.5)
    monkeypatch.setattr(MixingBudget, "max_reply_weight", lambda *_: 1.0)
    monkeypatch.setattr(OpenExchanges, "is_asking", lambda *_: False)
    trace = crossing(16)
    assert not trace.distance[-1] < 1e6 * trace.distance[0]


# --- 6: where learning and averaging end ---------------------------------------------------------


def bias(momentum: float, *, corrects: bool = False, **compute: Any) -> float:
    """How far the mean model ends from the mean of all optima; their spread is about 9.5."""
    trace = ran(
        36.0,
        nodes=10,
        task={"name": "quadratic", "size": 10, "learning_rate": 0.004},
        compute={"step_s": 0.02, **compute},
        node={
            "train": {
                "cycle_min_s": 0.0,
                "cycle_target_s": 0.1,
                "steps_max": 5,
                "momentum": momentum,
                "drift_correction": corrects,
            }
        },
    )
    assert trace.optimum[0] > 2
    return float(trace.optimum[-12:].mean())


@pytest.mark.extended
def test_6_equal_speeds_end_at_the_mean_of_all_optima() -> None:
    """Without overhead, since a node that happens to answer more exchanges would be slower."""
    assert bias(0.9, overhead=0) < 0.11


@pytest.mark.slow
@pytest.mark.extended
def test_6_twin_unequal_speeds_bias_the_mean() -> None:
    """Ours is between 1.4 and 2.3 (PROTOCOL: 1.8), without drift correction."""
    assert 1.0 < bias(0.9, distribution="lognormal", sigma=0.8) < 3.0


@pytest.mark.extended
def test_6_drift_correction_removes_most_of_the_bias_of_unequal_speeds() -> None:
    assert bias(0.9, corrects=True, distribution="lognormal", sigma=0.8) < 0.5


@pytest.mark.extended
def test_6_the_clip_of_momentum_keeps_sleepers_together_where_the_loss_is_flat(monkeypatch):
    def distance():
        trace = ran(
            25.0,
            nodes=10,
            node={"train": {"momentum": 0.99}},
            task={"name": "quadratic", "size": 10, "learning_rate": 0.00002},
            compute={"step_s": 0.02},
            churn={"mode": "on-off", "offline": 0.3, "session_s": 2, "state": "kept"},
        )
        return np.median(trace.distance[20:])

    clipped = distance()
    monkeypatch.setattr("p2pfl.gossip.rules.update.momentum.JUMP", np.inf)
    assert distance() > 2 * clipped


# --- 8: nothing is left over ---------------------------------------------------------------------


def _lossy() -> Trace:
    return ran(
        40.0,
        nodes=6,
        task={"name": "averaging", "size": 16},
        node={"gossip": {"dedup_window_s": 8.0}, "train": {"cycle_min_s": 0.2}},
        network={"loss_probability": 0.2},
        churn={"mode": "on-off", "state": "kept", "session_s": 4.0, "ends_s": 39.0},
    )


@pytest.mark.extended
def test_8_open_exchanges_stay_few_under_loss_and_churn() -> None:
    trace = _lossy()
    assert trace.outcomes["timeout"] > 100
    assert trace.pending.max() < 30


@pytest.mark.extended
def test_8_twin_without_outcome_queries_open_exchanges_accumulate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def nothing(*_: Any) -> None:
        pass

    monkeypatch.setattr(Initiator, "resolve", nothing)
    trace = _lossy()
    assert trace.pending.max() >= 30


# --- what the fuzzer found, by itself ------------------------------------------------------------


@pytest.mark.extended
def test_4_late_duplicates_of_requests_do_not_move_the_mean() -> None:
    trace = ran(
        40.0,
        nodes=6,
        task={"name": "averaging", "size": 16},
        node={"train": {"cycle_min_s": 0.2}},
        network={"latency_s": 0.1, "latency_sigma": 1.0},
        faults={"duplicate_probability": 0.3, "reorder_probability": 0.1},
    )
    assert trace.drift.max() < 1e-3


@pytest.mark.extended
def test_models_that_take_seconds_to_send_are_mixed_all_the_same() -> None:
    """400 kB over 1 Mbit/s: 3.2 s each way, more than the first timeout of 2.8 s."""
    trace = ran(
        120.0,
        nodes=4,
        task={"name": "averaging", "size": 100_000},
        node={
            "train": {"cycle_min_s": 2.0},
            "gossip": {"codec": "float32", "exchanges_per_cycle": 1},
        },
        network={"up_bytes_per_s": 125e3, "latency_s": 0.02},
        measure={"samples": 10},
    )
    assert trace.outcomes.get("flow", 0) > 10
    assert trace.distance[-1] < trace.distance[0] / 4
