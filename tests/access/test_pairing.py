"""A device joins with a code."""

from __future__ import annotations

import asyncio
import shutil

import numpy as np
import pytest

import p2pfl
from p2pfl.access import codes, files
from p2pfl.access.holder import KeyHolder
from p2pfl.access.pairing import redeem
from p2pfl.access.ring import Ring
from p2pfl.errors import ConfigError, ProtectionError
from p2pfl.lan.credentials.code_text import new_code
from p2pfl.lan.credentials.keys import SwarmKey
from tests.access.devices import KEY, come_true


async def test_a_code_brings_swarm_and_key_once(devices, home):
    await devices.start("anna")
    code = await devices.code("anna")
    boris = await devices.start("boris", "anna", join=code, swarm=None)
    await come_true(lambda: devices.sees("anna") == {"boris"})
    assert boris.status()["swarm"] == "shop" and files.users_ring("shop").key == KEY
    await boris.stop()
    shutil.rmtree(home)  # as in a container that is made anew
    await devices.start("boris", join=code, swarm=None)
    with pytest.raises(ConfigError, match="was used already"):
        await devices.start("clara", "anna", on="other", join=code)


async def test_a_wrong_an_expired_and_a_cancelled_code_are_told_apart(devices, monkeypatch):
    await devices.start("anna")
    with pytest.raises(ConfigError, match=r"no node knows this pairing code .*did not give it out"):
        await devices.start("boris", "anna", join=new_code())
    code = await devices.code("anna")
    await devices.lock_out("anna")
    with pytest.raises(ConfigError, match="was cancelled"):
        await devices.start("boris", "anna", join=code)
    monkeypatch.setattr(codes, "VALID_S", -1.0)
    with pytest.raises(ConfigError, match="has expired"):
        await devices.start("boris", "anna", join=await devices.code("anna"))
    assert files.users_ring("shop") is None


async def test_mdns_finds_the_node_of_a_code_also_if_that_has_no_data(devices):
    swarm, here = f"shop-{new_code()}", {"mdns": True, "interfaces": ["lo"]}
    await devices.start("relay", swarm=swarm, no_data=True, task=None, **here)
    await devices.start("boris", join=await devices.code("relay"), swarm=None, **here)
    await come_true(lambda: devices.sees("boris") == {"relay"})


async def test_a_loop_pairs_while_an_event_loop_runs_as_in_a_notebook(devices):
    await devices.start("relay", no_data=True, task=None)
    code, peer = await devices.code("relay"), devices.nodes["relay"].address
    options = {"state_dir": devices.folder / "loop", "bind": "127.0.0.1", "mdns": False}

    def train():
        p2pfl.join("shop", np.ones(2), join=code, peers=[peer], **options).close(sync=False)

    async def in_a_cell():
        train()

    await asyncio.to_thread(asyncio.run, in_a_cell())
    assert files.node_ring(devices.folder / "loop").key == KEY


async def test_a_device_that_began_alone_is_paired_without_a_question(devices):
    await (await devices.start("boris", key=None)).stop()
    await devices.start("anna")
    await devices.start("boris", "anna", join=await devices.code("anna"))
    assert devices.ring("boris").key == KEY


async def test_a_member_of_another_swarm_is_asked_first(devices):
    other = {"key": codes.key_of(new_code()).text}
    await devices.start("boris", **other)
    await devices.start("dora", "boris", on="other", **other)
    await come_true(lambda: len(devices.ring("boris").members) == 2)
    await devices.nodes["boris"].stop()
    await devices.start("anna")
    code = await devices.code("anna")
    with pytest.raises(ProtectionError, match="--change-protection"):
        await devices.start("boris", "anna", join=code)
    await devices.start("boris", "anna", join=code, change_protection=True)
    assert devices.saved_ring("boris").key == KEY


async def test_an_open_swarm_has_no_codes(devices):
    await devices.start("anna", key=None, open=True)
    with pytest.raises(ConfigError, match="this swarm is open"):
        await devices.code("anna")


async def test_two_swarms_of_one_name_say_how_to_become_one(devices):
    here = {"swarm": f"shop-{new_code()}", "mdns": True, "interfaces": ["lo"]}
    await devices.start("anna", **here)
    await devices.start("boris", key=None, **here)
    await devices.start("clara", key=None, open=True, **here)
    await come_true(lambda: all("train apart" in devices.warnings(one) for one in devices.nodes))
    assert f"`p2pfl pair --at {devices.folder / 'anna'}` here" in devices.warnings("anna")
    assert "in place of --open" in devices.warnings("clara")


async def test_a_refused_pairing_leaves_the_key_of_the_users_further_nodes(devices):
    await devices.start("boris", key=None)
    ours = devices.ring("boris").key
    await devices.start("dora", "boris", on="other", key=ours.text)
    await come_true(lambda: len(files.users_ring("shop").members) == 1)
    await devices.nodes["boris"].stop()
    await devices.start("anna")
    code = await devices.code("anna")
    with pytest.raises(ProtectionError, match="--change-protection"):
        await devices.start("boris", "anna", join=code)
    await devices.start("clara", "anna", join=code)
    assert (devices.ring("clara").key, files.users_ring("shop").key) == (KEY, ours)
    await devices.start("boris", "anna", join=code, change_protection=True)
    assert files.users_ring("shop").key == KEY


async def test_a_sleepers_code_does_not_bring_back_a_replaced_key(devices, monkeypatch):
    monkeypatch.setattr(KeyHolder, "follow", lambda *_: None)  # the sleeper has another home
    await devices.start("sleeper")
    later = Ring.of(KEY).changed(SwarmKey.new(), (), {})
    files.replace_users_ring("shop", later)
    await devices.start("boris", "sleeper", join=await devices.code("sleeper"))
    assert files.users_ring("shop").key == devices.ring("boris").key == later.key


async def test_the_same_command_does_not_return_to_a_key_that_a_merge_had_made(devices):
    first, second = (Ring.of(KEY).changed(SwarmKey.new(), (), {}) for _ in range(2))
    files.replace_users_ring("shop", first.merged(second, "", SwarmKey.new))
    await devices.start("anna", key=None)
    code = await devices.code("anna")
    boris = await devices.start("boris", "anna", join=code)
    await come_true(lambda: len(devices.ring("anna").made) == 4)
    await devices.lock_out("anna")
    await come_true(lambda: devices.ring("boris").key == devices.ring("anna").key)
    await boris.stop()
    await devices.start("boris", join=code)
    assert devices.ring("boris").key == devices.ring("anna").key


async def test_a_robust_node_is_asked_first_since_it_knows_no_list(devices):
    robust = {"fault_model": "byzantine"}
    await (await devices.start("boris", key=None, **robust)).stop()
    await devices.start("anna")
    with pytest.raises(ProtectionError, match="--change-protection"):
        await devices.start("boris", "anna", join=await devices.code("anna"), **robust)


async def test_two_starts_of_one_user_share_a_code(devices):
    anna = await devices.start("anna")
    code = codes.key_of(await devices.code("anna"))
    config = p2pfl.DeviceConfig(task="digits-linear", mdns=False, peers=(anna.address,))
    both = await asyncio.gather(*(asyncio.to_thread(redeem, code, config) for _ in range(2)))
    assert [one.ring.key for one in both] == [KEY, KEY]


async def test_a_key_that_was_replaced_by_hand_reaches_no_further_node(devices):
    await (await devices.start("anna", key=None)).stop()
    lost = devices.ring("anna").key
    await devices.start("anna", change_protection=True)
    await devices.start("further", key=None)
    assert devices.ring("further").key not in (lost, KEY)
