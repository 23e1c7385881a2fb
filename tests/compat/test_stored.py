"""What a release stored opens whole, and what a later one stores is refused with the fix."""

# ruff: noqa: ASYNC240 (the files are a few kilobytes)

import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from pydantic import create_model
from safetensors.numpy import load_file

import p2pfl
from p2pfl.config import GossipConfig, NodeConfig, old_keys
from p2pfl.core.events import Cycle, Evaluated, Exchanged, Fault, Notice, Started
from p2pfl.errors import ConfigError, StateError
from p2pfl.lan.credentials.revocations import verify_evidence
from p2pfl.scenario.load import load
from p2pfl.scenario.replay import read_manifest, write_manifest
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.sweep.sweep import plan_sweep, read_runs_of_0_1, read_summaries
from p2pfl.scenario.sweep.sweep_ids import scenario_digest
from p2pfl.storage.checkpoint_file import NEWEST, newest
from p2pfl.storage.checkpoint_of_0_1 import ORIGINAL
from p2pfl.storage.journal import TABLES, SqliteJournal, events, read
from tests.cli.commands import json_output, output, refusal

LOCAL = {"bind": "127.0.0.1", "mdns": False}
JOURNAL = Path("open/journal.sqlite")
SWEEP = ("sweep", "tiny.toml", "--seeds", 2, "--over", "nodes=2,3")

only_0_1 = pytest.mark.parametrize("release", ["0.1"], indirect=True)
only_0_2 = pytest.mark.parametrize("release", ["0.2"], indirect=True)


# --- nodes ---------------------------------------------------------------------------------------


async def test_a_strict_node_goes_on_with_its_id_model_and_deny_list(release):
    node_id = json.loads(Path("strict/identity.json").read_text())["node"]
    weights = load_file(f"strict/{NEWEST}")["weight"]
    output("cert", "issue", Path("request.txt").read_text(), "--key-file", "ca/admission.key")
    files = {
        "cert": f"{node_id[:8]}.crt",
        "swarm_cert": str(next(Path("ca").glob("*.crt"))),
        "deny_list": "deny.txt",
        "state_dir": "strict",
    }
    async with p2pfl.start_node("stored", task="breast-cancer", cycles=1, **LOCAL, **files) as node:
        assert node.id == node_id
        assert np.array_equal(node.weights()["weight"], weights)
        await node.stopped()
        assert node.status()["denied"] == ["d" * 32]


def test_a_key_keeps_its_tag_and_a_certificate_its_owner(release):
    shown = json_output("key", "show", "--key-file", "swarm.key")
    assert shown["tag"] == {"0.1": "10dffbed5fbd3e70", "0.2": "87755f34823b550d"}[release]
    # a certificate is replaced only if it is read, and is that of the same node
    request = Path("request.txt").read_text()
    output("cert", "issue", request, "--key-file", "ca/admission.key", "--out", "node.crt")


@only_0_2
def test_an_invitation_names_its_swarm(release):
    assert json_output("invite", "--state-dir", "open")["swarm"] == "stored"


@only_0_2
async def test_a_privacy_budget_goes_on_from_what_was_spent(release):
    privacy = {"epsilon": 3, "members": 1, "directory": "budget", "hours": 0}
    options = {"privacy": privacy, "data_plan": "2GB/month", "state_dir": "private", "cycles": 1}
    async with p2pfl.start_node("stored", task="digits-linear", **LOCAL, **options) as node:
        await node.stopped()
    assert json.loads(Path("budget/digits-linear.json").read_text())["steps"] == 3 + 1


@pytest.mark.slow
async def test_a_task_with_epochs_starts_after_gossip_has_spent_its_budget(tmp_path, caplog):
    """With privacy, 0.11 ignored the epochs."""
    source = (Path(p2pfl.__file__).parent / "learning/templates/numpy_task.py").read_text()
    privacy = {"epsilon": 3, "steps": 2, "hours": 1e-4, "members": 1, "directory": str(tmp_path)}
    options = {"bind": "127.0.0.1", "mdns": False, "cycles": 9, "state_dir": tmp_path / "state"}
    task, reasons = tmp_path / "task.py", []
    for line in "", "epochs = 2":
        task.write_text(source + line)
        async with p2pfl.start_node("spent", task=str(task), privacy=privacy, **options) as node:
            reasons.append(await node.stopped())
    assert reasons == ["2 cycles are done", "0 cycles are done"]
    assert "only gossips" in caplog.text


# --- journals ------------------------------------------------------------------------------------


