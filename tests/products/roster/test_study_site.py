"""The nodes of a study with secure sums: from their roll call to their results, and amendments."""

import asyncio
import re
import shutil
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from p2pfl.build import run_node
from p2pfl.errors import ConfigError, ProtectionError
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.products.roster.answers_page import answers_page
from p2pfl.products.roster.questions_folder import Command, QuestionsFolder
from p2pfl.products.roster.study_site import StudySite
from p2pfl.products.study import check
from p2pfl.products.study.inviting import invite_to
from p2pfl.products.study.study import parse_study
from tests.products.roster.clinics import NAMES, until
from tests.products.study.studies import said
from tests.products.tables.made_up import write
from tests.products.tables.sums.hospitals import patients

STUDY = """name = "pain"
purpose = "Does age matter?"
sites = {sites}
method = "sums"
questions = {questions}
{more}
label = {{ name = "state", kind = "category", classes = ["well", "ill"] }}
columns = [
    {{ name = "age", kind = "number", range = [18, 95] }},
    {{ name = "pulse", kind = "number", range = [30, 200] }},
]
"""


class Study:
    def __init__(self, folder):
        self.folder = folder

    def invite(self, *questions, sites=NAMES, more=""):
        text = STUDY.format(sites=list(sites), questions=list(questions), more=more)
        self.invitation = invite_to(parse_study(text), SwarmKey.new())

    def check(self, name, rows=70, **own):
        # The sites have one user here, so a row that two of them had would link their ledgers.
        drawn = patients(rows, len(name) + ord(name[0]))
        apart = [row | {"age": round(row["age"] + NAMES.index(name) / 100, 2)} for row in drawn]
        table = write(self.folder / f"{name}.csv", apart)
        own |= {"name": name, "state_dir": str(self.folder / name), "bind": "127.0.0.1"}
        return check(self.invitation, table, own | {"mdns": False})

    def node(self, name, **own):
        checked = self.check(name, **own)
        checked.approve()
        return run_node(checked.prepare())

    @asynccontextmanager
    async def running(self, names=NAMES, **own):
        async with AsyncExitStack() as stack:
            nodes = []
            for name in names:
                peers = [node.address for node in nodes]
                nodes.append(await stack.enter_async_context(self.node(name, peers=peers, **own)))
            yield nodes

    def questions(self, name):
        return QuestionsFolder(self.folder / name)

    def roll_call(self, name):
        return self.questions(name).status().roll_call

    async def send(self, name, **command):
        return (await asyncio.to_thread(self.questions(name).send, Command(**command))).error

    async def read_out(self, listener):
        await until(lambda: all(self.roll_call(name).digits for name in NAMES))
        for speaker in self.roll_call(listener).unconfirmed:
            digits = self.roll_call(speaker).digits
            assert not await self.send(listener, verb="confirm", site=speaker, digits=digits)

    def records(self, name):
        archive = self.questions(name).archive
        return [archive.record(number) for number in archive.numbers()]


