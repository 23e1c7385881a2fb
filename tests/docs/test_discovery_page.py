"""A client that knows only docs/node.md finds a real node with plain zeroconf, on loopback."""

import asyncio
import re
import secrets

import aiohttp
import pytest
from click.testing import CliRunner
from zeroconf import DNSQuestionType
from zeroconf.asyncio import AsyncServiceBrowser, AsyncZeroconf

import p2pfl
from p2pfl.cli import cli
from tests.docs.reading import ROOT

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs/node.md").read_text("utf-8").split("\n## Discovery\n")[1].split("\n## ")[0]
EXAMPLE = dict(re.findall(r"^\| `(\w+)` \| `(\w+)` \|", PAGE, re.M))
TIMEOUT_S = 60


def quoted_after(words):
    return re.search(rf"{words}\s`([^`]+)`", PAGE)[1]


async def find(name):
    """Browse until the node of this name appears; other tests' nodes may be on loopback too."""
    service, instances = quoted_after("service type"), asyncio.Queue()
    # a unicast answer would reach only one of the programs that share the port
    multicast = {"question_type": DNSQuestionType.QM}
    handlers = [lambda name, **_: instances.put_nowait(name)]
    async with (
        asyncio.timeout(TIMEOUT_S),
        AsyncZeroconf(interfaces=["127.0.0.1"]) as client,
        AsyncServiceBrowser(client.zeroconf, service, handlers=handlers, **multicast),
    ):
        while not (instance := await instances.get()).startswith(name):
            pass
        return await client.async_get_service_info(service, instance, TIMEOUT_S * 1000, **multicast)


def start(name, folder, **options):
    return p2pfl.start_node(
        f"of-{name}", task="digits-numpy", name=name, interface="lo", state_dir=folder, **options
    )


async def test_a_foreign_client_finds_a_node_and_reads_its_status(tmp_path):
    name = f"anna-{secrets.token_hex(4)}"
    async with start(name, tmp_path, open=True) as running, aiohttp.ClientSession() as session:
        found = await find(name)
        assert found.parsed_addresses() == ["127.0.0.1"]
        method, path = quoted_after("without a key,").split()
        async with session.request(method, f"http://127.0.0.1:{found.port}{path}") as response:
            node_id = (await response.json())["node"]
        layout = running.node.layout.digest

    own = {"node": node_id, "swarm": f"of-{name}", "layout": layout, "name": name}
    assert own.keys() < EXAMPLE.keys()
    assert found.decoded_properties == EXAMPLE | own
    assert (len(node_id), len(layout)) == (len(EXAMPLE["node"]), len(EXAMPLE["layout"]))
    assert found.name == quoted_after("the instance").replace("NAME", name).replace("ID", node_id)
    assert found.server == quoted_after("the host").replace("ID", node_id)


async def test_a_swarm_with_a_key_announces_a_tag_in_place_of_its_name(tmp_path):
    name, key = f"anna-{secrets.token_hex(4)}", str(tmp_path / "swarm.key")
    assert CliRunner().invoke(cli, ["key", "new", "--out", key]).exit_code == 0
    async with start(name, tmp_path / "state", key_file=key):
        found = await find(name)

    prefix, digits = re.search(r"`([\w-]+)` and (\d+) hex digits", PAGE).groups()
    assert re.fullmatch(f"{prefix}[0-9a-f]{{{digits}}}", found.decoded_properties["swarm"])
