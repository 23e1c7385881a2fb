"""Names of classes and columns come back from a file as they were given."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.core.parameters import Layout
from p2pfl.core.parameters.parameters import as_metadata, joined, names_in
from p2pfl.core.wire import layout_diff


@given(st.lists(st.text('a, "é', max_size=4), max_size=4))
def test_any_names_come_back_and_keep_their_released_text_and_digest(names):
    facts, released = {"classes": joined(names)}, {"classes": ", ".join(names)}
    about = as_metadata(facts)
    assert names_in(about, "classes") == tuple(names)
    assert about["classes"] == released["classes"]
    assert Layout((), facts).digest == Layout((), released).digest


@pytest.mark.parametrize("stated", [None, "", "3", "[1, 2]", '["other"]', '{"a": 1, "b": 2}'])
def test_the_text_is_split_if_the_list_is_missing_or_damaged(stated):
    about = {"classes": "a, b"} | ({} if stated is None else {"classes_json": stated})
    assert names_in(about, "classes") == ("a", "b")


def test_no_list_of_classes_is_suggested_that_splits_a_name():
    ours, theirs = (Layout((), {"classes": joined(["oak, red", one])}) for one in ("ash", "elm"))
    assert layout_diff.fix(ours, layout_diff.describe(theirs)).endswith("classes = [...]")
