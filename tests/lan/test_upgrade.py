"""Files and nodes of p2pfl 0.1 meet this version.

`written_by_0_1/` holds the state directory of a real 0.1 node after five cycles, and the files of a
strict swarm. Its keys were generated for this test and protect nothing.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any

import aiohttp
import msgpack
import numpy as np
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from safetensors.numpy import load_file

from p2pfl import start_node
from p2pfl.core.events import Started
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import Reason
from p2pfl.lan.credentials.certificates import Chain, issue
from p2pfl.lan.credentials.keys import ADMISSION, NODE_KEY, NodeKey, SwarmKey
from p2pfl.lan.discovery.announcement import incompatibility, parse_record
from p2pfl.storage.checkpoint_file import NEWEST
from p2pfl.storage.export import export
from p2pfl.storage.identity import IDENTITY, JOURNAL
from p2pfl.storage.journal import events

LOCAL: dict[str, Any] = {"task": "breast-cancer", "bind": "127.0.0.1", "mdns": False}


@pytest.fixture
def old(tmp_path: Path) -> Path:
    folder = shutil.copytree(Path(__file__).with_name("written_by_0_1"), tmp_path / "state")
    for key in folder.glob("*.key"):
        key.chmod(0o600)
    return folder


async def test_a_node_keeps_its_identity_model_and_bans_and_journal(
    old: Path, caplog: pytest.LogCaptureFixture
) -> None:
    node_id = json.loads((old / IDENTITY).read_text())["node"]
    weights = load_file(old / NEWEST)["weight"]
    (evidence,) = (old / "evidence").iterdir()
    async with start_node("kitchen", **LOCAL, state_dir=str(old), cycles=7) as node:
        assert (node.id, node.status()["incarnation"]) == (node_id, 2)
        assert np.array_equal(node.weights()["weight"], weights)
        assert node.node.trust.is_banned(evidence.name[:32])
        await node.stopped()
    starts = [(start.resumed, start.age) for start in events(old / JOURNAL, Started)]
    assert starts == [(False, 0), (True, 81)]
    assert "damaged" not in caplog.text


def test_the_model_is_exported(old: Path) -> None:
    assert export(old, old / "out.safetensors").about["swarm"] == "kitchen"
    assert np.array_equal(
        load_file(old / "out.safetensors")["bias"], load_file(old / NEWEST)["bias"]
    )


async def test_a_strict_swarm_keeps_its_authority_and_revocations(old: Path) -> None:
    admission, key = SwarmKey.load(old / "admission.key", ADMISSION), NodeKey.load(old / NODE_KEY)
    assert Chain.read(old / "node.crt").tag == admission.tag
    (old / "renewed.crt").write_bytes(issue(admission, key.public).pem)
    files = {"cert": str(old / "renewed.crt"), "swarm_cert": str(old / "run.crt")}
    async with start_node("kitchen", **LOCAL, **files, state_dir=str(old), cycles=7) as node:
        await node.stopped()
        assert node.node.trust.is_banned("d" * 32)


def test_an_old_announcement_is_found_incompatible() -> None:
    peer = parse_record({"v": "4", "node": "a" * 32, "run": "kitchen"}, ["192.0.2.1:4000"])
    assert peer is not None
    assert "protocol version 4" in str(incompatibility(peer, "kitchen", None, str(wire.VERSION)))


async def test_an_old_initiator_gets_the_fix(tmp_path: Path) -> None:
    header = msgpack.packb([4, "probe"])
    body = wire.LENGTH.pack(len(header)) + header
    async with start_node(**LOCAL, open=True, state_dir=str(tmp_path)) as node:
        for _ in range(2):
            async with aiohttp.request(
                "POST", f"http://{node.address}/v1/probe", data=body
            ) as reply:
                text = await reply.text()
            assert text.startswith(f"version is 4, expected {wire.VERSION}; install the newer")


async def test_an_old_responder_is_reported_as_another_version(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def refuse(_: web.BaseRequest) -> web.Response:
        return web.Response(status=400, text=f"version is {wire.VERSION}, expected 4\n")

    async with RawTestServer(refuse) as server, asyncio.timeout(60):
        address = f"127.0.0.1:{server.port}"
        async with start_node(**LOCAL, open=True, state_dir=str(tmp_path), peers=[address]) as node:
            while not node.status()["incompatible"]:  # noqa: ASYNC110 (a node has no event for it)
                await asyncio.sleep(0.01)
            assert node.node.incompatible.others[address].reason is Reason.VERSION
    assert "it runs another version of p2pfl (protocol 4 there" in caplog.text
