"""One user's commands reach that user's closed swarms unasked, and nobody else's."""

from __future__ import annotations

import asyncio
import secrets
from pathlib import Path

import pytest

from p2pfl import start_node
from p2pfl.access.files import made_users_ring
from p2pfl.cli import resolve
from p2pfl.cli.resolve import discover, only_swarm, own_keys
from p2pfl.core.membership.naming import name_tag
from p2pfl.errors import NetworkError
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.lan.discovery.announcement import keyed_name
from p2pfl.ports import PeerAnnouncement
from tests.cli.commands import json_output, refusal

LOCAL = {"task": "digits-numpy", "interface": "lo", "step_s": 0.05}


def announced(swarm: str, key: SwarmKey | None) -> PeerAnnouncement:
    if key is None:
        return PeerAnnouncement(("10.0.0.1:1",), "a" * 32, swarm, name=swarm)
    hidden = {"is_keyed": True, "name_tag": name_tag(swarm)}
    return PeerAnnouncement(("10.0.0.1:1",), "a" * 32, keyed_name(key.tag), name=swarm, **hidden)


async def test_mdns_finds_the_open_swarms_and_those_whose_key_this_user_has(monkeypatch):
    kitchen, attic = (made_users_ring(swarm).key for swarm in ("kitchen", "attic"))
    seen = [announced("kitchen", kitchen), announced("attic", attic), announced("porch", None)]

    async def browse(*_: object) -> list[PeerAnnouncement]:
        return [*seen, announced("kitchen", SwarmKey.new())]

    monkeypatch.setattr(resolve, "browse", browse)
    found = await discover((), None)
    assert [one.nodes for one in found] == [[one] for one in seen]
    assert [key and key.tag for key, _ in found] == [kitchen.tag, attic.tag, None]
    with pytest.raises(NetworkError, match="3 swarms were seen: 'attic', 'kitchen', 'porch'"):
        only_swarm(found)
    assert only_swarm(await discover((), None, swarm="attic")).nodes == [seen[1]]
    assert only_swarm(await discover((), None, name="kitchen")).nodes == [seen[0]]


def test_the_doctor_takes_a_key_only_if_it_is_clear_which():
    kitchen = made_users_ring("kitchen").key
    assert own_keys().only().tag == kitchen.tag
    made_users_ring("attic")
    assert own_keys().only() is own_keys("porch").only() is None
    assert own_keys("kitchen").only().tag == kitchen.tag


async def test_an_address_gets_the_key_that_it_accepts(tmp_path: Path):
    made_users_ring("attic")
    async with (
        start_node("kitchen", state_dir=tmp_path / "a", mdns=False, **LOCAL) as closed,
        start_node("porch", state_dir=tmp_path / "b", mdns=False, open=True, **LOCAL) as opened,
    ):
        made_users_ring("cellar")
        for node in closed, opened:
            status = await asyncio.to_thread(json_output, "status", node.address)
            assert status["node"] == node.id


async def test_the_right_key_goes_first_for_a_node_of_this_device():
    """A wrong try would show in its status as a fault."""
    async with start_node("kitchen", name="anna", mdns=False, **LOCAL) as node:
        made_users_ring("attic")
        status = await asyncio.to_thread(json_output, "status", f"http://{node.address}")
    assert (status["node"], status["refusals"]) == (node.id, {})


@pytest.mark.slow
async def test_the_owner_reads_a_swarm_and_another_user_is_told_to_pair(tmp_path, monkeypatch):
    swarm, lo = f"own-{secrets.token_hex(4)}", ("--interface", "lo")
    async with start_node(swarm, name=swarm, state_dir=tmp_path / "a", **LOCAL) as node:
        view, peers = await asyncio.to_thread(
            lambda: (json_output("watch", "--swarm", swarm, *lo), json_output("peers", *lo))
        )
        assert view["node"] == node.id
        assert [row["compatible"] for row in peers if row["swarm"] == swarm] == ["yes"]
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another user"))
        for command in ["status"], ["page"], ["stats"], ["watch", "--once"]:
            assert "`p2pfl pair`" in await asyncio.to_thread(refusal, *command, node.address)
        assert "`p2pfl pair`" in await asyncio.to_thread(refusal, "status", swarm, *lo)
