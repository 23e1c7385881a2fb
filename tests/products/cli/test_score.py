"""`p2pfl score`, against figures that are computed here from the models' predictions."""

import numpy as np
import pytest

import p2pfl
from tests.cli.commands import json_output, output, refusal
from tests.products.tables.made_up import patients, write
from tests.products.tables.test_nodes import STATE, train

pytestmark = pytest.mark.slow

FRESH = patients(200, seed=7)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Nodes that know the rule, lack its main column, and predict a quantity."""
    folder = tmp_path_factory.mktemp("score")
    train(write(folder / "good.csv", patients(300)), **STATE)
    train(write(folder / "blind.csv", patients(300)), label="state", ignore="cost,age")
    train(write(folder / "costs.csv", patients(300)), label="cost", ignore="state")
    write(folder / "fresh.csv", FRESH)
    return folder


@pytest.fixture(autouse=True)
def inside(folder, monkeypatch):
    monkeypatch.chdir(folder)


def test_two_models_get_their_scores_and_their_difference():
    found = json_output("score", "blind", "good:latest", "fresh.csv")
    is_ill = np.array([row["state"] == "ill" for row in FRESH])
    aucs = []
    for entry, node in zip(found["models"], ("blind", "good"), strict=True):
        ill = p2pfl.load(node).predict_proba(FRESH)[:, 0]
        gaps = ill[is_ill, None] - ill[~is_ill]
        aucs.append(np.mean((np.sign(gaps) + 1) / 2))
        expected = {
            "auc": aucs[-1],
            "accuracy": np.mean((ill > 0.5) == is_ill),
            "recall:ill": np.mean(ill[is_ill] > 0.5),
            "recall:well": np.mean(ill[~is_ill] <= 0.5),
            "log_loss": -np.log(np.where(is_ill, ill, 1 - ill)).mean(),
        }
        assert {key: one["value"] for key, one in entry["scores"].items()} == pytest.approx(
            expected
        )
    differences = found["models"][1]["differences"]
    assert differences["auc"]["value"] == pytest.approx(aucs[1] - aucs[0])
    assert differences["auc"]["verdict"] == differences["log_loss"]["verdict"] == "better"
    assert (found["rows"], found["warnings"]) == (200, [])
    said = output("score", "good", "blind", "fresh.csv")
    assert f"AUC             {aucs[0] - aucs[1]:+.3f} (" in said
    assert "worse" in said


def test_a_quantity_gets_its_errors():
    errors = p2pfl.load("costs").predict(FRESH) - (costs := [row["cost"] for row in FRESH])
    scores = json_output("score", "costs", "fresh.csv")["models"][0]["scores"]
    assert {key: one["value"] for key, one in scores.items()} == pytest.approx(
        {
            "rmse": np.sqrt(np.mean(errors**2)),
            "mae": np.abs(errors).mean(),
            "r2": 1 - np.mean(errors**2) / np.var(costs),
        }
    )


def test_rows_that_the_node_has_trained_on_get_a_warning_and_an_export_a_note(tmp_path):
    file = write(tmp_path / "mixed.csv", [*patients(300)[:100], *FRESH])
    output("export", "good", tmp_path / "good.npz")
    found = json_output("score", "good", tmp_path / "good.npz", file)
    node, exported = found["models"]
    assert 65 < node["trained_rows"] < 95  # a fifth was held out
    assert f"good has trained on {node['trained_rows']} of these 300 rows" in found["warnings"][0]
    assert exported["trained_rows"] is None
    assert "it is not known whether" in found["notes"][0]
    assert {one["verdict"] for one in exported["differences"].values()} == {"unclear"}


def test_the_nodes_own_file_gets_the_warning_also_where_many_rows_match_by_chance():
    assert "blind has trained on" in json_output("score", "blind", "blind.csv")["warnings"][0]


def test_a_class_that_the_model_lacks_counts_as_wrong(tmp_path):
    rows = patients(200, seed=7, severe=True)
    severe = sum(row["state"] == "severe" for row in rows)
    found = json_output("score", "good", write(tmp_path / "a.csv", rows))
    scores = found["models"][0]["scores"]
    assert scores["accuracy"]["value"] <= 1 - severe / 200
    assert "log_loss" not in scores
    assert f"does not know 'severe', so {severe} rows count as wrong" in found["warnings"][0]


def test_copies_of_a_patients_row_do_not_narrow_the_interval(tmp_path):
    def interval(copies):
        rows = [row | {"patient": f"P{at}"} for at, row in enumerate(FRESH)] * copies
        file = write(tmp_path / f"{copies}.csv", rows)
        return json_output("score", "blind", file)["models"][0]["scores"]["accuracy"]

    assert interval(4) == pytest.approx(interval(1))


@pytest.mark.parametrize(
    ("models", "rows", "said"),
    [
        (["good", "costs"], FRESH, "but costs the quantity 'cost'; score each by itself"),
        (["good", "good"], FRESH, "named twice"),
        (["good"], FRESH[:9], "needs 10 rows with a label, and there are 9"),
        (["good"], [row | {"state": at % 2} for at, row in enumerate(FRESH)], "as in training"),
        (["good"], [{"age": 1, "ward": "east", "pulse": 1}], "no column 'state'"),
        (["nobody:run-1"], FRESH, "there is no model nobody"),
    ],
)
def test_what_cannot_be_scored_gets_one_sentence(tmp_path, models, rows, said):
    assert said in refusal("score", *models, write(tmp_path / "a.csv", rows))


def test_a_forgotten_file_is_asked_for():
    assert "blind is a model; after the models, give a table" in refusal("score", "good", "blind")
