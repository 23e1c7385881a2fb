"""Whole nodes that save bytes: the choice of codec, downloads, data plans, rest."""

import asyncio
import re
from datetime import UTC, datetime

import numpy as np
import pytest

from p2pfl.cli.inspect import format_status
from p2pfl.core.events import Exchanged
from p2pfl.core.links.data_plan import DataPlan
from p2pfl.core.links.links import PeerTimes, choose
from p2pfl.core.wire.messages import Model, Pull, Reason
from p2pfl.node.status import describe
from p2pfl.testing import Swarm
from tests.core.world import normal
from tests.node.swarm import FAST, NAMES, Quadratic, override_reply, virtual


def limit(node, rate):
    node.transport.up_bytes_per_s = node.transport.down_bytes_per_s = rate


@pytest.mark.parametrize(
    ("budget", "rate", "codec", "share"),
    [
        (8e6, 1e6, "float32", 1),
        (3e6, 1e6, "int8", 1),
        (1e6, 1e6, "near", 1),
        (1e5, 1e6, "near", 0.14),
        (4e6, 1e9, "float32", 0.5),
    ],
)
def test_the_most_precise_codec_that_fits_is_chosen(budget, rate, codec, share):
    assert choose(10**6, budget, rate) == (codec, pytest.approx(share, abs=0.01))


@pytest.mark.extended
@virtual(latency_s=0.002)
async def test_a_link_that_slows_tenfold_gets_a_tenth_within_ten_exchanges_and_recovers(swarm):
    node = swarm.start_averaging("a1", normal(800_000), train={"cycle_min_s": 0.2})
    other = swarm.start_averaging("b2", normal(800_000, 1), train={"cycle_min_s": 1000})

    async def share_after_ten(rate):
        limit(other, rate)
        goal = node.recorder.counters.initiator.total() + 10
        while node.recorder.counters.initiator.total() < goal:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return node.state.times.of(other.id).choice.share

    await share_after_ten(1e6)
    fast, slow = await share_after_ten(1e6), await share_after_ten(1e5)
    assert slow == pytest.approx(fast / 10, rel=0.3)
    assert swarm.memories["a1"].of(Exchanged)[-1].seconds < 0.2
    assert describe(node)["members"][0]["link"].startswith("near, ")
    await share_after_ten(1e9)
    assert node.state.times.of(other.id).choice[:2] == ("float32", 1)


@pytest.mark.extended
@virtual(latency_s=0.002, loss_probability=0.01)
async def test_lines_of_1_10_and_100_mbit_get_their_sizes_within_five_seconds(swarm):
    models = [normal(76_810, seed) for seed in range(3)]
    nodes = swarm.start_all_averaging(models, train=FAST)
    for node, megabits in zip(nodes, (100, 10, 1), strict=True):
        limit(node, megabits * 125e3)
    await asyncio.sleep(5)
    fast, _, slow = (
        [one.bytes_in for one in memory.of(Exchanged) if one.outcome == "flow"]
        for memory in swarm.memories.values()
    )
    assert np.median(slow) < models[0].nbytes / 10 < max(fast)


@pytest.mark.extended
@pytest.mark.parametrize("slow_from_s", [pytest.param(0, marks=pytest.mark.extended), 1])
@virtual(latency_s=0.002)
async def test_many_fast_peers_do_not_congest_one_slow_line(swarm, slow_from_s):
    options = {"train": {"cycle_min_s": 0.1}}
    node, *_ = [swarm.start_averaging(f"a{at}", normal(30_000), **options) for at in range(8)]
    await asyncio.sleep(slow_from_s)
    limit(node, 125e3)
    await asyncio.sleep(20)
    node.state.x[:] += normal(30_000, 1) / 10
    await asyncio.sleep(10)
    assert swarm.vectors().std(0).mean() < 0.002
    limit(node, None)
    await asyncio.sleep(3)
    assert node.state.times.bandwidth == np.inf


@pytest.mark.extended
@virtual(latency_s=0.002)
async def test_a_slow_node_that_starts_no_exchanges_is_picked_again(swarm):
    node, peer = swarm.start_all_averaging([normal(30_000)] * 2)
    limit(node, 125e3)
    await asyncio.sleep(8)
    assert peer.state.times.of(node.id).claimed_bandwidth < 3e5
    node.trainer.learner.broken = True
    await asyncio.sleep(13)
    assert peer.state.times.of(node.id).claimed_bandwidth == np.inf


