"""A desk operates real nodes from a home of its own, and follows their lock-outs."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import aclosing
from unittest.mock import patch

import aiohttp
import numpy as np
import pytest
from aiohttp import web

import p2pfl
from p2pfl.access.desk import desks, take_seat
from p2pfl.access.ring import Ring
from p2pfl.cli import resolve, watch
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.transport.desk_request import DESK_PATH, EXPORT, ask_member
from tests.access.devices import KEY, come_true, names
from tests.cli.commands import output, refusal, written

pytestmark = pytest.mark.slow

TASK = """
from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP
def model(): return MLP(64, 10)
def train_data(): return digits().train
def test_data(): return digits().test
"""
WITH_OWN_HEAD = """
from torch import nn
def model(): return nn.Sequential(nn.Linear(64, 8), nn.Linear(8, 10))
def shared(name): return name.startswith("0.")
"""


@pytest.fixture(autouse=True)
def _without_mdns(tmp_path, monkeypatch):
    """So a desk has only the addresses that it has learnt, as beyond a router."""

    async def browse(*_):
        return []

    monkeypatch.setattr(resolve, "browse", browse)
    (tmp_path / "desk").mkdir()
    monkeypatch.chdir(tmp_path / "desk")


def at(home):
    return patch.dict(os.environ, XDG_STATE_HOME=os.path.abspath(home))  # noqa: PTH100


async def typed(*words, home="office", run=output):
    with at(home):
        return await asyncio.to_thread(run, *words)


async def refused(*words, home="office"):
    return await typed(*words, home=home, run=refusal)


async def seat(devices, member, name="office"):
    address, code = devices.nodes[member].address, await devices.code(member)
    words = "watch", address, "--join", code, "--name", name, "--interface", "lo", "--once"
    return await typed(*words, home=name)


def arrays(file):
    with np.load(file) as found:
        return {name: found[name].tolist() for name in found if name != "__metadata__"}


async def test_after_one_code_it_watches_exports_restores_and_sets_the_rate(devices, tmp_path):
    task, edited = written(tmp_path / "a.py", TASK), written(tmp_path / "b.py", f"{TASK}# new")
    anna = await devices.start("anna", on="anna", task=task)
    boris = await devices.start("boris", "anna", on="boris", task=edited)
    await come_true(lambda: anna.status()["alerts"] == {boris.id: ["other code"]})
    said = await seat(devices, "anna")
    assert "is the desk office of swarm 'shop'" in said and "other code" in said
    assert "2 nodes" in said and devices.sees("anna") == {"boris"}
    assert "desks      office" in await typed("status", "boris")

    await typed("export", "boris", "mean.npz")
    models = json.loads(await typed("models", boris.address, "--json"))["models"]
    kept = next(one["id"] for one in models if one["id"] != "latest")
    await typed("export", boris.id[:8], "far.npz", "--model", kept)
    await typed("export", devices.paths["boris"], "near.npz", "--model", kept)
    assert arrays("far.npz") == arrays("near.npz") != arrays("mean.npz")
    assert sorted(os.listdir()) == ["far.npz", "mean.npz", "near.npz", "office"]  # noqa: PTH208
    text = await refused("export", "boris", "x.npz", "--model", "abcdef")
    assert text.startswith("boris has no model 'abcdef'") and "`p2pfl models boris`" in text
    assert "stay on its device" in await refused("export", "boris", "x.npz", "--mine")
    assert "no running member 'boros', only anna, boris" in await refused("models", "boros")

    assert "confirmed by boris" in await typed("rate", "0.02")
    await come_true(lambda: boris.status()["learning_rate"] == pytest.approx(0.02))
    assert "as set at desk office (" in boris.status()["swarm_rate"]["text"]
    assert "to undo this: p2pfl rate 0.02" in await typed("rate", "reset", "--at", "boris")
    said = await typed("restore", "boris", "initial")
    assert "taken over by anna" in said
    await typed(*said.partition("to undo this: p2pfl ")[2].splitlines()[0].split())
    assert "latest" in await typed("models", "shop/boris")  # as a status names its node
    assert "attic/boris" in await refused("models", "attic/boris")
    assert anna.status()["generation"] == 2
    assert "anna (" in await typed("deny", "anna")  # which anna itself would refuse
    assert boris.node.member_record.denials[anna.id].by.startswith("desk office")
    assert "a desk cannot end a run" in await refused("finish", "anna")
    assert "on a member's device" in await refused("lock-out", "anna")


async def test_a_lock_out_shuts_a_lost_desk_out_and_a_good_one_follows(devices):
    await devices.meet("anna", "boris", "laptop", apart=True)
    await seat(devices, "anna")
    with at("lost"):  # it calls only anna, which must tell the others
        await take_seat("shop", Ring.of(KEY), "lost", [devices.nodes["anna"].address])
    await come_true(lambda: len(devices.ring("boris").desks()) == 2)
    with at("office"):
        (office,) = desks()
        shown = watch.follow([devices.nodes["laptop"].address], credentials=office.credentials())
        async with aclosing(shown):
            assert "following laptop" in (await anext(shown)).source
            answer = await devices.lock_out("boris", "laptop", "lost")
            assert (names(answer["desks"]), answer["unconfirmed"]) == (["office"], [])
            async for _, source, is_live in shown:
                if is_live and "following laptop" not in source:
                    break
    assert answer["tag"] in source and "not confirmed" not in devices.warnings("boris")
    assert "this desk was locked out" in await refused("models", "anna", home="lost")

    await devices.lock_out("anna")
    await devices.lock_out("anna")
    assert "wrote" in await typed("export", "anna", "model.npz")
    assert "no running member 'laptop'" in await refused("export", "laptop", "other.npz")
    await devices.lock_out("anna", shown=[devices.nodes["boris"].id])
    assert "was changed without this desk" in await refused("status", devices.nodes["anna"].address)
    for name in "office", "lost":
        assert "2 training" in await seat(devices, "boris", name)
        with at(name):
            assert [one.key.node == office.key.node for one in desks()] == [name == "office"]


async def test_a_desk_goes_with_the_device_that_paired_it_and_is_never_shown_as_a_node(devices):
    await devices.meet("anna", "laptop", apart=True)
    await seat(devices, "laptop")
    await come_true(lambda: devices.ring("anna").desks())
    answer = await devices.lock_out("anna", "laptop")
    assert names(answer["locked_out"]) == ["laptop", "office"]
    shown = await typed("status", devices.paths["anna"], home="anna")
    (line,) = (one for one in shown.splitlines() if "office" in one)
    assert line.startswith("desks") and "locked out" in line
    assert "classes" not in await typed("lock-out", "office", "--at", devices.paths["anna"])


async def test_an_export_behind_a_stalled_one_says_so(devices, monkeypatch):
    async def write(response, data, write=web.StreamResponse.write):
        if data.startswith(b'{"answer"') and not has_stalled.is_set():
            has_stalled.set()
            await goes_on.wait()
        await write(response, data)

    has_stalled, goes_on = asyncio.Event(), asyncio.Event()
    anna, credentials = await devices.start("anna"), Credentials.observer(KEY)
    monkeypatch.setattr(web.StreamResponse, "write", write)
    monkeypatch.setattr("p2pfl.build.desk_route._STALLED_S", 0.0)
    async with asyncio.TaskGroup() as tasks:
        first = tasks.create_task(ask_member(anna.address, credentials, EXPORT, ""))
        await has_stalled.wait()
        with pytest.raises(ConfigError, match=r"one model at a time, and 127\.0\.0\.1 has taken"):
            await ask_member(anna.address, credentials, EXPORT, "")
        goes_on.set()
    assert first.result()["model"]
    assert (await ask_member(anna.address, credentials, EXPORT, ""))["model"]


@pytest.mark.extended
async def test_a_desk_carries_no_change_of_a_thief_to_a_member(devices):
    await devices.meet("anna", "boris", "laptop", apart=True)
    await seat(devices, "anna")
    laptop, known = devices.nodes["laptop"], devices.ring("anna")
    tag = (await devices.lock_out("anna", "laptop"))["tag"]
    laptop.node.transport.handover.holder.change_key(
        known.desks(), {devices.nodes["boris"].id: "b"}
    )
    assert "two different new keys" in await refused("models", "anna")
    with at("office"):
        (office,) = desks()
        await office.visit([laptop.address])
        await office.visit([devices.nodes["anna"].address])
    assert office.ring.key == devices.ring("laptop").key
    assert (devices.ring("anna").key.tag, list(devices.ring("anna").locked_out)) == (
        tag,
        [laptop.id],
    )


async def test_only_who_could_be_a_member_may_ask_and_no_guarded_node_answers(devices, tmp_path):
    anna = await devices.start("anna")
    await devices.start("robust", fault_model="byzantine", swarm="other")

    async def status_of(credentials, body, **headers):
        url, tls = f"https://{anna.address}{DESK_PATH}", credentials.client_context()
        async with (
            aiohttp.ClientSession() as session,
            session.post(url, data=body, ssl=tls, headers=headers) as response,
        ):
            await response.read()
            return response.status

    member, models = Credentials.observer(KEY), b'["models", ""]'
    assert await status_of(member, models) == 200
    assert await status_of(member, models, Origin="https://example.org") == 403
    assert await status_of(Credentials.reader(KEY, anna.node.today()), models) == 403
    for body in b'["keys-request", "{}"]', b"[[], 1]", b"[" * 4000, b" " * 5000, b"":
        assert await status_of(member, body) == 400
    anna.node.trust.shut_out(member.node)
    assert await status_of(member, models) == 403
    key = "--key-file", written(tmp_path / "key", KEY.text)
    said = await seat(devices, "robust")
    assert "1 node" in said and "lock-out" not in said
    assert "takes no command from another" in await refused("models", "robust")
    with patch.object(anna.node.throttle, "can_afford", return_value=False):
        assert "data plan has no room" in await refused("export", anna.address, "m.npz", *key)


async def test_a_damaged_file_is_named_and_a_namesake_of_this_device_is_not_taken(devices, caplog):
    anna = await devices.start("anna", on="anna")
    await typed("watch", anna.address, "--join", devices.paths["anna"] / "invitation", "--once")
    with at("office"):
        trial = await devices._start("trial", (), {"state_dir": "anna", "key": None})
        await trial.stop()
        (office,) = desks()
    assert "both a node of this device and a member" in await refused("export", "anna", "m.npz")
    with at("office"):
        written(office.file, "{}")
        assert desks() == [] and "is damaged" in caplog.text


async def test_local_layers_stay_behind_and_the_export_does_not_predict_without_them(
    devices, tmp_path
):
    pytest.importorskip("torch", reason="torch is missing")
    task = written(tmp_path / "a.py", TASK + WITH_OWN_HEAD)
    anna = await devices.start("anna", task=task)
    key = "--key-file", written(tmp_path / "key", KEY.text)
    said = await typed("export", anna.address, "m.npz", "--model", "latest", *key)
    assert "local values stay on its device (1.weight, 1.bias)" in said
    assert list(arrays("m.npz")) == ["0.weight", "0.bias"]
    with pytest.raises(ConfigError, match=r"lacks '1\.weight', which is local"):
        p2pfl.load("m.npz", task=task)
