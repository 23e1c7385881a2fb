"""The manual's "What is sent" and a study's screen name all that recorded packets carry.

`sent.py` has the words that cover each field. For another kind of run, add a line to `RUNS`.
"""

import re
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import get_args

import pytest

from p2pfl.build.options import config_from_options
from p2pfl.core.results.seal import Receipt
from p2pfl.core.wire.messages import Body, Packet
from p2pfl.node.status import FIELDS
from p2pfl.products.study.approval import write_node_files
from p2pfl.products.tables.analytics.findings import Findings
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.results.seals.rules.statement import Statement
from tests.docs.recording import Configured, record, told
from tests.docs.sent import CLAIMS, PROTOCOL, ROWS
from tests.products.study.studies import RANGES, checked, invitation_to, said, task_keys
from tests.products.tables.made_up import patients

pytestmark = pytest.mark.usefixtures("plain_documents")

MANUAL = Path(__file__).parents[2] / "docs/node.md"
KNOWN = PROTOCOL.union(*(claim.fields for claim in CLAIMS))
EQUAL = {"train": {"weighting": "equal"}}
TASK = """\
import torch
optimizer = "adamw"
classes = ["no", "yes"]
def model(): return torch.nn.Linear(4, 2)
def train_data(): return torch.arange(256.0).view(64, 4).sin(), torch.arange(64) % 2
test_data = train_data
"""


def study(folder, own=None, **keys):
    """Run two sites to the end, as the study sets them up; return north's "Leaves"."""
    invitation = invitation_to(**keys)
    north = checked(folder, invitation, "north", patients(400, 0), **own or {})
    south = checked(folder, invitation, "south", patients(400, 1))
    for site in (north, south):
        site.approve()
        write_node_files(site.state_dir, site.study, site.data)
    Configured(folder, [north.config, south.config]).run_to_the_end()
    return said(north, "Leaves")


def table_study(folder, own=None, **keys):
    return study(folder, own, minutes=0.2, **keys)


def task_study(folder, code=TASK, **keys):
    pytest.importorskip("torch")
    return study(folder, **task_keys(code, minutes=0.2, **keys))


def tasks(folder, **options):
    options |= {"task": "digits-numpy", "members": 2, "minutes": 0.1}
    configs = [config_from_options(options | {"name": n}, where=n) for n in ("north", "south")]
    Configured(folder, configs).run_to_the_end()


def loops(folder, train_with=lambda run: run.train(150), **options):
    pytest.importorskip("torch")
    from tests.loop import habits, programs

    def program(name):
        with (run := habits.Run()).join(name=name, samples=24, **options) as swarm:
            swarm.report(0.5, 1.0, test_rows=9)
            train_with(run)

    programs.Loops().together(north=partial(program, "north"), south=partial(program, "south"))


def by_epochs(run):
    for epoch in run.swarm.epochs(10, range(15)):
        for _ in epoch:
            run.train(1)


QUIET = {"table": {"share_stats": False}}
QUANTITY = {"name": "cost", "kind": "number"}
RUNS = {
    "table": partial(table_study, subgroups=["ward"]),
    "quantity": partial(table_study, label=QUANTITY),
    "no statistics": partial(table_study, own=QUIET),
    "private": partial(table_study, epsilon=3, columns=RANGES),
    "task": task_study,
    "robust task": partial(task_study, fault_model="byzantine"),
    "private task": partial(task_study, epsilon=3),
    "task by epochs": partial(task_study, code=f"{TASK}epochs = 40\n"),
    "loop": loops,
    "loop by epochs": partial(loops, train_with=by_epochs),
    "rounds": partial(loops, members=2, steps=150),
}


@pytest.fixture
def packets(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "user"))
    return record(monkeypatch, "north")


@pytest.mark.ci_cases("quantity", "robust task")
@pytest.mark.slow
@pytest.mark.parametrize("run", RUNS)
def test_all_that_a_node_sends_has_its_words_also_on_the_screen(tmp_path, packets, run):
    screen = RUNS[run](tmp_path)
    sent = told(packets)
    assert "status.cycles" in sent
    assert sorted(sent - KNOWN) == [], "enter these in sent.py"
    if screen is not None:
        unsaid = (one for one in CLAIMS if not re.search(one.on_screen, screen))
        assert {one.on_screen: one.fields & sent for one in unsaid if one.fields & sent} == {}


def test_so_has_every_field_that_those_runs_leave_empty():
    kinds = Packet, Statement, Receipt, *get_args(Body)
    declared = {f"{kind.__name__}.{one.name}" for kind in kinds for one in fields(kind)}
    declared |= {f"status.{key}" for key in FIELDS}
    declared |= {
        f"{one.__name__}.{name}" for one in (Summary, Findings) for name in one.model_fields
    }
    assert sorted(declared - KNOWN) == [], "enter these in sent.py"


def test_the_manual_has_those_words():
    section = MANUAL.read_text("utf-8").partition("## What is sent")[2].partition("\n## ")[0]
    assert [one.in_manual for one in CLAIMS if one.in_manual not in section] == []


@pytest.mark.extended
@pytest.mark.parametrize("run", [tasks, loops, RUNS["rounds"]])
@pytest.mark.parametrize("options", [{}, EQUAL])
def test_with_equal_weighting_no_packet_has_the_training_rows(tmp_path, packets, run, options):
    run(tmp_path, **options)
    assert bool(told(packets) & ROWS.fields) == (options is not EQUAL)
