import json
import zlib

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.errors import WireError
from p2pfl.products.tables.columns.table import Numbers, Table
from p2pfl.products.tables.kinds.number import NumberSummary, merge_numbers
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.summary import Summary, summarize, summarize_columns
from p2pfl.support.records import CELL_ROWS
from tests.products.tables.made_up import patients, site


@settings(max_examples=40, derandomize=True, deadline=None)
@given(st.lists(st.tuples(st.floats(-1e100, 1e100), st.integers(1, 30)), min_size=1, max_size=40))
def test_any_numbers_give_groups_of_ten_rows_and_a_valid_spec(runs):
    column = Numbers("x", np.repeat(*zip(*runs, strict=True)))
    rows = len(column.values)
    summary = summarize(Table("t", np.arange(rows), {"x": column}, Numbers("y", column.values)))
    groups = summary.columns[0].groups
    assert all(group.rows >= CELL_ROWS for group in groups)
    assert sum(group.rows for group in groups) == (rows if rows >= CELL_ROWS else 0)
    assert Summary.unpack(summary.pack()) == summary
    spec = fit_spec([summary, summary])
    assert spec.unpack(spec.pack()) == spec


def test_merged_summaries_give_the_exact_mean_and_deviation_and_close_quantiles():
    rng = np.random.default_rng(0)
    parts = [1e9 + rng.lognormal(shift, 1, 2000) for shift in (0, 1, 3)]
    merged = merge_numbers([NumberSummary.of(Numbers("x", part)) for part in parts])
    pooled = np.concatenate(parts)
    assert merged.mean == pytest.approx(pooled.mean(), rel=1e-14)
    assert merged.deviation == pytest.approx(pooled.std(), rel=1e-7)
    shares = [0.1, 0.5, 0.9]
    ranks = [(pooled < value).mean() for value in merged.quantiles(shares)]
    assert ranks == pytest.approx(shares, abs=0.02)


@pytest.mark.extended
def test_a_wide_table_is_summarized_in_fewer_groups():
    values = np.random.default_rng(0).normal(size=1000)
    columns = summarize_columns([Numbers(f"x{at}", values) for at in range(512)])
    assert {len(column.groups) for column in columns} == {31}


def test_a_rare_level_is_not_published_and_a_site_can_withhold_all_figures():
    summary = site(patients(100) + patients(3, wards=["secret"])).summary
    assert "secret" not in summary.model_dump_json()
    assert summary.features["ward"].others == 3
    withheld = summary.withheld()
    assert [column.rows for column in (withheld.label, *withheld.columns)] == [0] * 4


@pytest.mark.parametrize(
    "change",
    [
        lambda values: values.update(version=2),
        lambda values: values.update(rows=5),
        lambda values: values["columns"][0].update(squares=float("inf")),
        lambda values: values["columns"][0]["groups"].reverse(),
        lambda values: values["columns"][0].update(name="Ward"),
        lambda values: values.update(site="x" * 5000),
    ],
)
def test_a_summary_out_of_bounds_is_refused(change):
    values = json.loads(site(patients(50)).summary.model_dump_json())
    change(values)
    with pytest.raises(WireError):
        Summary.unpack(zlib.compress(json.dumps(values).encode()))
