"""Nodes on hosts of their own: real mDNS, cables that are pulled, slow links, two networks."""

from __future__ import annotations

import asyncio
import re
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import pytest

from p2pfl.core.events import Exchanged
from tests.integration.netns import Lan, needs_netns
from tests.integration.nodes import (
    TASK,
    NodeProcess,
    Nodes,
    Status,
    accuracy,
    alive,
    belief,
    mixed,
    p2pfl,
    until_all,
    until_together,
)

NEAR = 0.03
HEALING_S = 120.0
"""The dead are asked again at least every thirty seconds."""


@pytest.fixture
def lan() -> Iterator[Lan]:
    with Lan(hosts=3) as lan:
        yield lan


def settle(nodes: Nodes, lan: Lan, *options: str, task: str = TASK) -> list[NodeProcess]:
    """A node on each host, each with an uneven third of the data, and no addresses."""
    return [
        nodes.start(
            f"host-{host}",
            *("--shard", f"{host + 1}/{lan.hosts}", "--partition", "dirichlet:0.3", *options),
            task=task,
            lan=lan,
            host=host,
        )
        for host in range(lan.hosts)
    ]


async def until_one(swarm: list[NodeProcess], patience_s: float = HEALING_S) -> None:
    """Wait until all believe all others alive and their models are equally good."""
    ids = {node.id for node in swarm}
    for node in swarm:
        await node.until(lambda now, node=node: alive(now) == ids - {node.id}, patience_s)
    await until_together(swarm, are_equally_good, patience_s)


def are_equally_good(found: Sequence[Status]) -> bool:
    good = [accuracy(now) for now in found]
    return sum(good) / len(good) >= 0.93 and max(good) - min(good) <= NEAR


@needs_netns
async def test_both_sides_of_a_partition_train_on_and_merge_again(nodes: Nodes, lan: Lan) -> None:
    """Three hosts first find each other by mDNS and learn; then one cable is pulled."""
    anna, boris, chloe = swarm = settle(nodes, lan)
    await nodes.ready()
    await until_one(swarm)
    for host, node in enumerate(swarm):
        for member in node.last["members"]:
            others = [h for h in range(lan.hosts) if h != host]
            reachable = {a for h in others for a in (lan.address(h), f"[{lan.address6(h)}]")}
            assert member["addresses"][0].rpartition(":")[0] in reachable
    lan.link_down(2)
    await until_all((anna, boris), lambda now: belief(now, chloe.id) == "dead")
    await chloe.until(lambda now: alive(now) == set())
    cut = {node.name: dict(node.last) for node in swarm}
    for node in swarm:
        await node.until(lambda now, was=cut[node.name]: now["cycles"] > was["cycles"] + 20)
    # those that can still talk do so, and the one that cannot is left with what it had
    await anna.until(lambda now: mixed(now) > mixed(cut["host-0"]) + 20)
    await anna.until(lambda now: belief(now, boris.id) == "alive")
    assert mixed(await chloe.status()) == mixed(cut["host-2"])
    assert chloe.last["state"] == "alone"
    lan.link_up(2)
    await until_one(swarm)
    await chloe.until(lambda now: mixed(now) > mixed(cut["host-2"]))
    assert chloe.last["incarnation"] == 1


LARGE_TASK = """
from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP

def model():
    return MLP(64, 2000, 10)

def train_data():
    return digits().train

def test_data():
    return digits().test
"""


@needs_netns
async def test_all_hosts_still_mix_once_a_link_is_slow(
    nodes: Nodes, lan: Lan, tmp_path: Path
) -> None:
    """A model of 600 kB takes half a second on 10 Mbit/s; tests/node/test_pace.py has the pace."""
    task = tmp_path / "large.py"
    task.write_text(LARGE_TASK, encoding="utf-8")
    light = ("--set", "train.steps_max=2", "--set", "train.cycle_min_s=0.2")
    swarm = settle(nodes, lan, *light, task=str(task))
    await nodes.ready()
    await until_all(swarm, lambda now: mixed(now) > 20)
    lan.limit(2, "10mbit")
    for node, more in zip(swarm, (10, 10, 1), strict=True):
        least = mixed(await node.status()) + more
        await node.until(lambda now, least=least: mixed(now) >= least)