@pytest.fixture
def study(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    return Study(tmp_path)


@pytest.mark.slow
async def test_nothing_is_answered_before_the_digits_and_an_amendment_keeps_ids_and_accounts(
    study, caplog
):
    study.invite("regress age --per age=10")
    async with study.running() as nodes:
        for name in NAMES[:2]:
            await study.read_out(name)
        wrong = "000 000" if study.roll_call("north").digits != "000 000" else "000 001"
        assert "not the digits" in await study.send(
            "east", verb="confirm", site="north", digits=wrong
        )
        assert "before the roll call" in await study.send("east", verb="ask", program="stats")
        await until(lambda: study.records("north") and study.records("south"))
        held = {(one.author, one.name) for one in nodes[2].node.documents.store if one.data}
        assert {name for author, name in held if author == nodes[2].id} == {"roll-call"}
        assert {name for _, name in held} <= {"roll-call", "sum-ask"}
        await study.read_out("east")
        await until(lambda: all(any(one.has_result for one in study.records(n)) for n in NAMES))
        ids = [node.id for node in nodes]
    page = answers_page(study.questions("east"))
    assert "age, per 10" in page
    assert parse_study(study.invitation.study).digest in page
    assert "gossip" not in caplog.text

    study.invite("regress age pulse")  # a few rows lack a pulse
    async with study.running() as nodes:
        assert [node.id for node in nodes] == ids
        await until(lambda: any(one.warnings for one in study.records("north")))
    assert "question 1 has summed age" in study.records("north")[1].warnings[0]
    assert "per 10" not in answers_page(study.questions("east"))
    assert "Not complete" in answers_page(study.questions("east"))

    study.invite("stats", sites=(*NAMES, "west"))
    assert "another roster, since which west joined" in said(study.check("north"), "You accept")


@pytest.mark.slow
async def test_a_second_study_is_answered_only_if_its_sites_are_those_of_the_first(
    study, monkeypatch
):
    async def answer(folder, question):
        study.folder = folder
        folder.mkdir(exist_ok=True)
        study.invite(question)
        assert not said(study.check("north"), "You accept")
        async with study.running():
            for name in NAMES:
                await study.read_out(name)
            await until(lambda: all(any(one.has_result for one in study.records(n)) for n in NAMES))

    first = study.folder
    await answer(first, "regress age")
    invitation = study.invitation
    await answer(first / "second", "regress age --by-site")
    assert "answered other secure sums, of east, north and" in said(study.check("north"), "Earlier")

    known = StudySite._earlier_rosters  # another hospital now goes by the name east
    monkeypatch.setattr(
        StudySite,
        "_earlier_rosters",
        lambda one, me: {} if one.config.name == "east" else known(one, me),
    )
    with pytest.raises(ProtectionError, match="summed under another roster"):
        await answer(first / "third", "stats")
    assert not study.records("north")
    assert not study.check("north").is_approved

    study.folder, study.invitation = first, invitation
    assert study.check("north").is_approved
    async with study.node("north", rows=90):
        assert "This is an earlier answer" in answers_page(study.questions("north"))


@pytest.mark.slow
async def test_a_site_that_has_lost_its_state_needs_new_digits_and_a_new_approval(study):
    study.invite()
    async with study.running():
        for name in NAMES:
            await study.read_out(name)
        await until(lambda: study.questions("north").status().roster)
    shutil.rmtree(study.folder / "east")

    async def call_again():
        async with study.running():
            await until(lambda: study.roll_call("east").stage == "stopped")
            await until(lambda: study.roll_call("north").is_disputed)
            for name in NAMES[:2]:
                assert not await study.send(name, verb="call-again")
            await until(lambda: "calls itself" not in study.roll_call("east").text)
            if study.roll_call("east").stage == "stopped":  # it had shown its secret already
                assert not await study.send("east", verb="call-again")
            await study.read_out("north")
            await until(lambda: False)

    with pytest.raises(ProtectionError, match="another roster than this site's rows"):
        await call_again()
    north = study.check("north")
    assert not north.is_approved
    assert north.code != north.study.digest
    assert re.search(r"east \(\w+\) joined and east \(\w+\) left", said(north, "You accept"))
    async with study.node("north"):
        assert study.roll_call("north").stage == "complete"


def test_the_screen_names_the_listed_questions_and_the_digits(study):
    study.invite("regress age pulse", "stats")
    parts = {part.heading: " ".join(part.sentences) for part in study.check("north").screen.parts}
    assert re.search(r"1\. odds ratios for state by age, pulse 2\. statistics", parts["Questions"])
    assert "six digits" in parts["With"]


@pytest.mark.parametrize(("question", "more"), [("stats", ""), ("train", "epsilon = 3")])
def test_a_site_whose_epsilon_cannot_pay_for_the_questions_is_told_before_it_joins(
    study, question, more
):
    study.invite(question, more=more)
    with pytest.raises(ConfigError, match="could not answer the study's questions"):
        study.check("north", privacy={"epsilon": 1})
