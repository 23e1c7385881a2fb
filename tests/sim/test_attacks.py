"""Byzantine attacks: their formulas, their determinism, and their effect on a swarm."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import numpy as np
import pytest

from p2pfl.core.codecs import CODECS, Encoded, encode
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import AGE_MAX, Exchange, Packet
from p2pfl.errors import WireError
from p2pfl.scenario.checks import figures
from p2pfl.scenario.load import dump
from p2pfl.scenario.replay import EventLog
from p2pfl.scenario.sim_engine.learners import Learners
from p2pfl.scenario.sim_engine.stage_sim import Simulation, simulate
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.trace import Trace
from p2pfl.sim.attacks import (
    AdversaryView,
    AttackContext,
    boosted,
    dissensus,
    gaussian,
    inner_product,
    little_is_enough,
    mimic,
    not_a_number,
    quantile,
    sign_flip,
    wrong_shape,
)
from p2pfl.sim.byzantine import clip_norm
from tests.sim.swarm_fuzz import LOW_RANK_TASK
from tests.tiers import extended_case

RNG = np.random.default_rng(5)


def vector(*values: float) -> np.ndarray:
    return np.array(values, np.float32)


class FixedView(AdversaryView):
    """An adversary's view of fixed models."""

    def __init__(self, models: np.ndarray, before: np.ndarray | None = None) -> None:
        self.given, self.before = models, before

    def models(self) -> Any:
        return self.given

    def mean(self) -> Any:
        return self.given.mean(axis=0)

    def mean_before(self) -> np.ndarray | None:
        return self.before

    def outlier(self) -> Any:
        return self.given[1]


def view(
    models: np.ndarray,
    own: np.ndarray,
    *,
    peers: np.ndarray | None = None,
    before: np.ndarray | None = None,
) -> AttackContext:
    return AttackContext(
        FixedView(models, before), own, peers, own, own, (20, 4), np.random.default_rng(0)
    )


def scenario(attack: str, seconds: float = 8.0, **values: Any) -> Scenario:
    """Ten nodes, two of them Byzantine, that look for the mean of their optima; no loss."""
    adversary = {"attack": attack, "who": ["n3", "n8"], **values.pop("adversary", {})}
    whole = {
        "name": "hostile",
        "nodes": 10,
        "seed": 3,
        "task": {"name": "quadratic", "size": 64},
        "duration": {"seconds": seconds},
        "measure": {"samples": 16},
        "adversary": adversary,
        # half the usual pace, which costs half
        "node": {"train": {"cycle_min_s": 0.2}, **values.pop("node", {})},
    }
    return Scenario.model_validate(whole | values)


ROBUST = {"fault_model": "byzantine"}
SILENT = 4.5
"""How far the mean is from the optimum where Byzantine nodes say nothing: their part is missing."""


# --- formulas ------------------------------------------------------------------------------------


def test_a_sign_flip_is_the_opposite_of_the_own_model() -> None:
    own = vector(1, -2)
    assert sign_flip(view(np.stack([own]), own), 2.0) == pytest.approx([-2, 4])


def test_gaussian_noise_is_as_large_as_the_own_model() -> None:
    own = np.full(10_000, 2, np.float32)
    forged = gaussian(view(own[None], own), 0.5)
    assert forged is not None
    assert float(np.std(forged - own)) == pytest.approx(1.0, rel=0.05)


def test_an_inner_product_attack_goes_back_on_the_way_the_mean_has_come() -> None:
    """Xie, Koyejo, Gupta, UAI 2019: <movement, lie's movement> = -eps |movement|^2."""
    now, before = vector(1, 2), vector(0, 0)
    forged = inner_product(view(now[None], now, before=before), 0.5)
    assert forged is not None
    assert float(np.dot(now - before, forged - before)) == pytest.approx(-0.5 * 5)


def test_alie_is_z_deviations_off_in_every_coordinate() -> None:
    models = RNG.normal(size=(16, 30)).astype(np.float32)
    forged = little_is_enough(view(models, models[0]), 1.5)
    assert forged is not None
    assert (models.mean(0) - forged) / models.std(0) == pytest.approx(np.full(30, 1.5), rel=1e-4)


