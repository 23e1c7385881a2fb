import io
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.support import decoding as text
from p2pfl.support.readers import delimited
from p2pfl.support.readers.delimited import read_csv
from p2pfl.support.readers.grid import Expected
from p2pfl.support.readers.numbers import parse_numbers

EXPECTED = Expected(names=("ill",), rows_max=9999, columns_max=9, cells_max=99999, bytes_max=2**20)
CLEAN = "age,city,kg,ill\n63,Bern,71,yes\n41,New York,80,no\n55,Bern,66,no\n"


def read(content, expected=EXPECTED):
    return read_csv(io.BytesIO(content.encode()), expected)


def rows(grid):
    return [grid.header, *map(list, zip(*grid.columns, strict=True))]


@pytest.mark.parametrize(
    ("content", "note"),
    [
        (CLEAN.replace(",", ";"), "semicolons"),
        (CLEAN.replace(",", "\t"), "tabs"),
        (CLEAN.replace(",", "|"), "bars"),
        (CLEAN.replace("New York", '"New York"').replace(",", "   "), "spaces"),
        ("sep=;\n" + CLEAN.replace(",", ";"), "semicolons"),
        (CLEAN.replace(",", ", "), ""),
        (CLEAN.replace("\n", "\n,,,\n  \n\n"), ""),
        (CLEAN.replace("\n", ",\n").replace("ill,", "ill"), ""),
        ("Ill\nExported by,me\n\n" + CLEAN, "the header is row 4"),
        ("Patients of 2024,,,\n" + CLEAN, "the header is row 2"),
        (CLEAN.replace("ill\n", "ill\nyears,,(kg),\n"), "row 2 was skipped: it holds units"),
        (CLEAN.replace("ill\n", "ill\n-,,---,\n"), "row 2 was skipped"),
        (CLEAN + "Total,,217,\n", "from row 5 on were skipped"),
        (CLEAN + "\n(3 rows affected)\n", "from row 6 on were skipped"),
        (CLEAN.replace("55,", "age,city,kg,ill\n55,"), "repetitions of the header"),
        (f"```csv\n{CLEAN}```", ""),
    ],
)
def test_a_file_as_people_save_it_equals_the_clean_one(content, note):
    grid = read(content)
    assert rows(grid) == rows(read(CLEAN))
    assert note in " ".join(grid.notes)


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (CLEAN.replace("80", "80,5"), r"row 3 has more cells than the header \(5 instead of 4\)"),
        (CLEAN.replace("80,no", "80,5,"), "row 3 has more cells"),
        (CLEAN.replace(",80,no", ""), "row 3 has fewer cells .* before column 'kg'"),
        (CLEAN.replace("41,New York,80,no", "see below"), "row 3 has fewer cells"),
        (CLEAN.replace("New", '"New'), "row 3 opens a double quote"),
        (CLEAN.replace("Bern", '"Bern'), "row 2 opens a double quote"),
        ("\n \n", "it is empty"),
        ("\x01\x02\x03\x04", "not text"),
    ],
)
def test_a_ragged_file_is_refused_with_the_row(content, words):
    with pytest.raises(ConfigError, match=words):
        read(content)


def test_a_row_with_words_for_numbers_is_not_taken_for_units():
    assert len(read(CLEAN.replace("63,Bern,71", "old,Bern,heavy")).row_numbers) == 3


def test_a_level_called_total_is_data():
    assert len(read("size,ill\ntotal,1\npartial,0\ntotal,1\n").row_numbers) == 3


@pytest.mark.parametrize("limit", ["rows_max", "columns_max", "cells_max", "bytes_max"])
def test_each_limit_is_kept(limit):
    size = {"rows_max": 3, "columns_max": 4, "cells_max": 12, "bytes_max": len(CLEAN)}[limit]
    assert len(read(CLEAN, replace(EXPECTED, **{limit: size})).row_numbers) == 3
    with pytest.raises(ConfigError, match=str(size - 1)):
        read(CLEAN, replace(EXPECTED, **{limit: size - 1}))


def test_later_chunks_are_read_like_the_first(monkeypatch):
    rng = np.random.default_rng(0)
    oddities = ["", ";;", " ; ;\t", "x;city;ill", '?;"a\nb";1', '1;"a;""b""";', '; "ü";0', "2; c;1"]
    oddities += ["1.234,5;a;1", "NA;a;1", "soon;a;1", '3;5" disk;0', '4;"a" ;1', '5;a;"1\n"']
    lines = [f"{at},5;w{at % 7};{at % 2}" for at in range(3000)]
    for at in rng.choice(3000, 100, replace=False):
        lines[at] = oddities[at % len(oddities)]
    content = "\n".join(["x;city;ill", *lines])
    whole = read(content)
    monkeypatch.setattr(text, "CHUNK_BYTES", 128)
    monkeypatch.setattr("p2pfl.support.readers.columns._SHORT_CELLS", 0)
    chunked = read(content)
    for is_kept in (np.ones(len(whole.row_numbers), bool), whole.row_numbers % 20 > 14):
        whole.keep(is_kept)
        chunked.keep(is_kept)
        assert rows(chunked) == rows(whole)
        np.testing.assert_array_equal(chunked.row_numbers, whole.row_numbers)
        ours, theirs = (parse_numbers(g.columns[0], ",", ("", "?", "na")) for g in (chunked, whole))
        np.testing.assert_array_equal(ours.values, theirs.values)
        np.testing.assert_array_equal(ours.strays, theirs.strays)
        cells, codes = chunked.columns[1].distinct()
        assert [cells[code] for code in codes] == list(whole.columns[1])


@pytest.mark.parametrize("separator", [",", ";", "\t"])
@pytest.mark.parametrize("ending", ['the 24" screen', 'a screen of 24"'])
@pytest.mark.parametrize("row", ["{text}|{ill}", "{ill}|{text}", "{at}|{text}|{ill}"])
@pytest.mark.parametrize("last", [4, 15])
def test_stray_quotes_in_a_narrow_table_swallow_no_rows(separator, ending, row, last):
    texts = [f"text number {at}" for at in range(20)]
    texts[3], texts[last] = '"it begins', ending
    lines = [row.format(at=at, text=one, ill=["yes", "no"][at % 2]) for at, one in enumerate(texts)]
    content = "\n".join([row.format(at="id", text="text", ill="ill"), *lines])
    with pytest.raises(ConfigError, match="row 5 opens a double quote"):
        read(content.replace("|", separator))


@pytest.mark.parametrize(
    "cell", ["Sir, no\nthanks", "Sir,\n\nthanks", "1,000\nor more", 'a 24"" screen,\nno']
)
def test_a_text_of_several_lines_in_a_narrow_table_is_one_cell(cell):
    grid = read(f'text,ill\nfirst one,yes\n,\nnext one,1\n"{cell}",no\nlast one,no\n')
    assert grid.columns[0][2] == cell.replace('""', '"')


def test_a_cell_may_be_a_long_document_up_to_the_limit(monkeypatch):
    document = 'A ""line"" of it, and more.\n' * 30_000
    content = f'text,ill\nfirst one,yes\n"{document}",no\nlast one,no\n'
    assert read(content).columns[0][1] == document.replace('""', '"')
    monkeypatch.setattr(delimited, "LINE_MAX", 1000)
    monkeypatch.setattr(delimited, "_HEAD_MAX", 1000)
    with pytest.raises(ConfigError, match="row 3 has more than 1,000 characters"):
        read(content)
