"""The schema, and the view that is made of a node's status: no network, no clock of its own."""

from __future__ import annotations

import json
import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.cli.member_table import member_lines
from p2pfl.cli.watch_view import View
from p2pfl.dashboard.view import HEARD_OF, OPTIONAL, format_value, number
from tests.dashboard.builders import (
    ANNA,
    BORIS,
    CHLOE,
    DORA,
    FLOW,
    STARTED,
    FakeDashboard,
    member,
    report,
    status,
)


def shown(found: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """The nodes of the view of a status, by their ids."""
    return {node["node"]: node for node in FakeDashboard(found).view()["nodes"]}


def test_the_view_has_every_key_of_its_format() -> None:
    found = FakeDashboard().record(STARTED).view()
    assert set(found) == {
        *("format", "at", "node", "name", "swarm", "is_keyed", "version"),
        *("parameters", "uptime_s", "started", "incarnation", "nodes", "unlisted", "incompatible"),
        *("links", "overall", "staleness", "merges", "timeline", "curves", "rates", "throttled"),
        *("absences", "alarms", "replaced", "scored"),
        *("privacy", "warnings", "fields", "fault_model", "topology", "has_tables"),
        *("label", "classes", "progress", "roster", "weighting"),
    }
    assert (found["format"], found["at"], found["uptime_s"]) == (1, 1e9 + 100, 98765.432)
    keys = {field["key"] for field in found["fields"]}
    assert set(found["nodes"][0]) == keys | OPTIONAL | {
        *("is_self", "addresses", "throttled", "refusals", "suspended", "denied"),
        *("denied_at", "overloaded", "alerts", "scores_earlier"),
    }
    assert {"key", "title", "meaning", "format"} <= set(found["fields"][0])


def test_remarks_list_denials_refusals_faults_and_throttling() -> None:
    refusals = {BORIS: {"distance": 4, "timeout": 1}, CHLOE: {"clip": 2}}
    throttled = ["rests until 07:00"]
    # a denied node is shown though it is no member any more
    found = status(member(BORIS), refusals=refusals, throttled=throttled, denied=[CHLOE, BORIS])
    assert {node: reported["remarks"] for node, reported in shown(found).items()} == {
        ANNA: "throttled: rests until 07:00",
        BORIS: "denied by this node's owner; refused: distance ×4; faults: timeout",
        CHLOE: "denied by this node's owner; refused: clip ×2",
    }


def test_a_rumour_of_death_neither_hides_an_absent_member_nor_counts_as_hearing_it() -> None:
    rumoured = member(BORIS, name=None, is_met=False, status="dead")
    absent = [
        {"node": node, "name": node[:2], "trained_ago_s": 7200.0, "is_given_up": node == CHLOE}
        for node in (BORIS, CHLOE)
    ]
    _, *others = shown(status(rumoured, absent=absent)).values()
    rows = [(node["name"], node["state"], node["heard_ago_s"]) for node in others]
    assert rows == [("bb", "absent", 7200.0), ("cc", "given up", 7200.0)]


def test_the_banner_names_the_absent_and_nobody_who_is_not_waited_for() -> None:
    absent = [
        {"node": node, "name": node[:2], "is_given_up": node[0] == "e"}
        for node in (BORIS, CHLOE, DORA, "e" * 32, "f" * 32, "9" * 32)
    ]
    kept = [{"node": "f" * 32, "text": "keeping classes of ff"}]
    found = status(absent=absent, retired={CHLOE: "cc"}, denied=[DORA], kept_classes=kept)
    assert FakeDashboard(found).view()["absences"] == ["keeping classes of ff", "99, bb are absent"]
    ended = status(absent=absent, progress={"state": "ended"})
    assert FakeDashboard(ended).view()["absences"] == []


def test_the_table_shows_who_is_locked_out_and_who_has_not_confirmed_the_key() -> None:
    relay, old = "e" * 32, "f" * 32
    keys = {"locked_out": {BORIS: "b", old: "f"}, "unconfirmed": {CHLOE: "c", relay: "e"}}
    found = status(member(BORIS), member(CHLOE), member(DORA), keys=keys, retired={old: "f"})
    rows = {node: (row["state"], row["remarks"]) for node, row in shown(found).items()}
    assert (rows[BORIS], rows[old]) == (("locked out", ""), ("locked out", "retired"))
    assert (rows[relay], rows[DORA][1]) == (("absent", "new key not confirmed"), "")
    text = "\n".join(member_lines(found | {"neighbours": []}))
    assert (text.count("locked out"), text.count("alive, new key not confirmed")) == (2, 1)
    assert "2 locked out" in View(FakeDashboard(found).view()).counts


def test_a_warning_about_a_locked_out_member_comes_with_the_command_that_ends_it() -> None:
    found = status(member(BORIS), keys={"locked_out": {BORIS: "b"}})
    assert FakeDashboard(found).view()["absences"] == []
    (text,) = FakeDashboard(found | {"may_have_forgotten": ["b"]}).view()["absences"]
    assert "`p2pfl retire bbbbbbbb`" in text


@pytest.mark.parametrize(
    ("own", "other", "text"),
    [
        ("mean", "latest", "of the present model"),
        ("best", "best", "of the earlier model 'best'"),
        ("mean", "shared", "of the earlier model 'shared' at 1 of 2 nodes"),
    ],
)
def test_the_view_says_which_model_the_present_members_have_scored(own, other, text) -> None:
    reports = [report(BORIS, scored_model=other), report(CHLOE, scored_model="sealed")]
    members = member(BORIS), member(CHLOE, status="dead")
    found = status(*members, reports=reports, scored_model=own, overall={"mean_accuracy": 0.9})
    seen = FakeDashboard(found).view()
    assert seen["scored"] == text
    assert f"the accuracy is {text}" in View(seen).line()


def test_the_alarms_of_present_members_get_a_banner() -> None:
    found = status(
        member(BORIS, name="boris"),
        member(CHLOE),
        member(DORA, status="dead"),
        reports=[
            report(BORIS, alarm="score fell"),
            report(CHLOE, alarm="none"),
            report(DORA, alarm="at chance"),
        ],
        alarm="at chance",
    )
    shown = FakeDashboard(found).view()
    assert shown["alarms"] == ["boris: score fell"]
    assert "alarm at boris: score fell" in View(shown).notices


def test_a_vouch_counts_as_hearing_a_member_that_the_failure_detector_has_forgotten() -> None:
    absent = {"node": BORIS, "name": "b", "is_given_up": False, "trained_ago_s": 7200.0}
    found = shown(status(absent=[absent | {"vouched_ago_s": 60.0}]))
    assert found[BORIS]["heard_ago_s"] == 60


def test_unknown_values_are_null() -> None:
    found = FakeDashboard(status(member(BORIS, name=None))).view()
    boris = found["nodes"][1]
    assert (boris["state"], boris["told_ago_s"], boris["own_steps"]) == ("unknown", None, 500)
    silent = ("name", "age", "cycles", "cycle_s", "loss", "accuracy", "staleness", "bytes_in")
    assert all(boris[key] is None for key in silent)
    assert (found["overall"], found["throttled"]) == (None, [])


def test_peer_reports_are_validated() -> None:
    small = {"loss": 2.345678e-6, "distance": 1.2345678e-9}
    lies = {"accuracy": "high", "age": math.inf, "state": 5, "throttled": [1]}
    found = status(
        member(BORIS, name=None),
        member(CHLOE),
        reports=[report(BORIS, **small), report(CHLOE, **lies)],
    )
    _, boris, chloe = shown(found).values()
    assert boris["name"] == "its own name"
    assert (boris["state"], boris["accuracy"], boris["told_ago_s"]) == ("training", 0.9, 2.5)
    assert (boris["loss"], boris["distance"]) == (2.34568e-6, 1.23457e-9)
    assert boris["own_steps"] == 500, "the newest that is known by any route"
    assert [chloe[key] for key in lies] == [None, None, "unknown", ""]


def test_membership_status_overrides_the_reported_state() -> None:
    members = [
        member(BORIS, status="suspect"),
        member(CHLOE, status="dead"),
        member(DORA, status="dead", left=True),
        member(ANNA[:8], is_met=False, status="dead", left=True),
    ]
    reported = [report(each["node"]) for each in members]
    states = [node["state"] for node in shown(status(*members, reports=reported)).values()]
    assert states == ["training", "suspect", "dead", "left", HEARD_OF]


def test_estimates_and_the_staleness_histogram_are_passed_on() -> None:
    swarm = {
        "count": 3,
        "reporting": 0.9,
        "mean_accuracy": 0.91,
        "worst_tenth_accuracy": 0.8,
        "mean_loss": math.nan,
        "histogram": {"edges": [0, 0.5, 1], "share": [0.25, 0.75]},
        "consensus_distance": 4.5678912e-8,
    }
    found = FakeDashboard(status(overall=swarm)).view()
    assert found["overall"] == swarm | {"mean_loss": None, "consensus_distance": 4.56789e-8}
    assert found["staleness"] == {"edges": [0, 1, None], "counts": [4, 1]}
    assert found["curves"]["overall"] == [[1e9 + 100, 0.91, 0.8, 4.56789e-8]]


def test_the_newest_exchange_of_each_pair_is_a_link_for_a_minute() -> None:
    reported = report(BORIS, recent=[{"peer": CHLOE, "ago_s": 5.0}, {"peer": ANNA, "ago_s": 3.0}])
    echo = report(CHLOE, recent=[{"peer": BORIS, "ago_s": 4.0}, {"peer": ANNA, "ago_s": 61.0}])
    stranger = report(DORA, recent=[{"peer": ANNA, "ago_s": 1.0}])
    dashboard = FakeDashboard(
        status(member(BORIS), member(CHLOE), reports=[reported, echo, stranger])
    )
    links = dashboard.record(FLOW).later(1.5).view()["links"]
    assert {(link["a"], link["b"]): link["ago_s"] for link in links} == {
        (ANNA, BORIS): 1.5,
        (BORIS, CHLOE): 4.0,
    }
    dashboard.status["reports"] = []
    assert dashboard.later(60).view()["links"] == []


# --- members that were only heard of -------------------------------------------------------------


def invented(place: int) -> str:
    return f"{place:032x}"


@pytest.mark.parametrize(("met", "listed"), [(0, 20), (20, 20), (21, 21), (150, 150)])
def test_rumoured_members_are_limited_by_the_number_of_verified_ones(met: int, listed: int) -> None:
    heard_of = [member(invented(place), is_met=False) for place in range(300)]
    verified = [member(f"f{place:031x}") for place in range(met)]
    found = FakeDashboard(status(*heard_of, *verified)).view()
    states = [node["state"] for node in found["nodes"][1:]]
    assert states == [HEARD_OF] * listed + ["unknown"] * met
    assert found["unlisted"] == 300 - listed


def test_live_members_with_fresh_reports_are_preferred_and_keep_their_curves() -> None:
    members = [
        member(invented(place), is_met=False, status="dead" if place < 40 else "alive")
        for place in range(60)
    ]
    reported = [report(invented(place)) for place in range(50, 60)]
    reported += [report(invented(49), told_ago_s=600.0)]
    dashboard = FakeDashboard(status(*members, reports=reported))
    assert [node["node"] for node in dashboard.view()["nodes"][1:]] == list(
        map(invented, range(40, 60))
    )
    dashboard.status["members"].append(member(BORIS, is_met=False))
    dashboard.status["reports"].append(report(BORIS))
    later = dashboard.later().view()
    kept = [*map(invented, [*range(40, 49), *range(50, 60)]), BORIS]
    assert [node["node"] for node in later["nodes"][1:]] == kept
    assert set(later["curves"]["nodes"]) == {*map(invented, range(50, 60)), BORIS}


# --- how values are written ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("value", "form", "text"),
    [
        *(
            (12345, "count", "12,345"),
            (0.9137, "ratio", "0.914"),
            (2.34567e-6, "number", "2.35e-06"),
        ),
        *((0.25, "seconds", "0.25 s"), (7200.4, "ago", "2:00:00"), (3_100_000, "bytes", "3.1 MB")),
        *(("a\x1b[2Jb\u202ec\n", "text", "a?[2Jb?c?"), (None, "text", "-"), (None, "count", "-")),
        *(
            ("x", "count", "-"),
            (True, "number", "-"),
            (1e300, "seconds", "-"),
            ([1], "later", "[1]"),
        ),
    ],
)
def test_values_are_written_by_their_format(value: object, form: str, text: str) -> None:
    assert format_value(value, form) == text


@pytest.mark.extended
@given(st.floats() | st.integers() | st.none() | st.text() | st.booleans())
def test_anything_but_a_finite_number_is_none(value: Any) -> None:
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    is_finite = is_number and math.isfinite(value)
    assert (number(value) is not None) == is_finite
    assert json.loads(json.dumps(number(value))) == number(value)
    for form in ("text", "count", "ratio", "number", "seconds", "ago", "bytes"):
        assert format_value(value, form).isprintable()


def test_after_the_end_the_mean_keeps_the_nodes_that_have_left() -> None:
    members = [member(one, name=one, status="dead", left=True) for one in (BORIS, CHLOE)]
    reports = [report(BORIS, accuracy=0.7), report(CHLOE, accuracy=0.1)]
    for state, mean in ("training", 0.9), ("ended", 0.8):
        progress = {"state": state, "result": {"id": "3fa9", "sites": ["laptop", BORIS]}}
        alone = {"overall": {"count": 1, "mean_accuracy": 0.9}, "progress": progress}
        seen = FakeDashboard(status(*members, reports=reports, **alone)).view()
        assert seen["overall"]["mean_accuracy"] == seen["curves"]["overall"][-1][1] == mean
        assert seen["overall"]["count"] == 1
