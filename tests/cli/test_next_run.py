"""A site that is started after its run has ended is told of new data, and offered the next run."""

import asyncio
import shutil

import numpy as np
import pytest

from p2pfl.build import config_from_options, prepare, run_node
from p2pfl.build.next_run import FILE
from p2pfl.cli.next_run import offer_next_run
from tests.products.tables.made_up import patients, write

pytestmark = pytest.mark.slow

TASK = """\
from pathlib import Path
from p2pfl.learning.datasets import load_npz
from p2pfl.learning.numpy_learner import MLP
def train_data(): return load_npz(Path(__file__).with_name("d.npz"))
test_data = train_data
def model(): return MLP(2, 4, 2)
"""
ROWS = patients(100)
CORRECTED = [ROWS[0] | {"state": "ill" if ROWS[0]["state"] == "well" else "well"}, *ROWS[1:]]


def prepared(folder, rows):
    options = {"task": str(write(folder / "east.csv", rows)), "label": "state", "ignore": "cost"}
    options |= {"state_dir": str(folder / "east"), "bind": "127.0.0.1", "mdns": False}
    return prepare(config_from_options(options | {"members": 1, "cycles": 2}, where="test"))


async def result_of(ready):
    async with run_node(ready) as node:
        await node.stopped()
        return node.status()["progress"]["result"]["name"]


@pytest.fixture(scope="module")
def first_run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("first")
    assert asyncio.run(result_of(prepared(folder, ROWS))) == "run-1"
    return folder


@pytest.fixture
def folder(first_run, tmp_path):
    return shutil.copytree(first_run, tmp_path / "site")


@pytest.mark.ci_cases("rows2-130 records now, 100 then")
@pytest.mark.parametrize(
    ("rows", "told"),
    [
        (ROWS[::-1], "have not changed since."),
        (CORRECTED, "100 records as then, but with other values"),
        (patients(130), "130 records now, 100 then"),
    ],
)
def test_without_a_terminal_a_change_is_told_and_nothing_is_begun(folder, capsys, rows, told):
    assert offer_next_run(prepared(folder, rows)).config.stop.next_run is None
    assert told in capsys.readouterr().out


def test_a_quiet_site_is_warned_only_of_new_data(folder, capsys):
    offer_next_run(prepared(folder, ROWS), quiet=True)
    assert capsys.readouterr() == ("", "")
    offer_next_run(prepared(folder, CORRECTED), quiet=True)
    out, err = capsys.readouterr()
    assert not out
    assert "data have changed" in err


def test_a_site_without_a_record_of_its_data_claims_nothing(folder, capsys):
    (folder / "east" / FILE).unlink()
    offer_next_run(prepared(folder, ROWS))
    assert "is not known" in capsys.readouterr().out


def test_the_offer_stands_until_it_is_taken(folder, monkeypatch, capsys):
    answers = [False, True]
    monkeypatch.setattr("p2pfl.cli.next_run._can_ask", lambda: True)
    monkeypatch.setattr("click.confirm", lambda question, default: answers.pop(0))
    for name in ("run-1", "run-2"):
        assert asyncio.run(result_of(offer_next_run(prepared(folder, CORRECTED)))) == name
    offer_next_run(prepared(folder, CORRECTED))
    assert capsys.readouterr().out.endswith("have not changed since.\n")


@pytest.mark.parametrize("setting", ["", "swarm_scaling = True"])
def test_a_tasks_data_are_compared_by_their_values(tmp_path, capsys, setting):
    (tmp_path / "t.py").write_text(TASK + setting)
    options = {"task": str(tmp_path / "t.py"), "state_dir": str(tmp_path / "east")}
    options |= {"bind": "127.0.0.1", "mdns": False, "members": 1, "cycles": 2}

    def with_data(x, y):
        np.savez(tmp_path / "d.npz", x=x, y=y)
        return prepare(config_from_options(options, where="test"), allow_code=True)

    x, y = np.random.default_rng(0).normal(size=(40, 2)), np.arange(40) % 2
    asyncio.run(result_of(with_data(x, y)))
    offer_next_run(with_data(x[::-1], y[::-1]))
    assert "have not changed" in capsys.readouterr().out
    offer_next_run(with_data(x, y[::-1]))
    assert "40 records as then, but with other values" in capsys.readouterr().out
