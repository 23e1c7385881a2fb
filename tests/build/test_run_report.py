"""What the dashboard of a real node sends at the end of its run, and at a site of a roster."""

import json

import pytest

import p2pfl
from p2pfl.products.roster.view import roster_view
from p2pfl.products.sums.rules.question import Question
from p2pfl.storage.state_files import FINISH_REQUEST
from tests.dashboard.page_nodes import events, http_client
from tests.products.roster.clinics import Clinics, until
from tests.products.tables.made_up import patients, write

pytestmark = pytest.mark.slow


async def test_an_open_stream_gets_the_end_and_the_report_before_the_node_exits(tmp_path):
    table = write(tmp_path / "a.csv", patients(300))
    options = {"label": "state", "ignore": "cost", "bind": "127.0.0.1", "mdns": False}
    options |= {"state_dir": tmp_path / "a", "members": 1, "step_s": 0.01, "open": True}
    async with (
        p2pfl.start_node(task=str(table), **options) as node,
        http_client() as client,
        client.get(f"http://{node.address}/v1/live") as stream,
    ):
        await until(lambda: node.node.progress.cycles)
        (tmp_path / "a" / FINISH_REQUEST).touch()
        last = {kind: data async for kind, data in events(stream)}
    progress = last["view"]["progress"]
    assert progress["state"] == "ended"
    assert last["report"]["model"] == progress["result"]["id"]
    assert progress["result"]["id"] in last["report"]["html"]


async def test_a_roster_site_shows_its_questions_but_nothing_that_depends_on_rows(
    tmp_path, monkeypatch
):
    clinics = Clinics(tmp_path, monkeypatch)
    async with clinics.running() as started:
        north, south = (started[name][0].role.sums for name in ("north", "south"))
        question = Question("regress", {"columns": ["pulse", "ward"]})
        await north.submit(lambda site, now: site.ask(question, now))
        await until(lambda: south.overview.records)
        shown = roster_view(south)
    assert shown["sites"] == sorted(one.id for _, one in started.values())
    assert shown["questions"] == [
        {
            "number": 1,
            "title": "a regression of pulse, ward",
            "asker": started["north"][1].id,
            "is_open": True,
            "standing": "waits for the approval of this site and east",
        }
    ]
    assert "state" not in json.dumps(shown), "the label is in the spec, which a host may lack"
