"""Nodes of release 0.3 are played by today's, which announce and read what that release does."""

import asyncio
from dataclasses import replace

import pytest

from p2pfl.core.wire.capabilities import Capability
from p2pfl.node.peers.rpc import Rpc
from p2pfl.products.tables.spec.agreement import decide
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec_file import spec_text
from tests.products.tables.made_up import patients, site
from tests.sim.sites import Sites, until

COST = {"label": "cost", "ignore": "state"}


def as_older(sites, host):
    """Make a node that has just been started one of release 0.3."""
    if (task := sites.task(host)) is None:
        return
    follower = task.follower
    follower._older.version = lambda others: 1

    def publish(node, offer):
        own = offer.model_copy(update={"spec": offer.spec.as_version_1(), "reads": 1, "older": ()})
        node.documents.publish("spec", own.pack(), node.clock())

    follower._publish_offer = publish


@pytest.fixture
def older_hosts(monkeypatch):
    """The ids of the nodes whose packets lack the capability."""

    ids = set()
    packet = Rpc.packet

    def without(self, *args, **more):
        made = packet(self, *args, **more)
        lacking = made.capabilities & ~Capability.SPEC_2.value
        return replace(made, capabilities=lacking) if made.sender in ids else made

    monkeypatch.setattr(Rpc, "packet", without)
    return ids


def agree_on(sites, version):
    running = [host for host in sites.world.hosts if host.node]
    specs = [sites.spec(host) for host in running]
    return sites.have_mixed() and all(spec and spec.version == version for spec in specs)


@pytest.mark.slow
@pytest.mark.each_choice
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("rows", [patients(60, 2), None], ids=["site", "host"])
def test_a_swarm_keeps_to_version_1_until_its_older_node_is_upgraded(
    tmp_path, caplog, older_hosts, rows, is_first
):
    sites = Sites(tmp_path, **COST)
    new = [sites.add("east", patients(100)), sites.add("west", patients(100, 1))]
    old = sites.add("old", rows)

    async def script():
        if not is_first:
            sites.start(*new)
            await until(lambda: new[0].node and new[1].node and agree_on(sites, 2))
        age = 0 if is_first else new[0].node.state.age
        sites.start(old)
        await until(lambda: old.node)
        older_hosts.add(old.node.id)
        as_older(sites, old)
        if is_first:
            sites.start(*new)
        await asyncio.sleep(15)
        assert agree_on(sites, 1)
        assert new[0].node.state.age > age
        layout = old.node.layout
        sites.world.kill(old)
        sites.world.kill(new[0])
        sites.start(new[0])
        await asyncio.sleep(15)
        assert [host.node.layout for host in new] == [layout, layout]
        older_hosts.clear()
        sites.start(old)
        await until(lambda: all(host.node for host in (old, *new)) and agree_on(sites, 2))

    sites.play(script)
    assert "runs p2pfl 0.3, so the model does without" in caplog.text


def test_a_pinned_spec_is_not_given_up_and_the_warning_names_the_fix(tmp_path, caplog, older_hosts):
    path = tmp_path / "spec.toml"
    path.write_text(spec_text(fit_spec([site(patients(100), "cost").summary])))
    sites = Sites(tmp_path, **COST)
    east = sites.add("east", patients(100), spec=path)
    old = sites.add("old")

    async def script():
        sites.start(old)
        await until(lambda: old.node)
        older_hosts.add(old.node.id)
        sites.start(east)
        await until(lambda: "--spec-version 1" in caplog.text)
        assert sites.spec(east).version == 2

    sites.play(script)


def test_the_spec_to_which_a_swarm_goes_back_outranks_the_offers_of_absent_sites():
    summaries = {"a": site(patients(100), "cost").summary}
    newer = decide("a", summaries, [])
    older = decide("a", summaries, [newer], version=1)
    assert (older.spec, older.generation) == (newer.spec.as_version_1(), newer.generation + 1)
    assert decide("a", summaries, [newer, older], version=1) == older
