"""The model of `train` in its file: predictions, the report, and texts as a column."""

import io
import json
import re
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import StateError
from p2pfl.products.roster.questions_folder import summed_model
from p2pfl.products.tables.serving.served_model import ModelSource
from p2pfl.products.tables.sums.arguments import Regress, Stats, Train
from p2pfl.products.tables.sums.planner import check
from p2pfl.report.content import make_report
from p2pfl.report.page import render
from p2pfl.saved_models import read_model
from p2pfl.storage import checkpoint_file
from p2pfl.storage.model_file import SavedModel
from p2pfl.storage.provenance_text import MODEL_ID
from p2pfl.support.text import json_text
from tests.products.tables.sums.hospitals import COST, ILL, answer, patients, sites, spec_of, tables

NOTE = {"kind": "text", "name": "note", "model": "hashed"}
GRADE = {"kind": "category", "name": "grade", "classes": ["none", "mild", "strong"]}


def model_of(question, members):
    return summed_model(json.loads(json.dumps(answer(question, members).result.values)))


def written(saved, folder):
    file = io.BytesIO()
    checkpoint_file.write(file, saved.arrays, saved.about)
    (folder / "model.safetensors").write_bytes(file.getvalue())
    return folder / "model.safetensors"


def text_of(saved):
    report = make_report(saved, Path("model"), 0.0)
    json.loads(json_text(report.as_json()))
    return report, " ".join(
        re.sub(r"<style>.*</style>|<[^>]+>", " ", render(report), flags=re.S).split()
    )


def test_the_file_predicts_as_its_site_read_and_is_served_under_its_id(tmp_path):
    saved = model_of(Train(steps=20), sites(tables(), missing=("pulse=-9",)))
    path = written(saved, tmp_path)
    model = p2pfl.load(path)
    old = {"age": 79, "smoker": 1, "pain": "strong"}
    assert list(model.predict([old | {"pulse": 70}, patients(1, 0)[0] | {"age": 20}])) == [
        "ill",
        "well",
    ]
    unknown = model.predict_proba([old | {"pulse": -9}, old | {"pulse": ""}])
    assert np.array_equal(*unknown)
    assert ModelSource(path).model.id == make_report(read_model(path), path, 0.0).model_id


@pytest.mark.slow
@pytest.mark.parametrize("label", [ILL, COST, GRADE], ids=lambda label: label["name"])
@pytest.mark.parametrize("epsilon", [None, 3])
def test_the_report_speaks_of_all_sites_together_and_of_nothing_that_gossip_does(label, epsilon):
    rows = [[row | {"grade": row["pain"]} for row in one] for one in tables((200, 200, 200))]
    saved = model_of(Train(steps=8, epsilon=epsilon), sites(rows, spec_of(label)))
    report, text = text_of(saved)
    assert report.verification.status == "unsigned"
    assert [site.name for site in report.sites] == ([] if epsilon else ["all sites together"])
    assert text.count("site 1") == 2  # where it learnt, and the ids
    assert "Only totals over all sites were formed" in text
    assert "no outside review" in text
    for gossip in ("exchanged", "without a key", "not encrypted", "Results at each", "was kept"):
        assert gossip not in text
    if epsilon:
        assert "epsilon 3 (delta 1e-05) if at most 1 other site lied" in text
        assert "and 4.47 if all did" in text
        assert "It was tested on about" in text
    else:
        assert "no mathematical guarantee" in text
        assert f"It was tested on {report.training.scores.rows} records" in text
        assert ("How far off" if label is COST else "Model says") in text


def test_a_model_without_scores_or_with_too_much_noise_says_so():
    _, text = text_of(model_of(Train(steps=2), sites(tables(), holdout=0)))
    assert "That is not known: fewer than 3 sites hold out 10 people." in text
    assert "Training was cut short" in text
    _, text = text_of(model_of(Train(steps=2, epsilon=0.1), sites(tables((20, 20, 20)))))
    assert "Too few records" in text


def test_changed_weights_fail_the_check_and_hide_the_scores():
    saved = model_of(Train(steps=2), sites(tables()))
    arrays = {
        name: 2 * one if one.dtype == np.float32 else one for name, one in saved.arrays.items()
    }
    report, text = text_of(SavedModel(arrays, saved.about))
    assert report.verification.status == "failed"
    assert (report.overall.scores, report.training.scores) == ({}, None)
    assert "Check failed" in text
    with pytest.raises(StateError, match="damaged, or from a newer p2pfl"):
        text_of(SavedModel(saved.arrays, {**saved.about, "sums": "{}"}))


@pytest.mark.parametrize(
    ("epsilon", "key", "change"),
    [
        (None, "scores", {"accuracy": 0.99}),
        (3, "privacy", {"epsilon": 0.5}),
        (None, "sites", {"id-9": "a famous clinic"}),
    ],
)
def test_an_edited_figure_fails_the_check_but_a_renamed_site_does_not(epsilon, key, change):
    saved = model_of(Train(steps=2, epsilon=epsilon), sites(tables()))
    fields = json.loads(saved.about["sums"])

    def status(**changes):
        about = {**saved.about, "sums": json.dumps(fields | changes)}
        return text_of(SavedModel(saved.arrays, about))[0].verification.status

    assert (
        status(sites={site: name.upper() for site, name in fields["sites"].items()}) == "unsigned"
    )
    assert status(**{key: fields[key] | change}) == "failed"


def test_a_model_of_0_4_has_the_id_of_its_weights_and_the_report_says_so():
    saved = model_of(Train(steps=2), sites(tables()))
    values = json.loads(saved.about["sums"])
    values["model_id"] = values["digest"][:12]
    about = {**saved.about, "sums": json.dumps(values), MODEL_ID: values["model_id"]}
    report, text = text_of(SavedModel(saved.arrays, about))
    assert (report.model_id, report.verification.status) == (values["digest"][:12], "unsigned")
    assert "the id covers only the weights" in text


@pytest.mark.slow
@pytest.mark.parametrize("epsilon", [None, 3])
def test_a_column_of_texts_trains_too(epsilon, tmp_path):
    words = {"ill": "fever and a bad cough", "well": "walks without any trouble"}
    rows = [
        [row | {"note": f"{words[row['state']]}, day {at}"} for at, row in enumerate(table)]
        for table in tables()
    ]
    spec = type(spec_of()).model_validate({"version": 2, "label": ILL, "columns": [NOTE]})
    members = sites(rows, spec)
    saved = model_of(Train(steps=10, epsilon=epsilon), members)
    model = p2pfl.load(written(saved, tmp_path))
    assert list(model.predict([{"note": "a bad fever"}, {"note": "no trouble"}])) == ["ill", "well"]
    assert "from the text in “note”" in text_of(saved)[1]
    assert answer(Stats(), members).result.values["columns"][1]["values"] == 420
    with pytest.raises(p2pfl.errors.SumError, match="`p2pfl train` can use it"):
        check(Regress(columns=("note",)).question(), spec)
