"""The directory: merging, its bound, and malformed messages."""

from dataclasses import replace

import msgpack
import numpy as np
import pytest

from p2pfl.core.membership.directory import Directory, DirectoryEntry
from p2pfl.errors import WireError


def entry(number, **changes):
    return replace(
        DirectoryEntry(f"{number:032x}", 1, 0, False, f"n{number}", "127.0.0.1:4000"), **changes
    )


def holding(entries, banned=frozenset(), **options):
    directory = Directory(entry(1).node, banned, **options)
    for one in entries:
        directory.add(one)
    return directory


def test_two_directories_agree_through_messages_that_hold_only_a_part():
    a, b = holding(map(entry, range(200))), holding(map(entry, range(150, 300)))
    rng = np.random.default_rng(0)
    for _ in range(200):
        if message := a.reply_to(b.checksums(), 2000, rng):
            assert len(message) < 2400
            b.merge(message)
        a, b = b, a
    assert set(a.entries()) == set(b.entries()) == set(map(entry, range(300)))
    assert message == b""


@pytest.mark.parametrize("order", [1, -1])
def test_a_death_overrides_its_version_and_a_refutation_overrides_the_death(order):
    alive, dead, back = entry(1), entry(1, is_dead=True), entry(1, refutation=1)
    assert holding([alive, dead][::order]).entries() == [dead]
    assert holding([dead, back][::order]).checksums() == holding([back]).checksums()


def test_a_full_directory_drops_the_dead_first_and_then_says_that_it_is_full():
    directory = holding([entry(1, is_dead=True), entry(2), entry(3)], limit=2)
    assert not directory.has_overflowed
    directory.add(entry(4))
    assert directory.has_overflowed
    assert set(directory.entries()) == {entry(2), entry(3)}


def test_a_peer_does_not_bring_back_the_dead_that_were_forgotten():
    early, late = (holding([entry(2), entry(2, is_dead=True), entry(3)]) for _ in range(2))
    for now, count in ((100, 2), (160, 2), (161, 1)):
        early.prune(now, 60)
        assert len(early.entries()) == count
    assert early.checksums() == late.checksums()
    early.add(entry(2, is_dead=True))
    assert early.entries() == [entry(3)]


def test_a_banned_member_leaves_for_good_and_frees_its_room():
    banned = set()
    directory = holding(map(entry, (2, 3, 4)), banned, limit=2)
    banned.add(entry(2).node)
    directory.prune(0, 60)
    directory.add(entry(2, incarnation=2))
    assert directory.entries() == [entry(3)]
    assert not directory.has_overflowed


@pytest.mark.parametrize(
    "row", [7, [], b"\xc1", msgpack.packb(["0" * 32, 1, 0, False, "a", "localhost:80"])]
)
def test_a_malformed_message_changes_nothing(row):
    directory = holding([])
    valid = msgpack.packb(["1" * 32, 1, 0, False, "a", "127.0.0.1:80"])
    for message in (b"short", directory.checksums() + msgpack.packb([valid, row])):
        with pytest.raises(WireError):
            directory.merge(message)
    assert directory.entries() == []
