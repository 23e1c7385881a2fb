"""What holds through new state directories, host names, key files and homes that do not last."""

from __future__ import annotations

import json
import os
import shutil
import socket
from dataclasses import replace

import pytest

from p2pfl.access import files, nearby
from p2pfl.access.choice import work_of
from p2pfl.access.ring import Member, Refusal, Ring
from p2pfl.build import run_node
from p2pfl.config import DeviceConfig, TableConfig
from p2pfl.errors import ConfigError, ProtectionError, StateError, TaskError
from p2pfl.lan.credentials.keys import SwarmKey
from tests.access.devices import KEY, Devices, come_true, names
from tests.cli.commands import written
from tests.platforms import needs_posix
from tests.products.roster.clinics import Clinics
from tests.products.study.studies import invitation_to

LATER = SwarmKey(bytes(range(1, 17)))
TASK = """
from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP
def model(): return MLP(64, 10)
def train_data(): return digits().train
def test_data(): return digits().test
"""


async def key_after(devices, name, *peers, **options):
    await (await devices.start(name, *peers, **options)).stop()
    return devices.ring(name).key


async def changed_key(devices):
    await devices.start("anna")
    await devices.lock_out("anna")
    await devices.nodes["anna"].stop()
    return devices.ring("anna").key


@pytest.mark.parametrize("gone", ["home", "state directory"])
async def test_a_new_state_directory_takes_the_later_key(devices, home, gone, caplog):
    later = await changed_key(devices)
    shutil.rmtree(home if gone == "home" else devices.paths["anna"])
    assert await key_after(devices, "anna-2") == later != KEY
    assert f"{KEY.tag} was replaced in this swarm" in caplog.text


async def test_a_replaced_key_is_refused_under_another_name_of_a_swarm(devices, caplog):
    await key_after(devices, "earlier", swarm="other")
    await changed_key(devices)
    with pytest.raises(StateError, match="was replaced in another swarm"):
        await devices.start("new", swarm="other")
    assert await key_after(devices, "earlier", swarm="other") == KEY
    assert "a lost device may have it" in caplog.text


async def test_a_ring_that_cannot_be_read_may_hold_a_lock_out(devices, home):
    await changed_key(devices)
    shutil.rmtree(home)
    (devices.paths["anna"] / files.RING_FILE).write_text("{")
    with pytest.raises(StateError, match=r"every lock-out, but \S+ is damaged"):
        await devices.start("anna-2")


@needs_posix
async def test_another_users_ring_gives_no_key(devices, home, monkeypatch):
    await changed_key(devices)
    shutil.rmtree(home)
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)
    assert not nearby.kept_rings(devices.folder / "anna-2")


def test_a_key_that_a_merge_has_made_is_known_once_it_is_replaced():
    first, second = (Ring.of(KEY).changed(SwarmKey.new(), (), {}) for _ in range(2))
    merged = first.merged(second, "", SwarmKey.new)
    assert merged.changed(LATER, (), {}).knows(merged.key)


async def test_a_copy_of_the_ring_brings_key_and_mark_to_another_volume(devices):
    later = await changed_key(devices)
    (new := devices.folder / "new" / "volume" / "anna-2").mkdir(parents=True)
    shutil.copy(devices.paths["anna"] / files.RING_FILE, new)
    assert await key_after(devices, "anna-2", on="new") == later
    assert files.node_origin(new) == files.node_origin(devices.paths["anna"])


async def test_a_backup_under_a_new_id_is_another_device(devices):
    await devices.meet("anna", "boris", apart=True)
    await devices.nodes["boris"].stop()
    shutil.copytree(devices.paths["boris"], new := devices.folder / "new" / "volume" / "second")
    (new / "identity.json").unlink()
    second = await devices.start("second", "anna", on="new")
    await come_true(lambda: second.id in devices.ring("anna").members)
    answer = await devices.lock_out("anna", "boris")
    assert (names(answer["locked_out"]), names(answer["members"])) == (["boris"], ["second"])


async def test_a_further_node_of_a_paired_device_knows_who_has_admitted_that(devices):
    anna = await devices.start("anna")
    await key_after(devices, "till", "anna", on="till", join=await devices.code("anna"))
    further = await devices.start("further", on="till", key=None)
    assert devices.ring("further").members[further.id].admitted_by == anna.id


async def test_without_a_home_a_further_node_takes_a_made_key_unless_one_was_replaced(
    devices, home
):
    made = await key_after(devices, "anna", key=None)
    shutil.rmtree(home)
    assert await key_after(devices, "anna-2", key=None) == made
    await key_after(devices, "anna", change_protection=True)
    shutil.rmtree(home)
    assert await key_after(devices, "anna-3", key=None) not in (made, KEY)


