"""Sites that nobody can connect to are full members: each feature, in that position."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.cli.inspect import format_status
from p2pfl.core.events import ACCEPTED, Exchanged, Fault
from p2pfl.core.membership.vouching import EXTENSION
from p2pfl.core.wire.messages import Probe
from p2pfl.dashboard.view import view
from p2pfl.node.status import describe
from p2pfl.ports import Checkpoint, PeerAnnouncement
from p2pfl.products.tables.spec.published import OFFER, SUMMARY
from tests.node.peers.test_trust import MemoryRevocations, revoke
from tests.node.sites import (
    GOAL,
    HOST,
    SECOND_HOST,
    SITES,
    Private,
    false_alarms,
    row,
    start_host,
    start_site,
    start_sites,
)
from tests.node.swarm import ManualDiscovery, Quadratic, TransportProxy, targets, virtual
from tests.runtime.test_throttle import FakeDevice
from tests.sim import link_faults

ROBUST = {"fault_model": "byzantine"}
LARGE = np.random.default_rng(1).normal(size=100_000).astype(np.float32)


def trained(model, age=1000):
    return Checkpoint(model.copy(), None, None, age, age, 10)


def mixes_since(swarm, name, since):
    exchanges = swarm.memories[name].of(Exchanged)
    return sum(one.at >= since and one.outcome in ACCEPTED for one in exchanges)


# --- the picture ---------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.parametrize("has_data", [False, True])
@virtual(latency_s=0.04)
async def test_sites_show_each_other_alive_via_the_host_with_current_figures(swarm, has_data):
    host = swarm.start(HOST, Quadratic(GOAL, 0.02)) if has_data else start_host(swarm)
    anna, boris, _ = start_sites(swarm)
    await asyncio.sleep(40)
    assert f"alive, via {HOST}" in format_status(describe(anna))
    shown = view(describe(anna), now=0.0, started=0.0, exchanged_at={})
    nodes = {node["name"]: node for node in shown["nodes"]}
    assert (nodes["b2"]["state"], nodes["b2"]["reach"]) == ("training", f"via {HOST}")
    assert nodes["b2"]["cycles"] >= boris.progress.cycles - 6
    assert nodes[HOST]["state"] == ("training" if has_data else "no data")
    assert shown["overall"]["count"] == 4
    assert (row(host, anna)["status"], row(host, anna)["reach"]) == ("alive", "outbound-only")
    for name, node in swarm.nodes.items():
        assert false_alarms(swarm, name, since=8) == []
        assert describe(node)["refusals"] == {}
        assert swarm.memories[name].of(Fault) == []
    assert len(host.state.open_exchanges) == 0


@virtual(latency_s=0.04)
async def test_a_site_reaches_a_vouched_host_although_all_gossip_of_it_went_to_others(swarm):
    host = start_host(swarm)
    seed = PeerAnnouncement((host.transport.address,))
    anna, _ = (start_site(swarm, name, discovery=ManualDiscovery(seed)) for name in SITES[:2])
    await asyncio.sleep(10)
    gossip = host.members._broadcasts
    gossip.take = gossip.round_robin = lambda *_: []
    second = start_host(swarm, SECOND_HOST, discovery=ManualDiscovery(seed))
    async with asyncio.timeout(20):
        while not anna.peers.is_member(second.id):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    host.transport.is_unplugged = True
    await asyncio.sleep(5)
    assert anna.peers.has_met(second.id)


@pytest.mark.extended
@virtual
async def test_a_site_that_leaves_or_dies_is_shown_so_and_comes_back(swarm):
    host = start_host(swarm)
    anna, boris, carla = start_sites(swarm)
    await asyncio.sleep(10)
    await swarm.stop("b2")
    carla.transport.is_unplugged = True
    await asyncio.sleep(3)
    assert (row(anna, boris)["status"], row(anna, boris)["left"]) == ("dead", True)
    await asyncio.sleep(22)
    assert [row(node, carla)["status"] for node in (anna, host)] == ["dead", "dead"]
    assert row(anna, carla)["name"] == "c3"
    carla.transport.is_unplugged = False
    boris = start_site(swarm, "b2", incarnation=2)
    await asyncio.sleep(25)
    assert [row(anna, node)["reach"] for node in (boris, carla)] == [f"via {HOST}"] * 2


@pytest.mark.extended
@virtual
async def test_sites_do_not_keep_each_other_alive_when_the_host_is_gone(swarm):
    host = start_host(swarm)
    anna, mate = (start_site(swarm, name, site="north") for name in ("a1", "b2"))
    carla = start_site(swarm, "c3")
    await asyncio.sleep(10)
    assert (row(anna, mate)["reach"], row(anna, carla)["reach"]) == ("", f"via {HOST}")
    host.transport.is_unplugged = True
    await asyncio.sleep(20)
    assert [row(node, carla)["status"] for node in (anna, mate)] == ["dead", "dead"]


@pytest.mark.extended
@virtual
async def test_a_node_without_a_way_out_is_seen_through_its_lan_mate(swarm):
    host = start_host(swarm)
    start_site(swarm, "a1", site="north")
    inner = start_site(swarm, "b2", site="north")
    link_faults.cut(swarm.network.links, {inner.transport.address}, {host.transport.address})
    carla = start_site(swarm, "c3")
    await asyncio.sleep(20)
    assert (row(carla, inner)["reach"], row(inner, carla)["reach"]) == (f"via {HOST}", "via a1")


@pytest.mark.extended
@virtual
async def test_a_laptop_that_is_taken_home_does_not_flap(swarm):
    start_host(swarm)
    anna, laptop = (start_site(swarm, name, site="north") for name in ("a1", "b2"))
    await asyncio.sleep(10)
    laptop.transport.site = "home"
    await asyncio.sleep(50)
    assert row(anna, laptop)["reach"] == f"via {HOST}"
    assert [false_alarms(swarm, name, since=25) for name in swarm.nodes] == [[], [], []]


@virtual
async def test_a_firewall_that_opens_makes_the_link_two_way_again(swarm):
    host = start_host(swarm)
    anna = start_site(swarm, "a1")
    await asyncio.sleep(10)
    anna.transport.site = ""
    await asyncio.sleep(20)
    assert (row(host, anna)["reach"], row(anna, host)["reach"]) == ("", "")


@pytest.mark.extended
@virtual(loss_probability=0.3)
async def test_loss_on_a_lan_makes_nobody_outbound_only_and_adds_no_byte(swarm):
    class NoExtensions(TransportProxy):
        async def request(self, address, packet, *args):
            assert packet.extensions.keys() <= {"degree", "time"}  # which every exchange tells
            return await self.inner.request(address, packet, *args)

    train = {"drift_correction": False, "share_schedule": False}  # which have their own extensions
    nodes = swarm.start_all(4, Quadratic(GOAL, 0.02), around=NoExtensions, train=train)
    await asyncio.sleep(15)
    assert [node.peers.reachability.outbound_only for node in nodes] == [{}] * 4


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x94\xc3\xc3\x00\xc4\x02\x91\x01"])
@virtual
async def test_a_malformed_extension_is_a_fault_and_changes_nothing(swarm, data):
    anna, boris = swarm.start_all(2, Quadratic(GOAL, 0.02))
    await asyncio.sleep(2)
    packet = replace(boris.rpc.packet(Probe(), to=anna.id), extensions={EXTENSION: data})
    anna.responder.handle(packet)
    assert describe(anna)["refusals"] == {boris.id: {"malformed": 1}}
    assert anna.peers.reachability.is_idle


# --- privacy -------------------------------------------------------------------------------------


def start_private(swarm, name, **more):
    privacy = {"epsilon": 3, "steps": 20, "hours": 20 / 3600} | more
    return start_site(swarm, name, Private(privacy), privacy=privacy)


@pytest.mark.extended
@virtual
async def test_sites_count_for_privacy_and_members_without_data_do_not(swarm):
    start_host(swarm)
    start_host(swarm, SECOND_HOST)
    sites = [start_private(swarm, name) for name in SITES[:2]]
    await asyncio.sleep(15)
    assert [site.state.own_steps for site in sites] == [0, 0]
    assert sites[0].trainer.spending.activity.endswith("has 2")
    sites.append(start_private(swarm, "c3"))
    await asyncio.sleep(35)
    assert min(site.state.own_steps for site in sites) >= 18


@pytest.mark.extended
@virtual
async def test_a_site_stops_when_half_the_sites_have_spent_their_budget(swarm):
    start_host(swarm)
    start_host(swarm, SECOND_HOST)
    for name in SITES[:2]:
        start_private(swarm, name, steps=5, hours=5 / 3600)
    slow = start_private(swarm, "c3", steps=400, hours=400 / 3600)
    await asyncio.sleep(30)
    assert slow.trainer.spending.activity.startswith("half the swarm has spent")


# --- robust mode ---------------------------------------------------------------------------------


@pytest.mark.extended
@virtual(latency_s=0.04)
async def test_robust_sites_learn_through_hosts_without_data(swarm):
    hosts = [start_host(swarm, name, **ROBUST) for name in (HOST, SECOND_HOST)]
    goals = GOAL + 0.02 * targets(3, GOAL.size)
    for name, goal in zip(SITES, goals, strict=True):
        start_site(swarm, name, Quadratic(goal, 0.01), **ROBUST)
    await asyncio.sleep(40)
    assert all(mixes_since(swarm, name, 30) > 5 for name in SITES)
    assert all(np.allclose(host.state.x, goals.mean(axis=0), atol=0.1) for host in hosts)


@virtual
async def test_one_site_cannot_choose_the_first_model_of_a_robust_host(swarm):
    for name, model in zip(SITES, (GOAL, GOAL, -50 * GOAL), strict=True):
        start_site(swarm, name, Quadratic(model, 0.0), saved=trained(model), **ROBUST)
    host = start_host(swarm, **ROBUST)
    await asyncio.sleep(15)
    assert swarm.details(HOST, "resynced") == ["newcomer: 3 models"]
    assert np.allclose(host.state.x, GOAL, atol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("outlier", [HOST, "b2"])
@virtual
async def test_robust_mode_rescues_whichever_end_is_far_from_the_rest(swarm, outlier):
    models = dict.fromkeys((HOST, "a1", "b2"), GOAL) | {outlier: -GOAL}
    start_host(swarm, saved=trained(models[HOST]), **ROBUST)
    for name in SITES[:2]:
        start_site(swarm, name, Quadratic(GOAL, 0.0), saved=trained(models[name]), **ROBUST)
    await asyncio.sleep(30)
    assert np.allclose(swarm.vectors(), GOAL, atol=0.01)


# --- limits --------------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.parametrize("limited", [HOST, "a1"])
@virtual
async def test_a_rate_limit_holds_at_either_end_and_all_still_mix(swarm, limited):
    model, rate = LARGE[:20_000], 100_000
    limits = {name: {} for name in (HOST, *SITES)} | {limited: {"rate_bytes_per_s": rate}}
    start_host(swarm, like=model, throttle=limits[HOST])
    for name in SITES:
        start_site(swarm, name, Quadratic(model, 0.02), throttle=limits[name])
    await asyncio.sleep(30)
    traffic = swarm.nodes[limited].transport.traffic
    assert traffic.bytes_in + traffic.bytes_out < 1.2 * rate * 30
    assert all(mixes_since(swarm, name, 10) >= 3 for name in SITES)
    assert false_alarms(swarm, HOST, since=0) == []


@pytest.mark.ci_cases("e5")
@pytest.mark.slow
@pytest.mark.parametrize("metered", [HOST, "a1"])
@virtual
async def test_a_data_plan_is_kept_at_either_end_and_all_still_mix(swarm, metered):
    plans = {name: {} for name in (HOST, "a1", "b2")} | {metered: {"data_plan": "20MB/day"}}
    slow = {"train": {"cycle_min_s": 10, "rest_s": 0}, "membership": {"probe_interval_s": 5}}
    start_host(swarm, throttle=plans[HOST], **slow)
    anna, boris = (start_site(swarm, name, throttle=plans[name], **slow) for name in SITES[:2])
    await asyncio.sleep(864)
    used = 2e7 - describe(swarm.nodes[metered])["plan_left"]
    assert used / 2e7 <= 0.045, "a hundredth of the day, and the head start"
    assert all(mixes_since(swarm, name, 400) for name in SITES[:2])
    assert [row(anna, boris)["reach"], row(boris, anna)["reach"]] == [f"via {HOST}"] * 2
    assert false_alarms(swarm, HOST, since=0) == []


@pytest.mark.slow
@virtual
async def test_a_site_on_battery_keeps_its_model_fresh(swarm):
    start_host(swarm)
    start_site(swarm, "a1")
    device = FakeDevice(is_on_battery=True)
    paused = start_site(swarm, "b2", throttle={"only_on_ac": True}, monitor=device)
    await asyncio.sleep(40)
    assert paused.state.own_steps == 0
    assert np.allclose(paused.state.x, GOAL, atol=0.01)


@pytest.mark.extended
@virtual
async def test_sites_rest_and_a_new_site_wakes_them(swarm):
    start_host(swarm)
    options = {"train": {"cycle_min_s": 0.25}}
    anna, boris = (start_site(swarm, name, saved=trained(GOAL), **options) for name in SITES[:2])
    await asyncio.sleep(150)
    assert [describe(site)["state"] for site in (anna, boris)] == ["resting"] * 2
    assert describe(anna)["reports"][0]["told_ago_s"] < 10
    assert false_alarms(swarm, HOST, since=0) == []
    start_site(swarm, "c3")
    await asyncio.sleep(7)
    assert [describe(site)["state"] for site in (anna, boris)] == ["training"] * 2


# --- catching up ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("has_data", [False, True])
@virtual
async def test_a_large_model_reaches_a_new_host_and_from_there_a_new_site(swarm, has_data):
    parts = {"gossip": {"part": 0.1}}
    idle = Quadratic(LARGE, 0.0)
    anna = start_site(swarm, "a1", idle, saved=trained(LARGE, 10**6), **parts)
    host = swarm.start(HOST, idle, **parts) if has_data else start_host(swarm, like=LARGE)
    await asyncio.sleep(10)
    assert np.allclose(host.state.x, LARGE, atol=0.05)
    assert not anna.state.link_policy.needs_whole(host.id), "one whole model was enough"
    boris = start_site(swarm, "b2", idle, **parts)
    await asyncio.sleep(3)
    assert np.allclose(boris.state.x, LARGE, atol=0.05)


# --- tables -------------------------------------------------------------------------------------


@virtual
async def test_summaries_and_specs_pass_between_sites_that_are_never_on_together(swarm):
    host = start_host(swarm)
    seeds = PeerAnnouncement((host.transport.address,))

    def start_publishing(name):
        # sites that have not agreed on a spec yet have different layouts
        learner = Quadratic(GOAL, 0.02, entries=name)
        node = start_site(swarm, name, learner, discovery=ManualDiscovery(seeds))
        node.documents.is_active = True
        for kind in (SUMMARY, OFFER):
            node.documents.store.publish(kind, name.encode(), node.clock())
        return node

    start_publishing("a1")
    await asyncio.sleep(3)
    await swarm.stop("a1")
    boris = start_publishing("b2")
    await asyncio.sleep(3)
    held = {(document.name, document.data) for document in boris.documents.store}
    assert held == {(kind.name, site) for kind in (SUMMARY, OFFER) for site in (b"a1", b"b2")}


# --- revocation ----------------------------------------------------------------------------------


@pytest.mark.slow
@virtual
async def test_a_revocation_at_one_site_excludes_the_member_everywhere(swarm):
    host = start_host(swarm, signer=True)
    revocations = MemoryRevocations()
    start_site(swarm, "a1", signer=True, revocations=revocations)
    boris, carla = (start_site(swarm, name, signer=True) for name in SITES[1:])
    await asyncio.sleep(10)
    assert len(boris.peers.trainers()) == 2
    revocations.new.append(revoke(carla.id))
    await asyncio.sleep(10)
    assert describe(boris)["denied"] == describe(host)["denied"] == [carla.id]
    assert len(boris.peers.trainers()) == 1
    assert mixes_since(swarm, "c3", 12) == 0
    assert mixes_since(swarm, "b2", 12) > 5
