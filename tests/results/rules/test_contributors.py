"""When a swarm has trained together."""

from p2pfl.core.membership.peer_table import Peer
from p2pfl.results.rules.contributors import Contributors


def together_after(*counts):
    """Whether the swarm has trained together after each pair of step counts."""
    contributors = Contributors("a", {})
    found = []
    for anna, ben in counts:
        contributors.observe([Peer("a", "anna", anna, True), Peer("b", "ben", ben, True)], 0)
        found.append(contributors.have_trained)
        if found[-1]:
            contributors.advance()
    return found


def test_the_last_few_steps_of_one_member_do_not_vouch_for_many_of_another():
    assert together_after((8, 8), (16, 16), (32, 20), (40, 20)) == [True, True, False, False]


def test_a_slow_member_counts_once_it_has_shown_that_it_goes_on():
    assert together_after((20, 2), (40, 4), (60, 6), (80, 8)) == [True, False, False, True]


def test_after_a_restart_the_past_steps_of_a_peer_do_not_count_as_new():
    contributors = Contributors("a", {"a": "anna", "b": "ben"})
    for anna, ben in ((0, 1000), (8, 1008)):
        members = [Peer("a", "anna", anna, True), Peer("b", "ben", ben, True)]
        contributors.observe(members, 0)
    assert contributors.have_trained


def test_after_a_restart_a_partner_that_has_stopped_training_does_not_count():
    contributors = Contributors("a", {"a": "anna", "b": "ben"})
    for anna in (500, 508, 516):
        members = [Peer("a", "anna", anna, True), Peer("b", "ben", 1000, True)]
        contributors.observe(members, 0)
        assert not contributors.have_trained
