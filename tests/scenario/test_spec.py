"""Validation of scenarios."""

from __future__ import annotations

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from p2pfl.errors import ConfigError
from p2pfl.scenario.spec import FAULTS, Bound, Expect, FaultEvent, Scenario, names, resolve_names


def scenario(**values: Any) -> Scenario:
    return Scenario.model_validate({"nodes": 12, "duration": {"seconds": 10.0}} | values)


def fault(**values: Any) -> dict[str, Any]:
    return {"faults": {"events": [{"at": 1, **values}]}}


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"churn": {"events": [{"at": 1}]}}, "exactly one of kill, stop, start is needed, none"),
        ({"churn": {"events": [{"at": 1, "kill": 1, "stop": 1}]}}, "kill and stop given"),
        ({"churn": {"events": [{"at": -1, "kill": 1}]}}, "greater than or equal to 0"),
        ({"churn": {"events": [{"at": 11, "kill": 1}]}}, "an event at 11 s comes after the end"),
        ({"churn": {"mode": "trace"}}, "need each other"),
        ({"churn": {"offline": 0.5}}, 'offline: there is no random churn while mode is "none"'),
        ({"compute": {"distribution": "trace"}}, "need each other"),
        ({"compute": {"factors": [1.0]}}, "need each other"),
        ({"compute": {"step_s": math.inf}}, "finite"),
        ({"faults": {"corrupt_probability": 1.0}}, "less than 1"),
        (fault(), "exactly one of partition, one_way, hold"),
        (fault(pause=1), "a pause needs 'until'"),
        (fault(pause=1, until=0.5), "until is 0.5, must be after at = 1"),
        (fault(torn=1, until=2), "torn happens at one moment, it has no 'until'"),
        (fault(pause=1, torn=1), "pause and torn given"),
        (fault(one_way=["n1"]), "one_way is ['n1']: Field required"),
        (fault(pauze=1), "unknown key 'pauze', did you mean 'pause'?"),
        ({"duration": {}}, "exactly one of 'cycles' and 'seconds'"),
        ({"name": "a b"}, "expected only letters from a to z, digits"),
        ({"node": {"study": "mine"}}, "expected 32 characters of 0 to 9 and a to f"),
        ({"nodes": 100_001}, "less than or equal to 100000"),
        ({"adversary": {"share": 0.1}}, "Extra inputs"),
        ({"node": {"topology": "ring"}}, "'topology' cannot be set for nodes"),
        ({"task": "averaging", "measure": {"alone": True}}, "averaging has no data to learn from"),
    ],
)
def test_invalid_or_incomplete_values_are_refused(values: dict[str, Any], words: str) -> None:
    with pytest.raises(ValidationError) as found:
        scenario(**values)
    assert words in str(found.value)


# --- selectors -----------------------------------------------------------------------------------


def test_names_sort_by_number() -> None:
    assert names(3) == ("n1", "n2", "n3")
    assert list(names(120)) == sorted(names(120))


@pytest.mark.parametrize(
    ("who", "places"),
    [
        (["n01", "n1"], [0]),
        (["n3-n5"], [2, 3, 4]),
        (["n3-5"], [2, 3, 4]),
        (["n5", "n1-n2", "n2"], [4, 0, 1]),
        (["all"], list(range(12))),
    ],
)
def test_names_and_ranges_resolve_to_unique_indices(who: list[str], places: list[int]) -> None:
    assert resolve_names(who, 12) == places


@pytest.mark.parametrize("who", ["n0", "n13", "n5-n3", "n0-n1"])
def test_an_unknown_node_is_named(who: str) -> None:
    with pytest.raises(ConfigError, match=rf"'{who}' is not within n1 .. n12"):
        resolve_names([who], 12)


@pytest.mark.parametrize(
    ("who", "words"),
    [
        (0.0, "a share is > 0 and <= 1, not 0"),
        (1.01, "a share is > 0 and <= 1, not 1.01"),
        (-1, "a number of nodes is >= 1, not -1"),
        (13, "13 nodes are selected, there are 12"),
        (True, "expected a share"),
        ([], "expected a share"),
        ([1, 2], "expected a share"),
        (["n1", "m2"], "'m2' names no node"),
        ("n99", "'n99' is not within n1 .. n12"),
        (math.nan, "a share is > 0 and <= 1"),
    ],
)
def test_an_invalid_selector_is_refused_in_every_key(who: Any, words: str) -> None:
    for values in (
        {"churn": {"absent": who}},
        {"churn": {"events": [{"at": 1.0, "kill": who}]}},
        fault(partition=[["n1"], who]),
        fault(one_way=[who, 1]),
        fault(torn=who),
        {"network": {"nodes": [{"who": who}]}},
        {"network": {"links": [{"from": 1, "to": who}]}},
    ):
        with pytest.raises(ValidationError) as found:
            scenario(**values)
        assert words in str(found.value)


def test_one_island_is_enough_and_may_be_a_share() -> None:
    for island in (0.5, 3, "n1-n4"):
        event = FaultEvent.model_validate({"at": 1, "partition": island})
        assert (event.kind, len(event.who)) == ("partition", 1)
    assert FaultEvent.model_validate({"at": 1, "torn": ["n1", "n2"]}).who == (("n1", "n2"),)


# --- bounds -------------------------------------------------------------------------------------


@given(st.sampled_from([">=", "<=", ">", "<"]), st.floats(-1e9, 1e9), st.floats(-1e9, 1e9))
def test_a_bound_compares_by_its_operator_and_round_trips(
    sign: str, value: float, measured: float
) -> None:
    bound = Bound.model_validate(f" {sign}{value!r} ")
    expected = {
        ">=": measured >= value,
        "<=": measured <= value,
        ">": measured > value,
        "<": measured < value,
    }
    assert bound.holds(measured) is expected[sign]
    assert Bound.model_validate(bound.model_dump()) == bound


def test_no_bound_holds_for_none_or_nan() -> None:
    for sign in (">=", "<="):
        bound = Bound.model_validate(f"{sign} 0")
        assert not bound.holds(None)
        assert not bound.holds(math.nan)


@pytest.mark.parametrize("text", ["0.5", "=> 5", ">= five", ">= 1 2", "", ">=", 5, None, [1]])
def test_an_invalid_bound_shows_an_example(text: Any) -> None:
    with pytest.raises(ValidationError, match="expected a bound such as"):
        Bound.model_validate(text)


def test_only_given_bounds_are_expected() -> None:
    found = Expect.model_validate({"pending": "< 3", "mean_accuracy": ">= 0.9"}).bounds()
    assert {name: str(bound) for name, bound in found.items()} == {
        "mean_accuracy": ">= 0.9",
        "pending": "< 3",
    }


def test_every_kind_of_fault_has_a_description_and_a_message() -> None:
    for kind in FAULTS.values():
        assert kind.about
        assert kind.message.format("n1", "n2", all="n1 | n2", by_s=5.0, cpu_percent=3) != kind.about