@pytest.mark.extended
@virtual(latency_s=0.002)
async def test_a_slow_line_is_never_idle_and_no_model_goes_to_a_sleeper(swarm):
    node = swarm.start_averaging("a1", normal(20_000), train=FAST)
    limit(node, 100e3)
    for name in NAMES[1:5]:
        sleeper = swarm.start_averaging(name, normal(20_000), train={"cycle_min_s": 1000})
    await asyncio.sleep(3)
    while sleeper.id in node.state.open_exchanges.busy_peers():  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    sleeper.transport.is_asleep = True
    await asyncio.sleep(1)
    swarm.memories["a1"].events.clear()
    since = node.clock()
    await asyncio.sleep(4)
    exchanges = swarm.memories["a1"].of(Exchanged)
    # one that began just as the peer fell asleep takes about a second to time out
    assert sleeper.id not in {one.peer for one in exchanges if one.at - one.seconds >= since}
    assert sum(min(one.seconds, one.at - since) for one in exchanges) == pytest.approx(4, rel=0.1)


@virtual(latency_s=0.002)
async def test_one_lost_model_does_not_make_a_link_slow(swarm):
    node = swarm.start_averaging("a1", normal(100_000), train={"cycle_min_s": 1000})
    peer = swarm.start_averaging("b2", normal(100_000), train={"cycle_min_s": 1000})
    await asyncio.sleep(2)
    for is_lost in (False, False, False, True):
        peer.transport.is_asleep = is_lost
        await node.initiator.exchange(peer.id)
    assert node.state.times.rate(peer.id) > 4e7


@virtual(latency_s=0.002)
async def test_a_small_first_exchange_does_not_make_a_fast_link_slow(swarm):
    node, peer = swarm.start_all_averaging([normal(100_000)] * 2)
    await asyncio.sleep(2)
    assert swarm.memories["a1"].of(Exchanged)[0].bytes_in < 1 << 14
    assert node.state.times.of(peer.id).choice[:2] == ("float32", 1)
    assert not node.state.link_policy.takes_turns


@pytest.mark.extended
@virtual
async def test_a_rate_limit_on_a_fast_link_is_spent_on_the_smallest_codec(swarm):
    node = swarm.start_averaging("a1", normal(400_000), throttle={"rate_bytes_per_s": 1e6})
    swarm.start_averaging("b2", normal(400_000, 1), train={"cycle_min_s": 1000})
    await asyncio.sleep(10)
    assert re.fullmatch(r"near, .* %: limited to 1 MB/s", describe(node)["members"][0]["link"])


@pytest.mark.slow
@virtual(latency_s=0.002)
async def test_peers_fit_their_requests_to_a_rate_limit_and_do_not_starve_the_node(swarm):
    swarm.start_averaging("a1", normal(100_000), throttle={"rate_bytes_per_s": 2e5})
    peer, *_ = [swarm.start_averaging(name, normal(100_000, 1)) for name in NAMES[1:4]]
    await asyncio.sleep(15)
    assert swarm.vectors().std(0).mean() < 0.02
    assert describe(peer)["members"][0]["link"].endswith("limited to 200 kB/s")


@pytest.mark.slow
@virtual(latency_s=0.15, latency_sigma=0.5, loss_probability=0.1, duplicate_probability=0.1)
async def test_signing_nodes_of_different_codecs_agree_on_the_mean_under_delay_and_loss(swarm):
    ways = [{"codec": "near"}, {"codec": "near", "part": 0.25}, {"codec": "int8", "part": 0.5}, {}]
    for seed, (name, gossip) in enumerate(zip(NAMES, ways, strict=False)):
        swarm.start_averaging(name, normal(2000, seed), gossip=gossip, train=FAST, signer=True)
    mean = swarm.vectors().mean(0)
    await asyncio.sleep(40)
    assert np.abs(swarm.vectors() - mean).max() < 0.1
    assert not any(node.trust.reputation.has_faults for node in swarm.nodes.values())


@pytest.mark.extended
@virtual(latency_s=0.02, latency_sigma=0.5)
async def test_small_parts_converge_while_exchanges_overlap(swarm):
    gossip = {"codec": "near", "part": 0.5, "staleness_exponent": 0}
    for seed, (name, cycle_s) in enumerate(zip(NAMES, (0.1, 5, 0.1, 5, 0.1), strict=False)):
        swarm.start_averaging(
            name, normal(1024, seed), gossip=gossip, train={"cycle_min_s": cycle_s}
        )
    mean = swarm.vectors().mean(0)
    await asyncio.sleep(10)
    assert max(event.weight for event in swarm.memories["a1"].of(Exchanged)) == 0.5
    assert np.abs(swarm.vectors() - mean).max() < 0.01


