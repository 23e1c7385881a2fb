"""What a node tells others of where it and its swarm are."""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_network

import pytest

import p2pfl
from p2pfl.config import DeviceConfig, LimitsConfig
from p2pfl.lan.credentials import invitation
from p2pfl.lan.credentials.invitation import INVITATION_FILE, Invitation
from p2pfl.lan.discovery import advertising
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.machine.worker import background
from tests.lan.names import resolve_only
from tests.lan.transport.test_http import come_true

OWN = "192.168.1.2:4000"


@pytest.mark.parametrize(
    ("peers", "seeds"),
    [
        (["192.168.1.3:4000", "localhost:4001", "pi.local:4000"], []),
        (["192.168.2.2:4000", "hub.test:443"], ["hub.test:443", "192.168.2.2:4000"]),
        (["203.0.113.7:443", "203.0.113.7:443"], ["203.0.113.7:443"]),
    ],
)
def test_an_invitation_lists_members_outside_the_lan_public_ones_first(peers, seeds, monkeypatch):
    monkeypatch.setattr(advertising, "local_networks", lambda: [ip_network("192.168.1.0/24")])
    assert advertising.seed_addresses(OWN, DeviceConfig(task="x"), peers) == [OWN, *seeds]


async def test_packets_follow_an_advertised_name(monkeypatch, caplog):
    names = resolve_only(monkeypatch)
    monkeypatch.setattr(advertising, "LOOKUP_EVERY_S", 0.01)
    with closing(HttpTransport("127.0.0.1", 0, LimitsConfig(), "hub.test:443")) as transport:
        async with background(name=advertising.follow_name("hub.test:443", transport)):
            await come_true(lambda: "hub.test does not resolve" in caplog.text)
            assert transport.address == "0.0.0.0:443"
            for ip in ("203.0.113.7", "203.0.113.8"):
                names["hub.test"] = ip
                await come_true(lambda ip=ip: transport.address == f"{ip}:443")
    assert caplog.text.count("does not resolve") == 1


async def test_the_invitation_has_the_advertised_name(tmp_path, monkeypatch):
    resolve_only(monkeypatch)["hub.test"] = "127.0.0.1"
    here = {"task": "digits-numpy", "bind": "127.0.0.1", "mdns": False, "state_dir": tmp_path}
    async with p2pfl.start_node(**here, advertise="hub.test:443"):
        assert Invitation.parse(str(tmp_path / INVITATION_FILE)).addresses == ("hub.test:443",)


async def test_the_invitation_takes_in_a_member_that_is_met_later(tmp_path, monkeypatch):
    monkeypatch.setattr(invitation, "_UPDATE_EVERY_S", 0.01)
    first, file = Invitation("clinics", "ab" * 8, 10, addresses=(OWN,)), tmp_path / INVITATION_FILE
    seeds = [OWN]
    keep = invitation.keep_current(tmp_path, lambda: replace(first, addresses=tuple(seeds)), first)
    async with background(keep=keep):
        await asyncio.sleep(0.03)
        assert not file.exists(), "nothing has changed"
        seeds.append("hub.test:443")
        await come_true(file.exists)
    assert Invitation.parse(str(file)).addresses == (OWN, "hub.test:443")
