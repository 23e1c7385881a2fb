"""`p2pfl export NODE model.onnx`, from a trained node to onnxruntime."""

import json

import numpy as np
import pytest

import p2pfl
from p2pfl.cli import options
from tests.cli.commands import output, refusal
from tests.products.tables.made_up import orders, patients, write
from tests.products.tables.test_nodes import STATE, train

pytest.importorskip("onnx", reason="the extra onnx is not installed")

from p2pfl.products.tables.onnx.check import open_session

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    rows = patients(300) + patients(3, wards=["Ward of Dr Rare"])
    table = write(tmp_path_factory.mktemp("site") / "a.csv", rows)
    train(table, missing="pulse=-9", **STATE)
    return table.with_suffix("")


def test_the_file_predicts_without_p2pfl_and_says_what_it_is(site, tmp_path):
    said = output("export", site, tmp_path / "m.onnx")
    assert "1,000 made-up rows and 300 of this site's" in said
    assert "3 of this site's 303 rows have a rare value" in said
    file = (tmp_path / "m.onnx").read_bytes()
    assert b"Dr Rare" not in file
    assert str(site.parent).encode() not in file
    session = open_session(file)
    rows = {"age": [79.0, 21.0], "ward": ["West", "east"], "pulse": [-9.0, 70.0]}
    prediction, probabilities, _ = session.run(None, {k: np.array(v) for k, v in rows.items()})
    assert prediction.tolist() == ["ill", "well"]
    assert probabilities == pytest.approx(p2pfl.load(site).predict_proba(rows), abs=1e-5)
    about = session.get_modelmeta().custom_metadata_map
    assert (about["label"], json.loads(about["classes"])) == ("state", ["ill", "well"])


@pytest.mark.extended
def test_listed_values_close_the_gap_and_are_said_to_be_readable(site, tmp_path):
    said = output("export", site, tmp_path / "m.onnx", "--levels", site.with_suffix(".csv"))
    assert "and 303 of this site's" in said
    assert "lists 1 value of 'ward' from --levels, which whoever gets it can read" in said


def test_an_exported_file_can_be_converted_later(site, tmp_path):
    output("export", site, tmp_path / "m.safetensors")
    facts = json.loads(output("export", tmp_path / "m.safetensors", tmp_path / "m.onnx", "--json"))
    assert facts["columns"] == {"age": "number", "ward": "category", "pulse": "number"}
    assert facts["checks"]["own_rows"] is None


def test_a_column_with_buckets_is_refused_until_its_values_are_listed(tmp_path):
    table = write(tmp_path / "a.csv", orders(1200))
    train(table, **STATE)
    asked = "export", tmp_path / "a", tmp_path / "m.onnx"
    assert "add --levels FILE" in refusal(*asked)
    assert not (tmp_path / "m.onnx").exists()
    assert "1,200 of this site's" in output(*asked, "--levels", table)


def test_mistakes_get_one_sentence_and_write_nothing(site, tmp_path, monkeypatch):
    out = tmp_path / "m.onnx"
    other = write(tmp_path / "other.csv", [{"colour": "red", "size": 1}])
    assert "no column that is a category" in refusal("export", site, out, "--levels", other)
    assert "leave --mine" in refusal("export", site, out, "--mine")
    assert "is for an .onnx file" in refusal("export", site, tmp_path / "m.npz", "--levels", other)
    with monkeypatch.context() as patched:
        patched.setattr(options, "find_spec", lambda name: None)
        assert "pip install onnx onnxruntime" in refusal("export", site, out)
    assert not out.exists()
    out.write_text("mine")
    assert "exists" in refusal("export", site, out)


def test_the_export_and_the_file_state_each_unit(tmp_path):
    rows = [
        {"Load": f"{at % 17}%", "stay": f"{at % 9}:30:00", "age": at % 7, "loss": f"{at}.5%"}
        for at in range(60)
    ]
    train(write(tmp_path / "a.csv", rows), label="loss")
    output("export", tmp_path / "a", tmp_path / "m.safetensors")
    said = output("export", tmp_path / "m.safetensors", tmp_path / "m.onnx")
    assert "the unit of 'Load' is a fraction: 0.553 for 55.3%" in said
    about = open_session((tmp_path / "m.onnx").read_bytes()).get_modelmeta().custom_metadata_map
    assert {name: unit.partition(":")[0] for name, unit in json.loads(about["units"]).items()} == {
        "Load": "a fraction",
        "stay": "hours",
        "age": "as in the table, with percentages as fractions and durations in hours",
        "prediction": "a fraction",
    }


def test_a_model_of_texts_is_refused(tmp_path):
    rows = [{"note": f"pump {at} leaks {at % 2} litres", "state": at % 2} for at in range(60)]
    train(write(tmp_path / "a.csv", rows), label="state", kind="note=text", text_model="hashed")
    assert "'note' holds texts" in refusal("export", tmp_path / "a", tmp_path / "m.onnx")
