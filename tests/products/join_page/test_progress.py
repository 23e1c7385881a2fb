"""How a run stands, in the words of the join page."""

from p2pfl.products.join_page.progress import describe
from p2pfl.products.study import invited
from tests.products.join_page.studies import invitation

STUDY, _ = invited(invitation(sites=["north", "south", "west", "east"]))
ADVICE = "no other node mixes with this one; `p2pfl doctor --swarm wards` finds what blocks it"


def status(*members, **changes):
    rows = [{"name": name, "status": state, "is_met": True} for name, state in members]
    waiting = {"state": "waiting", "text": "waiting for 2 more sites"}
    own = {"name": "south", "uptime_s": 60.0, "privacy": None, "warnings": [], "throttled": []}
    return own | {"members": rows, "progress": waiting} | changes


def test_each_site_of_the_study_is_here_away_or_yet_to_come():
    shown = describe(
        STUDY, status(("north", "alive"), ("west", "dead"), ("hub", "alive")), ["hub:443"]
    )
    assert [one["state"] for one in shown["sites"]] == [
        "here",
        "this computer",
        "away",
        "not here yet",
    ]
    assert (shown["title"], shown["warnings"]) == ("Waiting for the other sites", [])
    assert shown["text"] == "Waiting for west and east."


def test_a_host_that_does_not_answer_is_named_without_advice_for_a_terminal():
    (warning,) = describe(STUDY, status(warnings=[ADVICE]), ["hub:443"])["warnings"]
    assert warning.startswith("Nobody of this study answers at hub:443.")
