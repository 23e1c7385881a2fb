"""Summaries, specs and models of tables that release 0.3 wrote, from the files beside them."""

import csv
from pathlib import Path

import pytest

import p2pfl
from p2pfl.config import TableConfig
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.spec.summary import Summary

RELEASED = Path(__file__).parent / "0.3" / "tables"
OTHER = {"state": "cost", "cost": "state"}


def released_records(label):
    """Both sites' summaries, the first one withheld, their spec, and its private form."""
    return (RELEASED / f"{label}.jsonl").read_text().splitlines()


@pytest.mark.parametrize("label", OTHER)
def test_the_same_tables_give_the_released_summaries_but_for_bounds_and_codes(label):
    config = TableConfig(label=label, ignore=OTHER[label])
    codes = {"north": ["gene"], "south": ["gene", "ward"]}  # AA, Aa and aa; 01 and 1.0
    for name, text in zip(codes, released_records(label), strict=False):
        summary = Site(RELEASED / f"{name}.csv", config, name=name).summary
        released = Summary.model_validate_json(text).features
        columns = (summary.features | {key: released[key] for key in codes[name]}).values()
        summary = summary.without_added().model_copy(update={"columns": tuple(columns)})
        assert summary.model_dump_json() == text


@pytest.mark.parametrize("label", OTHER)
def test_released_summaries_give_the_bytes_of_the_released_spec(label):
    summaries = [*map(Summary.model_validate_json, released_records(label)[:2])]
    spec = fit_spec(summaries)
    records = [summaries[0].withheld(), spec, spec.for_privacy()]
    assert [record.model_dump_json() for record in records] == released_records(label)[2:]


@pytest.mark.parametrize("label", OTHER)
def test_released_summaries_and_specs_are_written_again_as_they_were(label):
    for kind, text in zip([Summary] * 3 + [Spec] * 2, released_records(label), strict=True):
        assert kind.model_validate_json(text).model_dump_json() == text


@pytest.mark.parametrize(
    ("label", "column"), [("state", "probability_well"), ("cost", "prediction")]
)
def test_a_released_model_predicts_as_it_did(label, column):
    model = p2pfl.load(RELEASED / f"{label}.safetensors")
    with (RELEASED / f"{label}-predicted.csv").open(newline="") as file:
        before = [float(row[column]) for row in csv.DictReader(file)]
    rows = RELEASED / "new.csv"
    after = model.predict_proba(rows)[:, 1] if label == "state" else model.predict(rows)
    assert after == pytest.approx(before, rel=1e-4, abs=1e-4)
