"""The application of docs/service.md, and the README's service and test, run as printed."""

import os
import runpy
import textwrap
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
from aiohttp.test_utils import TestClient, TestServer

import p2pfl
from p2pfl.events import Exchanged, Scored
from p2pfl.learning.datasets import digits
from tests.build.test_service import first
from tests.docs.reading import ROOT, blocks, steps

pytestmark = pytest.mark.slow


async def test_two_applications_meet_and_serve_a_good_model(tmp_path, monkeypatch, capsys):
    pytest.importorskip("torch", reason="torch is missing")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (listing,) = steps("docs/service.md")
    (tmp_path / listing.name).write_text(listing.text)
    names = runpy.run_path(str(tmp_path / listing.name))
    anna, boris = (names["make_app"](name, f"page-{os.getpid()}") for name in ("anna", "boris"))
    async with TestClient(TestServer(anna)) as client, TestServer(boris):
        events = anna[names["NODE"]].events()
        await first(events, Exchanged)
        while (await first(events, Scored)).accuracy < 0.9:
            pass
        x, y = digits().test
        response = await client.post("/predict", json=x.tolist())
        assert np.mean(await response.json() == y) > 0.85
    assert "peers: ['boris']" in capsys.readouterr().out


def in_readme(text):
    found = blocks((ROOT / "README.md").read_text(encoding="utf-8"))
    return next(block.content for block in found if text in block.content)


def test_the_readmes_test_passes(swarm):
    names = {}
    exec(in_readme("def test_"), names)
    names["test_it_learns_though_a_device_crashes"](swarm)


async def test_the_readmes_service_prints_its_events(tmp_path, capsys):
    local = {"interface": "lo", "mdns": False, "state_dir": tmp_path, "cycles": 2}
    names = {"p2pfl": SimpleNamespace(start_node=partial(p2pfl.start_node, **local))}
    exec("async def main():\n" + textwrap.indent(in_readme("start_node"), "    "), names)
    await names["main"]()
    assert "Stopped(reason='2 cycles" in capsys.readouterr().out
