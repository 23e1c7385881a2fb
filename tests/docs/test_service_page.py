"""The application of docs/service.md, and the README's Python, run as printed."""

import os
import re
import runpy
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
from aiohttp.test_utils import TestClient, TestServer

import p2pfl
from p2pfl.events import Exchanged
from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP
from tests.build.test_arriving_data import until
from tests.build.test_service import first
from tests.docs.reading import ROOT, blocks, steps

pytestmark = pytest.mark.slow


async def test_an_empty_application_predicts_what_arrives_at_another(tmp_path, monkeypatch, capsys):
    pytest.importorskip("torch", reason="torch is missing")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (listing,) = steps("docs/service.md")
    (tmp_path / listing.name).write_text(listing.text)
    names = runpy.run_path(str(tmp_path / listing.name))
    apps = [names["make_app"](name, f"page-{os.getpid()}") for name in ("anna", "boris")]
    (x, y), (images, labels) = digits().train, digits().test
    async with TestClient(TestServer(apps[0])) as anna, TestClient(TestServer(apps[1])) as boris:
        assert (await boris.post("/predict", json=images.tolist())).status == 503
        assert (await anna.post("/samples", json={"pixels": [0], "label": 1})).status == 400
        for pixels, label in zip(x[:200].tolist(), y.tolist(), strict=False):
            await anna.post("/samples", json={"pixels": pixels, "label": label})
        await until(lambda: apps[0][names["NODE"]].status()["rows"] == 160)
        events = apps[1][names["NODE"]].events()
        while await first(events, Exchanged):
            response = await boris.post("/predict", json=images.tolist())
            if response.ok and np.mean((await response.json())["labels"] == labels) > 0.75:
                break
        health = await (await boris.get("/health")).json()
        assert (health["state"], health["rows"], health["error"]) == ("no data", 0, None)
    assert "peers: ['boris']" in capsys.readouterr().out
    again = names["Digits"]("anna.sqlite")
    again.db.close()
    np.testing.assert_equal(again.train_data(), apps[0][names["TASK"]].train_data())


def in_readme(text, page="README.md"):
    found = blocks((ROOT / page).read_text(encoding="utf-8"))
    return next(block.content for block in found if text in block.content)


def test_the_readmes_test_passes(swarm):
    names = {}
    exec(in_readme("def test_"), names)
    names["test_it_learns_though_a_device_crashes"](swarm)


def test_the_readmes_test_fails_if_the_node_does_not_return(swarm):
    names = {}
    exec(in_readme("def test_").replace("nodes.heal()", ""), names)
    with pytest.raises(AssertionError):
        names["test_it_learns_though_a_device_crashes"](swarm)


def test_the_readmes_loop_has_a_swarm_and_so_a_state_directory_of_its_own():
    (of_loop,) = re.findall(r'join\("(\w+)"', in_readme("p2pfl.join"))
    assert of_loop not in in_readme("start_node") + in_readme("--swarm")


def test_the_manuals_test_lets_data_arrive(swarm):
    names = {"np": np, "digits": digits, "MLP": MLP, "SimpleNamespace": SimpleNamespace}
    exec(in_readme("owners=", "docs/testing.md"), names)
    names["test_a_new_class_spreads_while_a_node_is_off"](swarm)


def test_the_readmes_service_prints_its_events(tmp_path, monkeypatch, capsys):
    local = {"interface": "lo", "mdns": False, "state_dir": tmp_path, "cycles": 2}
    monkeypatch.setattr(p2pfl, "start_node", partial(p2pfl.start_node, **local))
    exec(in_readme("start_node"), {})
    assert "Stopped(reason='2 cycles" in capsys.readouterr().out


def test_the_readmes_loop_gives_two_devices_one_good_model(tmp_path, monkeypatch):
    torch = pytest.importorskip("torch", reason="torch is missing")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    join, save, saving = p2pfl.join, torch.save, threading.Lock()

    def join_on_loopback(swarm, *arguments):
        name = threading.current_thread().name
        return join(f"{swarm}-{os.getpid()}", *arguments, name=name, interface="lo")

    def save_in_turn(*arguments):
        with saving:
            save(*arguments)

    monkeypatch.setattr(p2pfl, "join", join_on_loopback)
    monkeypatch.setattr(torch, "save", save_in_turn)
    devices = [{}, {}]
    with ThreadPoolExecutor(2, "device") as pool:
        list(pool.map(partial(exec, in_readme("p2pfl.join")), devices))
    saved = torch.load("model.pt")
    assert all(torch.equal(names["model"].weight, saved["weight"]) for names in devices)
    images, labels = map(torch.tensor, digits().test)
    assert (devices[0]["model"](images).argmax(1) == labels).float().mean() > 0.85
