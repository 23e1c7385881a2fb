"""A device joins with a code."""

from __future__ import annotations

import asyncio
import shutil

import numpy as np
import pytest

import p2pfl
from p2pfl.access import codes, files
from p2pfl.errors import ConfigError, ProtectionError
from tests.access.devices import KEY, come_true


async def test_a_code_brings_swarm_and_key_once(devices, home):
    await devices.start("anna")
    code = await devices.code("anna")
    boris = await devices.start("boris", "anna", join=code, swarm=None)
    await come_true(lambda: devices.sees("anna") == {"boris"})
    assert boris.status()["swarm"] == "shop" and files.users_ring("shop").key == KEY
    await boris.stop()
    await devices.start("boris", join=code, swarm=None)  # as a service does, with the same command
    shutil.rmtree(home)
    with pytest.raises(ConfigError, match="was used already"):
        await devices.start("clara", "anna", join=code)


async def test_a_wrong_an_expired_and_a_cancelled_code_are_told_apart(devices, monkeypatch):
    await devices.start("anna")
    with pytest.raises(ConfigError, match=r"no node knows this pairing code .*did not give it out"):
        await devices.start("boris", "anna", join=codes.new_code())
    code = await devices.code("anna")
    await devices.lock_out("anna")
    with pytest.raises(ConfigError, match="was cancelled"):
        await devices.start("boris", "anna", join=code)
    monkeypatch.setattr(codes, "VALID_S", -1.0)
    with pytest.raises(ConfigError, match="has expired"):
        await devices.start("boris", "anna", join=await devices.code("anna"))
    assert files.users_ring("shop") is None


async def test_mdns_finds_the_node_of_a_code_also_if_that_has_no_data(devices):
    swarm, here = f"shop-{codes.new_code()}", {"mdns": True, "interfaces": ["lo"]}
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


async def test_a_member_of_another_swarm_is_asked_first(devices, monkeypatch):
    other = {"key": codes.key_of(codes.new_code()).text}
    await devices.start("boris", **other)
    monkeypatch.setattr(files, "device_mark", lambda _: "d" * 16)
    await devices.start("dora", "boris", **other)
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
    here = {"swarm": f"shop-{codes.new_code()}", "mdns": True, "interfaces": ["lo"]}
    await devices.start("anna", **here)
    await devices.start("boris", key=None, **here)
    await devices.start("clara", key=None, open=True, **here)
    await come_true(lambda: all("train apart" in devices.warnings(one) for one in devices.nodes))
    assert f"`p2pfl pair --at {devices.folder / 'anna'}` here" in devices.warnings("anna")
    assert "in place of --open" in devices.warnings("clara")
