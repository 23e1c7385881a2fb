"""The key with which a node starts."""

from __future__ import annotations

import logging
import stat
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pfl.access import files
from p2pfl.access.files import Origin
from p2pfl.access.ring import LockOut, Member, Ring
from p2pfl.errors import ConfigError, ProtectionError, StateError
from p2pfl.lan.credentials.keys import SwarmKey
from tests.access.devices import KEY

LATER = SwarmKey(bytes(range(1, 17)))


async def tag_after(devices, name, **options):
    """Start and stop a node, without any key unless one is given; return the tag of its key."""
    node = await devices.start(name, **{"key": None} | options)
    await node.stop()
    return (node.status()["keys"] or {}).get("tag")


async def test_one_users_nodes_share_a_key_that_is_private_and_of_one_swarm(devices, home):
    tag = await tag_after(devices, "anna")
    assert tag == await tag_after(devices, "boris") != await tag_after(devices, "c", swarm="other")
    kept = [home / "shop" / ".keyring.json", devices.folder / "anna" / "keyring.json"]
    assert sys.platform == "win32" or {stat.S_IMODE(one.stat().st_mode) for one in kept} == {0o600}


def test_nodes_that_start_together_make_one_key():
    with ThreadPoolExecutor(8) as threads:
        rings = list(threads.map(files.made_users_ring, ["shop"] * 8))
    assert len({ring.secret for ring in rings}) == 1


async def test_a_given_key_stays_with_its_node_and_is_not_the_users(devices):
    assert await tag_after(devices, "anna", key=KEY.text) == KEY.tag
    assert await tag_after(devices, "anna") == KEY.tag != await tag_after(devices, "boris")


async def test_a_directory_of_0_17_has_its_key_in_the_invitation(devices):
    await tag_after(devices, "anna", key=KEY.text)
    (devices.folder / "anna" / "keyring.json").unlink()
    assert await tag_after(devices, "anna") == KEY.tag


async def test_a_directory_that_has_run_open_is_refused_until_its_user_chooses(devices):
    assert await tag_after(devices, "anna", open=True) is None
    with pytest.raises(ProtectionError, match=r"--join CODE.* add --open .* add --closed"):
        await tag_after(devices, "anna")
    tag = await tag_after(devices, "anna", open=False)
    assert tag is not None and await tag_after(devices, "anna") == tag
    with pytest.raises(ProtectionError, match="leave out --open"):
        await tag_after(devices, "anna", open=True)


async def test_open_excludes_a_key_and_is_needed_for_an_open_invitation(devices):
    with pytest.raises(ConfigError, match="--open excludes"):
        await tag_after(devices, "anna", open=True, key=KEY.text)
    await tag_after(devices, "anna", open=True)
    invitation = str(devices.folder / "anna" / "invitation")
    with pytest.raises(ConfigError, match="add --open"):
        await tag_after(devices, "boris", join=invitation)
    assert await tag_after(devices, "boris", join=invitation, open=True) is None


async def test_the_later_key_wins_over_an_old_key_file_but_not_over_a_new_one(devices, caplog):
    await tag_after(devices, "anna", key=KEY.text)
    files.save_node_ring(
        devices.folder / "anna", devices.ring("anna").changed(LATER, (), {}), Origin()
    )
    with caplog.at_level(logging.WARNING):
        assert await tag_after(devices, "anna", key=KEY.text) == LATER.tag
    assert f"{KEY.tag} was replaced in this swarm" in caplog.text
    new = SwarmKey.new()
    with pytest.raises(ProtectionError, match="--change-protection"):
        await tag_after(devices, "anna", key=new.text)
    assert await tag_after(devices, "anna", key=new.text, change_protection=True) == new.tag


async def test_a_node_takes_its_users_later_key_unless_it_is_locked_out(devices):
    tag = await tag_after(devices, "anna")
    await tag_after(devices, "boris")
    out = {devices.nodes["boris"].id: LockOut(name="boris", by="0" * 32)}
    files.replace_users_ring("shop", files.users_ring("shop").changed(LATER, (), out))
    assert await tag_after(devices, "anna") == LATER.tag
    assert await tag_after(devices, "boris") == tag


async def test_after_a_dispute_a_node_starts_only_when_its_user_says_so(devices):
    await tag_after(devices, "clara", key=KEY.text)
    first, second = "a" * 32, "b" * 32
    out = {first: LockOut(name="anna", by=second), second: LockOut(name="boris", by=first)}
    files.save_node_ring(devices.folder / "clara", Ring.of(KEY).changed(LATER, (), out), Origin())
    with pytest.raises(ProtectionError, match=r"anna .* and boris .* have locked each other out"):
        await tag_after(devices, "clara")
    assert await tag_after(devices, "clara", change_protection=True) == LATER.tag
    assert await tag_after(devices, "clara") == LATER.tag


async def test_a_damaged_ring_is_never_replaced_by_a_new_key(devices, home):
    await tag_after(devices, "anna")
    for name, file in (("boris", home / "shop/.keyring.json"), ("anna", "anna/keyring.json")):
        (devices.folder / file).write_text("{")
        with pytest.raises(StateError, match=r"keyring\.json is damaged"):
            await tag_after(devices, name)


async def test_a_user_without_a_writable_home_gets_a_key_for_the_one_node(devices, home, caplog):
    home.parent.write_text("not a folder")
    tag = await tag_after(devices, "anna")
    assert "this user's other nodes lack this key" in caplog.text
    assert tag is not None and await tag_after(devices, "anna") == tag


def test_the_users_ring_lists_this_devices_nodes_only_from_a_change_of_key_on():
    here, ring = Origin(device="d" * 16), files.made_users_ring("shop")
    sleeper, trial = ({digit * 32: Member(name="anna", device=here.device)} for digit in "ab")
    files.update_users_ring("shop", ring := ring.with_members(sleeper), here)
    assert not files.users_ring("shop").members
    files.update_users_ring("shop", ring := ring.changed(LATER, sleeper, {}), here)
    files.update_users_ring("shop", ring.with_members(trial), here)
    assert files.users_ring("shop").members == sleeper


async def test_one_users_nodes_are_one_device_whichever_key_they_were_given(devices):
    await devices.start("first")
    await devices.start("later", key=LATER.text)
    marks = {one.device for name in devices.nodes for one in devices.ring(name).members.values()}
    assert len(marks) == 1
