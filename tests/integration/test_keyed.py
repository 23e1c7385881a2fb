"""Swarms with a key, among real processes: who has it takes part, and nobody else connects.

Nodes find each other by mDNS on loopback, speak mutual TLS, and are asked for their status by
somebody who has the key.
"""

from __future__ import annotations

import asyncio
import json
import re
import signal
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
from click.testing import CliRunner

from p2pfl import start_node
from p2pfl.cli import cli
from p2pfl.cli.inspect import _key_or_name_differs
from p2pfl.core.events import Started
from p2pfl.core.membership.naming import name_tag
from p2pfl.lan.credentials.certificates import Credentials, issue
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from p2pfl.lan.discovery.announcement import keyed_name
from p2pfl.lan.discovery.diagnostics import peer_findings, site_findings
from p2pfl.lan.transport.status_request import StatusReply, request_statuses
from p2pfl.ports import PeerAnnouncement
from p2pfl.storage.identity import JOURNAL, node_key
from p2pfl.storage.journal import last_address
from tests.integration.nodes import (
    Nodes,
    Result,
    alive,
    belief,
    mixed,
    p2pfl,
)
from tests.lan.transport.test_http import FakeService, come_true, serving

_PROBES = ("--set", "membership.probe_interval_s=0.5", "--set", "membership.probe_timeout_s=0.3")


@pytest.fixture
def key(tmp_path: Path) -> tuple[SwarmKey, str]:
    """A swarm key, and the file that it lies in."""
    drawn, file = SwarmKey.new(), tmp_path / "swarm.key"
    file.touch(0o600)
    file.write_text(drawn.text.lower().replace("-", " ") + "\n")
    file.chmod(0o600)
    return drawn, str(file)


@pytest.mark.smoke
async def test_key_holders_mix_and_a_stranger_gets_nothing(
    nodes: Nodes, key: tuple[SwarmKey, str]
) -> None:
    drawn, file = key
    observer = Credentials.observer(drawn)
    anna = nodes.start("anna", "--key-file", file, "--shard", "1/2", observer=observer)
    await anna.ready()
    address = anna.address
    # the text of `p2pfl invite` is all that boris needs
    invited = await p2pfl("invite", "--state-dir", str(anna.state_dir))
    invitation = re.findall(r"p2pfl-invite-[-\w]{20,}", invited.out)[0]
    boris = nodes.start(
        "boris", "--join", invitation, "--no-mdns", "--shard", "2/2", observer=observer
    )
    now = await anna.until(lambda now: mixed(now) >= 5 and len(alive(now)) == 1)
    assert alive(now) == {(await boris.ready())["node"]}
    assert "OPEN" not in anna.output
    assert now["node"] == NodeKey.load(anna.state_dir / "node.key").node
    assert nodes.swarm not in await announced_swarms()

    stranger = nodes.start("stranger", "--open", "--peer", address)
    other_key = SwarmKey.new()
    other = nodes.start(
        "other",
        "--key",
        other_key.text,
        "--peer",
        address,
        observer=Credentials.observer(other_key),
    )
    await stranger.until(lambda now: f"key-{drawn.tag}" in json.dumps(now["incompatible"]))
    assert "OPEN: anybody on this network can read" in stranger.output
    for node in (stranger, anna):
        assert "members can read training data out of its models" in node.output
    await anna.until(lambda now: len(now["refusals"]) > 0)
    cycles = (await anna.status())["cycles"]
    now = await anna.until(lambda now: now["cycles"] > cycles + 20 and alive(now))
    assert alive(now) == {boris.last["node"]}
    assert not alive(await stranger.status())
    await other.ready()
    for node in (anna, boris, stranger, other):
        node.send(signal.SIGTERM)
    for node in (anna, boris, stranger, other):
        assert await node.ended() == 0


async def announced_swarms() -> set[str]:
    """The swarm names that are announced on loopback."""
    done = await p2pfl("peers", "--interface", "lo", "--json", "--seconds", "3")
    assert done.code == 0, done.errors
    return {peer["swarm"] for peer in json.loads(done.out)}


