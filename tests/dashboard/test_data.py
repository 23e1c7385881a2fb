"""The Data view of a node says who is here as its status does, and appears only for tables."""

import json

import pytest

from p2pfl.dashboard.state import DataReport
from p2pfl.lan.discovery import host_names
from p2pfl.products.tables.analytics.findings import Findings
from p2pfl.products.tables.spec.published import FINDINGS
from p2pfl.sim.isolation import outside
from tests.products.tables.made_up import patients
from tests.sim.sites import Sites, until


@pytest.mark.extended
def test_sites_behind_nats_see_each_other_live(tmp_path, monkeypatch):
    async def at_once(function, *arguments):  # a simulated world has no threads
        return outside()(function)(*arguments)

    monkeypatch.setattr("asyncio.to_thread", at_once)
    sites = Sites(tmp_path, label="state", ignore="cost")
    east = sites.add("east", patients(100), behind_nat=True)
    west = sites.add("west", patients(100, 1), behind_nat=True)
    sites.add("host")

    async def script():
        sites.start()
        await until(sites.have_mixed)
        await until(lambda: west.node.id in east.node.peers.reachability.indirect)
        await until(lambda: west.node.id not in east.node.members.live())
        report = json.loads(await DataReport(east.node).json())
        assert {site["name"]: site["is_live"] for site in report["sites"]} == {
            "east": True,
            "west": True,
        }

    sites.play(script)


def test_only_the_documents_of_a_table_switch_the_view_on(tmp_path):
    sites = Sites(tmp_path)
    host = sites.add("host")

    async def script():
        sites.start()
        await until(lambda: host.node is not None)
        store, report = host.node.documents.store, DataReport(host.node)
        store.publish(host_names.DOCUMENT, b"hub.example.org:4000", host.node.clock())
        store.publish("of-a-later-one", b"anything", host.node.clock())
        assert not report.has_sites
        store.publish(FINDINGS, Findings(site="east").pack(), host.node.clock())
        assert report.has_sites

    sites.play(script)
