"""The status, and so the page and `watch`, has a row for every member, here or not."""

import asyncio
import re

import pytest

import p2pfl
from p2pfl.cli.inspect import format_status
from p2pfl.core.events import FALL
from p2pfl.dashboard.view import view
from p2pfl.fleet.member_commands import deny, retire
from p2pfl.node.status import describe, gossiped_fields
from tests.absence.test_absences import play

pytestmark = pytest.mark.slow


def rows(host):
    shown = view(describe(host.node), now=0, started=0, exchanged_at={})["nodes"]
    return {row["name"]: row for row in shown}


@pytest.mark.extended
def test_absent_retired_and_denied_members_keep_their_rows_through_a_restart():
    async def story(world, a, b, c, d):
        world.start(d)
        await asyncio.sleep(3)
        await deny(a.node, "b", is_study=False)
        for host in (c, d):
            await world.stop(host)
        await asyncio.sleep(2)
        await retire(a.node, "c", is_study=False)
        states = {name: row["state"] for name, row in rows(a).items()}
        assert states == {"a": "alone", "b": "denied", "c": "retired", "d": "left"}
        assert re.search("accuracy +own model", format_status(describe(a.node)))
        assert rows(a)["b"]["version"] == p2pfl.__version__
        await world.stop(a)
        await asyncio.sleep(60)
        world.start(a)
        await asyncio.sleep(4)
        found = rows(a)
        assert [found[name]["state"] for name in "bcd"] == ["denied", "retired", "absent"]
        assert [found[name]["heard_ago_s"] for name in "bcd"] == pytest.approx([67] * 3, abs=3)
        assert found["b"]["remarks"].startswith("denied at a")
        text = format_status(describe(a.node))
        for name, standing in (("b", "denied at a"), ("c", "retired"), ("d", "absent")):
            assert re.search(rf"^{name} \(\w{{8}}\) +{standing} .* ago", text, re.MULTILINE)

    play(story, status={"enabled": True})


@pytest.mark.extended
def test_an_alarm_reaches_the_others_unless_the_scores_are_private(monkeypatch):
    async def story(world, a, b, c, d):
        assert [rows(a)[name]["alarm"] for name in "abc"] == ["none"] * 3
        warnings = {FALL: "the accuracy has fallen"}
        monkeypatch.setattr(b.node.keeper.best._watch, "record", lambda *_, **__: None)
        b.node.keeper.best._watch.warnings = warnings
        await asyncio.sleep(3)
        assert [rows(a)[name]["alarm"] for name in "abc"] == ["none", "score fell", "none"]
        monkeypatch.setattr(type(b.node.config), "hides_test_results", True)
        b.node.progress.evaluation = None  # which such a node never has
        assert gossiped_fields(b.node)["alarm"] is None

    play(story, status={"enabled": True})
