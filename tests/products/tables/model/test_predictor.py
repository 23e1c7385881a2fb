"""Rows to predict are read as the model's site meant them, or refused."""

import numpy as np
import pytest

from p2pfl.errors import TaskError
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.model.network import Network
from p2pfl.products.tables.model.predictor import Predictor
from p2pfl.products.tables.spec.spec import Spec
from tests.products.tables.made_up import learner, orders, site, trained
from tests.products.tables.reading.test_reading import JANUARY_31, values

COLUMNS = {
    "age": {"kind": "number", "range": [20, 90]},
    "dose": {"kind": "number", "range": [0.5, 2]},
    "pay": {"kind": "number", "range": [500, 5000]},
    "health": {"kind": "category", "levels": ["average", "good", "notes"]},
    "stage": {"kind": "category", "levels": ["1", "2", "none", "late"]},
    "seen": {"kind": "date", "range": [19000, 21000]},
    "left": {"kind": "date", "range": [19000, 21000]},
}


def model(*names, **saved):
    label = {"kind": "category", "name": "y", "classes": ["no", "yes"]}
    columns = [{"name": name, **COLUMNS[name]} for name in names]
    spec = Spec.model_validate({"label": label, "columns": columns})
    return Predictor(spec, Network(spec).initial(np.random.default_rng(0)), ReadOptions(**saved))


@pytest.fixture
def saved(tmp_path):
    def save(text):
        (tmp_path / "new.csv").write_text(text)
        return tmp_path / "new.csv"

    return save


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        ("age,health\n40,good\n60,good\n50,average\n", [2, 3, 4]),
        ("age,health\n40,good\n60,good\n70,total\n", [2, 3, 4]),
        ("age,health\n40,good\n,notes\n", [2, 3]),
        ("name,age,health\nLi,40,good\nBo,61,good\nSum,33,\n", [2, 3, 4]),
        ("age,health\nnil,average\n40,good\n", [2, 3]),
        ("age,health\nnil,\n40,good\n", [2, 3]),
        ("age,health\n40,good\n60,good\n100,Total\n", [2, 3]),
        ("age,health\n40,good\n60,good\nTotal,2\n", [2, 3]),
        ("name,age,health\nLi,40,good\nSource: a survey,,\n", [2]),
        ("age,health\n(years),\n40,good\n", [3]),
    ],
)
def test_only_rows_that_cannot_be_data_are_skipped_and_with_a_note(saved, text, rows):
    table, cells = model("age", "health").read(saved(text))
    assert table.row_numbers.tolist() == rows
    assert {len(column) for column in cells.columns} == {len(rows)}
    assert any("skipped" in note for note in table.notes) == (len(rows) < text.count("\n") - 1)


def test_the_gaps_of_a_single_column_are_rows(saved):
    table, _ = model("age").read(saved('age\n40\n""\n\n60\n\n'))
    assert values(table.features["age"]) == [40, None, None, 60]


def test_python_is_told_of_rows_that_its_array_lacks(saved, caplog):
    path = saved("age,health\n40,good\n,\n# checked\n60,good\n100,Total\n")
    assert len(model("age", "health").predict(path)) == 2
    for words in ("empty rows were skipped: 1", "with # were skipped: 1", "from row 6 on"):
        assert words in caplog.text


@pytest.mark.parametrize(
    ("text", "mark", "expected"),
    [
        ("dose,x\n0.81,a\n1.014,a\n", ",", [0.81, 1.014]),
        ("dose;x\n0,81;a\n1,014;a\n", ".", [0.81, 1.014]),
        ("dose;x\n1,014;a\n", ",", [1.014]),
        ("pay;x\n1.014;a\n", ",", [1014]),
        ("pay;x\n1,014;a\n", ".", [1014]),
    ],
)
def test_what_a_file_proves_goes_before_the_mark_of_training(saved, text, mark, expected):
    name = text[:4].strip(";")
    table, _ = model(name, decimal=mark).read(saved(text))
    assert values(table.features[name]) == expected


def test_another_column_proves_the_mark_too_and_the_output_follows_it(saved):
    table, cells = model("age", "dose", decimal=",").read(saved("age,dose\n40.5,1.014\n"))
    assert (values(table.features["dose"]), cells.decimal) == ([1.014], ".")


@pytest.mark.parametrize(
    ("name", "text", "mark", "words"),
    [
        ("dose", "dose,x\n1.014,a\n", ",", "read as 1014, .* --decimal"),
        ("dose", "dose;x\n1,014;a\n", ".", "read as 1014, .* --decimal"),
        ("pay", "pay,x\n1.014,a\n", None, "read as 1.014, .* --decimal"),
        ("age", "age,x\n45%,a\n", None, "read as 0.45, .* without percent signs"),
    ],
)
def test_a_spelling_that_would_change_the_size_is_refused(saved, name, text, mark, words):
    with pytest.raises(TaskError, match=words):
        model(name, decimal=mark).read(saved(text))


def test_the_user_has_the_last_word_on_the_mark(saved):
    table, _ = model("dose", decimal=".").read(saved("dose,x\n1.014,a\n"), ReadOptions(decimal=","))
    assert values(table.features["dose"]) == [1014]


@pytest.mark.parametrize(("other", "day"), [("01/13/2024", 2), ("01/01/2024", 32)])
def test_what_a_file_proves_goes_before_the_order_of_training(saved, other, day):
    table, _ = model("seen", "left", dates="dmy").read(saved(f"seen,left\n01/02/2024,{other}\n"))
    assert values(table.features["seen"]) == [JANUARY_31 - 31 + day]


def test_a_level_of_the_model_is_not_missing_for_standing_among_numbers():
    table, _ = model("stage").read({"stage": ["1", "2", "none", "unknown"]})
    assert values(table.features["stage"]) == ["1", "2", "none", None]


@pytest.mark.slow
def test_a_level_that_no_row_had_gets_a_note_though_its_column_has_buckets():
    one = learner(site(orders(1500)))
    assert one.spec.features["supplier"].buckets
    predictor = Predictor(one.spec, trained(one))

    def cautions(*suppliers):
        rows = [{"weight": 3, "supplier": name} for name in suppliers]
        return predictor.cautions(predictor.read(rows)[0])

    assert cautions("S1", "S2", None) == []
    (note,) = cautions("S1", "Newcomer", "Newcomer")
    assert note.endswith("unseen in training, such as 'Newcomer', in 2 of 3 rows")