@virtual
async def test_a_robust_node_gets_whole_models_from_one_that_prefers_near(swarm):
    node = swarm.start_averaging("a1", normal(2000), gossip={"codec": "near", "part": 0.25})
    swarm.start_averaging("b2", 1.01 * normal(2000), fault_model="byzantine")
    await asyncio.sleep(5)
    outcomes = node.recorder.counters.initiator
    assert outcomes["refused: partial"] == 1 < outcomes["flow"]


@pytest.mark.extended
def test_private_nodes_learn_as_much_through_near_as_through_float32():
    def accuracies(codec):
        gossip = {"codec": codec, "exchanges_per_cycle": 2}  # so both meet the same partners
        node = {"privacy": {"epsilon": 8, "steps": 100, "hours": 0}, "gossip": gossip}
        keys = {"partition": "dirichlet:0.5", "node": node, "duration": {"seconds": 12}}
        keys["compute"] = {"overhead": 0}  # the codecs' costs differ, and would shift the cycles
        return [Swarm("digits-linear", 3, seed, **keys).trace.final_accuracy for seed in range(3)]

    near = accuracies("near")
    # seeds lie ten points apart in any codec, so each is compared with itself
    assert near == pytest.approx(accuracies("float32"), abs=0.015)
    assert np.mean(near) > 0.8
    assert min(near) > 0.75


@pytest.mark.extended
@virtual
async def test_a_download_goes_on_from_another_neighbour_and_repeats_one_part_at_most(swarm):
    model, still = (
        normal(2_000_000),
        {"train": {"cycle_min_s": 1000}, "gossip": {"codec": "float32"}},
    )
    sources = [swarm.start_averaging(name, model, **still) for name in NAMES[:2]]
    await asyncio.sleep(1)
    limit(new := swarm.start("c3", Quadratic(model, 0.0), **still), 4e5)
    await asyncio.sleep(10)
    assert describe(new)["state"] == "downloading"
    assert 0.3 < describe(new)["downloaded"] < 0.6
    max(sources, key=lambda node: node.transport.traffic.bytes_out).transport.is_unplugged = True
    await asyncio.sleep(30)
    np.testing.assert_array_equal(new.state.x, model)
    assert new.transport.traffic.bytes_in < 1.1 * model.nbytes


@virtual
async def test_a_small_model_is_pulled_again_after_a_failure(swarm):
    model = normal(100)
    source = swarm.start_averaging("a1", model, train={"cycle_min_s": 1000})
    handle = source.responder.handle
    override_reply(source, Pull, Model(0, None))
    await asyncio.sleep(1)
    new = swarm.start("b2", Quadratic(0 * model, 0.0), step_s=1000)
    await asyncio.sleep(0.3)
    assert not new.state.x.any()
    source.responder.handle = handle
    await asyncio.sleep(0.5)
    np.testing.assert_allclose(new.state.x, model, atol=0.05)


@pytest.mark.extended
@virtual
async def test_a_large_model_is_exchanged_in_parts_of_16_mib(swarm):
    still = {"train": {"cycle_min_s": 1000}, "gossip": {"codec": "float32"}}
    node = swarm.start_averaging("a1", np.full(9_000_000, 1, np.float32), **still)
    await asyncio.sleep(1)
    swarm.start_averaging("b2", np.full(9_000_000, 3, np.float32), **still)
    await asyncio.sleep(1)
    await node.initiator.exchange("000000b2")
    assert np.abs(swarm.vectors() - 2).max() < 0.5
    assert max(event.bytes_in for event in swarm.memories["a1"].of(Exchanged)) <= 16 << 20


@pytest.mark.extended
@virtual
async def test_a_swarm_rests_when_nothing_is_left_and_a_newcomer_wakes_all(swarm):
    nodes = []
    for name in NAMES[:4]:
        nodes.append(swarm.start(name, Quadratic(np.ones(4, np.float32), 0.002), topology="ring"))
        await asyncio.sleep(0.13)
    await asyncio.sleep(900)
    before = nodes[0].progress.cycles, len(swarm.memories["a1"].saved), nodes[0].transport.messages
    await asyncio.sleep(600)
    assert {describe(node)["state"] for node in nodes} == {"resting"}
    assert nodes[0].progress.cycles - before[0] <= 5
    assert len(swarm.memories["a1"].saved) - before[1] <= 1
    assert nodes[0].transport.messages - before[2] < 300
    swarm.start("e5", Quadratic(np.full(4, 6, np.float32), 0.002), topology="ring")
    await asyncio.sleep(1)
    assert {describe(node)["state"] for node in nodes} == {"training"}
    await asyncio.sleep(100)
    assert swarm.vectors().mean() == pytest.approx(2, abs=0.1)


