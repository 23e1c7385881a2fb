"""With privacy, one row more changes the training examples by at most that row."""

from collections import Counter

import numpy as np
import pytest

from p2pfl.config import TableConfig
from p2pfl.errors import TaskError
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.spec.spec import Spec

NUMBER = {"kind": "number", "range": [0, 2000]}
DATE = {"kind": "date", "range": [19000, 21000]}
CATEGORY = {"kind": "category", "levels": ["-", "1", "Zürich"]}


def examples(path, column, lines, **options):
    """How often each (inputs, target) is trained on."""
    label = {"kind": "category", "name": "y", "classes": ["no", "yes"]}
    spec = Spec.model_validate({"version": 2, "label": label, "columns": [{"name": "x", **column}]})
    path.write_bytes(b"\n".join([b"x;y", *lines]))
    found = Site(path, TableConfig(**options), pinned=spec, is_private=True).examples(spec)
    inputs = map(np.ndarray.tobytes, found.inputs(found.train))
    return Counter(zip(inputs, found.targets[found.train].tolist(), strict=True))


def changes(before, after):
    return (before - after).total() + (after - before).total()


def test_rows_with_equal_features_do_not_push_each_other_out_of_training(tmp_path):
    rng = np.random.default_rng(0)
    lines = [b"1;" + label for label in rng.choice([b"no", b"yes"], 300)]
    before = examples(tmp_path / "a.csv", CATEGORY, lines)
    assert 200 < before.total() < 270
    for at in range(0, 300, 30):
        after = examples(tmp_path / "a.csv", CATEGORY, lines[:at] + lines[at + 1 :])
        assert changes(before, after) <= 1


def test_rows_with_codes_that_differ_only_in_case_do_not_push_each_other_out_either(tmp_path):
    column = {"kind": "category", "levels": ["AA", "Aa", "aa", "b"]}
    codes = np.random.default_rng(0).choice([b"AA", b"Aa", b"aa", b"aA", b"b", b"B"], 600)
    lines = [code + b";no" for code in codes]
    before = examples(tmp_path / "a.csv", column, lines)
    for at in range(0, 300, 30):
        after = examples(tmp_path / "a.csv", column, lines[:at] + lines[at + 1 :])
        assert changes(before, after) <= 1


@pytest.mark.parametrize(
    ("column", "others", "newcomer", "options"),
    [
        (CATEGORY, [b"-", b"a"], b"a+", {}),
        (CATEGORY, [b"unknown", b"1", b"a"], b"b", {}),
        (NUMBER, [b"1,234"], b"1.5", {"decimal": ","}),
        (DATE, [b"01/02/2024"], b"12/31/2024", {"dates": "mdy"}),
    ],
)
def test_a_cell_is_read_whatever_the_other_rows_hold(tmp_path, column, others, newcomer, options):
    lines = [cell + b";no" for cell in others] * 20
    before = examples(tmp_path / "a.csv", column, lines, **options)
    after = examples(tmp_path / "a.csv", column, [newcomer + b";no", *lines], **options)
    assert changes(before, after) <= 1


@pytest.mark.parametrize(
    ("column", "cells", "options", "message"),
    [
        (NUMBER, [b"1,5", b"1,234"], {}, "--decimal ,"),
        (NUMBER, [b"1.5", b"1,234"], {}, None),
        (DATE, [b"13/01/2024", b"01/02/2024"], {}, "--dates dmy"),
        (DATE, [b"13/01/2024", b"01/02/2024"], {"dates": "mdy"}, "not a date with the month first"),
        (DATE, [b"2024-01-13", b"2 Feb 2024"], {}, None),
        (CATEGORY, [b"Z\xfcrich"], {}, "--encoding cp1252"),
        (CATEGORY, [b"Z\xfcrich"], {"encoding": "cp1252"}, None),
    ],
)
def test_a_spelling_that_only_the_rows_show_must_be_given(
    tmp_path, column, cells, options, message
):
    lines = [cell + b";no" for cell in cells] * 20
    if message is None:
        assert examples(tmp_path / "a.csv", column, lines, **options)
    else:
        with pytest.raises(TaskError, match=message):
            examples(tmp_path / "a.csv", column, lines, **options)
