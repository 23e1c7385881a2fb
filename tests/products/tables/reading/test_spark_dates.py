import pytest

from p2pfl.products.tables.reading.reading import read_for_prediction


def test_a_far_date_in_sparks_parquet_keeps_its_year(tmp_path):
    pa = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    days = pa.array([2_932_896 * 86_400, 0], pa.timestamp("s"))
    options = {"use_deprecated_int96_timestamps": True, "store_schema": False}
    parquet.write_table(pa.table({"until": days}), tmp_path / "a.parquet", **options)
    table, _ = read_for_prediction(tmp_path / "a.parquet", {"until": "date"})
    assert table.features["until"].values.tolist() == [2_932_896, 0]