def test_the_quantile_of_a_little_is_enough_is_the_papers() -> None:
    """Baruch et al., section 3.3: of 50 workers 24 are Byzantine, s = 2, z = Phi^-1(24/26)."""
    assert quantile(50, 24) == pytest.approx(1.426, abs=1e-3)
    assert quantile(20, 4) == pytest.approx(0.157, abs=1e-3)
    assert quantile(10, 1) >= 0


def test_dissensus_pushes_away_from_the_mean() -> None:
    """He, Karimireddy, Jaggi 2022, section 6."""
    models, x = np.stack([vector(0, 0), vector(2, 2)]), vector(3, 1)
    forged = dissensus(view(models, x, peers=x), 2.0)
    assert forged == pytest.approx([3 + 2 * 2, 1])
    assert dissensus(view(models, x), 2.0) is None


def test_a_mimic_sends_the_model_of_one_honest_node() -> None:
    models = RNG.normal(size=(5, 3)).astype(np.float32)
    assert mimic(view(models, models[0]), 1.0) == pytest.approx(models[1])


def test_a_boosted_model_is_so_many_times_as_far_from_the_mean() -> None:
    own, models = vector(2, 0), np.stack([vector(1, 0), vector(-1, 0)])
    assert boosted(view(models, own), 3.0) == pytest.approx([6, 0])
    assert boosted(view(models, own), 1.0) is None


@pytest.mark.parametrize("codec", CODECS)
def test_non_finite_and_truncated_payloads_are_rejected(codec: str) -> None:
    true = encode(codec, RNG.normal(size=300).astype(np.float32), RNG)

    def sent(payload: Encoded) -> Packet:
        body = Exchange(1, 5, 5, 5, 0.0, 0.0, 0.5, payload)
        return Packet("run", "0" * 16, "a" * 8, "10.0.0.1:1", 1, body)

    def copy() -> Encoded:
        return Encoded(codec, true.size, true.data.copy())

    wire.decode(wire.encode(sent(true)))
    for _ in range(10):
        with pytest.raises(WireError, match="not finite"):
            wire.decode(wire.encode(sent(not_a_number(copy(), RNG))))
        short = wrong_shape(copy(), RNG)
        if short.size == true.size:
            with pytest.raises(WireError, match="payload has"):
                wire.decode(wire.encode(sent(short)))
        else:
            assert wire.decode(wire.encode(sent(short))).body.payload.size == 150  # type: ignore[union-attr]


def test_a_vector_is_shortened_to_a_length_and_never_lengthened() -> None:
    assert clip_norm(vector(3, 4), 1.0) == pytest.approx([0.6, 0.8])
    assert clip_norm(vector(3, 4), 10.0) == pytest.approx([3, 4])
    assert clip_norm(vector(3, 4), np.inf) == pytest.approx([3, 4])


# --- determinism and isolation -------------------------------------------------------------------


@dataclass
class Ran:
    """A run, and what its nodes were at the end, by place."""

    trace: Trace
    ids: list[str]
    nodes: dict[int, Any] = field(default_factory=dict)

    @property
    def honest(self) -> list[Any]:
        return [node for place, node in self.nodes.items() if place not in (2, 7)]

    @property
    def attackers(self) -> list[str]:
        return [self.ids[place] for place in (2, 7)]


@cache
def _ran(text: str) -> Ran:
    spec = Scenario.model_validate_json(text)
    run, nodes = Simulation(spec, Learners(spec), EventLog(), None), {}

    async def script() -> None:
        await run.script()
        nodes.update({host.place: host.node for host in run.world.hosts if host.node})

    run.world.play(script)
    return Ran(run.trace(0.0), [host.disk.node for host in run.world.hosts], nodes)


def ran(attack: str, **values: Any) -> Ran:
    """Equal scenarios run once for all tests."""
    return _ran(json.dumps(dump(scenario(attack, **values)), sort_keys=True))


