from __future__ import annotations

import json
from math import inf, nan

from p2pfl.support.text import LINE_MAX, json_text, one_line


def test_a_long_line_is_shortened_in_the_middle() -> None:
    shown = one_line("name is '" + "x\n" * 10**6 + "'; give another")
    assert shown.startswith("name is 'x x ") and shown.endswith("'; give another")
    assert len(shown) < LINE_MAX + 10


def test_json_has_neither_infinity_nor_nan() -> None:
    value = {"a": [1, 2.5, inf], "b": {"c": (-inf, None, nan)}, "d": "é", "e": True}
    assert json.loads(json_text(value)) == {
        "a": [1, 2.5, None],
        "b": {"c": [None, None, None]},
        "d": "é",
        "e": True,
    }
