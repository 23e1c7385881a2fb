"""When a swarm has trained together."""

from types import SimpleNamespace

import pytest

from p2pfl.absence.contributors import Contributors
from p2pfl.core.membership.peer_table import Peer
from p2pfl.node.members.record import MemberRecord


class Peers:
    """All are here and speak all the time, but for those named."""

    silent = left = ""
    reachability = SimpleNamespace(indirect={})

    def unsuspected(self):
        return set("abcdefghi") - set(self.silent + self.left)

    def has_left(self, node):
        return node in self.left

    def heard_at(self, node, now):
        return now


class Counted(Contributors):
    """Those of "a", with their record."""

    def __init__(self, last, peers):
        self.denied = set()
        self.record = MemberRecord("a", peers, self.denied.__contains__, 16, 0)
        super().__init__(self.record, last)

    def observe(self, members, now, idle=()):
        super().observe(self.record.observe(members, now, 1000 + now, idle), now, idle)


class Watched:
    """A swarm as "a" sees it; those who are here take a step a second."""

    def __init__(self, names):
        self.peers, self.now, self.steps = Peers(), 0, dict.fromkeys(names, 0)
        self.contributors = Counted({}, self.peers)
        self.after(100)

    def after(self, seconds, silent="", left="", stalled="", idle=""):
        """Return who is training together by then; None if the swarm waits."""
        self.peers.silent, self.peers.left, contributors = silent, left, self.contributors
        for _ in range(seconds):
            self.now += 1
            for node in self.steps.keys() - set(silent + left + stalled):
                self.steps[node] += 1
            members = [Peer(n, n, steps, n not in left) for n, steps in self.steps.items()]
            contributors.observe(members, self.now, idle)
            if contributors.have_trained:
                contributors.advance()
        return "".join(sorted(contributors.last)) if contributors.are_training else None


@pytest.mark.parametrize("how", ["silent", "left", "stalled", "idle"])
def test_a_member_that_stops_is_waited_for_until_it_trains_again(how):
    swarm = Watched("abcd")
    assert swarm.after(20, **{how: "d"}) is None
    assert (len(swarm.contributors.last), swarm.contributors.missing) == (4, 0.25)
    assert swarm.after(5) == "abcd"


def test_absences_that_never_overlap_are_all_waited_for():
    swarm = Watched("abcdef")
    for node in "bcd":
        assert swarm.after(10, silent=node) is None
        assert swarm.after(5) == "abcdef"


def test_devices_that_sleep_in_turn_are_not_waited_for_until_that_has_long_ceased():
    swarm = Watched("abcd")
    assert swarm.after(10, silent="cd") is None
    assert swarm.after(5, silent="d") == "abc"
    swarm.after(5)
    assert swarm.after(5, silent="b") == "acd"
    assert swarm.after(5, silent="b", left="c") is None
    assert swarm.after(60) == "abcd"
    assert swarm.after(5, silent="b") is None


def test_a_restart_does_not_write_off_a_member_that_crashed_long_before():
    swarm = Watched("abcd")
    swarm.after(60, silent="d")
    swarm.after(5, silent="cd")
    assert swarm.after(20, silent="d") is None


def test_a_sleeper_that_returns_does_not_take_the_place_of_one_that_left_long_before():
    swarm = Watched("abcde")
    swarm.after(60, silent="e")
    for _ in range(4):
        swarm.after(3, silent="de")
        assert swarm.after(5, silent="e") is None


def test_a_third_of_a_sleeping_fleet_does_not_stand_for_it():
    swarm = Watched("abcdefghi")
    swarm.after(10, silent="hi")
    swarm.after(4, silent="i")
    assert swarm.after(5, silent="efghi") == "abcd"
    assert swarm.after(5, silent="defghi") is None


def test_a_newcomer_takes_the_place_of_one_member_that_has_gone():
    swarm = Watched("abcd")
    swarm.after(5, left="cd")
    swarm.steps["e"] = 0
    assert swarm.after(5, left="cd") is None
    swarm.steps["f"] = 0
    assert swarm.after(5, left="cd") == "abef"


def together_after(*counts):
    """Whether the swarm has trained together after each pair of step counts."""
    contributors = Counted({}, Peers())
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
    contributors = Counted({"a": "anna", "b": "ben"}, Peers())
    for anna, ben in ((0, 1000), (8, 1008)):
        members = [Peer("a", "anna", anna, True), Peer("b", "ben", ben, True)]
        contributors.observe(members, 0)
    assert contributors.have_trained


def test_after_a_restart_a_partner_that_has_stopped_training_does_not_count():
    contributors = Counted({"a": "anna", "b": "ben"}, Peers())
    for anna in (500, 508, 516):
        members = [Peer("a", "anna", anna, True), Peer("b", "ben", 1000, True)]
        contributors.observe(members, 0)
        assert not contributors.have_trained
