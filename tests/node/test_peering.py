"""Finding and reconnecting to peers, in virtual time."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.messages import Revocation, Rumour, Status
from p2pfl.lan.addresses import StaticPeers
from p2pfl.ports import Checkpoint, PeerAnnouncement
from tests.node.swarm import CountingTransport, ManualDiscovery, Quadratic, Swarm, virtual

NIGHT_S = 900.0
FORGETS = {"forget_dead_after_s": NIGHT_S / 2}
"""A short night for a short memory: hours of virtual time would cost seconds of ours."""
A1, B2 = "000000a1", "000000b2"
NOBODY, C3_ONLY = StaticPeers([]), StaticPeers(["10.0.0.1:1"])
SELDOM = {"cycle_min_s": 300.0}


def learner() -> Quadratic:
    return Quadratic(np.ones(4, np.float32))


def met(swarm: Swarm, name: str) -> tuple[str, ...]:
    return swarm.nodes[name].members.verified()


def move(swarm: Swarm, name: str, address: str) -> None:
    """Its device gets another address."""
    transport = swarm.network.hosts.pop(swarm.nodes[name].transport.address)
    swarm.network.hosts[address], transport.address = transport, address


@pytest.mark.parametrize("signed", [False, True])
@virtual
async def test_nodes_that_met_meet_again_after_a_night_without_a_network(
    swarm: Swarm, signed: bool
) -> None:
    swarm.network.is_keyed = signed
    for name, named in (("c3", NOBODY), ("a1", C3_ONLY), ("b2", C3_ONLY)):
        config = {"membership": FORGETS, "train": SELDOM}
        swarm.start(name, learner(), discovery=named, signer=signed, **config)
    await asyncio.sleep(60)
    ways = swarm.network.links.partition(*([home] for home in swarm.homes()))
    await asyncio.sleep(NIGHT_S)
    assert met(swarm, "a1") == (A1,)
    assert swarm.nodes["a1"].members.status_of(B2) is None, "forgotten"
    # who was named stays away: the others know each other only because they met
    swarm.network.links.repair(*ways)
    await swarm.stop("c3")
    await asyncio.sleep(60)
    assert met(swarm, "a1") == met(swarm, "b2") == (A1, B2)


@virtual
async def test_a_node_that_was_stopped_over_night_searches_for_those_it_had_met(
    swarm: Swarm,
) -> None:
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
    assert met(swarm, "a1") == met(swarm, "b2") == (A1, B2)


@virtual
async def test_nodes_whose_addresses_all_change_at_once_meet_again_while_they_think_nobody_left(
    swarm: Swarm,
) -> None:
    shown = {"a1": ManualDiscovery(), "b2": ManualDiscovery()}
    for name, discovery in shown.items():
        swarm.start(name, learner(), discovery=discovery, train=SELDOM)
    shown["a1"].announce(PeerAnnouncement(("10.0.0.2:1",), B2))
    await asyncio.sleep(60)
    move(swarm, "a1", "10.9.0.1:1")
    move(swarm, "b2", "10.9.0.2:1")
    await asyncio.sleep(1)
    shown["a1"].announce(PeerAnnouncement(("10.9.0.2:1",), B2))
    await asyncio.sleep(2)
    assert swarm.nodes["a1"].members.addresses(B2)[0] == "10.9.0.2:1"
    assert swarm.nodes["b2"].members.addresses(A1)[0] == "10.9.0.1:1"


@virtual
async def test_an_address_that_is_our_own_or_of_another_swarm_leads_to_the_next(
    swarm: Swarm,
) -> None:
    shown = ManualDiscovery()
    node = swarm.start("a1", learner(), discovery=shown, train=SELDOM)
    swarm.start("b2", learner(), discovery=NOBODY, train=SELDOM)
    swarm.start("c3", learner(), discovery=NOBODY, swarm="kitchen", train=SELDOM)
    addresses = ("10.0.0.1:1", "10.0.0.3:1", "10.0.0.2:1")
    shown.announce(PeerAnnouncement(addresses, B2))
    await asyncio.sleep(2)
    assert met(swarm, "a1") == (A1, B2)
    assert node.incompatible.others == {}


@virtual
async def test_a_named_address_that_is_our_own_today_is_retried_when_it_is_anothers(
    swarm: Swarm,
) -> None:
    swarm.start("a1", learner(), discovery=StaticPeers(["10.0.0.1:1"]), train=SELDOM)
    swarm.start("b2", learner(), discovery=NOBODY, train=SELDOM)
    await asyncio.sleep(60)
    move(swarm, "a1", "10.9.0.1:1")
    move(swarm, "b2", "10.0.0.1:1")
    await asyncio.sleep(40)
    assert met(swarm, "a1") == met(swarm, "b2") == (A1, B2)


@virtual
async def test_a_peer_that_contacts_us_is_no_longer_listed_as_unreachable(
    swarm: Swarm,
) -> None:
    shown = ManualDiscovery()
    node = swarm.start("a1", learner(), discovery=shown, train=SELDOM)
    shown.announce(PeerAnnouncement(("10.0.0.2:1", "10.9.0.2:1"), B2))
    await asyncio.sleep(70)
    assert set(node.incompatible.others) == {"10.0.0.2:1", "10.9.0.2:1"}
    swarm.start("b2", learner(), discovery=StaticPeers(["10.0.0.1:1"]), train=SELDOM)
    await asyncio.sleep(6)
    assert met(swarm, "a1") == (A1, B2)
    assert node.incompatible.others == {}


@virtual
async def test_two_hundred_fake_peers_cause_few_attempts_and_hide_no_real_one(
    swarm: Swarm,
) -> None:
    shown = ManualDiscovery()
    node = swarm.start("a1", learner(), discovery=shown, around=CountingTransport, train=SELDOM)
    swarm.start("b2", learner(), discovery=NOBODY, train=SELDOM)
    for number in range(100):
        shown.announce(PeerAnnouncement(("10.7.0.1:80",), f"{number:08x}"))
        shown.announce(PeerAnnouncement((f"10.8.0.1:{number + 1}",), f"{number + 100:08x}"))
    shown.announce(PeerAnnouncement(("10.0.0.2:1",), B2))
    await asyncio.sleep(2)
    assert met(swarm, "a1") == (A1, B2)
    await asyncio.sleep(58)
    asked = node.transport.requests
    assert 5 < asked["10.7.0.1:80"] < 12
    assert sum(n for address, n in asked.items() if address.startswith("10.8.0.1:")) < 260


@virtual
async def test_departed_peers_do_not_block_exchanges_with_their_host(swarm: Swarm) -> None:
    left = {f"{number:08x}": f"10.8.0.1:{number + 1}" for number in range(50)}
    saved = Checkpoint(np.zeros(4, np.float32), None, None, 0, 0, 0, left)
    node = swarm.start("a1", learner(), discovery=NOBODY, saved=saved)
    await asyncio.sleep(60)
    swarm.start("b2", learner(), discovery=C3_ONLY)
    move(swarm, "b2", "10.8.0.1:99")
    await asyncio.sleep(2)
    assert node.recorder.counters.initiator["flow"] > 0


@virtual
async def test_fake_members_do_not_block_exchanges_with_their_host(
    swarm: Swarm,
) -> None:
    told = [
        Rumour(f"{n:08x}", (f"10.8.0.1:{n + 1}",), Status.ALIVE, 1, 0, own_steps=5)
        for n in range(64)
    ]
    node = swarm.start("a1", learner(), discovery=NOBODY)
    await asyncio.sleep(1)
    node.members.on_rumours(told, "000000c3", node.clock())
    await asyncio.sleep(60)
    swarm.start("b2", learner(), discovery=C3_ONLY)
    move(swarm, "b2", "10.8.0.1:99")
    await asyncio.sleep(2)
    assert node.recorder.counters.initiator["flow"] > 0


@virtual
async def test_withdrawn_and_revoked_peers_are_not_contacted(swarm: Swarm) -> None:
    shown = ManualDiscovery()
    node = swarm.start("a1", learner(), discovery=shown, around=CountingTransport, train=SELDOM)
    sightings = [PeerAnnouncement((f"10.7.0.{place}:1",), f"0000000{place}") for place in range(3)]
    for sighting in sightings:
        shown.announce(sighting)
    await asyncio.sleep(60)
    shown.announce(replace(sightings[0], gone=True))
    shown.announce(replace(sightings[1], addresses=("10.7.0.9:1",)))
    node.trust.deny(Revocation(sightings[2].node or "", 0, b""))
    await asyncio.sleep(1)
    before = node.transport.requests.copy()
    await asyncio.sleep(100)
    assert set(node.transport.requests - before) == {"10.7.0.9:1"}
