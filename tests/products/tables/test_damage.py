"""A damaged file of a table's state directory never makes its node send more."""

import pytest

from p2pfl.config import TableConfig
from p2pfl.products.tables.spec.published import SUMMARY
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.products.tables.task.resuming import with_earlier_options
from p2pfl.storage.identity import LOCK
from tests.products.tables.made_up import patients, write
from tests.products.tables.test_nodes import STATE, train

pytestmark = pytest.mark.slow


def published(node):
    return Summary.unpack(node.documents.store.named(SUMMARY)[node.id].data)


def test_earlier_options_hold_without_the_lock_file_and_under_garbled_keys(tmp_path, caplog):
    table = write(tmp_path / "a.csv", patients(100))
    train(table, table={"share_stats": False}, **STATE)
    state = tmp_path / "a"
    (state / LOCK).unlink()
    assert published(train(table, label="state")).is_withheld
    file = state / "task.json"
    intact = file.read_text()
    options = with_earlier_options(TableConfig(), state)
    assert options.ignore == ("cost",)
    for key, name in ("ignore", "ignorf"), ("table", "tablg"), ("table", "unknown"):
        file.write_text(intact.replace(f'"{key}"', f'"{name}"'))
        assert with_earlier_options(TableConfig(), state) == options
    assert "its key 'ignorf' is taken for 'ignore'" in caplog.text
    file.write_text(intact.replace('"share_stats"', '"unknown"'))
    assert published(train(table, label="state")).is_withheld
    assert 'has {"unknown": false}, which is no option' in caplog.text


def test_statistics_do_not_follow_one_new_row_after_the_rows_are_forgotten(tmp_path, caplog):
    rows = patients(112)
    table = write(tmp_path / "a.csv", rows[:100])
    first = published(train(table, **STATE))
    (tmp_path / "a" / "rows.npz").write_bytes(b"PK")
    write(table, rows[:101])
    for _ in range(2):  # the first start writes the file anew
        assert published(train(table, **STATE)).pack() == first.pack()
    assert "the rows of the published statistics are not known" in caplog.text
    write(table, rows)
    assert published(train(table, **STATE)).rows == 112
