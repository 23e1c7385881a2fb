"""From files to predictions, with real nodes on loopback and the commands."""

import asyncio
import csv
import json
import zlib
from contextlib import AsyncExitStack

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError, StateError
from p2pfl.products.tables.spec.spec_file import read_spec
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.products.tables.task import follower
from p2pfl.results.seals.rules.statement import unpack_statement
from p2pfl.storage import state_files
from p2pfl.storage.kept_models import list_models
from p2pfl.support.system import is_open_to_others
from tests.cli.commands import json_output, output, refusal
from tests.products.tables.made_up import patients, write

LOCAL = {"swarm": "wards", "bind": "127.0.0.1", "mdns": False, "page": False}
STATE = {"label": "state", "ignore": "cost"}


@pytest.fixture(autouse=True)
def quick_decisions(monkeypatch):
    monkeypatch.setattr(follower, "_QUIET_S", 0.2)


def start(task, **options):
    return p2pfl.start_node(task=str(task), state_dir=task.with_suffix(""), **LOCAL, **options)


def train(task, **options):
    async def run():
        async with start(task, cycles=8, train={"steps_max": 60}, **options) as node:
            await node.stopped()
            return node.node

    return asyncio.run(run())


async def mix(*tasks, until=lambda node: node.state.mixes, **options):
    """Run nodes until they exchange models; return them."""
    async with AsyncExitStack() as stack, asyncio.timeout(90):
        first = await stack.enter_async_context(start(tasks[0], **options))
        second = await stack.enter_async_context(start(tasks[1], peer=first.address, **options))
        while not all(until(one.node) for one in (first, second)):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return first.node, second.node


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    table = write(tmp_path_factory.mktemp("site") / "a.csv", patients(300))
    train(table, missing="pulse=-9", **STATE)
    return table.with_suffix("")


@pytest.mark.slow
def test_two_sites_with_other_classes_agree_keep_their_earlier_models_and_resume(tmp_path):
    east = write(tmp_path / "east.csv", patients(100, wards=["east"]))
    west = write(tmp_path / "west.csv", patients(100, 1, wards=["west"], severe=True))
    first, second = asyncio.run(mix(east, west, **STATE))
    assert first.layout == second.layout
    assert p2pfl.load(tmp_path / "east").classes.tolist() == ["ill", "severe", "well"]
    earlier = [m for m in list_models(tmp_path / "east").models if m.layout != first.layout.digest]
    assert p2pfl.load(tmp_path / "east", earlier[0].id).classes.tolist() == ["ill", "well"]
    resumed = train(east, **STATE)
    assert (resumed.layout, resumed.id) == (first.layout, first.id)
    with pytest.raises(StateError, match="do not fit this node"):
        train(east, label="cost")


@pytest.mark.slow
def test_a_restart_keeps_forgotten_options_and_survives_a_deleted_column(tmp_path, caplog):
    rows = patients(100)
    table = write(tmp_path / "a.csv", rows)
    first = train(table, share_stats=False, **STATE)
    write(table, [{key: row[key] for key in row if key != "pulse"} for row in rows])
    second = train(table)
    assert "going on with --label state --ignore cost --no-share-stats" in caplog.text
    summary = Summary.unpack(second.documents.store.named("summary")[second.id].data)
    assert (summary.is_withheld, list(summary.features)) == (True, ["age", "ward"])
    assert second.state.age > first.state.age


@pytest.mark.slow
def test_restoring_an_older_model_does_not_bring_back_older_options(tmp_path):
    table = write(tmp_path / "a.csv", patients(100))
    train(table, **STATE)
    best = list_models(tmp_path / "a").best
    train(table, share_stats=False, holdout=0)
    output("restore", tmp_path / "a", best.id)
    node = train(table)
    assert Summary.unpack(node.documents.store.named("summary")[node.id].data).is_withheld


@pytest.mark.slow
def test_a_forgotten_spec_does_not_publish_the_columns_that_it_left_out(tmp_path):
    table = write(tmp_path / "a.csv", patients(100))
    output("spec", table, "--label", "state", "--ignore", "cost", "--out", tmp_path / "spec.toml")
    train(table, label="state", spec=tmp_path / "spec.toml")
    for options, is_published in (({}, False), ({"table": {"spec": []}}, True)):
        node = train(table, **options)
        summary = Summary.unpack(node.documents.store.named("summary")[node.id].data)
        assert ("cost" in summary.features) == is_published


@pytest.mark.extended
def test_a_site_that_becomes_private_holds_nothing_from_before_that_it_could_send(tmp_path):
    table = write(tmp_path / "a.csv", patients(300))
    output("spec", table, "--label", "state", "--ignore", "cost", "--out", tmp_path / "spec.toml")
    train(table, spec=tmp_path / "spec.toml")
    privacy = {"epsilon": 3, "members": 1, "hours": 0, "directory": str(tmp_path / "budgets")}

    async def first_documents():
        options = {"spec": tmp_path / "spec.toml", "privacy": privacy, "change_protection": True}
        async with start(table, **options) as node:
            return list(node.node.documents.store)

    assert not asyncio.run(first_documents())


@pytest.mark.slow
def test_a_private_site_needs_a_pinned_spec_and_publishes_no_summary(tmp_path):
    table = write(tmp_path / "a.csv", patients(300))
    privacy = {"epsilon": 3, "members": 1, "hours": 0, "directory": str(tmp_path / "budgets")}
    for options in ({"privacy": privacy}, {"fault_model": "byzantine"}):
        with pytest.raises(ConfigError, match="needs a pinned spec"):
            train(table, **STATE, **options)
    output("spec", table, "--label", "state", "--ignore", "cost", "--out", tmp_path / "spec.toml")
    node = train(table, spec=tmp_path / "spec.toml", privacy=privacy)
    assert node.trainer.learner.budget.spent > 0
    documents = {document.name: document.data for document in node.documents.store}
    assert set(documents) == {"spec", "findings", "run"}
    assert unpack_statement(documents["run"]).rows == 0


