"""`p2pfl questions`, on the nodes of three sites."""

from __future__ import annotations

import asyncio

import pytest

from p2pfl.build import run_node
from p2pfl.errors import SumError
from p2pfl.products.cli import asking
from p2pfl.products.cli.roster_news import RosterNews
from p2pfl.products.roster.questions_folder import Command
from p2pfl.products.sums.rules.question import Question
from tests.cli.commands import json_output, output, refusal
from tests.products.roster.clinics import NAMES, Clinics, until
from tests.products.tables.made_up import patients, write

AGE = Question("stats", {"columns": ["age"]})
ASK = Command(verb="ask", program=AGE.program, arguments=AGE.arguments)


@pytest.fixture
def clinics(tmp_path, monkeypatch):
    return Clinics(tmp_path, monkeypatch)


@pytest.mark.slow
async def test_a_question_is_listed_approved_shown_warned_of_and_declined(clinics):
    north, south, east = (clinics.folder / name for name in NAMES)

    def run(command, state_dir, *options):
        return asyncio.to_thread(command, "questions", state_dir, *options)

    def has(name, number, claim):
        records = started[name][0].role.sums.overview.records
        return number in records and claim(records[number])

    async with clinics.running() as started:
        news = RosterNews(started["south"][0].role.sums, south)
        await asyncio.to_thread(asking.send, north, ASK)
        for name in NAMES[1:]:
            await until(lambda name=name: has(name, 1, lambda record: record.rows))
        assert "question 1, from north: statistics of state, age" in news.lines({"members": []}, 0)
        assert news.lines({"members": []}, 1) == []
        member = {"node": clinics.id_of("east"), "name": "pc", "is_met": True, "status": "alive"}
        assert news.lines({"members": [member]}, 2) == ["east joined; now with east"]
        listing = await run(output, south)
        for text in (
            "statistics of state, age",
            "Asked by north",
            "no privacy guarantee",
            "--approve 1",
        ):
            assert text in listing
        assert "is open" in await run(refusal, south, "--show", 1)
        assert "waits for the approval of east" in await run(output, south, "--approve", 1)
        (entry,) = (await run(json_output, south))["questions"]
        assert (entry["state"], entry["missing"]) == ("approved", ["east"])
        assert await asyncio.to_thread(asking.ask, east, AGE) == 1
        assert (await run(json_output, east, "--show", 1))["rows"] == 180

        await until(lambda: has("north", 1, lambda record: record.has_result))
        write(clinics.folder / "north.csv", patients(60, 0)[1:])
        await until(lambda: len(started["north"][0].role.rows.hashes) == 59)
        with pytest.raises(SumError, match=r"question 1 has summed.*--approve 2 --accept-warning"):
            await asyncio.to_thread(asking.ask, north, AGE)
        assert "WARNING: question 1 has summed" in await run(output, north)
        assert "add --accept-warning" in await run(refusal, north, "--approve", 2)
        assert not has("south", 2, bool)
        await run(output, north, "--approve", 2, "--accept-warning")
        await until(lambda: has("south", 2, bool))
        assert "declined question 2" in await run(output, south, "--decline", 2)
        await until(lambda: has("north", 2, lambda record: record.end))
        assert "declined or ended at south" in await run(refusal, north, "--show", 2)
    assert "age" in output("questions", east, "--show", 1)


async def test_what_cannot_be_done_is_one_sentence(clinics):
    north = clinics.folder / "north"
    assert "is not the state directory" in refusal("questions", clinics.folder)
    assert "has no roster" in refusal("questions", north)
    async with run_node(clinics.prepare()) as _:
        with pytest.raises(SumError, match="there is no question 'what'"):
            await asyncio.to_thread(asking.ask, north, Question("what"))
        assert "no question 7" in await asyncio.to_thread(
            refusal, "questions", north, "--decline", 7
        )
        listing = output("questions", north)
        assert "No question has been asked yet" in listing
        assert "Nothing has come from south and east" in listing
    assert "does not run; start it" in refusal("questions", north, "--decline", 1)
    assert "no question 1" in refusal("questions", north, "--approve", 1)
    assert "node does not run" in output("questions", north)
