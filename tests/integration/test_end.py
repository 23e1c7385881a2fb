"""Real nodes end by themselves, with one model."""

import asyncio
import re
import shutil

import pytest

from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.invitation import INVITATION_FILE
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.storage.state_files import FINISH_REQUEST, ask_node
from tests.integration.internet import Internet, needs_nat
from tests.integration.netns import Lan, needs_netns
from tests.integration.nodes import mixed, p2pfl, until_all
from tests.products.tables.made_up import patients, write

pytestmark = pytest.mark.slow
END_S = 400.0


def model_id(node):
    return re.findall(r"stopped: the run has ended with model (\w+)", node.output)[-1]


async def run_behind_nats(nodes, tables, *options, late_s=0.0):
    """The proposing site is killed once, and the last one starts late; return the ended sites."""
    key = SwarmKey.new()
    with Internet(public=1, sites=len(tables)) as internet:
        on = {"lan": internet, "observer": Credentials.observer(key)}
        host = nodes.start(
            "host", "--port", "443", "--key", key.text, task="--no-data", host=0, **on
        )
        await host.ready()
        options += ("--join", str(host.state_dir / INVITATION_FILE), "--members", str(len(tables)))

        def start(at):
            table = tables[at]
            return nodes.start(table.stem, *options, task=str(table), host=internet.site(at), **on)

        sites = [start(at) for at in range(len(tables) - 1)]
        await nodes.ready()
        await asyncio.sleep(late_s)
        await sites[0].until(lambda now: "waiting for 1 more site" in now["progress"]["text"])
        sites.append(start(len(tables) - 1))
        await nodes.ready()
        proposer = min(sites, key=lambda site: site.id)

        def has_sealed_with_all(now):
            return now["progress"]["result"] and len(now["progress"]["result"]["sites"]) == len(
                tables
            )

        await proposer.until(has_sealed_with_all, END_S)
        await proposer.kill()
        other = max(sites, key=lambda site: site.id)
        await other.until(
            lambda now: now["progress"]["text"].startswith(f"waiting for {proposer.name}")
        )
        proposer.start()
        assert [await site.ended(END_S) for site in sites] == [0] * len(sites)
        assert (await host.status())["progress"]["state"] == "ended"
        await host.stop()
    return sites


@needs_nat
async def test_sites_behind_nats_end_with_one_model_though_the_proposer_is_killed(nodes, tmp_path):
    tables = [write(tmp_path / f"site{at}.csv", patients(200, at)) for at in range(3)]
    sites = await run_behind_nats(nodes, tables, "--label", "state", "--ignore", "cost")
    assert len({model_id(site) for site in sites}) == 1
    answers = [await p2pfl("predict", str(site.state_dir), str(tables[0])) for site in sites]
    assert answers[0].out.count("\n") == 201
    assert len({answer.out for answer in answers}) == 1


async def test_finish_ends_a_swarm_of_a_task_that_has_no_end(nodes):
    anna = nodes.start("anna", "--shard", "1/2")
    await anna.ready()
    boris = nodes.start("boris", "--shard", "2/2", "--peer", anna.address)
    await boris.until(lambda now: now["progress"]["result"])
    finished = await p2pfl("finish", str(boris.state_dir))
    assert [await anna.ended(), await boris.ended()] == [0, 0]
    assert model_id(anna) == model_id(boris) == finished.out.split()[-1]


@needs_netns
@pytest.mark.skipif(shutil.which("nft") is None, reason="no nft: install nftables")
async def test_a_run_ends_over_a_link_that_loses_one_full_packet_in_five(nodes, tmp_path):
    """Short packets are spared, or by chance a site could count as away, and the end be partial."""
    (task := tmp_path / "wide.py").write_text(
        "from p2pfl.learning.datasets import digits\n"
        "from p2pfl.learning.numpy_learner import MLP\n"
        "model, learning_rate = lambda: MLP(64, 3400, 10), 0.02\n"
        "train_data, test_data = lambda: digits().train, lambda: digits().test\n"
    )
    with Lan(hosts=2) as lan:
        sites = []
        for host in range(2):
            # or the kernel hands over, and loses, dozens of packets as one
            lan.run(host, ["ip", "link", "set", "eth0", "gso_max_segs", "1"])
            own = "--shard", f"{host + 1}/2", "--members", "2", "--step-s", "0.02"
            sites.append(nodes.start(f"h{host}", *own, task=str(task), lan=lan, host=host))
        await until_all(sites, lambda now: mixed(now) > 3)
        for host in range(2):
            lan.lose(host, 20, over_bytes=1400)
        assert await asyncio.to_thread(ask_node, sites[0].state_dir / FINISH_REQUEST)
        assert [await site.ended(END_S) for site in sites] == [0, 0]
        counted = [lan.run(host, ["cat", "/proc/net/snmp"]) for host in range(2)]
    assert model_id(sites[0]) == model_id(sites[1])
    assert sum(map(resent_packets, counted)) > 50


def resent_packets(snmp):
    names, values = (line.split() for line in snmp.splitlines() if line.startswith("Tcp:"))
    return int(values[names.index("RetransSegs")])
