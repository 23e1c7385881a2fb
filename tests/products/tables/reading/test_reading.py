import datetime

import numpy as np
import pytest

from p2pfl.errors import TaskError
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.columns import limits
from p2pfl.products.tables.columns.table import Categories
from p2pfl.products.tables.reading.reading import describe, read_for_prediction, read_table

CLEAN = """\
patient_id,age,kg,sex,visit,ill
101,63,71.5,female,2024-01-31,yes
102,41,?,male,2024-02-03,no
103,55,1080.25,female,,no
"""
KINDS = {"age": "number", "kg": "number", "sex": "category", "visit": "date"}
JANUARY_31 = (datetime.date(2024, 1, 31) - datetime.date(1970, 1, 1)).days


@pytest.fixture
def read(tmp_path):
    def read(text, label="ill", kinds=None, **options):
        path = tmp_path / "site.csv"
        path.write_text(text, encoding="utf-8")
        return read_table(path, ReadOptions(label=label, **options), kinds)

    return read


def values(column):
    if isinstance(column, Categories):
        return [None if code < 0 else column.keys[code] for code in column.codes]
    return [None if np.isnan(value) else value for value in column.values.tolist()]


def content(table):
    return {key: (column.kind, values(column)) for key, column in table.features.items()}


def with_column(name, cells, **options):
    rows = [{name: cell, "other": at % 3, "ill": at % 2} for at, cell in enumerate(cells)]
    return read_table(rows, ReadOptions(label="ill", **options))


def test_columns_get_their_kinds(read):
    table = read(CLEAN)
    assert content(table) == {
        "age": ("number", [63, 41, 55]),
        "kg": ("number", [71.5, None, 1080.25]),
        "sex": ("category", ["female", "male", "female"]),
        "visit": ("date", [JANUARY_31, JANUARY_31 + 3, None]),
    }
    assert describe(table)[:7] == [
        "site.csv: 3 rows, 4 features",
        "  label ill: 2 classes: no (2), yes (1)",
        "  numbers: age, kg",
        "  categories: sex (2)",
        "  dates: visit (2024-01-31 to 2024-02-03)",
        "  missing: kg 33%, visit 33%",
        "  left out: patient_id (an identifier)",
    ]


def test_a_german_spreadsheet_equals_the_clean_file(read):
    table = read(
        "Patienten\n\nILL;Visit;Sex ;KG;Age;Patient ID;\nYes;31.01.2024;Female;71,5;63;101;\n"
        ";;;;;;\nno;3.2.24;MALE;NA;41,0;102;\n"
        "No.;-; female;1.080,25;55;103;\n"
    )
    assert content(table) == content(read(CLEAN))
    assert values(table.label) == ["yes", "no", "no"]
    assert table.row_numbers.tolist() == [4, 6, 7]


@pytest.mark.parametrize(
    ("cell", "hours"),
    [
        *[(day, 0) for day in ("31/01/2024", "1/31/24", "2024/1/31", "31-Jan-24", "31JAN2024")],
        *[(day, 0) for day in ("January 31st, 2024", "31. Jänner 2024", "2024年1月31日")],
        *[(day, 0) for day in ("31 de enero de 2024", "20240131", "45322")],
        ("2024-01-31T18:00:00", 18),
        ("1/31/2024 6:00 PM", 18),
        ("Wed, 31 Jan 2024 19:30:00 +0130", 18),
        ("2024-01-31 18:00:00.000Z", 18),
    ],
)
def test_dates_in_any_spelling(cell, hours):
    column = with_column("visit date", [cell]).features["visit_date"]
    assert (column.kind, values(column)) == ("date", [JANUARY_31 + hours / 24])