def test_a_journal_is_read_and_recorded_without_being_changed(release):
    before = JOURNAL.read_bytes()
    assert [start.swarm for start in events(JOURNAL, Started)] == ["stored"]
    assert {one.role for one in events(JOURNAL, Exchanged)} == {"initiator", "responder"}
    assert events(JOURNAL, Evaluated)
    (node,) = json_output("record", "open", "--task", "breast-cancer", "--out", "new")["nodes"]
    assert (node["cycles"], node["exchanges"]) == (30, 57)
    assert JOURNAL.read_bytes() == before
    assert "\nformat = 1\n" in Path("new/stored.toml").read_text()


@only_0_1
def test_a_node_continues_the_journal_of_0_1_with_every_row(release):
    with closing(sqlite3.connect(JOURNAL)) as db, db:
        db.execute("DELETE FROM fault")
        db.executemany(
            "INSERT INTO fault (wall, at, kind, detail, peer) VALUES (1, 2, ?, 'why', ?)",
            [("checkpoint", None), ("held", None), ("kept-out", "192.0.2.1:1")],
        )
        db.execute("UPDATE exchanged SET outcome = 'adopted' WHERE id = 1")
    before = {table.name: read(JOURNAL, table.name) for table in TABLES.values()}
    with closing(SqliteJournal(JOURNAL)) as journal:
        journal.record(Cycle(9.0, 31, 1, 1, 1, 0.5, 0.1))
    after = {table.name: read(JOURNAL, table.name) for table in TABLES.values()}
    assert after["cycle"].pop()["cycle"] == 31
    assert after == before
    assert events(JOURNAL, Exchanged)[0].outcome == "caught-up"
    assert events(JOURNAL, Fault) == [Fault(2, "checkpoint", "why")]
    assert events(JOURNAL, Notice) == [
        Notice(2, "throttled", "why"),
        Notice(2, "incompatible", "why", "192.0.2.1:1"),
    ]


# --- torch checkpoints ---------------------------------------------------------------------------


async def resumed(state, more="", replace=("", "")):
    """Start the task of 0.1, which has a frozen layer and BatchNorm; return its first weights."""
    pytest.importorskip("torch")
    task = Path("torch/task.py")
    task.write_text(task.read_text().replace(*replace) + more)
    async with p2pfl.start_node("stored", task=task, state_dir=state, cycles=1, **LOCAL) as node:
        weights = node.weights()
        await node.stopped()
    return weights


@only_0_1
@pytest.mark.parametrize(("name", "more"), [("frozen", ""), ("average", 'buffers = "average"\n')])
async def test_a_torch_model_of_0_1_keeps_every_tensor_and_its_age(release, name, more):
    state = Path("torch", name)
    old, age = load_file(state / NEWEST), newest(state).saved.age
    original = (state / NEWEST).read_bytes()
    weights = await resumed(state, more)
    output("export", state, "model.safetensors")
    whole = load_file("model.safetensors") | weights
    for tensor in (tensor for tensor in old if not tensor.startswith("p2pfl:")):
        np.testing.assert_allclose(whole[tensor], old[tensor], rtol=1e-6, err_msg=tensor)
    assert newest(state).saved.age > age
    assert (state / ORIGINAL).read_bytes() == original


@only_0_1
async def test_frozen_values_that_the_task_now_makes_otherwise_are_kept(release):
    old = load_file(f"torch/frozen/{NEWEST}")["0.bias"]
    await resumed(
        "torch/frozen", replace=("    return net", "    net[0].bias += 1\n    return net")
    )
    output("export", "torch/frozen", "model.safetensors")
    assert np.array_equal(load_file("model.safetensors")["0.bias"], old)


@only_0_1
@pytest.mark.parametrize("change", [("Linear(4, 2)", "Linear(4, 12)"), ("2, 4)", "2, 4, False)")])
async def test_a_torch_checkpoint_of_another_model_is_refused_and_stays(release, change):
    before = Path("torch/frozen", NEWEST).read_bytes()
    with pytest.raises(StateError, match="undo that change"):
        await resumed("torch/frozen", replace=change)
    assert Path("torch/frozen", NEWEST).read_bytes() == before
    await resumed("torch/frozen", replace=change[::-1])


# --- runs, recordings and sweeps -----------------------------------------------------------------


def test_a_run_folder_and_a_recording_give_their_scenarios(release, caplog):
    old_keys.warned_of.clear()
    scenario, _ = read_manifest(Path("run"), allow_code=False)
    assert load("recording/it.toml").nodes == 2
    assert "deprecated" not in caplog.text
    assert scenario == load("tiny.toml")