async def test_status_peers_and_doctor_need_the_key(
    nodes: Nodes, key: tuple[SwarmKey, str]
) -> None:
    drawn, file = key
    anna = nodes.start("anna", "--key-file", file, observer=Credentials.observer(drawn))
    await anna.ready()
    address = anna.address
    loopback = ("--interface", "lo")

    found, without, other, open_nodes = await asyncio.gather(
        p2pfl("status", "--json", *loopback, "--key-file", file),
        p2pfl("status", f"http://{address}"),
        p2pfl("status", address, "--key", SwarmKey.new().text),
        p2pfl("status", "--json", *loopback),
    )
    assert json.loads(found.out)["name"] == "anna"
    assert (without.code, without.errors.count("\n")) == (2, 1)
    assert "key" in without.errors
    assert (other.code, "another swarm's key" in other.errors) == (2, True), other.errors
    # others on this device may have open nodes
    assert nodes.swarm not in open_nodes.out

    looked = ("peers", *loopback, "--seconds", "3", "--json")
    knowing, guessing = await asyncio.gather(p2pfl(*looked, "--key-file", file), p2pfl(*looked))
    row = peer(knowing, drawn)
    assert (row["name"], row["compatible"]) == ("anna", "yes")
    assert peer(guessing, drawn)["compatible"] == (
        "no: its swarm is closed; `p2pfl pair` at a member admits this device, or a --cert"
    )

    # all nodes on this device are local ones to the doctor
    port = ("--port", address.rpartition(":")[2], "--seconds", "1.5", "--json", *loopback)
    done = await p2pfl("doctor", *port, "--key-file", file)
    findings = {f["topic"]: f for f in json.loads(done.out)}
    assert "clock" not in findings, "a wrong one does no harm here"
    assert findings["this device's node"]["verdict"] == "ok", done.out


def peer(done: Result, key: SwarmKey) -> dict[str, str]:
    """The one that announces this key."""
    assert done.code == 0, done.errors
    (found,) = (row for row in json.loads(done.out) if row["swarm"] == keyed_name(key.tag))
    assert isinstance(found, dict)
    return found


class StatusOnly(FakeService):
    """A node, as far as the doctor sees one."""

    def status(self) -> dict[str, Any]:
        return {"node": "ab" * 16, "swarm": "shop", "version": "0.19.0"}


DAY_S = 86_400.0


@pytest.mark.parametrize(
    ("begins_s", "ours", "outcome", "fix"),
    [
        (-DAY_S, "the same", "node", ""),
        (-3 * DAY_S, "the same", "clock", "set the clocks of both devices"),
        (DAY_S, "the same", "clock", "set the clocks of both devices"),
        (-DAY_S, "another", "foreign", "give both devices the same key"),
        (-DAY_S, "none", "keyed", "or give this command its key (--key-file"),
    ],
)
async def test_the_doctor_tells_a_wrong_clock_another_key_and_none_apart(
    begins_s: float, ours: str, outcome: str, fix: str
) -> None:
    key, own, begins = SwarmKey.new(), NodeKey.new(), time.time() + begins_s
    mine = Credentials.observer(SwarmKey.new() if ours == "another" else key)
    mine = None if ours == "none" else mine
    theirs = Credentials(key=own, chain=issue(key, own.public, begins, begins + 2 * DAY_S))
    async with serving(StatusOnly(), credentials=theirs) as transport:
        address = transport.address
        (reply,) = await request_statuses([address], mine)
        assert reply.outcome == outcome
        swarm = keyed_name(key.tag)
        peer = PeerAnnouncement((address,), "ab" * 16, swarm, "0" * 16, "2", "anna")
        (finding,) = await peer_findings([peer], swarm, None, None, 1.0, mine)
        assert (finding.verdict == "ok") == (outcome == "node")
        assert fix in finding.fix


