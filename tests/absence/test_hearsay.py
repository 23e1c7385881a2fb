"""What a peer tells of an absent member adds to what a node knows of it."""

from tests.absence.test_contributors import Watched


def test_a_peer_adds_classes_to_an_absent_members_counts_and_takes_none_away():
    swarm = Watched("abc")
    record = swarm.contributors.record
    swarm.peers.present = lambda: ["a", "b"]
    record.member("c").stated = bytes([7, 0, 5])
    swarm.after(1, left="c")
    record.on_told("c", "c", swarm.now, 0, bytes([3, 6]))
    assert list(record.member("c").stated) == [7, 6, 5]
