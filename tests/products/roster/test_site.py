"""A node with a roster: what it refuses to start with, what it says, and that it leaks nothing."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from urllib.request import Request, urlopen

import numpy as np
import pytest

import p2pfl
from p2pfl.build import run_node
from p2pfl.build.start_banner import banner
from p2pfl.config import NodeConfig, StatusConfig
from p2pfl.errors import ConfigError, ProtectionError, StateError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.products.sums.rules.messages import ANSWERS, DOCUMENTS
from p2pfl.products.sums.rules.question import Question, Roster
from p2pfl.sim.world import World
from tests.products.roster.clinics import NAMES, Clinics, until
from tests.products.sums.simulated import start_site
from tests.products.tables.made_up import patients, write

STATS = Question("stats")
OTHER_ROWS = patients(777, 5, wards=["west"], ages=(81, 99))


@pytest.fixture
def clinics(tmp_path, monkeypatch):
    return Clinics(tmp_path, monkeypatch)


async def answer_once(clinics, name="north", **changes):
    """As if a first answer had left."""
    ready = clinics.prepare(name, **changes)

    def charge(site, _):
        site.accounts.charge(ready.role.rows.plan(STATS, site.roster), 1, b"key")
        number = site.ask(STATS, 0.0)
        site._save(site.records[number], keys={"all": b""})

    async with run_node(ready):
        await ready.role.sums.submit(charge)


# --- all that leaves -----------------------------------------------------------------------------


def packets(clinics):
    """All packets of three simulated sites that answer `stats` from their real tables."""
    world = World(
        seed=0,
        names=NAMES,
        config=NodeConfig(status=StatusConfig()),
        learner=None,
        step_s=[1.0] * 3,
        recorder=SimpleNamespace(record=lambda *_: None, on_down=id, on_resume=id),
        signs=True,
    )
    roster = Roster({world.id_of(host): host.name for host in world.hosts})
    sites = [clinics.prepare(name).role for name in NAMES]
    sites[0].rows.plan(STATS, roster)  # imports
    seen = []

    def tapped(host, transport):
        request = transport.request

        async def recorded(address, packet, *arguments, **keywords):
            seen.append((world.loop.time(), packet))
            reply = await request(address, packet, *arguments, **keywords)
            seen.append((world.loop.time(), reply))
            return reply

        return Tap(transport, recorded)

    async def script():
        world.wrap_transport = tapped
        asker, *_ = [
            start_site(
                world,
                host,
                site.make_learner(None),
                roster,
                partial(site.rows.plan, roster=roster),
                approves_all=True,
            )
            for host, site in zip(world.hosts, sites, strict=True)
        ]
        await asker.submit(lambda site, now: site.ask(STATS, now))
        await asyncio.sleep(20)
        assert asker.overview.records[1].has_result

    world.play(script)
    return seen


class Tap:
    def __init__(self, transport, request):
        self._transport = transport
        self.request = request

    def __getattr__(self, name):
        return getattr(self._transport, name)


def unsealed(packet):
    """The packet with zeros for its answers and their signatures."""
    pieces = [
        replace(piece, data=bytes(len(piece.data)), proof=b"")
        if piece.name in {kind.name for kind in ANSWERS}
        else piece
        for piece in getattr(packet.body, "pieces", ())
    ]
    return replace(packet, body=replace(packet.body, pieces=tuple(pieces))) if pieces else packet


@pytest.mark.extended
@pytest.mark.usefixtures("plain_documents")
def test_other_rows_change_no_packet_but_for_the_sealed_answers(clinics, monkeypatch):
    # The number and lengths of sums follow from totals, as SECURITY.md says. With coarse quartiles,
    # both tables have the same ones, so any difference here would be a leak of the node.
    monkeypatch.setattr("p2pfl.products.tables.sums.quartiles._SPLITS_MAX", 0)
    before = packets(clinics)
    write(clinics.folder / "south.csv", OTHER_ROWS)
    after = packets(clinics)
    assert len(before) > 100
    assert repr(before) != repr(after)
    assert [(at, repr(unsealed(packet))) for at, packet in before] == [
        (at, repr(unsealed(packet))) for at, packet in after
    ]


_ROUTES = ("/v1/status", "/v1/view", "/v1/data", "/metrics", "/", "/data")
_CLOCKS = re.compile(
    r'"(\w+_s|at|started)":[-+.\de]+'  # durations and times
    r"|\[\d{10}[.\d]*(,null)+\],?"  # points of a curve that have only a time
    r"|^\w*(uptime|process_|_seconds).*",
    re.MULTILINE,
)


async def served(clinics, backup, **changes):
    """All that north shows and stores for others after it has approved `stats`, without clocks."""
    shutil.rmtree(clinics.folder / "north")
    shutil.copytree(backup, clinics.folder / "north")
    context = Credentials.observer(clinics.key).client_context()
    ready = clinics.prepare(seed=0, **changes)

    def get(address, route):
        with urlopen(Request(f"https://{address}{route}"), context=context) as reply:
            return _CLOCKS.sub("", reply.read().decode())

    async with run_node(ready) as node:
        if ready.role.sums:
            ready.role.sums._respondent._random_bytes = np.random.default_rng(0).bytes
            await ready.role.sums.submit(lambda site, now: site.ask(STATS, now))
        await until(lambda: len(node.node.documents.store))
        found = {route: await asyncio.to_thread(get, node.address, route) for route in _ROUTES}
        found = {route: text.replace(node.address, "") for route, text in found.items()}
        found["documents"] = {one.name: one.data for one in node.node.documents.store}
        found["mdns"] = ready.announcement
        found["weights"] = node.node.state.x.tolist()
    return found


@pytest.mark.slow
async def test_other_rows_change_no_route_page_metric_document_or_mdns_record(clinics):
    backup = shutil.copytree(clinics.folder / "north", clinics.folder / "backup")
    before, gossiped = await served(clinics, backup), await served(clinics, backup, roster=None)
    write(clinics.folder / "north.csv", OTHER_ROWS)
    after = await served(clinics, backup)
    assert set(after["documents"]) <= set(DOCUMENTS)
    for name, found in before.items():
        assert str(after[name]).split(",") == str(found).split(","), name
    assert (await served(clinics, backup, roster=None))["/v1/data"] != gossiped["/v1/data"]


# --- starting ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"has_key": False, "open": True}, "needs a swarm with a key"),
        ({"spec": None}, "needs a pinned spec"),
        ({"task": "digits-numpy"}, "is for a table"),
        ({"no_data": True}, "leave --roster out"),
        ({"cycles": 5}, "leave --cycles out"),
        ({"members": 3}, "leave --members out"),
        ({"fault_model": "byzantine"}, "cannot guard secure sums"),
        ({"task": None, "spec": None, "epsilon": 1}, "node.sum is exact"),
        ({"task": None}, "add the table"),
        ({"privacy": {"epsilon": 1, "delta": 0.01}, "task": "large"}, "below 1 / 777 rows"),
        ({"roster": None, "approve_all": True}, "does nothing without a roster"),
        ({"roster": "missing.toml"}, "--roster missing.toml: No such file"),
    ],
)
def test_a_start_that_cannot_work_is_one_sentence(clinics, changes, text):
    if changes.get("task") == "large":
        changes = changes | {"task": write(clinics.folder / "large.csv", OTHER_ROWS)}
    with pytest.raises(ConfigError, match=text):
        clinics.prepare(**changes)


async def test_a_node_that_is_not_listed_is_told_its_id(clinics):
    with pytest.raises(ConfigError, match=f"does not list this node, {clinics.id_of('west')[:4]}"):
        await clinics.start_once(state_dir=clinics.folder / "west")


async def test_a_restart_without_the_roster_does_not_gossip(clinics):
    await clinics.start_once()
    with pytest.raises(ProtectionError, match="would gossip") as refusal:
        await clinics.start_once(roster=None)
    assert refusal.value.options == ("--roster", str(clinics.roster))
    assert not list((clinics.folder / "north").glob("checkpoint*"))
    assert json.loads((clinics.folder / "north" / "protection.json").read_text())["format"] == 2
    (clinics.folder / "north" / "protection.json").unlink()
    with pytest.raises(ProtectionError, match=r"would gossip.*add --roster FILE"):
        await clinics.start_once(roster=None)
    await clinics.start_once(roster=None, change_protection=True)
    assert json.loads((clinics.folder / "north" / "protection.json").read_text())["format"] == 1


@pytest.mark.slow
async def test_another_roster_names_who_joined_and_left_and_needs_the_flag_once(clinics):
    await answer_once(clinics)
    other = clinics.write_roster("other.toml", ["north", "south", "west"])
    with pytest.raises(ProtectionError, match=r"west \(\w{8}\) joined and east \(\w{8}\) left"):
        await clinics.start_once(roster=other)
    await clinics.start_once(roster=other, change_protection=True)
    await clinics.start_once(roster=other)


@pytest.mark.extended
async def test_rows_stay_bound_to_their_roster_under_another_name_and_state_directory(clinics):
    await answer_once(clinics)
    other = clinics.write_roster("other.toml", ["west", "south", "east"])
    write(clinics.folder / "west.csv", OTHER_ROWS)
    await clinics.start_once("west", roster=other)
    write(clinics.folder / "west.csv", [*OTHER_ROWS, patients(60, 0)[3]])
    with pytest.raises(ProtectionError, match="were summed under another roster"):
        await clinics.start_once("west", roster=other)
    await clinics.start_once("west", roster=other, change_protection=True)
    await answer_once(clinics, "west", roster=other)


async def test_fewer_colluding_sites_need_the_flag(clinics):
    await clinics.start_once(roster=clinics.write_roster("two.toml", NAMES, "colluding = 2"))
    with pytest.raises(ProtectionError, match="write colluding = 2"):
        await clinics.start_once()


@pytest.mark.slow
async def test_the_directory_of_budgets_may_be_named_before_there_is_an_epsilon(clinics):
    privacy = {"directory": str(clinics.folder / "budgets")}
    await clinics.start_once(privacy=privacy)
    with pytest.raises(ConfigError, match="nothing is protected without epsilon"):
        clinics.prepare(privacy=privacy, roster=None)


@pytest.mark.slow
async def test_a_ledger_that_is_damaged_or_gone_stops_all_answers(clinics):
    await answer_once(clinics)
    ledger = clinics.folder / "north" / "questions" / "ledger"
    ledger.write_bytes(ledger.read_bytes()[:-1])
    with pytest.raises(StateError, match=r"ledger is damaged.*nothing is answered"):
        await clinics.start_once()
    ledger.unlink()
    await clinics.start_once()  # from its copy
    shutil.rmtree(clinics.folder / "home")
    with pytest.raises(ProtectionError, match="its ledger of them is gone"):
        await clinics.start_once()


@pytest.mark.slow
async def test_a_node_that_has_gossiped_warns_and_serves_nothing_from_then(clinics, caplog):
    async with run_node(clinics.prepare(roster=None)) as node:
        await until(lambda: "summary" in {one.name for one in node.node.documents.store})
        earlier = list(node.node.documents.store)
    async with run_node(clinics.prepare()) as node:
        store = node.node.documents.store
        assert {one.name for one in store} <= set(DOCUMENTS)
        assert node.status()["age"] == 0
        store.restore(earlier)  # as the others bring them back
        await until(lambda: {one.name for one in store if one.data} <= set(DOCUMENTS))
    assert "has gossiped without noise" in caplog.text
    assert list((clinics.folder / "north" / "before-roster-1").glob("checkpoint*"))


@pytest.mark.parametrize(
    ("sites", "first", "sentence"),
    [
        (4, "", "at most 1 other site lies or gives its noise away, and 1.84 if all do."),
        (20, "", "and 5.25 if all do."),
        (4, "colluding = 2", "at most 2 other sites lie or give their noise away, and 1.47 if"),
        (4, "colluding = 3", "epsilon 1 (delta 1e-05), even if all other sites lie"),
    ],
)
async def test_the_banner_has_both_epsilons(clinics, sites, first, sentence):
    names = ["north", *(f"site{at}" for at in range(1, sites))]
    ready = clinics.prepare(roster=clinics.write_roster("many.toml", names, first), epsilon=1)
    async with run_node(ready) as node:
        text = banner(node, ready)
    assert sentence in text
    assert "no privacy guarantee" not in text
    assert "exact totals" not in text


@pytest.mark.slow
async def test_the_banner_says_who_may_collude_and_what_epsilon_does_not_cover(clinics):
    ready = clinics.prepare()
    async with run_node(ready) as node:
        text = banner(node, ready)
    assert "sums:   with south and east." in text
    assert "see the total of the rest: both others together see yours" in text
    assert "Totals are exact and no privacy guarantee" in text
    await answer_once(clinics)
    ready = clinics.prepare(epsilon=1)
    async with run_node(ready) as node:
        assert "the exact totals that these rows have given before" in banner(node, ready)
    with pytest.raises(ProtectionError, match="without noise"):
        await clinics.start_once()


@pytest.mark.slow
async def test_three_programs_without_a_table_sum_their_arrays(clinics):
    async def program(name, peers, addresses):
        options = clinics.options(name, task=None, spec=None, peers=await peers)
        async with p2pfl.start_node(key=clinics.key.text, **options) as node:
            addresses.set_result([node.address])
            return await node.sum("beds", [[len(name), 0.5]])

    chain = [asyncio.get_running_loop().create_future() for _ in range(4)]
    chain[0].set_result([])
    async with asyncio.timeout(90):
        totals = await asyncio.gather(*map(program, NAMES, chain, chain[1:], strict=False))
    assert [total.tolist() for total in totals] == [[[14, 1.5]]] * 3


async def test_a_node_without_a_roster_has_no_sum(clinics):
    async with run_node(clinics.prepare(roster=None)) as node:
        with pytest.raises(ConfigError, match="needs a roster"):
            await node.sum("beds", [1])
