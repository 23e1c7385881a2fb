"""The choice among a member's links, in virtual time."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from ipaddress import ip_interface
from itertools import groupby

import pytest

from p2pfl.core.wire.messages import Exchange
from p2pfl.lan.interfaces import Interface, Verdict
from p2pfl.lan.link_choice import LinkChoice, candidates
from p2pfl.machine.worker import background
from p2pfl.ports import PeerAnnouncement
from tests.node.swarm import ManualDiscovery, TransportProxy, targets, virtual

WIFI, CABLE, CABLE6, FAR = "10.0.0.2:1", "10.0.5.2:1", "[fd05::2]:1", "10.9.9.9:1"
WLAN = Interface("wlan0", 2, (ip_interface("10.0.0.1/24"),), Verdict.USED)
ETH = Interface("eth0", 3, tuple(map(ip_interface, ("10.0.5.1/24", "fd05::1/64"))), Verdict.USED)
PULLED = 1e6
MODELS = targets(2)


@dataclass
class TwoLinks(TransportProxy):
    """Leads both addresses to one peer; the link that carries the models is `load` times slower."""

    delays_s: dict = field(default_factory=lambda: {WIFI: 0.1, CABLE: 0.001})
    load: float = 1
    models: list = field(default_factory=list)
    padded: Counter = field(default_factory=Counter)

    async def request(self, address, packet, *more):
        self.padded[address] += "padding" in packet.extensions
        if isinstance(packet.body, Exchange):
            self.models.append(address)
        load = self.load if self.models[-1:] == [address] else 1
        await asyncio.sleep(self.delays_s[address] * load)
        return replace(await self.inner.request(WIFI, packet, *more), address=address)

    @property
    def route(self):
        return [address for address, _ in groupby(self.models)]


@asynccontextmanager
async def pair(swarm, limits=None, **of_peer):
    slow = {"train": {"cycle_min_s": 2.0}, "limits": limits or {}}
    seen = ManualDiscovery(PeerAnnouncement((WIFI, CABLE), "000000b2"))
    node = swarm.start_averaging("a1", MODELS[0], discovery=seen, around=TwoLinks, **slow)
    swarm.start_averaging("b2", MODELS[1], discovery=ManualDiscovery(), **slow, **of_peer)
    async with background(links=LinkChoice(node, lambda: (WLAN, ETH), node.clock).run()):
        yield node.transport


@virtual
async def test_models_follow_a_cable_that_comes_late_goes_and_comes_back(swarm):
    async with pair(swarm) as links:
        for delay_s, expected in [(PULLED, WIFI), (0.001, CABLE)] * 2:
            links.delays_s[CABLE] = delay_s
            await asyncio.sleep(25)
            (member,) = swarm.nodes["a1"].responder.status()["members"]
            assert (member["addresses"][0], member["status"]) == (expected, "alive")
    assert links.route == [WIFI, CABLE, WIFI, CABLE]
    await swarm.stop_all()
    assert not swarm.details("a1", "unresolved")
    assert swarm.vectors().sum(axis=0) == pytest.approx(MODELS.sum(axis=0), abs=1e-3)


@pytest.mark.extended
@virtual
async def test_equal_links_do_not_take_turns_although_the_one_in_use_is_loaded(swarm):
    async with pair(swarm) as links:
        links.delays_s, links.load = {WIFI: 0.005, CABLE: 0.005}, 5
        await asyncio.sleep(400)
    assert links.padded[CABLE] > 0
    assert len(links.route) <= 2


@virtual
async def test_a_link_that_wins_only_its_first_measurement_is_not_taken(swarm, monkeypatch):
    compare, winners = LinkChoice._compare, []

    async def then_slow(self, *arguments):
        figures, winner = await compare(self, *arguments)
        winners.append(winner)
        self.node.transport.delays_s[CABLE] = 0.3
        return figures, winner

    monkeypatch.setattr(LinkChoice, "_compare", then_slow)
    async with pair(swarm) as links:
        await asyncio.sleep(15)
    assert (winners[:2], links.route) == ([CABLE, WIFI], [WIFI])


@virtual
async def test_a_member_with_a_rate_limit_is_not_measured(swarm):
    async with pair(swarm, throttle={"rate_bytes_per_s": 100_000}) as links:
        await asyncio.sleep(15)
    assert (links.route, links.padded.total()) == ([WIFI], 0)


@virtual
async def test_probes_stay_within_a_low_limit_on_requests(swarm):
    async with pair(swarm, limits={"requests_per_peer_per_s": 10}) as links:
        await asyncio.sleep(40)
    assert links.route == [WIFI, CABLE]


@virtual
async def test_a_probe_names_no_private_address_across_a_nat(swarm, monkeypatch):
    monkeypatch.setattr("p2pfl.lan.link_choice.source_address", lambda _: "10.0.0.1")
    monkeypatch.setattr(TwoLinks, "address", "0.0.0.0:1", raising=False)
    named, request = set(), TwoLinks.request

    async def noted(self, address, packet, *more):
        named.add((address, packet.address))
        return await request(self, address, replace(packet, address="10.0.0.1:1"), *more)

    monkeypatch.setattr(TwoLinks, "request", noted)
    async with pair(swarm) as links:
        links.delays_s[CABLE] = PULLED
        await asyncio.sleep(10)
    assert (CABLE, "10.0.0.1:1") in named
    assert (WIFI, "10.0.0.1:1") not in named


@virtual
async def test_requests_that_fail_together_fall_back_once(swarm):
    async with pair(swarm):
        await asyncio.sleep(10)
        node = swarm.nodes["a1"]
        for _ in range(2):
            node.members.on_failure("000000b2", node.clock(), CABLE)
        assert node.members.addresses("000000b2") == (WIFI, CABLE)


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        ([CABLE, CABLE6], [CABLE]),
        ([CABLE6, CABLE], [CABLE6]),
        ([WIFI, CABLE6, CABLE], [WIFI, CABLE]),
        ([WIFI, CABLE6], [WIFI, CABLE6]),
        ([WIFI, FAR, "10.0.5.1:1"], [WIFI]),
        ([FAR, CABLE], [FAR, CABLE]),
        (["hub.example.org:1", CABLE], []),
    ],
)
def test_each_link_is_measured_at_one_address(addresses, expected):
    assert candidates(addresses, (WLAN, ETH)) == expected


def test_an_interface_that_was_not_chosen_is_no_candidate():
    found = replace(WLAN, verdict=Verdict.NOT_CHOSEN), ETH
    assert candidates([WIFI, CABLE], found) == candidates([CABLE, WIFI], found) == [CABLE]
