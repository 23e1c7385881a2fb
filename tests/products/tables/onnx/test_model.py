"""An ONNX file gives what `predict` gives, or fails, or is not made."""

import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.model.predictor import Predictor
from p2pfl.products.tables.spec.spec import Spec

pytest.importorskip("onnx", reason="the extra onnx is not installed")

from p2pfl.products.tables.onnx import model as converting
from p2pfl.products.tables.onnx.check import Checker, open_session
from p2pfl.products.tables.onnx.model import Conversion

COLUMNS = {
    "age": {"kind": "number", "range": [20, 90]},
    "chol": {"kind": "number", "mean": 240, "deviation": 50},
    "sex": {"kind": "category", "levels": ["female", "male"]},
    "stage": {"kind": "category", "levels": ["1", "2", "none", "-"]},
    "gene": {"kind": "category", "levels": ["AA", "Aa", "aa"]},
    "código 2": {"kind": "category", "levels": ["0", "1", "7"]},
    "seen": {"kind": "date", "range": [19000, 21000], "buckets": 64},
    "supplier": {"kind": "category", "levels": ["S1"], "buckets": 32},
    "prediction": {"kind": "number", "range": [0, 1]},
}
USUAL = "age", "chol", "sex", "stage", "gene", "código 2", "seen"
TWO = {"kind": "category", "name": "y", "classes": ["no", "yes"]}
THREE = TWO | {"classes": ["a", "b, c", "é"]}
COST = {"kind": "number", "name": "y", "mean": 5000, "deviation": 300, "low": 4700, "high": 6000}


def model(*names, label=TWO, hidden=(8, 8), **options):
    columns = [{"name": name, **COLUMNS[name]} for name in names]
    spec = Spec.model_validate({"version": 2, "label": label, "columns": columns, "hidden": hidden})
    weights = np.random.default_rng(0).normal(0, 0.2, Network(spec).layout.size)
    return Predictor(spec, weights.astype(np.float32), ReadOptions(**options))


def run(predictor, rows, **further):
    session = open_session(Conversion(predictor, further).file({}))
    feed = {
        name: np.array(rows[name], float if kind == "number" else object)
        for name, kind in predictor.spec.kinds.items()
    }
    names = [one.name for one in session.get_outputs()]
    return dict(zip(names, session.run(None, feed), strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("hidden", [(), (8, 8)])
@pytest.mark.parametrize("label", [TWO, THREE, COST])
def test_it_predicts_as_predict_does(label, hidden):
    predictor = model(*USUAL, label=label, hidden=hidden, missing=("chol=0", "sex=9"))
    rows = {
        "age": [63, np.nan, 20, 1e6],
        "chol": [233, 0, np.nan, -4],
        "sex": ["male", "FEMALE", "9", "?"],
        "stage": ["none", "-", "2.0", ""],
        "gene": ["AA", "Aa", "aa", "NA"],
        "código 2": ["7", "1.0", "0", "NaN"],
        "seen": ["2024-10-05", "", "2024-02-29 23:59", "1969-12-31T08:09:08.5"],
    }
    got = run(predictor, rows)
    assert got["unknown_levels"].tolist() == [0, 0, 0, 0]
    if label is COST:
        assert got["prediction"] == pytest.approx(predictor.predict(rows), abs=300e-5)
    else:
        assert got["probabilities"] == pytest.approx(predictor.predict_proba(rows), abs=1e-5)
        assert got["prediction"].tolist() == predictor.predict(rows).tolist()
    conversion = Conversion(predictor, {})
    checked = Checker(conversion, conversion.file({})).on_made_up_rows()
    assert (checked.rows, checked.unlisted_rows) == (1000, 0)


@pytest.mark.parametrize("name", USUAL)
def test_a_single_column_passes_the_check(name):
    conversion = Conversion(model(name), {})
    assert Checker(conversion, conversion.file({})).on_made_up_rows().rows > 100


def test_the_calendar_is_right_across_centuries():
    predictor = model("seen")
    days = np.arange("1899-12-01", "2101-04-01", 11, dtype="datetime64[D]")
    rows = {"seen": [*map(str, days), "2000-02-29", "1900-03-01", "2100-02-28"]}
    wanted = predictor.predict_proba(rows)
    assert run(predictor, rows)["probabilities"] == pytest.approx(wanted, abs=1e-5)


@pytest.mark.parametrize("text", ["31.03.2024", "2024-13-01", "2023-02-29", "2024-03-31T10:00+2"])
def test_a_text_that_is_no_iso_date_is_an_error_that_names_the_column(text):
    with pytest.raises(Exception, match="seen must be a date such as 2024-03-31"):
        run(model("seen"), {"seen": ["2024-03-31", text]})


@pytest.mark.parametrize("zone", ["Z", "+02", "-08:00", "+0530", "-0030", "+14:00"])
def test_a_time_with_a_zone_is_converted_to_utc(zone):
    days = "2024-01-01", "2024-02-29", "2024-03-01", "2024-10-05", "1969-12-31"
    times = "T00:00", " 09:00:00", "T16:00", "T23:59:59.5"
    predictor, rows = model("seen"), {"seen": [day + time + zone for day in days for time in times]}
    wanted = predictor.predict_proba(rows)
    assert run(predictor, rows)["probabilities"] == pytest.approx(wanted, abs=1e-5)


@pytest.mark.parametrize("label", [TWO, THREE, COST])
def test_an_empty_batch_gives_no_rows(label):
    got = run(model(*USUAL, label=label), dict.fromkeys(USUAL, ()))
    assert {len(one) for one in got.values()} == {0}


def test_a_value_that_the_file_does_not_list_is_counted():
    rows = {"sex": ["male", "diverse", " male"], "stage": ["1", "IV", "2"]}
    assert run(model("sex", "stage"), rows)["unknown_levels"].tolist() == [0, 2, 1]


def test_hashed_values_need_a_list_and_are_then_exact():
    predictor = model("age", "supplier")
    with pytest.raises(ConfigError, match=r"values of 'supplier' by a hash.*--levels FILE"):
        Conversion(predictor, {})
    rows = {"age": [40] * 5, "supplier": ["S1", "S77", "s77 ", "", "S78"]}
    got = run(predictor, rows, supplier=["S77", "s77 "])
    assert got["unknown_levels"].tolist() == [0, 0, 0, 0, 1]
    assert got["probabilities"][:4] == pytest.approx(predictor.predict_proba(rows)[:4], abs=1e-5)


def test_a_column_with_the_name_of_an_output_is_refused():
    with pytest.raises(ConfigError, match="'prediction' has the name of an output"):
        Conversion(model("prediction"), {})


def test_the_check_notices_a_file_that_differs(monkeypatch):
    monkeypatch.setattr(converting, "BUCKET_HEIGHT", 5.99)
    conversion = Conversion(model("age", "seen"), {})
    with pytest.raises(ConfigError, match="would differ from `p2pfl predict`"):
        Checker(conversion, conversion.file({})).on_made_up_rows()