KINDS = ["mimic", "replay", "equivocation", "wrong-shape", "slow-drip", "flooding", "sybils"]
"""One attack of each kind: a model, bytes, signatures, time, traffic."""


@pytest.mark.ci_cases("mimic", "replay", "equivocation", "wrong-shape", "slow-drip")
@pytest.mark.slow
@pytest.mark.parametrize("attack", KINDS)
def test_a_seed_decides_what_byzantine_nodes_do(attack: str) -> None:
    spec = scenario(attack, seconds=1.0)
    one, again = simulate(spec), simulate(spec)
    assert one.event_hash == again.event_hash
    assert not one.deaths


@pytest.mark.ci_cases("flooding", "slow-drip")
@pytest.mark.slow
@pytest.mark.parametrize("attack", ["sign-flip", "non-finite", "flooding", "slow-drip"])
def test_an_attack_that_has_not_begun_changes_nothing(attack: str) -> None:
    late = scenario(attack, adversary={"begins_s": 100.0}, seconds=1.5)
    assert simulate(late).event_hash == ran("none", seconds=1.5).trace.event_hash


@pytest.mark.extended
def test_an_attack_that_is_over_is_recovered_from() -> None:
    during = error("sign-flip")
    assert error("sign-flip", adversary={"ends_s": 2.0}, seconds=14.0) < during / 3


@pytest.mark.extended
@pytest.mark.parametrize("codec", [extended_case("float32"), "int8"])
def test_the_node_behind_an_attacker_stays_sane(codec: str) -> None:
    """Replies are corrected for the forgery, so its model stays near the honest ones."""
    alone = {"strength": 3.0, "who": ["n3"]}  # a second attacker's forgeries would hit it too
    found = ran("gaussian", adversary=alone, node={"gossip": {"codec": codec}})
    honest = np.stack([node.state.x for node in found.honest])
    usual = np.linalg.norm(honest - honest.mean(0), axis=1)
    assert np.linalg.norm(found.nodes[2].state.x - honest.mean(0)) < usual.max()


@pytest.mark.slow
def test_figures_are_about_honest_nodes_only() -> None:
    trace = ran("sign-flip").trace
    assert trace.byzantine == (2, 7)
    for values in (trace.accuracy, trace.cycles, trace.age, trace.sent, trace.messages):
        assert np.isnan(values[:, [2, 7]]).all()
    assert np.isnan(trace.stalls[[2, 7]]).all()
    assert np.isfinite(trace.cycles[-1]).sum() == 8
    assert len(trace.suspended) == len(trace.times)
    assert [mark.kind for mark in trace.marks] == ["attack"]
    assert figures(trace)["backdoor_success"] is None


@pytest.mark.extended
def test_byzantine_nodes_stay_up_while_others_come_and_go() -> None:
    churn = {"mode": "on-off", "offline": 0.5, "session_s": 1.0, "events": [{"at": 4, "kill": 0.9}]}
    trace = ran("sign-flip", churn=churn).trace
    assert (trace.presence[:, [2, 7]] == 1).all()
    assert (trace.presence != 1).any()


# --- effects -------------------------------------------------------------------------------------


def error(attack: str, **values: Any) -> float:
    """How far the honest mean ends from the optimum."""
    found = figures(ran(attack, **values).trace)["optimum_distance"]
    assert found is not None
    return found


@pytest.mark.ci_cases("sign-flip", "old-age")
@pytest.mark.slow
@pytest.mark.parametrize("attack", ["sign-flip", extended_case("gaussian"), "replay", "old-age"])
def test_attacks_succeed_under_the_crash_fault_model(attack: str) -> None:
    adversary = {"strength": 20.0} if attack == "gaussian" else {}
    assert error(attack, adversary=adversary) > SILENT + 0.5


