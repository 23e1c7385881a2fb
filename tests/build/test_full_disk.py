"""A node goes on with a full disk, but an export, a stop and a loop's end then fail."""

import asyncio
import errno
import json
from contextlib import AsyncExitStack

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import SaveError
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.products.tables.task import follower
from p2pfl.storage.identity import IDENTITY, StateDir
from p2pfl.storage.kept_models import list_models
from p2pfl.storage.model_file import read_stored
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


@pytest.fixture
def fill(monkeypatch):
    return lambda: monkeypatch.setattr(atomic_write, "inherit_owner", no_space)


def digits(folder, **options):
    local = {"bind": "127.0.0.1", "mdns": False, "step_s": 0.001}
    return p2pfl.start_node(task="digits-numpy", state_dir=folder, **local, **options)


@pytest.mark.slow
async def test_an_export_fails_while_the_node_cannot_save(tmp_path, fill, monkeypatch):
    async with digits(tmp_path) as running:
        await asyncio.to_thread(read_stored, tmp_path)
        fill()
        with pytest.raises(SaveError, match="free some space"):
            await asyncio.to_thread(read_stored, tmp_path)
        older = list_models(tmp_path).latest
        assert read_stored(tmp_path, older.id).chosen.saved.age == older.provenance.age
        monkeypatch.undo()
        await come_true(lambda: running.node.state.age > older.provenance.age)
        saved = await asyncio.to_thread(read_stored, tmp_path)
        assert saved.chosen.saved.age > older.provenance.age


@pytest.mark.parametrize("end", ["block", "stop", "cycles"])
async def test_a_node_fails_if_its_last_checkpoint_is_not_written(tmp_path, fill, end):
    async def run():
        async with digits(tmp_path, cycles=2 if end == "cycles" else None) as running:
            fill()
            await come_true(lambda: running.node.state.own_steps)
            if end != "block":
                await (running.stop() if end == "stop" else running.stopped())

    with pytest.raises(SaveError, match=r"last checkpoint is not written .*No space left"):
        await run()


@pytest.mark.slow
def test_a_loop_fails_at_its_end_if_the_last_checkpoint_is_not_written(tmp_path, fill):
    swarm = p2pfl.join("s", np.ones(3), state_dir=tmp_path, mdns=False, bind="127.0.0.1")
    fill()
    swarm.mix(np.zeros(3))
    with pytest.raises(SaveError, match="last checkpoint"):
        swarm.close()


def test_incarnations_that_were_taken_in_advance_are_given_back(tmp_path):
    def stored():
        return json.loads((tmp_path / IDENTITY).read_text())["incarnation"]

    with StateDir.open(tmp_path, swarm="s", layout=None) as state:
        for _ in range(1500):
            state.next_incarnation()
            assert stored() >= state.incarnation
    assert stored() == state.incarnation == 1501


async def test_a_full_disk_does_not_hide_the_programs_own_error(tmp_path, fill, caplog):
    async def run():
        async with digits(tmp_path) as running:
            fill()
            await come_true(lambda: running.node.state.own_steps)
            raise KeyError("the program's")

    with pytest.raises(KeyError):
        await run()
    assert "last checkpoint is not written" in caplog.text