def test_the_order_of_a_date_comes_from_its_column_the_file_or_the_user(read):
    february_1 = JANUARY_31 + 1
    for table in (
        read("a,ill\n01/02/2024,1\n13/02/2024,0\n"),
        read("a,b,ill\n02/01/2024,02/13/2024,1\n"),
        read("a,ill\n02/01/2024,1\n", dates="mdy"),
        read("a,ill\n24-02-01,1\n", dates="ymd"),
    ):
        assert values(table.features["a"])[0] == february_1


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("a,ill\n01/01/2024,0\n01/02/2024,1\n", "row 3, column 'a': '01/02/2024' .* --dates dmy"),
        ("a,ill\n24-02-01,1\n", "row 2, column 'a': '24-02-01' .* --dates ymd"),
        ("a,ill\n13/01/2024,0\n01/13/2024,1\n", "row 3, .* not a date with the day first"),
        ("a,ill\n2024-02-01,0\n2024-02-02,0\n2024-02-30,1\n", "row 4, .* is not a date"),
        ("a;ill\n7;0\n1.234;1\n", "site.csv, row 3, column 'a': '1.234' .* --decimal"),
        (
            "a,ill\n1.5,0\n<5,1\n2,0\n",
            "row 3, column 'a': '<5' is not a number.* --missing ['\"]a=<5['\"]",
        ),
        ("a,ill\n1.5,0\ninf,1\n2,0\n", "row 3, column 'a': 'inf' is not a number"),
        ("a,A,ill\n1,2,0\n", "columns 1 and 2 are both called 'a'"),
        ("a,il\n1,0\n", "no column 'ill' for --label; did you mean 'il'"),
        ("1,2\n3,4\n", "first row holds numbers"),
        ("a,ill\n", "no data rows"),
        ("a,ill\n1,?\n", "has no value in any row"),
        ("a,ill\n1,2024-01-31\n", "holds dates"),
        ("id,ill\n1,0\n2,1\n", "no column to learn from: id is an identifier"),
    ],
)
def test_what_is_ambiguous_or_wrong_gets_one_sentence(read, text, words):
    with pytest.raises(TaskError, match=words):
        read(text)


def test_options_settle_what_the_file_does_not(read):
    text = "a;b;zip;c;ill\n1.234;0,0;8000;-9;0\n0;inf;3011;0;1\n-9;2;8000;5;3\n1;2;3011;5;-9\n"
    table = read(
        text,
        decimal=",",
        missing=("-9", "B=0", "b=inf"),
        kind=("zip=category",),
        ignore=("C",),
        negative=("0.0",),
    )
    assert content(table) == {
        "a": ("number", [1234, 0, None]),
        "b": ("number", [None, None, 2]),
        "zip": ("category", ["8000", "3011", "8000"]),
    }
    assert values(table.label) == ["negative", "positive", "positive"]
    assert table.left_out == {"c": "ignored"}
    assert "rows without a label were left out: 1, the first is row 5" in table.notes


@pytest.mark.parametrize(
    "option", [{"ignore": ("agee",)}, {"missing": ("agee=0",)}, {"kind": ("agee=date",)}]
)
def test_an_option_for_an_absent_column_is_refused(read, option):
    with pytest.raises(TaskError, match="did you mean 'age'"):
        read(CLEAN, **option)


@pytest.mark.parametrize(
    ("cells", "levels"),
    [
        (["+", "-", "?"], ("+", "-")),
        (["none", "mild", "-"], ("mild", "none")),
        (["10", "2", "2.0", "1", "none"], ("1", "2", "10")),
        (["1", "2", "3+", "3+"], ("1", "2", "3+")),
        (["0.5", "1.5"], ("0.5", "1.5")),
        (["0.5", "1.5", "2"], None),
        (["1000", "2500", "1200"], None),
        (list(map(str, range(40))), None),
    ],
)
def test_a_label_is_classes_or_a_quantity(read, cells, levels):
    label = read("a,ill\n" + "".join(f"1,{cell}\n" for cell in cells)).label
    assert getattr(label, "levels", None) == levels


def test_the_kind_of_the_label_can_be_set(read):
    assert read("a,ill\n1,0\n1,1\n", kind=("ill=number",)).label.kind == "number"
    assert read("a,ill\n1,0.5\n1,1\n1,7\n", task="classification").label.kind == "category"


def test_a_site_may_lack_a_class_but_is_told(read):
    assert "every row has the same label" in read("a,ill\n1,0\n2,0\n").warnings[0]
    assert "no row has the label 'non'" in read(CLEAN, negative=("non",)).warnings[0]


