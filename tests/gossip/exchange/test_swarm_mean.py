"""The estimate of the swarm's mean, and mixing rules, in whole nodes."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.events import Exchanged
from p2pfl.core.exchange import weighting
from p2pfl.core.wire.messages import Flow
from p2pfl.errors import ConfigError
from p2pfl.learning.no_data import NoData
from p2pfl.node import check_config
from p2pfl.ports import Checkpoint, Response
from p2pfl.testing import Swarm
from tests.core.world import gossip_state
from tests.node.swarm import NAMES, Quadratic, targets, virtual

PLAIN = {"momentum": 0.0, "cycle_min_s": 0.25}


def start_leaning(swarm, points, **options):
    named = zip(NAMES, points, strict=False)
    return [swarm.start(name, Quadratic(x, 0.05), train=PLAIN, **options) for name, x in named]


@pytest.mark.extended
@pytest.mark.parametrize("gossip", [{}, {"codec": "near"}, {"codec": "int8", "part": 0.5}])
@virtual
async def test_it_lies_nearer_to_the_mean_of_all_than_the_own_model(swarm, gossip):
    points = targets(4, 1024)
    nodes = start_leaning(swarm, points, gossip={"exchanges_per_cycle": 1} | gossip)
    await asyncio.sleep(12)
    estimates = np.stack([node.state.swarm_model() for node in nodes])
    mean = points.mean(axis=0)
    assert np.linalg.norm(estimates - mean) < 0.6 * np.linalg.norm(swarm.vectors() - mean)


@virtual
async def test_it_is_the_own_model_before_any_flow_and_stands_still_after_the_last(swarm):
    state = start_leaning(swarm, targets(2))[0].state
    assert state.swarm_model() is state.weights.read()
    await asyncio.sleep(3)
    await swarm.stop("b2")
    together, own = state.swarm_model().copy(), state.x.copy()
    await asyncio.sleep(10)
    assert (state.swarm_model() == together).all() and (state.x != own).all()
    state.take_over(own, 10**4)
    assert state.swarm_model() is state.weights.read()
    assert state.x is own


@virtual
async def test_a_peer_stands_for_all_the_others_and_one_without_data_for_the_whole_swarm(swarm):
    node, peer = start_leaning(swarm, targets(2))
    host = swarm.start("c3", NoData(node.layout))
    await asyncio.sleep(2)
    assert node.state.surroundings.share_of_others(peer.id, 4) == 0.75
    assert node.state.surroundings.share_of_others(host.id, 4) == 1
    assert host.state.surroundings.share_of_others(node.id, 4) == 1


@virtual
async def test_a_restart_continues_it_with_its_age_and_horizon(swarm):
    x, mean = targets(2)
    saved = Checkpoint(x, None, None, 5000, 2500, 120, mean=mean)
    state = swarm.start("a1", Quadratic(x), saved=saved).state
    assert (state.swarm_model() == mean).all()
    assert (state.mean.age, state.mean.models_seen) == (5000, 120)
    state.weights.age = 20 * 5000 + 1
    assert state.swarm_model() is state.weights.read()


@pytest.mark.parametrize("codec", ["near", "int8"])
@virtual
async def test_values_that_flows_seldom_cover_do_not_stay_untrained(swarm, codec):
    points = np.ones((2, 1 << 15), np.float32)
    state = start_leaning(swarm, points, gossip={"codec": codec, "part": 0.01})[0].state
    await asyncio.sleep(3)
    assert state.swarm_model() is not state.weights.read()
    assert np.abs(state.swarm_model() - 1).mean() < 0.02


@virtual
async def test_in_robust_mode_a_lie_about_the_weight_does_not_move_it(swarm):
    models = 1 + targets(2, 100) / 100
    node, liar = swarm.start_all_averaging(models, fault_model="byzantine")
    liar.trainer.after_cycle = lambda callers: None
    handle = liar.responder.handle

    def understate(packet):
        reply = handle(packet)
        if not isinstance(reply.packet.body, Flow):
            return reply
        body = replace(reply.packet.body, weight=reply.packet.body.weight / 1.1)
        return Response(replace(reply.packet, body=body), reply.mixing)

    liar.responder.handle = understate
    while not node.state.mixes:  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    assert node.state.mean.weights == pytest.approx(node.state.x, abs=1e-6)
    assert node.state.x != pytest.approx(models[0], abs=1e-3)


@pytest.mark.extended
def test_on_slow_lines_with_sleepers_users_get_far_more_than_the_own_models():
    def scores(seed):
        nodes = Swarm(
            "digits-numpy",
            8,
            seed=seed,
            partition="dirichlet:0.1",
            compute={"distribution": "factors", "factors": [1, 2, 5, 10]},
            network={"latency_s": 0.01, "up_bytes_per_s": 20e3, "down_bytes_per_s": 20e3},
            churn={"mode": "on-off", "offline": 0.3, "session_s": 5, "state": "kept"},
        )
        nodes.run(12)
        return nodes.accuracy, nodes.trace.latest_accuracy

    # a few more bytes in a message move one seed's scores by several points
    served, own = np.mean([scores(seed) for seed in range(5)], axis=0)
    assert served > max(0.8, own + 0.03)


@pytest.fixture
def meetings():
    seen = []
    weighting.rule("a fifth")(lambda meeting: seen.append(meeting) or 0.2)
    yield seen
    del weighting.RULES["a fifth"]


@virtual
async def test_an_own_rule_sets_the_weight_and_knows_both_degrees(swarm, meetings):
    swarm.start_all_averaging(targets(4), topology="star", gossip={"mixing_rule": "a fifth"})
    await asyncio.sleep(5)
    assert {(one.own_degree, one.peer_degree) for one in meetings[-20:]} == {(1, 3), (3, 1)}
    assert max(one.weight for one in swarm.memories["a1"].of(Exchanged)) == pytest.approx(0.2)


@pytest.mark.parametrize("weight", [-0.1, 1.5, float("nan"), None])
def test_a_rule_must_return_a_share(monkeypatch, weight):
    monkeypatch.setitem(weighting.RULES, "mine", lambda meeting: weight)
    state = gossip_state(np.ones(4, np.float32), mixing_rule="mine")
    with pytest.raises(ConfigError, match="expected a number from 0 to 1"):
        state._mixing_rule(None)


def test_a_rule_is_refused_where_it_would_do_nothing(meetings):
    robust = {"fault_model": "byzantine", "robust": {"rule": "median"}}
    with pytest.raises(ConfigError, match="mixing_rule does nothing"):
        check_config(NodeConfig(gossip={"mixing_rule": "a fifth"}, **robust))
