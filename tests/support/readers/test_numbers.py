import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.support.readers.columns import TextColumn, cell_text
from p2pfl.support.readers.numbers import decide_mark, parse_number, parse_numbers, proven_marks


@pytest.mark.parametrize("mark", [".", ","])
@pytest.mark.parametrize(
    ("cell", "value"),
    [
        ("1,234.5", 1234.5),
        ("1.234,5", 1234.5),
        ("1\u202f234,5", 1234.5),
        ("1'234.5", 1234.5),
        ("1,23,456.5", 123456.5),
        ("1.234.567", 1234567),
        ("0,123", 0.123),
        (".7", 0.7),
        ("1,5E-3", 0.0015),
        ("−2", -2),
        ("(2.5)", -2.5),
        ("2,5-", -2.5),
        ("-$1,200.50", -1200.5),
        ("12,5 %", 0.125),
        ("１２", 12),
        ("1,2,3", None),
        ("1_000", None),
        ("1e999", None),
        ("<5", None),
    ],
)
def test_most_spellings_have_one_reading(cell, value, mark):
    assert parse_number(cell, mark) == value


@pytest.mark.parametrize(
    ("cells", "in_file", "separator", "decision"),
    [
        (["1.234", "2.5"], {","}, ";", "."),
        (["1.234", "2,5"], {"."}, ",", ","),
        (["1.234", "1.234.567"], set(), ",", ","),
        (["1,234", "0,125"], set(), ",", ","),
        (["1.234"], {","}, ";", ","),
        (["1.234"], set(), ",", "."),
        (["7", "1.234"], set(), ";", 1),
        (["7", "1,234"], set(), ",", 1),
        (["1.5", "2,5", "1.234"], set(), ",", 2),
    ],
)
def test_the_column_decides_the_mark_then_the_file(cells, in_file, separator, decision):
    column = TextColumn(cells)
    assert decide_mark(column, proven_marks(column), in_file, separator) == decision


def test_a_stored_number_keeps_its_value_beside_decimal_commas():
    column = TextColumn([cell_text(1.234), "2,5"])
    assert parse_numbers(column, ",").values.tolist() == [1.234, 2.5]
    assert list(column) == ["1.234", "2,5"]


@settings(derandomize=True, max_examples=150)
@given(
    st.lists(st.text("0112345..,,-e _", max_size=9), min_size=1, max_size=3), st.sampled_from(".,")
)
def test_a_column_at_once_equals_its_cells_one_by_one(cells, mark):
    found = parse_numbers(TextColumn(cells), mark)
    expected = [parse_number(cell, mark) for cell in cells]
    np.testing.assert_array_equal(found.values, np.array(expected, float))
    strays = [at for at, cell in enumerate(cells) if expected[at] is None and cell.strip()]
    assert found.strays.tolist() == strays