async def test_the_doctor_distinguishes_open_from_keyed_nodes() -> None:
    mine = Credentials.observer(SwarmKey.new())
    async with serving(StatusOnly()) as transport:
        address = transport.address
        (reply,) = await request_statuses([address], mine)
        assert reply.outcome == "foreign"
        assert (await request_statuses([address]))[0].outcome == "node"
        peer = PeerAnnouncement((address,), "ab" * 16, "kitchen", "0" * 16, "2", "anna")
        (finding,) = await peer_findings([peer], keyed_name(mine.tag), None, None, 1.0, mine)
        assert "is of an open swarm, 'kitchen'" in finding.text
        keyed = PeerAnnouncement((address,), "ab" * 16, keyed_name("0" * 16), "0" * 16, "2", "anna")
        (finding,) = await peer_findings([keyed], "kitchen", None, None, 1.0)
        assert "is of a swarm with a key (key-0000000000000000)" in finding.text
        (finding,) = await peer_findings([keyed], keyed_name(mine.tag), None, None, 1.0, mine)
        assert "is of a swarm with another key" in finding.text


async def test_doctor_and_peers_name_the_same_key_under_another_name_and_the_reverse() -> None:
    key = SwarmKey.new()
    mine, swarm = Credentials.observer(key), keyed_name(key.tag)

    async def examined(peer: PeerAnnouncement, name: str, ours: StatusReply | None = None) -> str:
        (finding,) = await peer_findings([peer], swarm, None, None, 1.0, mine, ours, name=name)
        return f"{finding.verdict}: {finding.text}"

    async with serving(StatusOnly(), credentials=Credentials.member(NodeKey.new(), key)) as server:
        peer = PeerAnnouncement((server.address,), "ab" * 16, swarm)
        assert (await examined(peer, "shop")).startswith("ok")
        assert re.match("wrong.*is named 'shop', not 'shopp'", await examined(peer, "shopp"))
        *_, given = await site_findings([server.address], mine, name="shopp")
        assert "is named 'shop', not 'shopp'" in given.text
        assert await _key_or_name_differs(peer, "shop", mine) == ""
        assert "is named 'shop'" in await _key_or_name_differs(peer, "shopp", mine)
    peer = replace(peer, swarm=keyed_name("0" * 16), name_tag=name_tag("shop"))
    assert re.match("wrong.*another key.*two swarms named 'shop'", await examined(peer, "shop"))
    assert "this name, but another key" in await _key_or_name_differs(peer, "shop", mine)
    assert await _key_or_name_differs(peer, "attic", mine) == ""
    assert (await examined(peer, "attic")).startswith("info")
    ours = StatusReply("", "node", {"keys": {"locked_out": {peer.node: "laptop"}}})
    assert re.match("info.*is locked out", await examined(peer, "shop", ours))


# --- a strict swarm -------------------------------------------------------------------------------


def run_json(*arguments: object) -> Any:
    """The JSON output of an offline command."""
    done = CliRunner().invoke(cli, [*map(str, arguments), "--json"])
    assert done.exit_code == 0, done.output
    return json.loads(done.output)


def admitted(folder: Path, swarm: str, names: Sequence[str]) -> dict[str, str]:
    """Certificates for some nodes, made with the commands that people use."""
    secret = run_json("key", "new", "--strict", "--out", folder / "kitchen")["admission_key"]
    ids = {}
    for name in names:
        identity = run_json("id", "--swarm", swarm, "--state-dir", folder / name)
        out = folder / f"{name}.crt"
        run_json("cert", "issue", identity["request"], "--key-file", secret, "--out", out)
        ids[name] = identity["node"]
    return ids


