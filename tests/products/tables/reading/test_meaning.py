"""No value changes its meaning without a word."""

import datetime

import numpy as np
import pytest

from p2pfl.errors import TaskError
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.reading.reading import read_for_prediction, read_table
from tests.products.tables.reading.test_reading import JANUARY_31, values, with_column
from tests.products.tables.workbooks.written import Xml, duration, time_of_day, write_workbook

ZIPS = ["01067", "10115", "08028", "20095"] * 10
STAYS = [datetime.timedelta(minutes=90 * at - 90) for at in range(40)]
HOURS = [1.5 * at - 1.5 for at in range(40)]


def with_label(cells, **options):
    return read_table({"x": [1] * len(cells), "y": cells}, ReadOptions(label="y", **options))


def test_numbers_with_zeros_in_front_are_codes():
    table = with_column("zip", ZIPS)
    assert table.features["zip"].levels == ("01067", "08028", "10115", "20095")
    assert "--kind zip=number makes it a quantity" in table.notes[0]
    assert with_label([f"{at % 25:03}" for at in range(100)]).label.kind == "category"


@pytest.mark.parametrize(
    ("name", "cells", "options", "has_hint"),
    [
        ("zip", ZIPS, {"edition": 1}, True),
        ("amount", [f"{at**3:07}" for at in range(150)], {}, True),
        ("age", ["045", "102"], {}, False),
        ("kg", ["071.5", "102"], {}, False),
        ("count", ["0", "10", "00"], {"missing": ("00",)}, False),
    ],
)
def test_padded_quantities_and_the_codes_of_an_earlier_run_stay_numbers(
    name, cells, options, has_hint
):
    table = with_column(name, cells, **options)
    assert table.features[name].kind == "number"
    assert any(f"--kind {name}=category" in note for note in table.notes) == has_hint


@pytest.mark.parametrize(
    "cells",
    [
        STAYS,
        np.array(STAYS, "timedelta64[ns]"),
        [f"{'-' * (at == 0)}{int(abs(h))}:{30 * (h % 1 > 0):02}:00" for at, h in enumerate(HOURS)],
        [f"{'-' * (hours < 0)}PT{abs(hours) * 60:.0f}M" for hours in HOURS],
    ],
    ids=["python", "numpy", "spreadsheet", "iso"],
)
def test_durations_are_hours(cells):
    table = read_table({"stay": cells, "y": cells}, ReadOptions(label="y"))
    assert values(table.features["stay"]) == values(table.label) == HOURS
    assert "the times in 'stay' are read as hours" in table.notes


def test_typed_columns_of_pandas_and_parquet_keep_their_type(tmp_path):
    pandas = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    ward = pandas.Categorical([3, 7] * 20)
    frame = pandas.DataFrame({"stay": [None, *STAYS[1:]], "ward": ward, "y": [0, 1] * 20})
    frame.to_parquet(tmp_path / "a.parquet")
    for source in (frame, tmp_path / "a.parquet"):
        table = read_table(source, ReadOptions(label="y"))
        assert values(table.features["stay"]) == [None, *HOURS[1:]]
        assert table.features["ward"].levels == ("3", "7")


def test_typed_cells_of_a_workbook_keep_their_type_and_its_warnings_arrive(tmp_path):
    rows = {
        1: ["stay", "start", "sum", "y"],
        2: [duration(1.5), time_of_day(0.25), Xml("><f>1+1</f>"), 0],
        3: [duration(0.25), time_of_day(0.75), 2, 1],
    }
    table = read_table(write_workbook(tmp_path / "a.xlsx", {"A": rows}), ReadOptions(label="y"))
    assert [values(table.features[name]) for name in ("stay", "start")] == [[36, 6], [6, 18]]
    assert "formulas without a saved value" in table.warnings[0]


def test_a_model_that_learnt_durations_as_levels_still_finds_them():
    table, _ = read_for_prediction({"stay": STAYS[17:18]}, {"stay": "category"})
    assert table.features["stay"].levels == ("1 day, 0:00:00",)
    assert "stay" in with_column("stay", STAYS, edition=1).left_out


def test_a_colon_alone_is_hours_only_where_a_number_is_asked_for():
    assert with_column("titre", ["1:10", "1:20"]).features["titre"].kind == "category"
    table, _ = read_for_prediction({"stay": ["36:30", ""]}, {"stay": "number"})
    assert values(table.features["stay"]) == [36.5, None]
    with pytest.raises(TaskError, match="'59:30' is not a duration"):
        read_for_prediction({"run": ["59:30", "1:02:10"]}, {"run": "number"})


