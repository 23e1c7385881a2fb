"""Whole nodes choose low rank on a thin line, unless a setting or a peer rules it out."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import product

import numpy as np
import pytest

from p2pfl.core.codecs import LOW_RANK, NEAR
from p2pfl.core.events import Cycle, Exchanged
from p2pfl.learning.no_data import NoData, opaque_layout
from p2pfl.node.gossip_bridge import GossipBridge
from p2pfl.node.status import describe
from tests.gossip.exchange.drifting import Drifting, Noting
from tests.node.sites import HOST, row
from tests.node.swarm import virtual
from tests.sim import last_release

THIN = {"shared_bytes_per_s": 1.25e5}
LAYOUT = Drifting(0).layout


def start(swarm, name, learner=None, *, train=None, **options):
    """A node whose cycle is free, and whose weights are the sum of its updates and flows."""
    train = {"cycle_min_s": "auto", "momentum": 0.0} | (train or {})
    learner = learner or Drifting(len(swarm.nodes))
    return swarm.start(name, learner, around=Noting, train=train, **options)


def two(swarm, **options):
    return start(swarm, "a1", **options), start(swarm, "b2", **options)


def share_of_low_rank(codecs):
    assert len(codecs) >= 3
    return codecs.count(LOW_RANK) / len(codecs)


def periods_s(swarm, name="a1"):
    return np.diff([cycle.at for cycle in swarm.memories[name].of(Cycle)])


def apart(anna, boris):
    return np.linalg.norm(anna.state.x - boris.state.x)


@virtual(shared_bytes_per_s=7.5e4)  # on `THIN`, the processor is as much of a limit
async def test_a_thin_line_gets_low_rank_in_short_cycles_and_the_status_says_why(swarm):
    anna, boris = two(swarm)
    await asyncio.sleep(3)
    assert share_of_low_rank(anna.transport.codecs()) > 0.9
    assert np.median(periods_s(swarm)) < 0.1
    what, why = row(anna, boris)["link"].split(": ")
    assert what.startswith("low-rank 12, every 0.0")
    assert why.startswith("the link moves")


@virtual
async def test_a_fast_line_gets_no_whole_model_once_it_is_measured(swarm):
    anna, _ = two(swarm)
    await asyncio.sleep(2)
    anna.transport.sent.clear()
    await asyncio.sleep(2)
    assert set(anna.transport.codecs()) <= {LOW_RANK, NEAR}
    assert len(anna.transport.codecs()) > 20


@virtual(shared_bytes_per_s=5e3)
async def test_low_rank_goes_on_where_one_exchange_takes_many_cycles(swarm):
    anna, boris = two(swarm)
    await asyncio.sleep(25)
    codecs = anna.transport.codecs()
    assert anna.progress.cycles > 10 * len(codecs)
    assert share_of_low_rank(codecs[-5:]) == 1
    assert float(row(anna, boris)["link"].split()[3]) > 1, "the status has the exchanges' period"


@pytest.mark.extended
@virtual(**THIN, loss_probability=0.1, duplicate_probability=0.1, reorder_probability=0.1)
async def test_the_sum_is_that_of_all_updates_through_losses_and_duplicates(swarm):
    nodes = [start(swarm, name, gossip={"catch_up_ratio": 0.0}) for name in ("a1", "b2", "c3")]
    await asyncio.sleep(10)
    for node in nodes:
        node.state.can_initiate = lambda: False
    swarm.network.conditions.loss_probability = 0.0
    await asyncio.sleep(10)
    assert sum(node.transport.codecs().count(LOW_RANK) for node in nodes) > 30
    assert sum(node.recorder.counters.initiator["timeout"] for node in nodes) > 3
    trained = sum(0.1 + 1e-4 * node.state.own_steps * node.learner.way for node in nodes)
    assert np.abs(swarm.vectors().sum(axis=0) - trained).max() < 1e-4


# --- who gets none -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options",
    [
        {"gossip": {"codec": "int8"}},
        {"gossip": {"codec": "near"}},
        {"gossip": {"part": 0.5}},
        {"fault_model": "byzantine"},
        {"throttle": {"data_plan": "20GB/day"}},
    ],
    ids=str,
)
@virtual(**THIN)
async def test_settings_that_rule_out_low_rank_keep_the_usual_exchanges_and_cycle(swarm, options):
    anna, _ = two(swarm, **options)
    await asyncio.sleep(5)
    assert share_of_low_rank(anna.transport.codecs()) == 0
    assert periods_s(swarm).min() > 0.099


@virtual(**THIN)
async def test_a_neighbour_that_does_not_announce_low_rank_rules_it_out(swarm):
    anna, boris = two(swarm)
    chloe = start(swarm, "c3", fault_model="byzantine")
    await asyncio.sleep(6)
    assert anna.transport.codecs(boris.id)
    assert anna.transport.codecs(chloe.id)
    assert share_of_low_rank(anna.transport.codecs() + boris.transport.codecs()) == 0


@pytest.mark.extended
@virtual(**THIN)
async def test_nodes_of_the_last_release_mix_with_ours_and_the_sum_is_kept(swarm, monkeypatch):
    if not last_release.is_available():
        pytest.skip(f"needs git, and the commit {last_release.COMMIT} in the history")
    options = {"gossip": {"catch_up_ratio": 0.0}}
    ours = two(swarm, **options)
    monkeypatch.setattr("tests.node.swarm.Node", partial(last_release.node_of, last_release.LAST))
    older = [start(swarm, name, **options) for name in ("c3", "d4")]
    nodes = [*ours, *older]
    await asyncio.sleep(10)
    for node in nodes:
        node.state.can_initiate = lambda: False
    await asyncio.sleep(3)
    for new, old in product(ours, older):
        assert new.transport.codecs(old.id) and old.transport.codecs(new.id)
    now = asyncio.get_running_loop().time()
    for node in nodes:
        counters = node.recorder.counters
        assert set(counters.initiator) - {"busy"} == {"flow"}
        assert not counters.by_peer, "no fault of a peer"
        assert not any(node.trust.reputation.points(peer.id, now) for peer in nodes)
    trained = sum(0.1 + 1e-4 * node.state.own_steps * node.learner.way for node in nodes)
    assert np.abs(swarm.vectors().sum(axis=0) - trained).max() < 1e-4


# --- settings that it keeps to -------------------------------------------------------------------


@pytest.mark.parametrize(
    "options",
    [{"train": {"cycle_min_s": 0.1}}, {"train": {"cycle_target_s": 0.1}}, {"stop": {"cycles": 99}}],
    ids=str,
)
@virtual(**THIN)
async def test_a_cycle_that_the_user_has_set_or_counts_is_not_shortened(swarm, options):
    anna, _ = two(swarm, **options)
    await asyncio.sleep(3)
    assert share_of_low_rank(anna.transport.codecs()) > 0.8
    assert periods_s(swarm).min() > 0.099


@pytest.mark.parametrize("steps_max", [3, "auto"])
@virtual(**THIN)
async def test_short_cycles_keep_to_steps_max_and_take_no_more_steps_a_second(swarm, steps_max):
    anna, _ = two(swarm, train={"steps_max": steps_max})
    await asyncio.sleep(3)
    most = max(cycle.steps for cycle in swarm.memories["a1"].of(Cycle))
    assert most == 3 if steps_max == 3 else anna.state.own_steps < 1.1 * 20 * 30


@virtual(**THIN)
async def test_a_cycle_has_room_for_the_exchanges_that_the_user_asks_for(swarm):
    options = {"gossip": {"exchanges_per_cycle": 2}}
    anna, *_ = [start(swarm, name, **options) for name in ("a1", "b2", "c3")]
    swarm.network.conditions.shared_bytes_per_s = 3e5
    await asyncio.sleep(2)
    cycles, sent = anna.progress.cycles, len(anna.transport.sent)
    await asyncio.sleep(2)
    assert len(anna.transport.sent) - sent > 1.7 * (anna.progress.cycles - cycles)


@virtual
async def test_a_rate_limit_is_kept_and_named(swarm):
    anna, boris = start(swarm, "a1", throttle={"rate_bytes_per_s": 70_000}), start(swarm, "b2")
    await asyncio.sleep(5)
    assert share_of_low_rank(anna.transport.codecs()) > 0.8
    assert anna.transport.traffic.bytes_in + anna.transport.traffic.bytes_out < 5 * 70_000
    assert row(anna, boris)["link"].endswith("limited to 70 kB/s")


@virtual(**THIN)
async def test_a_peer_that_admits_few_requests_is_left_in_peace_and_suspends_nobody(swarm):
    anna, boris = start(swarm, "a1"), start(swarm, "b2", limits={"requests_per_peer_per_s": 10})
    await asyncio.sleep(12)
    assert 0 < boris.recorder.counters.by_peer[anna.id]["rate"] < 12
    assert anna.recorder.counters.initiator["flow"] > 30


# --- when the updates end ------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["no steps", "updates of zero"])
@virtual(**THIN)
async def test_nodes_that_learn_nothing_more_come_to_agree_in_all_directions(swarm, how):
    anna, boris = two(swarm)
    await asyncio.sleep(2)
    before = apart(anna, boris)
    for node in (anna, boris):
        node.learner.speed, node.learner.awaits_batch = 0.0, how == "no steps"
    await asyncio.sleep(6)
    assert apart(anna, boris) < 0.01 * before


@virtual(**THIN)
async def test_a_run_by_epochs_does_not_mix_with_its_guests_in_the_directions_of_before(swarm):
    anna, _ = two(swarm)
    await asyncio.sleep(2)
    anna.learner.awaits_batch = True
    await asyncio.sleep(0.5)
    bridge = GossipBridge(anna, anna._spawn)
    weights, _ = bridge.take_weights(), anna.transport.sent.clear()
    for _ in range(10):
        bridge.count_steps(60, 0.1)
        bridge.mix(weights)
        await asyncio.sleep(0.3)
    assert share_of_low_rank(anna.transport.codecs()) == 0
    assert anna.state.directions is None


@virtual(**THIN)
async def test_a_relay_that_knows_only_the_size_of_the_model_answers_low_rank(swarm):
    relay = swarm.start(HOST, NoData(opaque_layout(LAYOUT.digest, LAYOUT.size)))
    anna = start(swarm, "a1")
    await asyncio.sleep(4)
    assert share_of_low_rank(anna.transport.codecs()[-10:]) > 0.8
    answers = [one for one in swarm.memories[HOST].of(Exchanged) if one.role == "responder"]
    assert sum(one.outcome == "flow" and one.distance > 0 for one in answers) > 20
    assert describe(relay)["refusals"] == {}


@virtual(**THIN)
async def test_a_node_behind_a_nat_sends_no_low_rank_once_it_knows_that(swarm):
    start(swarm, HOST)
    anna = start(swarm, "a1")
    anna.transport.inner.site = "home"
    await asyncio.sleep(8)
    assert anna.peers.reachability.hosts
    assert share_of_low_rank(anna.transport.codecs()[-5:]) == 0
