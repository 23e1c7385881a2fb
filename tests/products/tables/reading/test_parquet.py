import decimal

import numpy as np
import pytest

from p2pfl.errors import TaskError
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.columns import limits
from p2pfl.products.tables.reading.reading import read_for_prediction

pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")


@pytest.fixture
def saved(tmp_path):
    def save(column, **options):
        pq.write_table(pa.table({"a": column}), tmp_path / "a.parquet", **options)
        return tmp_path / "a.parquet"

    return save


@pytest.mark.parametrize("is_in_lists", [False, True])
def test_a_text_that_all_rows_share_is_counted_before_it_is_written_out(
    saved, monkeypatch, is_in_lists
):
    monkeypatch.setattr(limits, "BYTES_MAX", 10**6)
    column = pa.DictionaryArray.from_arrays(np.zeros(4000, np.int32), ["a" * 20_000])
    if is_in_lists:
        column = pa.ListArray.from_arrays(np.arange(4001, dtype=np.int32), column)
    path = saved(column, store_schema=False)
    before = pa.default_memory_pool()
    pool = pa.proxy_memory_pool(before)
    pa.set_memory_pool(pool)
    try:
        with pytest.raises(TaskError, match="unpacked it has more than 1,000,000 bytes"):
            read_for_prediction(path, {})
    finally:
        pa.set_memory_pool(before)
        POOLS.append(pool)
    assert pool.max_memory() < 10**7


POOLS = []
"""A pool must outlive the buffers that came from it."""


def test_the_values_of_lists_count_as_cells(saved, monkeypatch):
    monkeypatch.setattr(limits, "CELLS_MAX", 1000)
    with pytest.raises(TaskError, match="its lists hold more than 1,000 values"):
        read_for_prediction(saved(pa.array([[0] * 600] * 2)), {})


@pytest.mark.parametrize(
    ("values", "options"),
    [
        ([2**60 + 1, None, 3], {}),
        (["a", None, "b", "a"], {"row_group_size": 3}),
        (["a", None, "ab"], {"use_dictionary": False, "column_encoding": "DELTA_BYTE_ARRAY"}),
        ([["a"], None, ["b", "a"]], {"row_group_size": 2}),
        ([{"b": "x", "c": 1}, None], {}),
    ],
    ids=["large integers", "row groups", "delta", "lists", "records"],
)
def test_cells_keep_their_values(saved, values, options):
    cells = read_for_prediction(saved(pa.array(values), **options), {})[1]
    assert list(cells.columns[0]) == ["" if value is None else str(value) for value in values]


def test_large_integers_of_a_dataframe_keep_their_digits():
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"a": pandas.array([2**60 + 1, None], "Int64")})
    assert read_for_prediction(frame, {})[1].columns[0][0] == str(2**60 + 1)


def test_a_decimal_object_has_a_decimal_point_whatever_the_option_says():
    rows = [{"a": decimal.Decimal("1.234")}]
    table, _ = read_for_prediction(rows, {"a": "number"}, ReadOptions(decimal=","))
    assert table.features["a"].values.tolist() == [1.234]


def test_a_zone_that_pyarrow_does_not_know_is_no_obstacle(saved):
    path = saved(pa.array([86_400_000, None], pa.timestamp("ms", "Mars/Olympus")))
    assert read_for_prediction(path, {"a": "date"})[0].features["a"].values[0] == 1
