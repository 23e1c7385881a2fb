import gzip
import json

import pytest

from p2pfl.errors import TaskError
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.reading.reading import read_for_prediction, read_table

ROWS = [
    {"kg": 1.234, "user": {"city": "Zürich\u2028"}, "ill": True},
    {"kg": None, "ill": False, "tags": ["a", "b"]},
    {"ill": True, "kg": 70, "user": {"city": "Bern"}},
]
TEXT = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        TEXT.rstrip().encode("utf-8-sig"),
        TEXT.replace("\n", "\r\n\r\n").encode("utf-16"),
        gzip.compress(TEXT.encode()),
    ],
)
def test_keys_are_columns_however_the_file_was_saved(tmp_path, monkeypatch, data):
    monkeypatch.setattr("p2pfl.support.decoding.CHUNK_BYTES", 64)
    (path := tmp_path / "a.jsonl").write_bytes(data)
    table, cells = read_for_prediction(path, {"kg": "number"})
    assert table.features["kg"].values[[0, 2]].tolist() == [1.234, 70]
    assert cells.header == ("kg", "user.city", "ill", "tags")
    assert [list(column) for column in cells.columns[1:]] == [
        ["Zürich\u2028", "", "Bern"],
        ["true", "false", "true"],
        ["", '["a", "b"]', ""],
    ]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (TEXT + '{"kg": 7', "line 4 is no whole JSON object"),
        (TEXT + "[1]", "line 4 is no JSON object"),
        (TEXT + '{"kg": 1, "kg": 2}', "line 4 has the key 'kg' twice"),
        (TEXT + '{"a": ' + "[" * 100_000, "line 4 is nested too deeply"),
        (json.dumps(ROWS[0], indent=2), "line 1 is no whole JSON object"),
        (json.dumps(ROWS, indent=2), "it is one list in JSON"),
        ('{"kg": {"0": 1}, "ill": {"0": 2}}', "line 1 holds a whole JSON table"),
        ("".join(f'{{"k{at}": 1}}\n' for at in range(2001)), "2,001 columns, the limit is 2,000"),
    ],
    ids=lambda value: value[-20:],
)
def test_other_json_is_refused_with_its_line(tmp_path, text, words):
    (path := tmp_path / "a.json").write_text(text, encoding="utf-8")
    with pytest.raises(TaskError, match=words):
        read_table(path, ReadOptions(label="ill"))
