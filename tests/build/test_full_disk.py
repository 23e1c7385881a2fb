"""A running node needs nothing of its disk to follow the swarm to another model."""

import asyncio
import errno
import json
from contextlib import AsyncExitStack

import pytest

import p2pfl
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.products.tables.task import follower
from p2pfl.storage.identity import IDENTITY, StateDir
from p2pfl.support import atomic_write
from tests.lan.transport.test_http import come_true
from tests.products.tables.made_up import patients, write

OPTIONS = {"bind": "127.0.0.1", "mdns": False, "page": False, "label": "state", "ignore": "cost"}


def no_space(*_, **__):
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.slow
async def test_a_node_with_a_full_disk_takes_the_new_spec_with_its_model(tmp_path, monkeypatch):
    monkeypatch.setattr(follower, "_QUIET_S", 0.2)
    key = SwarmKey.new().text

    def start(name, seed, **options):
        table = write(tmp_path / f"{name}.csv", patients(120, seed=seed))
        options |= {"task": str(table), "state_dir": tmp_path / name, "step_s": 0.01, **OPTIONS}
        return p2pfl.start_node(key=key, **options)

    def full_in_the_north(_, path):
        if tmp_path / "north" in path.parents:
            no_space()

    async with asyncio.timeout(120), AsyncExitStack() as stack:
        north = await stack.enter_async_context(start("north", 1))
        before = north.node
        await come_true(lambda: before.state.own_steps > 20)
        monkeypatch.setattr(atomic_write, "inherit_owner", full_in_the_north)
        await stack.enter_async_context(start("south", 2, peer=north.address))
        monkeypatch.setattr("tempfile.TemporaryDirectory", no_space)
        while north.node is before:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert north.node.state.own_steps >= before.state.own_steps
        while not north.node.state.mixes:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        last = north.node.incarnation
    monkeypatch.undo()
    with StateDir.open(tmp_path / "north", swarm="default", layout=None) as state:
        assert state.incarnation > last > before.incarnation


def test_incarnations_that_were_taken_in_advance_are_given_back(tmp_path):
    def stored():
        return json.loads((tmp_path / IDENTITY).read_text())["incarnation"]

    with StateDir.open(tmp_path, swarm="s", layout=None) as state:
        for _ in range(1500):
            state.next_incarnation()
            assert stored() >= state.incarnation
    assert stored() == state.incarnation == 1501
