"""The banner of `p2pfl node`, its hint at a task, and its choice of state directory."""

from __future__ import annotations

import asyncio
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.build import Prepared, host_name, prepare, run_node, state_path
from p2pfl.build.start_banner import banner
from p2pfl.cli.node import load_config
from p2pfl.lan.credentials.invitation import INVITATION_FILE
from p2pfl.products.tables.task.samples import sample_files
from p2pfl.storage.identity import StateDir, default_path
from tests.cli.commands import refusal


def test_a_renamed_host_keeps_its_state_unless_a_name_is_given(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    def ready(**options: str) -> Prepared:
        return prepare(load_config(None, (), {"task": "digits-numpy", "mdns": False, **options}))

    first, old = ready(), default_path("default", "old")
    assert state_path(first.config) == default_path("default", host_name())
    StateDir.open(old, swarm="default", layout=first.learner.layout).close()
    assert state_path(ready().config) == old
    assert ready().config.name == host_name()
    assert state_path(ready(name="new").config) == default_path("default", "new")


def prepared(folder, task, key=None, **options):
    options |= {"task": task, "mdns": False, "bind": "127.0.0.1", "state_dir": str(folder / "s")}
    return prepare(load_config(None, (), options | {"swarm": "clinics", "step_s": 0.05}), key)


@pytest.fixture
def table(tmp_path):
    (tmp_path / "north.csv").write_text(sample_files()["north.csv"])
    return str(tmp_path / "north.csv")


async def test_the_banner_is_short_and_verbose_says_the_rest(tmp_path, table):
    ready = prepared(tmp_path, table, label="diagnosis")
    async with run_node(ready) as node:
        short, long = banner(node, ready), banner(node, ready, verbose=True)
    lines = short.replace(str(tmp_path), "").splitlines()
    assert lines[1].startswith("page:")
    assert len(lines) <= 10
    assert max(map(len, lines)) <= 90
    for fact in ("predicts diagnosis", "left out: patient", "p2pfl pair", "can read training data"):
        assert fact in short
    assert "weights" not in short
    assert "groups of 10 rows or more" in long


def test_the_banner_of_a_loop_advises_no_flag_for_privacy(tmp_path, capsys):
    p2pfl.join("s", np.zeros(3), mdns=False, bind="127.0.0.1", state_dir=tmp_path).close()
    said = capsys.readouterr().err
    assert "can read training data" in said
    assert "--epsilon" not in said


@pytest.mark.parametrize("weighting", ["equal", "rows"])
def test_a_table_says_that_equal_weighting_does_not_hide_its_rows(
    tmp_path, table, caplog, weighting
):
    prepared(tmp_path, table, label="diagnosis", train={"weighting": weighting})
    assert ("members learn the number of rows" in caplog.text) == (weighting == "equal")


async def test_with_equal_weighting_the_status_does_not_tell_the_memory_of_the_data(tmp_path):
    async with run_node(prepared(tmp_path, "digits-numpy", train={"weighting": "equal"})) as node:
        assert node.status()["memory_estimate_bytes"] is None


async def test_joining_without_a_task_says_what_to_add(tmp_path):
    invitation = tmp_path / "s" / INVITATION_FILE
    async with run_node(prepared(tmp_path, "breast-cancer")):
        said = await asyncio.to_thread(refusal, "node", "--join", invitation)
    assert "for swarm 'clinics'; add the task of whoever invited you" in said