@pytest.mark.parametrize(
    ("name", "cell", "reason"),
    [
        ("x", lambda at: 5000 + at * 37 % 200, "an identifier"),
        ("x", lambda at: f"P-{at}", "an identifier"),
        ("PatientID", lambda at: at // 2 * 977, "an identifier"),
        ("x", lambda at: f"came in on day {at // 2} with a cough", "free text"),
        ("year", lambda at: 1800 + at, None),
        ("income", lambda at: 20_000 + at**2 * 7, None),
        ("ward_id", lambda at: at % 5, None),
        ("city", lambda at: f"town {at % 60}", None),
    ],
)
def test_identifiers_and_free_text_are_left_out(name, cell, reason):
    cells = list(map(cell, range(200)))
    assert with_column(name, cells).left_out.get(name) == reason
    assert not with_column(name, cells, kind=(f"{name}=category",)).left_out


@pytest.mark.parametrize("label", ["ill", "cost"])
def test_only_columns_that_give_the_label_away_get_a_warning(label):
    rng = np.random.default_rng(0)
    cost = np.sort(rng.normal(size=400))
    columns = {
        "constant": np.ones(400),
        "useful": cost + rng.normal(size=400) / 2,
        "town": [f"t{town}" for town in rng.integers(90, size=400)],
        "bill": np.exp(cost),
        "drug": np.where(cost > 0, "given", ""),
        label: cost > 0 if label == "ill" else cost,
    }
    warnings = read_table(columns, ReadOptions(label=label)).warnings
    assert [text.split()[-1] for text in warnings] == ["bill", "drug"][: 1 + (label == "ill")]


def test_too_many_levels_or_classes_are_refused(monkeypatch):
    monkeypatch.setattr(limits, "LEVELS_MAX", 9)
    monkeypatch.setattr(limits, "CLASSES_MAX", 9)
    towns = [f"t{at % 10}" for at in range(100)]
    with pytest.raises(TaskError, match=r"more than 9 different values.* --ignore town"):
        with_column("town", towns)
    with pytest.raises(TaskError, match="more than 9 classes"):
        read_table({"a": range(100), "town": towns}, ReadOptions(label="town"))


def test_a_spec_takes_exactly_its_columns_as_its_kinds(read):
    table = read(CLEAN, kinds={"Patient ID": "number", "age": "category"})
    assert content(table) == {
        "patient_id": ("number", [101, 102, 103]),
        "age": ("category", ["63", "41", "55"]),
    }


def test_prediction_keeps_every_row_and_its_cells(tmp_path):
    path = tmp_path / "new.csv"
    path.write_text("Name;Sex;kg;age;visit;ill;\n=Ann;F;71,50;063;31.01.2024;;\nBo;;?;;;;\n")
    table, cells = read_for_prediction(path, KINDS, ReadOptions(label="ill", missing=("x=0",)))
    assert values(table.features["kg"]) == [71.5, None]
    assert cells.header == ("Name", "Sex", "kg", "age", "visit", "ill")
    assert [column[0] for column in cells.columns] == [
        "=Ann",
        "F",
        "71,50",
        "063",
        "31.01.2024",
        "",
    ]
    assert (cells.separator, cells.decimal) == (";", ",")


def test_one_row_is_enough_to_predict():
    row = {"age": 63, "KG": None, "sex": 1.0, "visit": datetime.date(2024, 1, 31)}
    for source in (row, [row], {name: [value] for name, value in row.items()}):
        assert content(read_for_prediction(source, KINDS)[0]) == {
            "age": ("number", [63]),
            "kg": ("number", [None]),
            "sex": ("category", ["1"]),
            "visit": ("date", [JANUARY_31]),
        }
    with pytest.raises(TaskError, match="no column 'height' for the model"):
        read_for_prediction(row, {"height": "number"})
    with pytest.raises(TaskError, match="row 1, column 'age': 'old' is not a number"):
        read_for_prediction(row | {"age": "old"}, KINDS)
    with pytest.raises(TaskError, match="columns have no names"):
        read_for_prediction(np.ones((2, 4)), KINDS)


def test_only_a_value_that_implies_an_unusual_class_gets_a_warning():
    rng = np.random.default_rng(0)
    kinds = rng.random((5, 4000)) < 0.01
    failed = kinds.any(axis=0)
    columns = {
        "worn": kinds[0].astype(int),
        "cause": np.where(kinds[1], "heat", rng.choice(["a", "b"], 4000)),
        "repaired": np.where(kinds[2], "2024-01-31", ""),
        "bill": kinds[3] * rng.uniform(1, 9, 4000),
        "new": ~failed & (rng.random(4000) < 0.3),
        "old": rng.random(4000) < np.where(failed, 0.6, 0.01),
        "part": [f"p{part}" for part in rng.integers(900, size=4000)],
        "failed": failed,
    }
    warnings = read_table(columns, ReadOptions(label="failed")).warnings
    assert [text.split()[-1] for text in warnings] == ["worn", "cause", "repaired", "bill"]
    assert f"where it is 1, that is 'True' in {kinds[0].sum()} of" in warnings[0]
