"""Finding and reconnecting to peers, in virtual time."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.wire.messages import Revocation, Rumour, Status
from p2pfl.lan.addresses import StaticPeers
from p2pfl.ports import Checkpoint, PeerAnnouncement
from tests.node.swarm import (
    CountingTransport,
    ManualDiscovery,
    Quadratic,
    Swarm,
    TransportProxy,
    virtual,
)
from tests.sim import link_faults

NIGHT_S = 900.0
FORGETS = {"forget_dead_after_s": NIGHT_S / 2}
"""Shortened like the night: hours of virtual time would take seconds to run."""
A1, B2 = "000000a1", "000000b2"
NOBODY, FIRST_ONLY = StaticPeers([]), StaticPeers(["10.0.0.1:1"])
SELDOM = {"cycle_min_s": 300.0}


def learner() -> Quadratic:
    return Quadratic(np.ones(4, np.float32))


def verified(swarm: Swarm, name: str) -> tuple[str, ...]:
    return swarm.nodes[name].members.verified()


def move(swarm: Swarm, name: str, address: str) -> None:
    """Its device gets another address."""
    transport = swarm.network.hosts.pop(swarm.nodes[name].transport.address)
    swarm.network.hosts[address], transport.address = transport, address


@pytest.mark.extended
@pytest.mark.parametrize("signed", [False, True])
@virtual
async def test_nodes_reconnect_after_an_outage_in_which_they_forgot_each_other(
    swarm: Swarm, signed: bool
) -> None:
    swarm.network.is_keyed = signed
    for name, named in (("c3", NOBODY), ("a1", FIRST_ONLY), ("b2", FIRST_ONLY)):
        config = {"membership": FORGETS, "train": SELDOM}
        swarm.start(name, learner(), discovery=named, signer=signed, **config)
    await asyncio.sleep(60)
    cuts = link_faults.partition(swarm.network.links, *([address] for address in swarm.addresses()))
    await asyncio.sleep(NIGHT_S)
    assert verified(swarm, "a1") == (A1,)
    assert swarm.nodes["a1"].members.status_of(B2) is None, "forgotten"
    # the static peer stays away: the others know each other only because they met
    swarm.network.links.repair(*cuts)
    await swarm.stop("c3")
    await asyncio.sleep(60)
    assert verified(swarm, "a1") == verified(swarm, "b2") == (A1, B2)


@virtual
async def test_a_restarted_node_contacts_the_peers_in_its_checkpoint(swarm: Swarm) -> None:
    swarm.start("a1", learner(), discovery=NOBODY, train=SELDOM)
    swarm.start("b2", learner(), discovery=StaticPeers(["10.0.0.1:1"]), train=SELDOM)
    await asyncio.sleep(60)
    for name in ("a1", "b2"):
        await swarm.stop(name)
    await asyncio.sleep(NIGHT_S)
    for name in ("a1", "b2"):
        saved = swarm.memories[name].saved[-1]
        swarm.start(name, learner(), discovery=NOBODY, saved=saved, incarnation=2, train=SELDOM)
    await asyncio.sleep(5)
    assert verified(swarm, "a1") == verified(swarm, "b2") == (A1, B2)


@virtual
async def test_live_members_reconnect_when_all_addresses_change_at_once(swarm: Swarm) -> None:
    manual = {"a1": ManualDiscovery(), "b2": ManualDiscovery()}
    for name, discovery in manual.items():
        swarm.start(name, learner(), discovery=discovery, train=SELDOM)
    manual["a1"].announce(PeerAnnouncement(("10.0.0.2:1",), B2))
    await asyncio.sleep(60)
    move(swarm, "a1", "10.9.0.1:1")
    move(swarm, "b2", "10.9.0.2:1")
    await asyncio.sleep(1)
    manual["a1"].announce(PeerAnnouncement(("10.9.0.2:1",), B2))
    await asyncio.sleep(2)
    assert swarm.nodes["a1"].members.addresses(B2)[0] == "10.9.0.2:1"
    assert swarm.nodes["b2"].members.addresses(A1)[0] == "10.9.0.1:1"


@virtual
async def test_the_next_address_is_tried_after_our_own_or_one_of_another_swarm(
    swarm: Swarm,
) -> None:
    manual = ManualDiscovery()
    node = swarm.start("a1", learner(), discovery=manual, train=SELDOM)
    swarm.start("b2", learner(), discovery=NOBODY, train=SELDOM)
    swarm.start("c3", learner(), discovery=NOBODY, swarm="kitchen", train=SELDOM)
    addresses = ("10.0.0.1:1", "10.0.0.3:1", "10.0.0.2:1")
    manual.announce(PeerAnnouncement(addresses, B2))
    await asyncio.sleep(2)
    assert verified(swarm, "a1") == (A1, B2)
    assert node.incompatible.others == {}


@virtual
async def test_a_static_address_that_was_our_own_is_retried(swarm: Swarm) -> None:
    swarm.start("a1", learner(), discovery=StaticPeers(["10.0.0.1:1"]), train=SELDOM)
    swarm.start("b2", learner(), discovery=NOBODY, train=SELDOM)
    await asyncio.sleep(60)
    move(swarm, "a1", "10.9.0.1:1")
    move(swarm, "b2", "10.0.0.1:1")
    await asyncio.sleep(40)
    assert verified(swarm, "a1") == verified(swarm, "b2") == (A1, B2)


@virtual
async def test_a_peer_that_contacts_us_is_no_longer_listed_as_unreachable(swarm: Swarm) -> None:
    manual = ManualDiscovery()
    node = swarm.start("a1", learner(), discovery=manual, train=SELDOM)
    manual.announce(PeerAnnouncement(("10.0.0.2:1", "10.9.0.2:1"), B2))
    await asyncio.sleep(70)
    assert set(node.incompatible.others) == {"10.0.0.2:1", "10.9.0.2:1"}
    swarm.start("b2", learner(), discovery=StaticPeers(["10.0.0.1:1"]), train=SELDOM)
    await asyncio.sleep(6)
    assert verified(swarm, "a1") == (A1, B2)
    assert node.incompatible.others == {}


@pytest.mark.extended
@virtual
async def test_two_hundred_fake_peers_cause_few_attempts_and_hide_no_real_one(swarm: Swarm) -> None:
    manual = ManualDiscovery()
    node = swarm.start("a1", learner(), discovery=manual, around=CountingTransport, train=SELDOM)
    swarm.start("b2", learner(), discovery=NOBODY, train=SELDOM)
    for number in range(100):
        manual.announce(PeerAnnouncement(("10.7.0.1:80",), f"{number:08x}"))
        manual.announce(PeerAnnouncement((f"10.8.0.1:{number + 1}",), f"{number + 100:08x}"))
    manual.announce(PeerAnnouncement(("10.0.0.2:1",), B2))
    await asyncio.sleep(2)
    assert verified(swarm, "a1") == (A1, B2)
    await asyncio.sleep(58)
    requests = node.transport.requests
    assert 5 < requests["10.7.0.1:80"] < 12
    assert sum(n for address, n in requests.items() if address.startswith("10.8.0.1:")) < 260


@virtual
async def test_departed_peers_do_not_block_exchanges_with_their_host(swarm: Swarm) -> None:
    left = {f"{number:08x}": f"10.8.0.1:{number + 1}" for number in range(50)}
    saved = Checkpoint(np.zeros(4, np.float32), None, None, 0, 0, 0, left)
    node = swarm.start("a1", learner(), discovery=NOBODY, saved=saved)
    await asyncio.sleep(60)
    swarm.start("b2", learner(), discovery=FIRST_ONLY)
    move(swarm, "b2", "10.8.0.1:99")
    await asyncio.sleep(2)
    assert node.recorder.counters.initiator["flow"] > 0


@virtual
async def test_fake_members_do_not_block_exchanges_with_their_host(swarm: Swarm) -> None:
    rumours = [
        Rumour(f"{n:08x}", (f"10.8.0.1:{n + 1}",), Status.ALIVE, 1, 0, own_steps=5)
        for n in range(64)
    ]
    node = swarm.start("a1", learner(), discovery=NOBODY)
    await asyncio.sleep(1)
    node.members.on_rumours(rumours, "000000c3", node.clock())
    await asyncio.sleep(60)
    swarm.start("b2", learner(), discovery=FIRST_ONLY)
    move(swarm, "b2", "10.8.0.1:99")
    await asyncio.sleep(2)
    assert node.recorder.counters.initiator["flow"] > 0


@virtual
async def test_withdrawn_and_revoked_peers_are_not_contacted(swarm: Swarm) -> None:
    manual = ManualDiscovery()
    node = swarm.start("a1", learner(), discovery=manual, around=CountingTransport, train=SELDOM)
    announcements = [
        PeerAnnouncement((f"10.7.0.{place}:1",), f"0000000{place}") for place in range(3)
    ]
    for announcement in announcements:
        manual.announce(announcement)
    await asyncio.sleep(60)
    manual.announce(replace(announcements[0], gone=True))
    manual.announce(replace(announcements[1], addresses=("10.7.0.9:1",)))
    node.trust.deny(Revocation(announcements[2].node or "", 0, b""))
    await asyncio.sleep(1)
    before = node.transport.requests.copy()
    await asyncio.sleep(100)
    assert set(node.transport.requests - before) == {"10.7.0.9:1"}


@virtual
async def test_a_static_address_that_takes_seconds_to_connect_to_is_reached(swarm: Swarm) -> None:
    class SlowToConnect(TransportProxy):
        is_connected = False

        async def request(self, *arguments):
            if not self.is_connected:
                await asyncio.sleep(3)
                self.is_connected = True
            return await self.inner.request(*arguments)

    swarm.start("a1", learner(), discovery=NOBODY, train=SELDOM)
    swarm.start("b2", learner(), discovery=FIRST_ONLY, train=SELDOM, around=SlowToConnect)
    await asyncio.sleep(20)
    assert A1 in verified(swarm, "b2")


@virtual
async def test_a_silent_static_peer_is_listed_and_warned_of_once_in_each_absence(swarm, caplog):
    a1 = swarm.start("a1", learner(), discovery=StaticPeers(["10.0.0.2:1"]), train=SELDOM)
    await asyncio.sleep(10)
    assert a1.incompatible.others["10.0.0.2:1"].text.startswith("given as a peer, but")
    swarm.start("b2", learner(), discovery=NOBODY, train=SELDOM)
    await asyncio.sleep(15)
    assert (a1.incompatible.others, caplog.text.count("still trying")) == ({}, 1)
    await swarm.stop("b2")
    await asyncio.sleep(20)
    assert caplog.text.count("still trying") == 2


@virtual
async def test_live_peers_displace_old_ones_in_checkpoints_and_invitations(swarm):
    a1, _ = swarm.start_all(2, learner(), train=SELDOM)
    await asyncio.sleep(2)
    a1.peers.last_addresses |= {f"{number:08x}": "10.8.0.1:1" for number in range(100)}
    remembered = a1.peering.remembered_peers()
    assert (len(remembered), remembered[B2]) == (64, "10.0.0.2:1")
    assert a1.peering.seeds() == ["10.0.0.2:1"]


@virtual
async def test_a_peer_of_another_swarm_is_listed_while_it_is_announced(swarm):
    seen = PeerAnnouncement(("10.7.0.1:1",), B2, "kitchen")
    manual = ManualDiscovery(seen)
    node = swarm.start("a1", learner(), discovery=manual, around=CountingTransport)
    await asyncio.sleep(1)
    assert node.incompatible.others["10.7.0.1:1"].swarm == "kitchen"
    manual.announce(replace(seen, gone=True))
    await asyncio.sleep(1)
    assert (node.incompatible.others, node.transport.requests) == ({}, {})


@virtual
async def test_a_newcomer_takes_the_model_when_it_meets_a_peer_before_any_exchange(swarm):
    a1 = swarm.start_averaging("a1", np.full(4, 7, np.float32), discovery=NOBODY)
    b2 = swarm.start("b2", learner(), discovery=FIRST_ONLY)
    a1.mode.train = b2.mode.train = asyncio.Event().wait
    await asyncio.sleep(2)
    assert b2.state.x.tolist() == [7] * 4