@pytest.mark.parametrize("suffix", [".safetensors", ".npz"])
def test_an_exported_file_predicts_as_its_state_directory(model, tmp_path, suffix):
    exported = tmp_path / f"model{suffix}"
    output("export", model, exported)
    rows = [{"AGE": 79, "ward": "West", "pulse": -9}, {"AGE": 21, "ward": "east", "pulse": None}]
    loaded = p2pfl.load(exported)
    assert loaded.predict(rows).tolist() == ["ill", "well"]
    without_pulse = [row | {"pulse": None} for row in rows]
    assert np.array_equal(
        loaded.predict_proba(rows), p2pfl.load(model).predict_proba(without_pulse)
    )
    data = bytearray(exported.read_bytes())
    data[len(data) // 2] ^= 1
    exported.write_bytes(data)
    with pytest.raises(StateError, match="damaged"):
        p2pfl.load(exported)


def test_predictions_keep_the_rows_their_format_and_their_text(model, tmp_path):
    new, out = tmp_path / "new.csv", tmp_path / "out.csv"
    new.write_text("note;pulse;ward;age\n=1+1;-9;west;79,5\nJörg;70;north;20,5\n", encoding="utf-8")
    said = output("predict", model, new, "--out", out)
    assert "'north', in 1 of 2 rows" in said
    lines = out.read_text(encoding="utf-8-sig").splitlines()
    header, first, second = csv.reader(lines, delimiter=";")
    assert header[4:] == ["prediction", "probability_ill", "probability_well"]
    assert first[:5] == ["'=1+1", "-9", "west", "79,5", "ill"]
    assert (second[0], second[4], second[6][:2]) == ("Jörg", "well", "0,")
    assert not is_open_to_others(out.stat().st_mode)
    assert "exists" in refusal("predict", model, new, "--out", out)
    assert "is the input" in refusal("predict", model, new, "--out", new, "--overwrite")
    new.write_text("pulse,ward\n70,east\n")
    assert "'age'" in refusal("predict", model, new)


def test_the_spec_of_a_model_can_be_pinned(model, tmp_path):
    output("spec", model, "--out", tmp_path / "spec.toml")
    assert read_spec(tmp_path / "spec.toml") == p2pfl.load(model).spec


@pytest.mark.slow
def test_the_samples_train_and_predict(tmp_path):
    north, *_, new = json_output("samples", tmp_path)["files"]
    train(tmp_path / north, label="diagnosis")
    out = tmp_path / "out.csv"
    found = json_output("predict", tmp_path / "north", new, "--out", out, "--quiet")
    assert (found["rows"], set(found["classes"])) == (20, {"benign", "malignant"})
    assert "exists" in refusal("samples", tmp_path)


def test_predict_says_how_it_read_and_reads_as_its_site_did(tmp_path):
    table = write(tmp_path / "a.csv", patients(100, wards=("EU", "NA")))
    train(table, not_missing="ward=NA", **STATE)
    new = tmp_path / "new.csv"
    new.write_text("age;ward;pulse\n40,5;NA;70\n60;EU;80\nTotal;;150\n")
    said = output("predict", tmp_path / "a", new)
    assert "numbers have a decimal comma" in said
    assert "the totals or notes from row 4 on were skipped" in said
    assert p2pfl.load(tmp_path / "a").read(new)[0].features["ward"].levels == ("EU", "NA")


@pytest.mark.extended
def test_a_run_keeps_its_split_and_publishes_no_value_of_a_group(tmp_path, caplog):
    rows = [row | {"family": f"kin{at // 20}"} for at, row in enumerate(patients(400))]
    table = write(tmp_path / "a.csv", rows)
    train(table, group="family", **STATE)
    second = train(table)
    assert "--group family" in caplog.text
    assert "hold-out" not in caplog.text
    documents = [
        one.data if one.name == "run" else zlib.decompress(one.data)
        for one in second.documents.store
    ]
    assert documents
    assert not any(b"kin1" in one for one in documents)


@pytest.mark.extended
def test_a_run_of_release_0_3_goes_on_with_its_split_and_its_kinds_and_warns(tmp_path, caplog):
    rows = [
        row | {"patient_id": at // 3, "zip": f"0{at % 4}"} for at, row in enumerate(patients(300))
    ]
    table = write(tmp_path / "a.csv", rows)
    train(table, kind="zip=number", group="", **STATE)
    state_files.save_task(tmp_path / "a", json.dumps({"table": STATE}))
    for _ in range(2):
        caplog.clear()
        node = train(table)
        assert "the same 'patient_id' lie on both sides of the hold-out" in caplog.text
        summary = Summary.unpack(node.documents.store.named("summary")[node.id].data)
        assert summary.features["zip"].kind == "number"


def test_predict_names_a_class_from_its_threshold_on(model, tmp_path):
    table = write(tmp_path / "new.csv", patients(50, 1))
    predictor = p2pfl.load(model)
    ill = int((predictor.predict_proba(table)[:, 0] >= 0.05).sum())
    assert ill > (predictor.predict(table) == "ill").sum()
    assert (predictor.predict(table, threshold={"ill": 0.05}) == "ill").sum() == ill
    out = tmp_path / "out.csv"
    facts = json_output("predict", model, table, "--threshold", "ill=0.05", "--out", out)
    assert facts["classes"]["ill"] == ill
    with out.open(newline="") as file:
        assert sum(row["prediction"] == "ill" for row in csv.DictReader(file)) == ill