async def test_a_strict_swarm_accepts_admitted_nodes_and_drops_revoked_ones(
    nodes: Nodes, tmp_path: Path
) -> None:
    ids = admitted(tmp_path, nodes.swarm, ("anna", "boris", "carla"))
    denied = tmp_path / "denied.jsonl"
    denied.write_text("# nobody yet\n")
    swarm_cert = ("--swarm-cert", str(tmp_path / "kitchen" / "swarm.crt"), *_PROBES)
    anna = nodes.start(
        "anna", "--cert", str(tmp_path / "anna.crt"), *swarm_cert, "--deny-list", str(denied)
    )
    boris = nodes.start("boris", "--cert", str(tmp_path / "boris.crt"), *swarm_cert)
    carla = nodes.start("carla", "--cert", str(tmp_path / "carla.crt"), *swarm_cert)
    own = node_key(anna.state_dir, swarm=nodes.swarm)
    for node in (anna, boris, carla):
        node.tls = Credentials.issued(own, tmp_path / "anna.crt", time.time()).client_context()
        now = await node.until(lambda now: mixed(now) >= 3 and len(alive(now)) == 2)
        assert now["node"] == ids[node.name]

    foreign = Credentials.observer(SwarmKey.new()).client_context()
    with pytest.raises(OSError, match="certificate verify failed"):
        await asyncio.to_thread(urlopen, f"https://{anna.address}/v1/status", context=foreign)

    secret = str(tmp_path / "kitchen" / "admission.key")
    grouped = " ".join(re.findall("....", ids["carla"]))
    run_json("cert", "revoke", grouped, "--key-file", secret, "--out", denied)
    for node in (anna, boris):
        # boris has no list: a peer told him
        now = await node.until(lambda now: now["denied"])
        assert now["denied"] == [ids["carla"]]
        assert belief(now, ids["carla"]) != "alive"
    before = (await anna.status())["cycles"]
    now = await anna.until(lambda now: now["cycles"] > before + 20 and alive(now))
    assert alive(now) == {ids["boris"]}

    await carla.until(lambda now: "this node is revoked" in "".join(now["warnings"]))
    assert carla.errors.count("this node is revoked") == 1
    own_state = ("--state-dir", str(carla.state_dir), "--port", carla.address.rpartition(":")[2])
    doctor = await p2pfl("doctor", "--interface", "lo", "--seconds", "0.5", *own_state)
    assert (doctor.code, "this node is revoked" in doctor.out) == (1, True)

    # he remembers, though nobody is there who could tell him again
    for node in (boris, anna, carla):
        assert await node.stop() == 0
    boris.start()
    assert (await boris.until(lambda now: now["cycles"] > 0))["denied"] == [ids["carla"]]


# --- keys that change, as in docs/keys.md ---------------------------------------------------------


async def test_a_running_node_takes_a_renewed_certificate(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pfl.build.assembly._RENEWAL_S", 0.05)
    admitted(tmp_path, "attic", ["anna"])
    state, cert = tmp_path / "anna", tmp_path / "anna.crt"
    options = {"cert": cert, "state_dir": state, "bind": "127.0.0.1", "mdns": False}
    async with start_node("attic", task="digits-numpy", **options) as running:
        credentials = running.node.transport.credentials
        until = credentials.chain.owner.until
        request = run_json("id", "--swarm", "attic", "--state-dir", state)["request"]
        secret = ("--key-file", tmp_path / "kitchen" / "admission.key")
        run_json("cert", "issue", request, *secret, "--out", cert, "--days", 90)
        await come_true(lambda: credentials.chain.owner.until > until)
        await come_true(lambda: last_address(state / JOURNAL))
        status = await p2pfl("status", str(state), "--json")
        assert json.loads(status.out)["node"] == running.node.id


async def test_a_leaked_key_is_replaced_and_the_model_stays(nodes, key, tmp_path):
    leaked = Credentials.observer(key[0])
    pair = [nodes.start(name, "--key-file", key[1], observer=leaked) for name in ("anna", "boris")]
    for node in pair:
        await node.until(lambda now: mixed(now) >= 3)
    for node in pair:
        assert await node.stop() == 0
    ages = [node.last["age"] for node in pair]
    run_json("key", "new", "--out", new := tmp_path / "new.key")
    for node in pair:
        node.tls = Credentials.observer(SwarmKey.load(new)).client_context()
        node.start("--key-file", str(new), "--change-protection")
    for node in pair:
        await node.until(lambda now: mixed(now) >= 3)
        assert (await request_statuses([node.address], leaked, 30))[0].outcome == "foreign"
    for node, age in zip(pair, ages, strict=True):
        assert await node.stop() == 0
        assert node.events(Started)[-1].age >= age > 0
