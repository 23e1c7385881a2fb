import subprocess
import sys

import pytest

from p2pfl.errors import TaskError
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.columns import limits
from p2pfl.products.tables.reading.reading import is_table, read_table
from p2pfl.support.memory_limit import OUT_OF_MEMORY
from tests.products.tables.workbooks.written import MAIN, Xml, write_parts, xlsb_parts, xlsx_parts

OPTIONS = ReadOptions(label="ill")
TEXTS = {1: {0: "age", 1: "ill"}, 2: {0: "63", 1: "yes"}, 3: {0: "41", 1: "no"}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "parts"),
    [
        ("a.xlsb", xlsb_parts(TEXTS)),
        ("a.xlsx", xlsx_parts({"A": {at: row.values() for at, row in TEXTS.items()}}, folder="")),
    ],
    ids=["binary", "no folder"],
)
def test_what_the_library_can_read_is_read(tmp_path, name, parts):
    assert is_table(name)
    table = read_table(write_parts(tmp_path / name, parts), OPTIONS)
    assert table.features["age"].values.tolist() == [63, 41]


@pytest.mark.slow
@pytest.mark.parametrize("column", [90, 16_000])
def test_a_far_cell_that_only_the_library_sees_gets_a_sentence(tmp_path, column):
    path = write_parts(tmp_path / "a.xlsb", xlsb_parts(TEXTS | {1_000_000: {column: "x"}}))
    with pytest.raises(TaskError, match=r"the limit .* delete stray cells"):
        read_table(path, OPTIONS)


def test_a_long_text_that_many_cells_share_gets_a_sentence(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "workbook_memory_bytes", lambda size: 2**25)
    rows = {1: ["text", "ill"]} | {at: [Xml(' t="s"><v>0</v>'), at % 2] for at in range(2, 4000)}
    shared = {"xl/sharedStrings.xml": f"<sst {MAIN}><si><t>{'a' * 30_000}</t></si></sst>"}
    path = write_parts(tmp_path / "a.xlsx", xlsx_parts({"Data": rows}) | shared)
    with pytest.raises(TaskError, match="than the limit of 32 MiB"):
        read_table(path, OPTIONS)


@pytest.mark.extended
def test_without_a_limit_of_the_system_a_thread_ends_the_helper():
    program = (
        "import threading; from p2pfl.support import memory_limit as m; m.watch_memory(2**24);"
        "taken = b'x' * (m._peak_bytes() + 2**25); threading.Event().wait(60)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == OUT_OF_MEMORY
