from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.cli.watch_view import POINTS_MAX, View
from tests.cli.watch_server import heard_of, id_of, node_row, view


def parsed_view(count: int = 3, **changes: Any) -> View:
    return View(json.loads(json.dumps(view(0, count) | changes)))


def names(found: View, limit: int | None = None) -> list[str]:
    return [row[0] for row in found.rows(limit).values()]


@pytest.mark.parametrize(("serves", "is_passed_over"), [("best", True), ("mean", False)])
def test_a_seal_is_not_shown_as_the_model_in_use_while_the_best_is(serves, is_passed_over) -> None:
    result = {"id": "8ea96bf55410", "sites": ["anna"], "score": "", "is_final": False}
    progress = {"state": "training", "text": "", "result": result}
    found = parsed_view(nodes=[node_row(0, is_self=True, serves=serves)], progress=progress)
    (line,) = found.progress
    assert line.startswith("model 8ea96bf55410 of anna") and ("'best'" in line) == is_passed_over


def test_the_plain_table_shows_the_whole_view() -> None:
    nodes = [
        node_row(0, is_self=True),
        node_row(1, state="suspect", refusals={"timeout": 12}, throttled="rests until 07:00"),
        node_row(2, state="dead", accuracy=None, told_ago_s=7200.0, denied=True),
    ]
    changes = {"warnings": ["its clock is wrong"], "incompatible": {"h:1": "other swarm 'garden'"}}
    text = parsed_view(nodes=nodes, throttled=["quiet hours"], **changes).table()
    assert text.startswith("swarm 'kitchen'  3 nodes: 1 training, 1 suspect, 1 dead\n")
    for part in (
        "faults: timeout ×12; throttled: rests until 07:00",
        "chloe  dead      1 s    -         0.52  1,020",
        "2:00:00",
        "denied by this node's owner",
        "accuracy 0.875, training loss 0.52, consensus distance 2.5",
        "100 kB/s in, 200 kB/s out, 1.25 exchanges/s at anna",
        "notice    its clock is wrong",
        "notice    quiet hours",
        "boris: mixed with weight 0.42",
        "anna started",
        "left out  h:1: other swarm 'garden'",
    ):
        assert part in text, text


def test_rows_are_sorted_by_name_with_nodes_that_were_only_heard_of_last() -> None:
    found = parsed_view(nodes=[*heard_of(1), node_row(0), node_row(2), node_row(1)])
    assert names(found) == ["anna", "boris", "chloe", "a-000"]
    assert names(found, limit=2) == ["anna", "boris"]


def test_equal_names_are_told_apart() -> None:
    found = parsed_view(
        nodes=[node_row(0, name="pi"), node_row(1, name="pi"), node_row(2, name=None)]
    )
    assert names(found) == [id_of(2)[:8], f"pi ({id_of(0)[:6]})", f"pi ({id_of(1)[:6]})"]


def test_a_line_counts_rumoured_members_and_needs_no_estimates() -> None:
    text = parsed_view(nodes=[node_row(0), *heard_of(20)], unlisted=312, overall=None).line()
    assert "  1 node: 1 training, and 332 only heard of  " in text
    assert "accuracy -, training loss -, consensus distance -" in text


VALUES = st.none() | st.integers() | st.floats() | st.text() | st.lists(st.integers())


@pytest.mark.extended
@given(
    st.dictionaries(st.sampled_from(sorted(node_row(0))), VALUES),
    st.dictionaries(st.sampled_from(sorted(view(0))), VALUES),
)
def test_any_view_is_printable_or_rejected(
    of_node: dict[str, Any], of_swarm: dict[str, Any]
) -> None:
    with suppress(ValueError):
        found = View(view(0, nodes=[node_row(0) | of_node]) | of_swarm)
        assert found.table().replace("\n", "").isprintable()
        assert found.line().isprintable()


def test_control_characters_are_replaced_and_other_formats_rejected() -> None:
    assert names(parsed_view(nodes=[node_row(0, name="a\x1b[2Jb\u202ec\n")])) == ["a?[2Jb?c?"]
    with pytest.raises(ValueError, match="expected 1"):
        parsed_view(format=2)


@pytest.mark.slow
def test_curves_accumulate_across_views_are_bounded_and_keep_their_ends() -> None:
    found = None
    for at in range(3 * POINTS_MAX):
        points = {
            "nodes": {id_of(0): [[at, 0.5, None]], id_of(9): [[at, 0.5, None]]},
            "overall": [],
        }
        found = View(view(0, 1, curves=points), found)
    assert found is not None
    (kept,) = found.accuracy.values()
    assert len(kept) <= POINTS_MAX
    assert kept[-1] == (3 * POINTS_MAX - 1, 0.5)
    assert kept[0][0] == 0


@pytest.mark.parametrize(("count", "is_shown"), [(9, False), (10, True)])
def test_the_worst_tenth_is_shown_from_ten_nodes_on(count: int, is_shown: bool) -> None:
    nodes = [node_row(at, is_self=at == 0) for at in range(count)]
    assert ("worst tenth 0.810" in parsed_view(nodes=nodes).table()) == is_shown