@pytest.mark.parametrize(
    ("name", "cells", "kind"),
    [
        ("firmware", ["2.1.10", "2.2.11"], "category"),
        ("app", ["2.1.10", "2.2.11", "2.0.1"], "category"),
        ("weight_at_birth", ["3400", "4100"], "number"),
        ("seen_at", ["45322", "45323"], "date"),
        ("visit", ["2.1.10", "13.2.11"], "date"),
    ],
)
def test_what_only_looks_like_a_date_is_none(name, cells, kind):
    assert with_column(name, cells).features[name].kind == kind


def test_unix_times_can_be_read_as_dates():
    seconds = [86_400 * (JANUARY_31 + at) for at in range(40)]
    assert "--kind created_at=date reads Unix times" in with_column("created_at", seconds).notes
    for cells in (seconds, [1000 * one for one in seconds]):
        table = with_column("t", cells, kind=("t=date",))
        assert values(table.features["t"])[0] == JANUARY_31


@pytest.mark.parametrize(
    ("cell", "words"),
    [
        ("2024-01-31 08:30:00+09:00", "converted from their zone to UTC"),
        ("2024-01-31 08:30:00+00:00", None),
        ("2024-01-31 08:30:00", None),
        ("12%", "5% is 0.05"),
    ],
)
def test_a_conversion_gets_a_note(cell, words):
    notes = with_column("a", [cell, cell]).notes
    assert words in notes[0] if words else not notes


def test_na_can_be_a_class_or_a_level():
    cells = ["EU", "NA", "AS", ""]
    assert "if it is a class, give --not-missing y=NA" in with_label(cells).notes[-1]
    assert with_label(cells, not_missing=("y=NA",)).label.levels == ("AS", "EU", "NA")
    assert "if it is a code, give --not-missing region=NA" in with_column("region", cells).notes[0]
    kept = with_column("region", cells, not_missing=("NA",))
    assert values(kept.features["region"]) == ["eu", "na", "as", None]


def test_the_values_that_became_positive_are_named():
    table = with_label(["no", "yes", "unknown"], negative=("no",))
    assert "positive stands for 'unknown', 'yes'" in table.notes


def test_a_decimal_mark_that_the_column_contradicts_is_refused():
    with pytest.raises(TaskError, match=r"'1\.014' .* contradict --decimal ,"):
        with_column("dose", ["0.81", "1.014"], decimal=",")


@pytest.mark.parametrize(
    "form", ["{} mm", "{}mm", "<{} µg/l", "{} kg/m2", "{} °C", "{} millimetres", "{}\xa0mm"]
)
@pytest.mark.parametrize("others", [[], ["not measured", "7"]])
def test_a_unit_is_named_as_the_reason_why_numbers_are_texts(form, others):
    cells = [form.format(at % 57 / 10) for at in range(300)] + others
    (warning,) = with_column("size", cells).warnings
    assert f"because of the unit '{form.partition('}')[2].strip()}'" in warning
    assert not with_column("size", cells, kind=("size=category",)).warnings


@pytest.mark.parametrize(
    "form", ["{} mm Hg", "{} years old", "{} ml/min/1.73m2", "{} 10^9/l", "{} (mm)", "CHF {}"]
)
def test_so_is_one_with_spaces_digits_or_brackets(form):
    (warning,) = with_column("size", [form.format(at % 57 / 10) for at in range(300)]).warnings
    assert f"because of the unit '{form.format('').strip()}'" in warning


def test_so_it_is_for_a_label_and_for_values_that_do_not_repeat():
    cells = [f"{at / 10} mm" for at in range(57)]
    assert "the unit 'mm'" in with_label(cells * 5).warnings[0]
    assert "the unit 'mm'" in with_column("size", cells).warnings[0]
    with pytest.raises(TaskError, match="the unit 'mm'"):
        with_label(cells)


@pytest.mark.parametrize(
    "cells",
    [
        ["5 mg", "10 mg", "20 mg"],
        [f"{floor}{wing}" for floor in range(8) for wing in "AB"],
        [f"C{at}.1" for at in range(30)],
        [f"{at} to {at + 4} years" for at in range(0, 100, 5)],
    ],
)
def test_a_few_doses_and_codes_get_no_warning_of_a_unit(cells):
    assert "unit" not in "".join(with_column("kind", cells * 20).warnings)
