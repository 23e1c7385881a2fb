"""New rows against a site's earlier ones."""

from p2pfl.products.tables.analytics.drift import BASELINE, SHOWN_S, DriftWatch, find_drifts
from p2pfl.products.tables.model.holdout import row_hashes
from tests.products.tables.analytics.published import changed
from tests.products.tables.made_up import patients, site

OLD = patients(300)


def drifts_at_start(folder, rows, reading=""):
    watch = DriftWatch(folder)
    one = site(rows)
    watch.update(one.table, row_hashes(one.table), one.summary, reading, 100.0)
    assert watch.drifts(101.0 + SHOWN_S) == ()
    return {(drift.column, drift.figure) for drift in watch.drifts(100.0)}


def test_rows_like_the_earlier_ones_raise_no_alarm():
    before = site(OLD).summary
    assert not any(find_drifts(before, site(patients(80, seed)).table) for seed in range(1, 20))


def test_rows_added_between_two_starts_are_tested_unless_the_file_is_read_otherwise(tmp_path):
    faster = changed(patients(80, 1, wards=["west"] * 19 + ["east"]), "pulse", lambda x: x + 9)
    assert drifts_at_start(tmp_path, OLD) == set()
    assert drifts_at_start(tmp_path, OLD + faster[:20]) == set()
    assert drifts_at_start(tmp_path, OLD + faster) == {("pulse", "mean"), ("ward", "level")}
    assert drifts_at_start(tmp_path, OLD + faster, "other options") == set()


def test_a_column_that_is_no_longer_filled_has_drifted_and_a_damaged_baseline_begins_anew(tmp_path):
    rows = OLD + changed(patients(50, 1), "pulse", lambda pulse: "")
    drifts_at_start(tmp_path, OLD)
    assert drifts_at_start(tmp_path, rows) == {("pulse", "missing")}
    (tmp_path / BASELINE).write_bytes(b"\x92\x01")
    assert drifts_at_start(tmp_path, rows) == set()
