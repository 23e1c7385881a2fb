"""`p2pfl stats` with real nodes on loopback, and what they publish."""

import asyncio
import json
from contextlib import AsyncExitStack

import pytest

import p2pfl
from p2pfl.product_loader import SPEC_FACT
from p2pfl.products.tables.analytics import analyst
from p2pfl.products.tables.analytics.findings import Findings
from p2pfl.products.tables.analytics.own_findings import load_own
from p2pfl.products.tables.spec.published import FINDINGS
from p2pfl.products.tables.task import follower
from tests.cli.commands import json_output, output, refusal
from tests.products.tables.made_up import patients, write

pytestmark = pytest.mark.slow

LOCAL = {"swarm": "wards", "bind": "127.0.0.1", "mdns": False, "train": {"steps_max": 10}}


@pytest.fixture(autouse=True)
def quickly(monkeypatch):
    monkeypatch.setattr(follower, "_QUIET_S", 0.2)
    monkeypatch.setattr(analyst, "_POLL_S", 0.1)
    monkeypatch.setattr(analyst, "STEPS_MIN", 250)


@pytest.fixture
def start(tmp_path):
    spec = tmp_path / "spec.toml"
    public = write(tmp_path / "public.csv", patients(200, 9))
    output("spec", public, "--label", "state", "--ignore", "cost", "--private", "--out", spec)

    def start(name, state=None, **options):
        table = write(tmp_path / f"{name}.csv", patients(300, ord(name[0])))
        options |= {"name": name, "spec": spec, "state_dir": tmp_path / (state or name)}
        return p2pfl.start_node(task=str(table), **LOCAL | options)

    return start


def privacy(tmp_path, **more):
    return {"epsilon": 3, "members": 1, "directory": str(tmp_path / "budgets"), **more}


async def until(condition):
    async with asyncio.timeout(90):
        while not await asyncio.to_thread(condition):  # noqa: ASYNC110
            await asyncio.sleep(0.2)


def has_scored(folder):
    saved = load_own(folder)
    return saved is not None and saved.findings.scores is not None


def test_any_member_shows_all_sites_but_only_what_each_has_published(start, tmp_path):
    key = tmp_path / "swarm.key"
    output("key", "new", "--out", key)
    sites = {
        "open": {},
        "quiet": {"share_stats": False},
        "noisy": {"privacy": privacy(tmp_path)},
        "tested": {"privacy": privacy(tmp_path / "elsewhere", test="public")},
    }

    async def run():
        async with AsyncExitStack() as stack:
            hub = p2pfl.start_node(
                "wards",
                no_data=True,
                state_dir=tmp_path / "hub",
                key_file=key,
                bind="127.0.0.1",
                mdns=False,
            )
            member = await stack.enter_async_context(hub)
            address = member.address
            for name, options in sites.items():
                await stack.enter_async_context(start(name, peer=address, key_file=key, **options))
            await until(lambda: all(has_scored(tmp_path / name) for name in sites))
            # it reopens its port for a caller's model, and again for the spec
            await until(lambda: SPEC_FACT in member.node.layout.facts and member.node.state.mixes)
            asked = "stats", address, "--key-file", key
            await until(lambda: len(json_output(*asked)["scores"]) == 2)
            assert "p2pfl pair" in await asyncio.to_thread(refusal, "stats", address)
            return await asyncio.to_thread(json_output, *asked)

    report = asyncio.run(run())
    shared = {site["name"]: site["statistics"] for site in report["sites"]}
    assert shared == {"open": "exact", "quiet": "withheld", "noisy": "noised", "tested": "noised"}
    assert set(report["columns"][0]["sites"]) == {"open", "noisy", "tested"}
    alone = {scores["site"]: scores["alone"] for scores in report["scores"]}
    assert (alone["open"]["auc"] > 0.9, alone["tested"]) == (True, None)
    at_home = output("stats", tmp_path / "noisy", "--column", "AGE")
    assert "not published" in at_home
    assert "pulse" not in at_home
    assert "noisy" in {one["site"] for one in json_output("stats", tmp_path / "noisy")["scores"]}
    assert "did you mean 'age'" in refusal("stats", tmp_path / "hub", "--column", "agee")
    assert "not 'other'" in refusal("stats", tmp_path / "hub", "--swarm", "other")
    assert "not the state directory" in refusal("stats", tmp_path)


def test_noised_statistics_are_paid_for_once_and_can_be_withdrawn(start, tmp_path):
    async def published(**options):
        async with start("a", privacy=privacy(tmp_path, members=2), **options) as running:
            store = running.node.documents.store
            await until(lambda: FINDINGS.name in store._published)  # not just restored
            findings = Findings.unpack(store.named(FINDINGS)[running.id].data)
            return findings, running.status()["privacy"]["spent"]

    first, spent = asyncio.run(published())
    assert spent >= 1
    assert first == Findings(site="a", noised=first.noised)
    assert asyncio.run(published(state="elsewhere", swarm="other")) == (first, spent)
    assert asyncio.run(published(share_stats=False)) == (Findings(site="a"), spent)
    next((tmp_path / "budgets").glob("*.statistics")).unlink()
    assert asyncio.run(published(share_stats=True)) == (Findings(site="a"), spent)
    assert json.loads(next((tmp_path / "budgets").glob("*.json")).read_text())["steps"] == 1
