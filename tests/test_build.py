"""How a real node is put together."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import p2pfl
from p2pfl.build import assemble, config_from_options, prepare
from p2pfl.config import DeviceConfig, LimitsConfig
from p2pfl.core import topology
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.revocations import EVIDENCE, EvidenceFiles
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.storage.state_files import request_export
from tests.lan.credentials.test_revocations import LIAR, caught
from tests.lan.transport.test_http import come_true

HERE: dict[str, Any] = {"task": "digits-numpy", "bind": "127.0.0.1", "mdns": False}


async def port_of(config: DeviceConfig) -> int:
    async with assemble(prepare(config)) as running:
        transport = running.node.transport
        assert isinstance(transport, HttpTransport)
        return transport.port


async def test_a_script_runs_a_node_until_it_stops_by_itself(tmp_path: Path) -> None:
    async with p2pfl.start_node("kitchen", **HERE, state_dir=str(tmp_path), cycles=3) as node:
        assert await node.stopped() == "3 cycles are done"
        assert node.status()["cycles"] == 3
        assert node.status()["swarm"] == "kitchen"
        assert next(iter(node.weights().values())).shape == (64, 32)
        assert node.address.startswith("127.0.0.1:")


TASK_WITH_A_RULE = """
from p2pfl.core.topology import rule
from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP

@rule("everybody")
def everybody(place, members, parameter):
    "All the others."
    return [other for other in range(len(members)) if other != place]

def model(): return MLP(64, 10)
def train_data(): return digits().train
def test_data(): return digits().test
"""


async def test_a_task_file_may_register_a_rule_and_be_started_twice(tmp_path, request) -> None:
    request.addfinalizer(lambda: topology.RULES.pop("everybody", None))
    task = tmp_path / "with_a_rule.py"
    task.write_text(TASK_WITH_A_RULE)
    options = HERE | {"task": str(task), "state_dir": str(tmp_path / "state")}
    for _ in range(2):
        async with p2pfl.start_node(**options, topology="everybody") as node:
            assert node.status()["topology"] == "everybody"


async def test_an_exception_in_the_block_stops_the_node_and_propagates(tmp_path: Path) -> None:
    with pytest.raises(ZeroDivisionError):
        async with p2pfl.start_node(**HERE, state_dir=str(tmp_path)) as node:
            await come_true(lambda: node.status()["cycles"])
            raise ZeroDivisionError
    assert (tmp_path / "checkpoint.safetensors").exists()
    async with p2pfl.start_node(**HERE, state_dir=str(tmp_path)) as again:
        assert again.id == node.id


def test_keywords_may_be_spelled_as_on_the_command_line() -> None:
    options = {"rate": "1MB/s", "peer": "127.0.0.1:4000", "interface": ["lo"]}
    config = config_from_options(HERE | options, where="start_node")
    assert config.throttle.rate_bytes_per_s == 1e6
    assert (config.peers, config.interfaces) == (("127.0.0.1:4000",), ("lo",))


async def test_nice_is_refused_in_a_script_rather_than_ignored(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"call os\.nice\(3\)"):
        async with p2pfl.start_node(**HERE, state_dir=tmp_path, nice=3):
            pass


@pytest.mark.parametrize("wrong", [{"name": "two\nlines"}, {}], ids=["prepare", "assemble"])
async def test_a_failed_start_releases_the_privacy_budget(
    tmp_path: Path, wrong: dict[str, str]
) -> None:
    (tmp_path / "denials.jsonl").write_text("damaged")
    private = HERE | {"privacy": {"epsilon": 3, "directory": str(tmp_path)}}
    with pytest.raises(ConfigError, match=r"name is|deny list"):
        async with p2pfl.start_node(**private, **wrong, state_dir=tmp_path):
            pass
    assert await port_of(DeviceConfig(**private, state_dir=str(tmp_path / "other")))


async def test_an_unknown_keyword_is_a_clear_error() -> None:
    with pytest.raises(p2pfl.P2pflError, match="unknown key 'cod_ec'"):
        async with p2pfl.start_node(task="digits-numpy", cod_ec="int8"):
            pass


async def test_a_node_reuses_its_last_port_if_it_is_free(tmp_path: Path) -> None:
    config = DeviceConfig(**HERE, state_dir=str(tmp_path / "state"))
    first = await port_of(config)
    assert await port_of(config) == first
    (tmp_path / "state" / "port").write_text("no number")
    other = await port_of(config)
    with closing(socket.create_server(("127.0.0.1", other))):
        assert await port_of(config) != other, "taken, so another one"


def test_an_interface_that_does_not_exist_yet_keeps_no_node_from_starting() -> None:
    assert prepare(DeviceConfig(task="digits-numpy", interfaces=("wlan9",)))


async def test_a_ban_by_evidence_survives_a_restart(tmp_path: Path) -> None:
    EvidenceFiles(tmp_path / EVIDENCE, "kitchen")(caught())
    config = DeviceConfig(**HERE, swarm="kitchen", state_dir=str(tmp_path))
    async with assemble(prepare(config)) as running:
        assert running.node.trust.is_banned(LIAR.node)
        assert isinstance(running.node.transport, HttpTransport)
        assert running.node.transport.is_banned(LIAR.node)


def test_advertise_overrides_the_bound_address() -> None:
    limits = LimitsConfig()
    with closing(HttpTransport("127.0.0.1", 0, limits, "203.0.113.7:4000")) as transport:
        assert transport.address == "203.0.113.7:4000"
        assert transport.port not in (0, 4000)
    with closing(HttpTransport("127.0.0.1", 0, limits)) as transport:
        assert transport.address == f"127.0.0.1:{transport.port}"


@pytest.mark.parametrize("address", ["router.example", "203.0.113.7", "4000", "1.2.3.4:0"])
def test_an_invalid_advertised_address_is_refused_at_startup(address: str) -> None:
    config = DeviceConfig(task="digits-numpy", advertise=address)
    with pytest.raises(ConfigError, match=f"advertise is '{address}', expected HOST:PORT"):
        prepare(config)


def test_a_device_config_makes_the_learner_it_describes() -> None:
    config = DeviceConfig(
        task="digits-numpy",
        mdns=False,
        advertise="[2001:db8::7]:4000",
        learning_rate=0.03,
        step_s=1e-6,
    )
    learner = prepare(config).learner
    assert learner.step(learner.initial(), 1, None).learning_rate == 0.03


async def test_export_has_a_running_node_save(tmp_path: Path) -> None:
    few = HERE | {"gossip": {"codec": "near", "part": 0.1}, "checkpoint_every_s": 1000}
    async with (
        p2pfl.start_node(**few, state_dir=tmp_path / "a", data_plan="1GB/day") as one,
        p2pfl.start_node(**few, state_dir=tmp_path / "b", peers=[one.address]),
        asyncio.timeout(60),
    ):
        while one.node.state.mixes < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await asyncio.to_thread(request_export, tmp_path / "a")
        assert (tmp_path / "a" / "checkpoint.safetensors").exists()
        left = one.status()["plan_left"]
    async with p2pfl.start_node(**few, state_dir=tmp_path / "a", data_plan="1GB/day") as again:
        assert again.status()["plan_left"] <= left < 1e9