# --- two networks --------------------------------------------------------------------------------


@pytest.fixture
def networks() -> Iterator[tuple[Lan, Lan]]:
    """Two LANs whose hosts 0 are routers, joined by a cable; multicast does not pass a router."""
    with ExitStack() as stack:
        lans = [stack.enter_context(Lan(hosts=3)) for _ in range(2)]
        far_router = lans[1].command(0, [])[3]
        cable = ["type", "veth", "peer", "name", "wan0", "netns", far_router]
        lans[0].run(0, ["ip", "link", "add", "wan0", *cable])
        for at, (lan, other) in enumerate(((lans[0], lans[1]), (lans[1], lans[0]))):
            lan.run(0, ["ip", "addr", "add", f"10.76.0.{at + 1}/30", "dev", "wan0"])
            lan.run(0, ["ip", "link", "set", "wan0", "up"])
            lan.run(0, ["sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"])
            theirs = f"{other.address(0).rpartition('.')[0]}.0/24"
            lan.run(0, ["ip", "route", "add", theirs, "via", f"10.76.0.{2 - at}"])
            for host in range(1, lan.hosts):
                lan.run(host, ["ip", "route", "add", theirs, "via", lan.address(0)])
        yield lans[0], lans[1]


@needs_netns
async def test_two_networks_become_one_swarm_by_one_address(
    nodes: Nodes, networks: tuple[Lan, Lan]
) -> None:
    here, there = networks
    anna = nodes.start("anna", "--shard", "1/4", lan=here, host=1)
    boris = nodes.start("boris", "--shard", "2/4", lan=here, host=2)
    await nodes.ready()
    port = anna.address.rpartition(":")[2]
    peer = ("--peer", f"{here.address(1)}:{port}")
    chloe = nodes.start("chloe", "--shard", "3/4", *peer, lan=there, host=1)
    dora = nodes.start("dora", "--shard", "4/4", lan=there, host=2)
    await nodes.ready()
    await until_one([anna, boris, chloe, dora])
    # those that nobody was told of talk too
    before = mixed(await dora.status())
    await dora.until(lambda now: mixed(now) > before + 20)


@needs_netns
@pytest.mark.skipif(shutil.which("nft") is None, reason="no nft: install nftables")
async def test_lossy_links_of_1_10_and_100_mbit_get_their_codecs_over_tls(
    nodes: Nodes, tmp_path: Path
) -> None:
    (task := tmp_path / "wide.py").write_text(
        "from p2pfl.learning.datasets import digits\n"
        "from p2pfl.learning.numpy_learner import MLP\n"
        "model, learning_rate = lambda: MLP(64, 1024, 10), 0.02\n"
        "train_data, test_data = lambda: digits().train, lambda: digits().test\n"
    )
    await p2pfl("key", "new", "--out", key := str(tmp_path / "key"))
    with Lan(hosts=3, rate={0: "100mbit", 1: "10mbit", 2: "1mbit"}) as lan:
        swarm = []
        for host in range(3):
            lan.lose(host, 1)
            own = "--shard", f"{host + 1}/3", "--partition", "classes:4", "--key-file", key
            swarm.append(nodes.start(f"h{host}", *own, task=str(task), lan=lan, host=host))

        def has_learnt(node: NodeProcess) -> bool:
            return any(float(one) > 0.7 for one in re.findall(r"accuracy ([\d.]+)", node.output))

        def received(node: NodeProcess) -> list[int]:
            return [one.bytes_in for one in node.events(Exchanged) if one.outcome == "flow"]

        def missing() -> str:
            if not all(map(has_learnt, swarm)):
                return "a node has not learnt"
            fast, slow = received(swarm[0]), received(swarm[2])
            tenth_bytes = 4 * 76_810 / 10
            if len(slow) < 10 or median(slow) >= tenth_bytes:
                return f"the slow line does not get small parts: {slow}"
            if max(fast, default=0) <= tenth_bytes:
                return f"the fast line gets only small parts: {fast}"
            return ""

        deadline = time.monotonic() + HEALING_S
        while problem := missing():
            assert time.monotonic() < deadline, problem
            await asyncio.sleep(0.5)
        assert [await node.stop() for node in swarm] == [0, 0, 0]