@pytest.mark.extended
def test_a_forged_age_triggers_catch_up_only_under_the_crash_fault_model() -> None:
    assert all(node.state.age > AGE_MAX // 2 for node in ran("old-age").honest)
    robust = ran("old-age", node=ROBUST, adversary={"begins_s": 2.0})
    assert all(node.state.age < 10_000 for node in robust.honest)


@pytest.mark.slow
def test_non_finite_values_never_reach_a_model() -> None:
    found = ran("non-finite")
    assert not found.trace.deaths
    assert all(np.isfinite(node.state.x).all() for node in found.nodes.values())
    assert error("non-finite") < SILENT


@pytest.mark.extended
def test_wrong_shapes_suspend_the_sender() -> None:
    assert figures(ran("wrong-shape", seconds=4.0).trace)["suspended"] == 1.0


@pytest.mark.extended
def test_all_nodes_ban_an_equivocator_and_no_honest_node() -> None:
    assert figures(ran("equivocation", node=ROBUST, seconds=4.0).trace)["suspended"] == 1.0
    honest = ran("equivocation", adversary={"begins_s": 100.0}, seconds=4.0).trace
    assert figures(honest)["suspended"] == 0.0
    assert honest.outcomes["flow"] > 100


@pytest.mark.slow
def test_a_flood_is_refused_for_its_rate() -> None:
    found = ran("flooding", seconds=4.0, node=ROBUST)
    refused = sum(
        node.recorder.counters.by_peer.get(attacker, {}).get("rate", 0)
        for node in found.honest
        for attacker in found.attackers
    )
    assert refused > 100
    assert max(found.trace.stalls[np.isfinite(found.trace.stalls)]) < 1.0


@pytest.mark.slow
def test_sybils_become_members_only_in_an_open_swarm() -> None:
    keyed, without = ran("sybils"), ran("sybils", adversary={"keyed": False}, seconds=2.0)
    for found, more in ((keyed, False), (without, True)):
        assert (len(found.nodes[0].members.verified()) > 10) is more
    assert error("sybils") < 2 * error("none") + 0.5


@pytest.mark.slow
def test_replayed_packets_are_refused_in_a_keyed_swarm() -> None:
    faults = [node.recorder.counters.by_peer for node in ran("replay").honest]
    assert any(
        "certificate" in reason for one in faults for seen in one.values() for reason in seen
    )


@pytest.mark.extended
def test_a_slow_drip_is_late_and_still_in_time() -> None:
    found = ran("slow-drip")
    times = found.nodes[0].state.times
    assert max(times.of(attacker).whole.mean_s for attacker in found.attackers) > 0.1
    assert found.trace.outcomes["flow"] > 20


@pytest.mark.slow
def test_an_attacker_replies_even_if_its_node_would_refuse() -> None:
    """Its node would refuse everybody for their distance; flows come all the same."""
    node = {**ROBUST, "robust": {"max_distance": 1e-6}}
    found = ran("sign-flip", node=node, seconds=3.0, adversary={"adaptive": "reach"})
    assert sum(node.recorder.counters.initiator["flow"] for node in found.honest) > 0


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["median", "clipped-gossip"])
def test_aggregation_rules_receive_forged_model_replies(rule: str) -> None:
    trace = ran("sign-flip", node={**ROBUST, "robust": {"rule": rule}}, seconds=3.0).trace
    assert trace.outcomes["swap"] > 100
    assert np.isfinite(trace.optimum).all()


@pytest.mark.slow
@pytest.mark.parametrize("attack", ["sign-flip", "curious"])
def test_attackers_get_whole_models_where_honest_nodes_would_choose_low_rank(attack):
    scenario = Scenario.model_validate(
        {
            "nodes": 3,
            "task": {"name": LOW_RANK_TASK},
            "duration": {"seconds": 4},
            "network": {"up_bytes_per_s": 1e5},
            "adversary": {"attack": attack, "who": 1},
        }
    )
    run = Simulation(scenario, Learners(scenario), EventLog(), lambda _: None)
    states = []

    async def script():
        await run.script()
        states.extend(host.node.state for host in run.world.hosts)

    run.world.play(script)
    assert [(state.mixes > 0, state.directions) for state in states] == [(True, None)] * 3