async def test_a_device_is_known_under_any_host_name_and_without_its_home(devices, monkeypatch):
    await devices.start("anna")
    for name in "trial", "laptop":
        monkeypatch.setattr(socket, "gethostname", lambda name=name: name)
        node = await devices.start(name, "anna", on="laptop")
        await come_true(lambda node=node: node.id in devices.ring("anna").members)
        await node.stop()
        shutil.rmtree(devices.folder / "laptop" / "home")
    assert names((await devices.lock_out("anna", "laptop"))["locked_out"]) == ["laptop", "trial"]


async def test_a_device_keeps_the_mark_under_which_0_18_has_listed_it(devices, home):
    await key_after(devices, "anna")
    listed = {devices.nodes["anna"].id: Member(name="anna", device="d" * 16)}
    written(
        devices.paths["anna"] / files.RING_FILE, Ring.of(KEY).with_members(listed).encode().decode()
    )
    shutil.rmtree(home)
    await key_after(devices, "anna-2")
    assert files.node_origin(devices.paths["anna-2"]).device == "d" * 16


@pytest.mark.extended
async def test_a_node_that_hears_of_a_later_key_stops_mixing_with_the_lost_device(devices):
    await devices.meet("anna", "laptop", apart=True)
    await devices.lock_out("anna", "laptop")
    await devices.nodes["laptop"].stop()
    await devices.start("thief", on="laptop")
    await devices.start("new", "thief", "anna", on="new")
    await come_true(lambda: "was changed without this node" in devices.warnings("new"))
    await come_true(
        lambda: "thief" not in devices.sees("new") and "new" not in devices.sees("thief")
    )
    for name in "new", "anna":
        await devices.nodes[name].stop()
    shutil.rmtree(devices.folder / "new" / "home")
    for name in "new", "beside":  # no member is left to say so again
        node = (await devices.start(name, "thief", on="new")).node
        assert "was changed without this node" in devices.warnings(name)
        await come_true(lambda node=node: node.state.age > 20)
        assert not devices.sees(name) and not node.state.mixes


def test_the_refusal_of_a_locked_out_id_does_not_hold_for_another_or_for_a_later_key():
    refusal = Refusal(why="locked out", key=KEY.tag, node="a" * 32, address="")
    assert refusal.holds_for("a" * 32, KEY)
    assert not refusal.holds_for("b" * 32, KEY) and not refusal.holds_for("a" * 32, LATER)


async def test_a_start_that_fails_after_pairing_goes_on_from_its_state_directory(devices):
    await devices.start("anna")
    joining = {"on": "till", "join": await devices.code("anna")}
    with pytest.raises(TaskError):
        await devices.start("till", "anna", task="no-such-task", **joining)
    with pytest.raises(ConfigError, match="trains another model"):
        await devices.start("till", "anna", task="digits-numpy", **joining)
    shutil.rmtree(devices.folder / "till" / "home")
    assert await key_after(devices, "till", **joining) == KEY
    shutil.rmtree(devices.folder / "till" / "home")
    assert await key_after(devices, "till-2", task="digits-numpy", **joining) == KEY


async def test_a_state_directory_that_cannot_be_used_spends_no_code(devices):
    await devices.start("anna")
    code, file = await devices.code("anna"), written(devices.folder / "file", "")
    with pytest.raises(StateError, match="is a file"):
        await devices.start("till", "anna", on="till", join=code, state_dir=file / "till")
    assert await key_after(devices, "other", "anna", on="other", join=code) == KEY


async def test_without_a_name_a_code_admits_only_to_the_work_of_its_node(devices):
    unnamed = {"swarm": None, "key": None}
    await devices.start("anna", **unnamed)
    key = await key_after(
        devices, "boris", "anna", on="b", swarm=None, join=await devices.code("anna")
    )
    assert await key_after(devices, "further", **unnamed) == key
    assert await key_after(devices, "ward", task="digits-numpy", **unnamed) != key
    assert await key_after(devices, "his", on="b", task="digits-numpy", **unnamed) != key


async def test_a_state_directory_keeps_its_shared_key_in_a_new_release_folder(devices, tmp_path):
    async def release(number):
        (folder := tmp_path / f"release-{number}").mkdir()
        task = written(folder / "task.py", TASK)
        running = await devices.start("anna", task=str(task), swarm=None, key=None)
        await come_true(lambda: running.status()["age"])
        await running.stop()
        return devices.ring("anna").key

    key = await release(1)
    ring, origin = devices.ring("anna"), files.node_origin(devices.paths["anna"])
    shared = ring.with_members({"b" * 32: Member(name="boris", device="d" * 16)})
    files.save_node_ring(devices.paths["anna"], shared, origin)
    assert await release(2) == key