@pytest.mark.extended
def test_halves_that_rested_apart_wake_when_they_meet():
    node = {"train": {"rest_s": 120, "cycle_min_s": 0.3, "steps_max": 2}}
    nodes = Swarm("quadratic", 2, node=node)
    nodes.cut("n2")
    nodes.run(700)
    nodes.heal()
    nodes.run(100)
    cycles = np.diff(nodes.trace.cycles, axis=0)
    assert cycles[15].max() <= 1 and cycles[-1].min() > 100


@pytest.mark.extended
@virtual
async def test_a_node_whose_loss_still_falls_does_not_rest(swarm):
    node = swarm.start("a1", Quadratic(np.full(4, 100, np.float32), 1e-5))
    await asyncio.sleep(600)
    assert node.progress.cycles >= 1199


@pytest.mark.extended
@virtual
async def test_a_data_plan_is_kept_though_peers_have_none(swarm):
    options = {"train": {"cycle_min_s": 5, "rest_s": 0}}
    node = swarm.start_averaging("a1", normal(2000), throttle={"data_plan": "10MB/day"}, **options)
    peers = [swarm.start_averaging(name, normal(2000, 1), **options) for name in NAMES[1:3]]
    await asyncio.sleep(1728)
    traffic, used = node.transport.traffic, 1e7 - describe(node)["plan_left"]
    assert traffic.bytes_in + traffic.bytes_out < used
    assert 0.04 < used / 1e7 <= 0.05, "a fiftieth of the day, and the head start"
    assert np.ptp(swarm.vectors(), axis=0).max() < 0.1
    assert describe(node)["uptime_s"] - swarm.memories["a1"].of(Exchanged)[-1].at < 300
    assert [len(peer.members.alive()) for peer in peers] == [3, 3]
    assert re.search(r"data plan  9\.\d+ MB left", format_status(describe(node)))
    assert "the peer chooses: data plan" in format_status(describe(peers[0]))


@pytest.mark.slow
@virtual
async def test_a_false_pull_and_one_beyond_the_data_plan_are_refused(swarm):
    node = swarm.start_averaging("a1", normal(3_000_000), throttle={"data_plan": "10MB/day"})
    peer = swarm.start_averaging("b2", normal(3_000_000))
    await asyncio.sleep(0.3)
    for part, reason in ((b"\x01", Reason.SHAPE), (b"", Reason.METERED)):
        assert (await peer.rpc.call(node.id, Pull("float32", part))).body.reason is reason


@pytest.mark.slow
@virtual
async def test_a_jump_of_the_loss_ends_the_rest(swarm):
    node = swarm.start("a1", Quadratic(np.ones(4, np.float32), 0.002))
    await asyncio.sleep(900)
    assert describe(node)["state"] == "resting"
    node.trainer.learner.target += 100
    cycles = node.progress.cycles
    await asyncio.sleep(130)
    assert node.progress.cycles > cycles + 15


def test_a_plan_is_renewed_with_the_calendar():
    now = datetime(2028, 2, 29, 23, tzinfo=UTC).timestamp()
    plan = DataPlan("2GB/month", lambda: now)
    plan.charge(1.9e9)
    assert not DataPlan("2GB/month", lambda: now, plan.used, plan.ends).allows(1)
    now += 3600
    plan.charge(0)
    assert (plan.left, plan.allows(1.8e9), plan.allows(2e9)) == (2e9, True, False)
    plan.charge(1e8)
    assert not plan.allows(0, debt=0)


@pytest.mark.parametrize(("rate_limit", "is_slow"), [(np.inf, True), (1, False)])
def test_a_transfer_that_a_peers_limit_kept_small_says_nothing_about_our_line(rate_limit, is_slow):
    times = PeerTimes(8, slow_bytes_per_s=2e6)
    times.of("peer").rate_limit = rate_limit
    times.on_transfer("peer", 2000, 0.005)
    assert times.is_slow == is_slow
