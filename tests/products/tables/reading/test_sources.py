import gzip
import subprocess
import sys
import zipfile

import pytest

from p2pfl.errors import TaskError
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.columns import limits
from p2pfl.products.tables.reading.reading import read_table
from tests.products.tables.reading.test_reading import CLEAN, content, values
from tests.products.tables.workbooks.written import write_parts, write_workbook

OPTIONS = ReadOptions(label="ill")
ROWS = {
    2: ["Patients"],
    4: ["patient_id", "age", "kg", "sex", "visit", "ill"],
    5: [101, 63, 71.5, "female", "2024-01-31", "yes"],
    6: [102, "41", "?", "male", "2024-02-03", "no"],
    8: [103, 55, 1080.25, "female", "", "no"],
}


@pytest.fixture
def csv_file(tmp_path):
    path = tmp_path / "clean.csv"
    path.write_text(CLEAN)
    return path


def assert_is_clean(source, csv_file):
    table = read_table(source, OPTIONS)
    assert content(table) == content(read_table(csv_file, OPTIONS))
    assert values(table.label) == ["yes", "no", "no"]
    return table


def test_packed_files_are_known_by_their_content(tmp_path, csv_file):
    (tmp_path / "a.csv").write_bytes(gzip.compress(CLEAN.encode("utf-16")))
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as archive:
        archive.write(csv_file, "export/a.csv")
    assert_is_clean(tmp_path / "a.csv", csv_file)
    assert_is_clean(tmp_path / "a.zip", csv_file)


@pytest.mark.slow
def test_the_sheet_with_the_label_is_read(tmp_path, csv_file):
    legend = {1: ["column", "meaning"], 2: ["ill", "1 if ill"], 3: ["age", "in years"]}
    path = write_workbook(tmp_path / "a.xlsx", {"Empty": {}, "Legend": legend, "Data": ROWS})
    table = assert_is_clean(path, csv_file)
    assert table.row_numbers.tolist() == [5, 6, 8]
    assert "the sheet 'Data' was read" in table.notes[0]
    with pytest.raises(TaskError, match="no sheet '2024'; there are 'Empty', 'Legend', 'Data'"):
        read_table(path, ReadOptions(label="ill", sheet="2024"))


def test_a_far_stray_cell_is_refused_before_the_sheet_is_loaded(tmp_path):
    path = write_workbook(tmp_path / "a.xlsx", {"Data": {1: [1], 20_000: [1, 2]}}, ["A", "ZZ"])
    with pytest.raises(TaskError, match="reaches to row 20,000 and column ZZ"):
        read_table(path, OPTIONS)


def test_dataframes_and_parquet_equal_the_file(tmp_path, csv_file):
    pandas = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    frame = pandas.read_csv(csv_file, na_values="?", parse_dates=["visit"])
    frame.index = [7, 3, 9]
    frame.to_parquet(tmp_path / "a.parquet")
    for source in (frame, frame.convert_dtypes(), frame.to_dict("records"), tmp_path / "a.parquet"):
        assert_is_clean(source, csv_file)


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (None, "cannot be read: (No such file|.*[Ff]ile (not found|specified))"),
        (gzip.compress(CLEAN.encode())[:-20], "damaged or cut off"),
        (b"PK\x03\x04 and no more", "damaged or cut off"),
        (b"\xd0\xcf\x11\xe0 and no more", "cannot be read as a workbook"),
        (b"PAR1 and no more", "Parquet"),
        (b"<!DOCTYPE html>", "it is a web page"),
        (gzip.compress(b"a,ill\n" + b"1,0\n" * 1000), "unpacked it has more than 1,000 bytes"),
        (b"\xef\xbb\xbf\r\n<html><table>", "it is a web page"),
        (b"ARROW1\0\0", "Feather"),
        (gzip.compress(b"PAR1 and no more"), "holds a workbook, Parquet or an archive; unpack"),
    ],
    ids=range(10),
)
def test_an_unusable_file_gets_one_sentence(tmp_path, monkeypatch, data, words):
    monkeypatch.setattr(limits, "BYTES_MAX", 1000)
    if data is not None:
        (tmp_path / "a.csv").write_bytes(data)
    with pytest.raises(TaskError, match=f"a.csv: .*{words}"):
        read_table(tmp_path / "a.csv", OPTIONS)


@pytest.mark.parametrize(
    ("names", "words"),
    [
        (["_rels/.rels", "word/document.xml"], "it is a Word document"),
        (["export/a.xlsx"], "holds 'export/a.xlsx'; unpack it"),
        (["a.csv", "b.csv"], "with 2 CSV files"),
    ],
)
def test_another_archive_is_called_what_it_is(tmp_path, names, words):
    with pytest.raises(TaskError, match=words):
        read_table(write_parts(tmp_path / "a.xlsx", dict.fromkeys(names, "")), OPTIONS)


@pytest.mark.extended
def test_reading_imports_neither_pandas_nor_torch(tmp_path):
    (tmp_path / "large.csv").write_text("a,b,ill\n" + "1.5,x,0\n?,y,1\n2,y,\n" * 150_000)
    program = (
        "import sys; from p2pfl.products.tables.reading.reading import ReadOptions, read_table;"
        "assert read_table('large.csv', ReadOptions(label='ill')).rows == 300_000;"
        "assert not {'pandas', 'torch'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