def test_another_table_label_or_model_is_other_work(tmp_path, monkeypatch):
    def work(task="a.csv", label="x", layout="", **options):
        return work_of(DeviceConfig(task=task, table=TableConfig(label=label), **options), layout)

    monkeypatch.chdir(tmp_path)
    assert work(str(written(tmp_path / "a.csv", ""))) == work()
    assert len({work(), work("b.csv"), work(label="y"), work(layout="ab")}) == 4
    assert work(swarm="shop") == ""


async def test_a_state_directory_takes_no_shared_key_to_other_work(devices, caplog):
    def relay(**options):
        return key_after(devices, "anna", task=None, no_data=True, **unnamed, **options)

    def set_work():
        file = devices.paths["anna"] / files.RING_FILE
        stored = json.loads(file.read_text())
        stored["origin"]["work"] = "0" * 16
        file.write_text(json.dumps(stored))

    unnamed = {"swarm": None, "key": None}
    key = await relay()
    ring, origin = devices.ring("anna"), files.node_origin(devices.paths["anna"])
    files.save_node_ring(devices.paths["anna"], Ring.of(LATER), origin)
    set_work()
    assert await relay() == key, "nobody else had the key of the other work"
    shared = ring.with_members({"b" * 32: Member(name="boris", device="d" * 16)})
    files.save_node_ring(devices.paths["anna"], shared, origin)
    set_work()
    with pytest.raises(StateError, match="shared for another task"):
        await relay()
    assert await relay(change_protection=True) == await relay() == key
    assert "changes nothing" not in caplog.text


async def test_a_new_node_says_which_other_devices_have_its_key(devices, caplog):
    boris = {"b" * 32: Member(name="boris", device="d" * 16)}
    files.replace_users_ring("shop", Ring.of(KEY).with_members(boris))
    await devices.start("ward", key=None)
    assert "which also admits boris; other work needs another --swarm" in caplog.text


@pytest.mark.parametrize("fault_model", [None, pytest.param("byzantine", marks=pytest.mark.slow)])
async def test_a_running_node_takes_a_new_key_from_its_file(devices, fault_model, monkeypatch):
    monkeypatch.setattr("p2pfl.access.keeping._TICK_S", 0.02)
    file = written(devices.folder / "swarm.key", KEY.text)
    options = {"key": None, "key_file": file, "fault_model": fault_model}
    anna = await devices.start("anna", **options)
    file.write_text(LATER.text[:-3])
    await come_true(lambda: f"stays under key {KEY.tag}: key file" in devices.warnings("anna"))
    file.write_text(LATER.text)
    await come_true(lambda: "stays under" not in devices.warnings("anna"))
    assert anna.status()["keys"]["tag"] == LATER.tag and len(devices.ring("anna").members) == 1
    await anna.stop()
    assert await key_after(devices, "anna", **options) == LATER
    assert await key_after(devices, "anna-2") == LATER, "a copy of the old file"


@pytest.mark.slow
async def test_a_site_of_a_roster_stops_at_a_new_key_and_takes_it_as_it_says(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pfl.access.keeping._TICK_S", 0.02)
    clinics, file = Clinics(tmp_path, monkeypatch), written(tmp_path / "swarm.key", KEY.text)
    options = {"has_key": False, "key_file": file}
    with pytest.raises(ProtectionError, match=f"{LATER.tag}.* once with --change-protection"):
        async with run_node(clinics.prepare(**options)) as north:
            file.write_text(LATER.text)
            await north.stopped()
    assert files.node_ring(tmp_path / "north").key == KEY
    with pytest.raises(ProtectionError):
        await clinics.start_once(**options)
    await clinics.start_once(change_protection=True, **options)
    assert files.node_ring(tmp_path / "north").key == LATER


@pytest.mark.slow
async def test_the_relay_of_a_study_stops_at_a_new_key_and_takes_it_as_it_says(
    devices, monkeypatch
):
    monkeypatch.setattr("p2pfl.access.keeping._TICK_S", 0.02)
    invitation = invitation_to()
    file = written(devices.folder / "swarm.key", invitation.key.text)
    options = {"task": None, "no_data": True, "swarm": None, "key_file": file}
    with pytest.raises(ProtectionError, match="with the invitation that has this key"):
        async with Devices(devices.folder) as relays:
            relay = await relays.start("relay", join=invitation.text, **options)
            file.write_text(LATER.text)
            await relay.stopped()
    later = replace(invitation, key=LATER).text
    assert await key_after(devices, "relay", join=later, change_protection=True, **options) == LATER
