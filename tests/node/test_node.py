"""Whole nodes in virtual time: PROTOCOL's promises as a user would state them."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.events import Exchanged, Fault, MemberChanged, Stopped
from p2pfl.core.exchange.mixing import consensus_distance
from p2pfl.lan.addresses import StaticPeers
from p2pfl.ports import Checkpoint, PeerAnnouncement
from p2pfl.sim.network import MemoryDiscovery
from tests.node.swarm import FAST, NAMES, TARGET, Quadratic, Swarm, targets, virtual
from tests.sim import link_faults


@pytest.mark.extended
@virtual
async def test_nodes_with_different_data_end_near_the_mean_of_their_optima(swarm: Swarm) -> None:
    """PROTOCOL section 7.6: f_i = |x - b_i|^2 / 2, equal speeds, within 0.11 of the mean of b."""
    b = targets(6)
    for name, target in zip(NAMES, b, strict=True):
        swarm.start(name, Quadratic(target, 0.02), train={"steps_max": 5} | FAST)
    await asyncio.sleep(20)
    spread = np.linalg.norm(b - b.mean(axis=0), axis=1).mean()
    assert spread > 5
    # one node's distance at one moment wobbles between 0.1 and 1: the mean over many is judged
    offs = []
    for _ in range(20):
        await asyncio.sleep(1.03)
        offs.append(np.linalg.norm(swarm.vectors() - b.mean(axis=0), axis=1))
    assert np.mean(offs) < 0.4
    assert np.linalg.norm(swarm.vectors().mean(axis=0) - b.mean(axis=0)) < 0.11


@virtual
async def test_without_peers_a_node_trains_alone(swarm: Swarm) -> None:
    node = swarm.start("a1", Quadratic(TARGET))
    await asyncio.sleep(5)
    assert np.allclose(node.state.x, TARGET, atol=1e-3)
    assert node.initiator.neighbours() == ()


@virtual
async def test_a_newcomer_pulls_a_model_first_and_disturbs_nobody(swarm: Swarm) -> None:
    swarm.start_all(3, Quadratic(TARGET))
    await asyncio.sleep(20)
    assert np.allclose(swarm.vectors(), TARGET, atol=1e-2)
    late = swarm.start("f6", Quadratic(TARGET * 0, 0.0))
    await asyncio.sleep(0.5)
    assert np.allclose(late.state.x, TARGET, atol=1e-2)
    assert late.state.age > 100
    assert np.allclose(swarm.vectors(), TARGET, atol=1e-2)


@virtual
async def test_nodes_of_another_swarm_or_model_are_left_out_and_named(swarm: Swarm) -> None:
    b = targets(4)
    ours = swarm.start("a1", Quadratic(b[0]), train=FAST)
    swarm.start("b2", Quadratic(b[0]), train=FAST)
    swarm.start("c3", Quadratic(b[1]), swarm="kitchen")
    swarm.start("d4", Quadratic(b[1], entries="other"))
    await asyncio.sleep(5)
    assert ours.members.alive() == ("000000a1", "000000b2")
    reasons = " ".join(other.text for other in ours.incompatible.others.values())
    assert "other swarm 'kitchen'" in reasons
    assert "other model" in reasons
    assert np.allclose(ours.state.x, b[0], atol=1e-2)


@pytest.mark.extended
@virtual
async def test_a_shutdown_settles_open_exchanges_and_keeps_the_mean(swarm: Swarm) -> None:
    b = targets(6)
    swarm.start_all_averaging(b, train={"cycle_min_s": 0.02})
    await asyncio.sleep(0.913)
    await swarm.stop_all()
    assert len(swarm.nodes["a1"].state.open_exchanges) == 0
    assert np.allclose(swarm.vectors().mean(axis=0), b.mean(axis=0), atol=1e-5)
    assert consensus_distance(swarm.vectors()) < consensus_distance(b) / 3


@pytest.mark.extended
@pytest.mark.parametrize(("latency_s", "seconds"), [(0.002, 5), (0.35, 40)])
@virtual
async def test_models_agree_at_any_delay_and_the_mean_stays(
    swarm: Swarm, latency_s: float, seconds: int
) -> None:
    """Invariants 4 and 5 with whole nodes: also when exchanges take several cycles and cross."""
    swarm.network.conditions.latency_s = latency_s
    b = targets(6)
    swarm.start_all_averaging(b, train=FAST)
    widest = consensus_distance(b)
    for _ in range(seconds):
        await asyncio.sleep(1)
        widest = max(widest, consensus_distance(swarm.vectors()))
    assert widest < 1.5 * consensus_distance(b)
    assert consensus_distance(swarm.vectors()) < 1e-3 * consensus_distance(b)
    await swarm.stop_all()
    assert np.allclose(swarm.vectors().mean(axis=0), b.mean(axis=0), atol=1e-4)


@pytest.mark.extended
@virtual(loss_probability=0.1)
async def test_lost_messages_do_not_move_the_mean(swarm: Swarm) -> None:
    """Invariant 4 with whole nodes: QueryOutcome settles what the network lost."""
    b = targets(6)
    swarm.start_all_averaging(b)
    await asyncio.sleep(40)
    outcomes = [e.outcome for e in swarm.memories["a1"].of(Exchanged)]
    assert "timeout" in outcomes
    swarm.network.conditions.loss_probability = 0.0
    await asyncio.sleep(15)
    assert all(len(node.state.open_exchanges) <= 2 for node in swarm.nodes.values())
    await swarm.stop_all()
    assert np.allclose(swarm.vectors().mean(axis=0), b.mean(axis=0), atol=1e-3)


@virtual
async def test_failed_training_is_rolled_back_and_resumes(swarm: Swarm) -> None:
    learner = Quadratic(TARGET)
    node = swarm.start("a1", learner)
    await asyncio.sleep(3)
    good = node.state.x.copy()
    learner.broken = True
    await asyncio.sleep(3)
    assert np.allclose(node.state.x, good, atol=1e-2)
    faults = swarm.memories["a1"].of(Fault)
    assert "update was dropped" in faults[0].detail
    assert "rolled back" in faults[-1].detail
    learner.broken = False
    cycles = node.progress.cycles
    await asyncio.sleep(6)
    assert node.progress.cycles > cycles


@virtual
async def test_weights_that_overflowed_return_to_the_last_good_ones(swarm: Swarm) -> None:
    learner = Quadratic(TARGET)
    node = swarm.start("a1", learner)
    await asyncio.sleep(3)
    node.state.x[3] = np.inf
    learner.broken = True
    await asyncio.sleep(0.3)
    learner.broken = False
    await asyncio.sleep(3)
    assert np.allclose(node.state.x, TARGET, atol=1e-2)


@pytest.mark.parametrize(
    ("stop", "reason"),
    [
        ({"cycles": 7}, "7 cycles are done"),
        ({"minutes": 0.1}, "0.1 minutes are over"),
        ({"target_accuracy": 0.5}, "accuracy 0.500 reached the target 0.5"),
    ],
)
@virtual
async def test_a_node_stops_at_its_stop_condition(
    swarm: Swarm, stop: dict[str, float], reason: str
) -> None:
    swarm.start("a1", Quadratic(TARGET), stop=stop)
    await asyncio.sleep(20)
    assert swarm.ended == {"a1": reason}
    assert swarm.memories["a1"].of(Stopped)[0].reason == reason
    assert swarm.memories["a1"].saved


@virtual
async def test_a_full_disk_costs_a_checkpoint_and_nothing_else(swarm: Swarm) -> None:
    node = swarm.start("a1", Quadratic(TARGET), checkpoint_every_s=1, train=FAST)
    swarm.memories["a1"].disk_is_full = True
    await asyncio.sleep(5)
    assert node.progress.cycles > 40
    assert node.recorder.counters.faults["checkpoint"] == 4
    assert "previous one is intact" in swarm.memories["a1"].of(Fault)[0].detail


@pytest.mark.extended
@virtual
async def test_a_restarted_node_resumes_from_its_checkpoint(swarm: Swarm) -> None:
    swarm.start_all(3, Quadratic(TARGET), checkpoint_every_s=1, train=FAST)
    await asyncio.sleep(8)
    await swarm.stop("a1")
    saved = swarm.memories["a1"].saved[-1]
    assert saved.age > 100
    await asyncio.sleep(3)
    again = swarm.start("a1", Quadratic(TARGET), incarnation=2, saved=saved, train=FAST)
    assert again.state.age == saved.age
    assert again.state.own_steps == saved.own_steps
    await asyncio.sleep(3)
    other = swarm.nodes["b2"].members
    assert "000000a1" in other.alive()
    outcomes = again.recorder.counters.initiator
    assert outcomes["flow"] > 10
    assert outcomes["catch-up"] == 0


@pytest.mark.extended
@virtual
async def test_a_node_with_a_stale_checkpoint_catches_up_before_it_mixes(swarm: Swarm) -> None:
    rare = {"checkpoint_bytes_per_day": 100.0, "train": FAST}
    swarm.start_all(3, Quadratic(TARGET), **rare)
    await asyncio.sleep(8)
    assert not swarm.memories["a1"].saved
    await swarm.stop("a1")
    (left,) = swarm.memories["a1"].saved
    assert left.is_last
    await asyncio.sleep(8)
    for incarnation, is_last in ((2, False), (3, True)):
        saved = replace(left, weights=left.weights.copy(), is_last=is_last)
        swarm.memories["a1"].events.clear()
        again = swarm.start("a1", Quadratic(TARGET), incarnation=incarnation, saved=saved, **rare)
        await asyncio.sleep(3)
        assert (again.state.lineage > 0) == (not is_last)
        assert again.recorder.counters.initiator["flow"] > 10
        await swarm.stop("a1")


@pytest.mark.extended
@virtual
async def test_nodes_that_all_have_stale_checkpoints_mix_again(swarm: Swarm) -> None:
    b = targets(3)
    for at, name in enumerate(NAMES[:3]):
        saved = Checkpoint(b[at].copy(), None, None, 1000 + at, 900, 90, is_last=False)
        swarm.start(name, Quadratic(b[0]), saved=saved, checkpoint_bytes_per_day=100.0, train=FAST)
    await asyncio.sleep(8)
    assert all(node.recorder.counters.initiator["flow"] > 10 for node in swarm.nodes.values())


@virtual
async def test_a_shutdown_is_announced_to_a_neighbour_that_is_busy(swarm: Swarm) -> None:
    swarm.start_all(2, Quadratic(TARGET))
    await asyncio.sleep(5)
    busy = swarm.nodes["b2"]
    busy.responder.is_leaving = True  # replies Busy, so that its neighbour backs off
    while swarm.nodes["a1"].initiator.pick():  # noqa: ASYNC110 (virtual time)
        await asyncio.sleep(0.01)
    await swarm.stop("a1")
    assert busy.members.live() == (busy.id,)


@pytest.mark.extended
@virtual
async def test_a_leave_is_noticed_at_once_and_a_crash_within_seconds(swarm: Swarm) -> None:
    swarm.start_all(6, Quadratic(TARGET))
    await asyncio.sleep(5)
    members = swarm.nodes["f6"].members
    assert len(members.live()) == 6
    await swarm.stop("a1")
    await asyncio.sleep(1.5)
    assert "000000a1" not in members.live()
    dead = swarm.nodes["b2"].transport.address
    link_faults.partition(swarm.network.links, [dead], swarm.addresses() - {dead})
    await asyncio.sleep(30)
    assert "000000b2" not in members.live()
    changes = [e for e in swarm.memories["f6"].of(MemberChanged) if e.peer == "000000b2"]
    assert [e.status for e in changes][-2:] == ["suspect", "dead"]


@pytest.mark.extended
@virtual
async def test_two_partitions_keep_training_and_converge_after_the_repair(swarm: Swarm) -> None:
    b = targets(6)
    for name, target in zip(NAMES, b, strict=True):
        swarm.start(name, Quadratic(target, 0.02), train={"steps_max": 5})
    await asyncio.sleep(5)
    addresses = [swarm.nodes[name].transport.address for name in NAMES]
    cuts = link_faults.partition(swarm.network.links, addresses[:3], addresses[3:])
    before = [node.progress.cycles for node in swarm.nodes.values()]
    await asyncio.sleep(30)
    after = [node.progress.cycles for node in swarm.nodes.values()]
    assert all(b - a > 50 for a, b in zip(before, after, strict=True))
    assert consensus_distance(swarm.vectors()) > 1
    swarm.network.links.repair(*cuts)
    await asyncio.sleep(30)
    assert consensus_distance(swarm.vectors()) < 0.5
    assert all(len(n.members.alive()) == 6 for n in swarm.nodes.values())


@virtual
async def test_the_own_address_as_a_static_peer_is_reported_and_is_no_member(swarm: Swarm) -> None:
    node = swarm.start("a1", Quadratic(TARGET), discovery=StaticPeers(["10.0.0.1:1"]))
    await asyncio.sleep(60)
    (other,) = node.incompatible.others.values()
    assert other.text == "this is your own address"
    assert node.members.alive() == ("000000a1",)


@virtual
async def test_cycles_to_stop_after_are_counted_from_this_start(swarm: Swarm) -> None:
    saved = Checkpoint(TARGET.copy(), None, None, 900, 900, 300)
    node = swarm.start("a1", Quadratic(TARGET), saved=saved, stop={"cycles": 4})
    await asyncio.sleep(5)
    assert swarm.ended == {"a1": "4 cycles are done"}
    assert node.progress.cycles == 304


@virtual
async def test_nodes_say_when_they_leave_the_listed_links_or_differ_in_them(swarm: Swarm, caplog):
    swarm.start("a1", Quadratic(TARGET), topology="edges:a1--b2,b2--c3")
    swarm.start("c3", Quadratic(TARGET), topology="edges:c3--b2,b2--a1")
    await asyncio.sleep(4)
    assert "linked to 'c3' beyond the list" in caplog.text
    assert "another topology" not in caplog.text
    swarm.start("b2", Quadratic(TARGET), topology="ring")
    await asyncio.sleep(4)
    assert "another topology" in caplog.text


@virtual
async def test_an_edge_list_by_name_makes_neighbours_of_those_it_names_only(swarm: Swarm) -> None:
    swarm.start_all(3, Quadratic(TARGET), topology="edges:a1--b2,b2--c3", train=FAST)
    await asyncio.sleep(3)
    assert swarm.nodes["a1"].initiator.neighbours() == ("000000b2",)
    assert swarm.nodes["b2"].initiator.neighbours() == ("000000a1", "000000c3")
    assert swarm.nodes["a1"].recorder.counters.initiator["flow"] > 10


@virtual
async def test_names_come_from_packets_and_not_from_discovery(swarm: Swarm) -> None:
    b, line = targets(3), "edges:a1--b2,b2--c3"
    for number, (name, announced) in enumerate({"a1": "a1", "b2": "c3", "c3": "b2"}.items(), 1):
        learner = Quadratic(b[0])
        announcement = PeerAnnouncement((f"10.0.0.{number}:1",), name.rjust(8, "0"), name=announced)
        swarm.start(
            name, learner, topology=line, discovery=MemoryDiscovery(swarm.network, announcement)
        )
    await asyncio.sleep(3)
    assert swarm.nodes["a1"].initiator.neighbours() == ("000000b2",)
    # a node with a duplicate name displaces nobody, and is reported
    swarm.start("d4", Quadratic(b[0]), topology=line)
    swarm.nodes["d4"].rpc.config = swarm.nodes["b2"].config
    await asyncio.sleep(3)
    assert swarm.nodes["a1"].initiator.neighbours() == ("000000b2", "000000d4")
    assert swarm.nodes["a1"].recorder.counters.faults["name"] == 1


@pytest.mark.slow
@pytest.mark.parametrize(("draws", "least"), [(1, 0.0), (2, 1.3)])
@virtual
async def test_random_s_exchanges_with_s_neighbours_per_cycle(
    swarm: Swarm, draws: int, least: float
) -> None:
    node, *_ = swarm.start_all(4, Quadratic(TARGET), topology=f"random-{draws}")
    await asyncio.sleep(10)
    assert least < node.recorder.counters.initiator["flow"] / node.progress.cycles <= draws