@pytest.fixture
def without_picture(monkeypatch):
    """Drawing takes longer than all the rest."""
    monkeypatch.setattr("p2pfl.scenario.sweep.sweep_table.draw", lambda *_: None)


@pytest.mark.usefixtures("without_picture")
def test_a_sweep_computes_no_finished_run_again(release, monkeypatch):
    monkeypatch.setattr(p2pfl, "__version__", "9.0.0")
    monkeypatch.setattr("p2pfl.scenario.sweep.sweep_table.__version__", "9.0.0")
    summaries = {path: path.read_bytes() for path in Path("sweep").rglob("summary.json")}
    printed = output(*SWEEP, "--out", "sweep")
    assert "4 of them done before" in printed
    assert f"runs of p2pfl {release}.0 follow that release's rules" in printed
    assert summaries == {path: path.read_bytes() for path in Path("sweep").rglob("summary.json")}


@pytest.mark.usefixtures("without_picture")
def test_a_sweep_finds_its_default_folder_again(release):
    digest = {"0.1": "0123abcd", "0.2": "bb094b67"}[release]
    shutil.move("sweep", Path("sweeps", f"tiny-{digest}"))
    assert json_output(*SWEEP, "--quiet")["versions"] == {f"{release}.0": 4}


@pytest.mark.parametrize("change", ["gossip.codec=auto", "duration.seconds=1", "seed=2"])
def test_runs_with_other_settings_are_not_taken_for_them(release, change):
    runs = plan_sweep("tiny.toml", ["nodes=2,3"], [change], 2).runs
    assert read_runs_of_0_1(Path("sweep"), runs) | read_summaries(Path("sweep"), runs) == {}


@only_0_1
def test_runs_of_0_1_whose_files_have_changed_are_not_kept(release):
    runs = plan_sweep("tiny.toml", ["nodes=2,3"], [], 2).runs
    assert len(read_runs_of_0_1(Path("sweep"), runs)) == 4
    Path("sweep/sweep.json").write_text(json.dumps({"files": {"tiny.toml": "0" * 16}}))
    assert read_runs_of_0_1(Path("sweep"), runs) == {}


def test_new_keys_and_defaults_change_a_run_id_only_where_they_are_set():
    gossip = create_model("Gossip", __base__=GossipConfig, codec=(str, "int8"), new=(int, 1))
    node = create_model("Node", __base__=NodeConfig, gossip=(gossip, gossip()))
    later = create_model(
        "Later", __base__=Scenario, node=(node, node()), topology=(str, "ring"), new=(int, 1)
    )
    values = {"nodes": 3, "duration": {"seconds": 1}, "node": {"gossip": {"part": 0.5}}}
    today = scenario_digest(Scenario(**values))
    assert scenario_digest(later(**values)) == today
    for change in ({"new": 2}, {"topology": "ring"}, {"node": {"gossip": {"part": 0.5, "new": 2}}}):
        assert scenario_digest(later(**values | change)) != today


@pytest.mark.slow
@only_0_2
def test_a_sweep_without_expectations_shows_the_usual_figures(release):
    text = Path("tiny.toml").read_text().partition("[expect]")[0]
    Path("tiny.toml").write_text(text)
    for run in plan_sweep("tiny.toml", [], [], 1).runs:
        shutil.copytree(next(Path("sweep/runs").iterdir()), Path("sweep/runs", run.id))
    assert "mean accuracy" in output("sweep", "tiny.toml", "--seeds", 1, "--out", "sweep")


# --- files of a later release --------------------------------------------------------------------

LATER = r"has format 7, and this p2pfl reads up to \d; upgrade p2pfl"


def with_later_format(path):
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": 7}))


@only_0_2
def test_files_of_a_later_release_are_refused_and_not_overwritten(release):
    write_manifest(load("tiny.toml"), "virtual", Path("run"))
    assert json.loads(Path("run/scenario.json").read_text())["format"] == 1
    with_later_format(Path("run/scenario.json"))
    with pytest.raises(ConfigError, match=LATER):
        read_manifest(Path("run"), allow_code=False)
    with pytest.raises(ConfigError, match=LATER):
        verify_evidence(Path("run/scenario.json"))
    with_later_format(next(Path("sweep").rglob("summary.json")))
    assert "upgrade p2pfl" in refusal(*SWEEP, "--out", "sweep")
    Path("tiny.toml").write_text("format = 7\nkey_of_the_future = 1\n")
    with pytest.raises(ConfigError, match=LATER):
        load("tiny.toml")
