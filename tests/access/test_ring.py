"""How key rings merge, and who gets one."""

from __future__ import annotations

from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.access.holder import KeyHolder, RefusedError
from p2pfl.access.ring import KEYS_MAX, MEMBERS_MAX, RING_BYTES_MAX, LockOut, Member, Ring
from p2pfl.errors import WireError
from p2pfl.lan.credentials.keys import SwarmKey
from tests.access.devices import KEY


def id_of(name):
    return name.encode().hex().ljust(32, "0")


def holder_of(name, ring):
    return KeyHolder(id_of(name), Member(name=name, has_key=True), ring)


def call(caller, callee):
    """Exchange rings as two nodes do; return whether that has worked."""
    sent = caller.ring
    key = next((one for one in sent.all_keys() if callee.ring.knows(one)), None)
    if key is None or not sent.admits(callee.me, key):
        return False
    try:
        callee.merge(caller.me, key, Ring.parse(sent.encode()))
        caller.merge(callee.me, key, Ring.parse(callee.ring.encode()))
    except RefusedError:
        return False
    return True


def swarm(*names):
    holders = [holder_of(name, Ring.of(KEY)) for name in names]
    for pair in permutations(holders, 2):
        call(*pair)
    return holders


def lock_out(at, *lost):
    at.change_key(at.ring.members, {one.me: one.own.name for one in lost})


def test_a_sleeper_gets_the_key_after_several_changes_and_the_lost_device_never():
    anna, clara, laptop = swarm("anna", "clara", "laptop")
    lock_out(anna, laptop)
    lock_out(anna)
    assert anna.ring.unconfirmed() == [clara.me]
    assert not call(laptop, anna) and laptop.ring.key == KEY
    assert call(clara, anna) and clara.ring.key == anna.ring.key
    assert not call(laptop, clara) and not call(clara, laptop)
    assert call(clara, anna) and anna.ring.unconfirmed() == []


def admitting(**members):
    """Return a ring of these names, each with a digit for its device, and who has admitted it."""
    return Ring.of(KEY).with_members(
        {
            id_of(name): Member(name=name, device=digit * 16, admitted_by=by and id_of(by))
            for name, (digit, by) in members.items()
        }
    )


@pytest.mark.parametrize(
    ("named", "spared", "lost"),
    [
        ("laptop", "", "laptop trial office beside phone"),
        ("trial", "", "laptop trial office beside phone"),
        ("office", "", "office beside phone"),
        ("laptop", "office", "laptop trial"),
        ("laptop", "phone", "laptop trial office beside"),
        ("laptop", "trial", "laptop office beside phone"),
        ("laptop phone", "office", "laptop trial phone"),
        ("anna", "laptop", "anna boris"),
        ("", "", ""),
    ],
)
def test_a_device_takes_its_nodes_along_and_whomever_they_admitted(named, spared, lost):
    ring = admitting(
        anna=("a", ""),
        boris=("b", "anna"),
        laptop=("c", "anna"),
        trial=("c", ""),
        office=("d", "laptop"),
        beside=("d", ""),
        phone=("e", "beside"),
        unmarked=("", ""),
    )
    named, spared, lost = ({*map(id_of, words.split())} for words in (named, spared, lost))
    assert ring.lost_with(named, spared) == lost


def test_who_admitted_whom_outlasts_a_key_that_0_19_has_made():
    ring = admitting(laptop=("c", ""), office=("d", "laptop"))
    dropped = admitting(laptop=("c", ""), office=("d", ""))
    later = dropped.changed(SwarmKey.new(), dropped.members, {})
    for ours, theirs in (ring, later), (ring, dropped), (dropped, ring):
        merged = ours.merged(theirs, id_of("laptop"), SwarmKey.new)
        assert merged.lost_with({id_of("laptop")}, ()) == ring.members.keys()


def test_a_member_that_the_thief_adds_at_a_sleeper_gets_no_key():
    anna, clara, laptop = swarm("anna", "clara", "laptop")
    lock_out(anna, laptop)
    thief = holder_of("thief", laptop.ring)
    assert call(thief, clara) and thief.me in clara.ring.members
    assert call(clara, anna)
    assert not call(thief, clara) and not call(thief, anna) and not call(clara, thief)
    assert thief.ring.key == KEY


def test_two_lock_outs_at_once_end_under_a_key_that_neither_lost_device_has():
    anna, boris, first, second = swarm("anna", "boris", "first", "second")
    lock_out(anna, first)
    lock_out(boris, second)
    assert call(second, anna) and call(first, boris)
    assert call(anna, boris) and anna.ring.key == boris.ring.key
    assert set(anna.ring.members) == {anna.me, boris.me}
    for lost in (first, second):
        assert not call(lost, anna) and not lost.ring.knows(anna.ring.key)


def test_members_that_lock_each_other_out_are_a_dispute_until_one_user_settles_it():
    anna, boris, clara, dora = swarm("anna", "boris", "clara", "dora")
    lock_out(anna, boris)
    lock_out(boris, anna)
    assert call(clara, anna) and call(dora, boris) and clara.ring.dispute() is None
    assert call(clara, dora)
    assert set(clara.ring.dispute()) == set(dora.ring.dispute()) == {anna.me, boris.me}
    assert call(holder_of("clara", clara.ring.settled()), dora)
    assert dora.ring.dispute() is None and set(dora.ring.locked_out) == {anna.me, boris.me}


def test_a_device_that_was_given_only_the_latest_key_learns_the_earlier_ones():
    anna, clara = swarm("anna", "clara")
    lock_out(anna)
    box = holder_of("box", Ring.of(anna.ring.key))
    assert call(box, anna) and box.ring.key == anna.ring.key
    assert call(clara, box) and clara.ring.key == anna.ring.key


def test_a_ring_must_have_the_key_under_which_it_came():
    (anna,) = swarm("anna")
    with pytest.raises(WireError):
        anna.merge(id_of("boris"), KEY, Ring.of(SwarmKey.new()))
    assert anna.ring.key == KEY


def test_no_third_member_changes_what_is_known_of_a_device():
    anna, liar = swarm("anna", "liar")
    boris = KeyHolder(id_of("boris"), Member(name="boris", device="b" * 16), Ring.of(KEY))
    assert call(boris, anna)
    liar.ring = liar.ring.with_members({boris.me: Member(name="other", device="c" * 16)})
    assert call(liar, anna) and anna.ring.members[boris.me] == boris.own


def test_the_largest_ring_can_be_read_and_a_larger_one_is_refused():
    ids = [f"{number:032x}" for number in range(2 * MEMBERS_MAX)]
    name = "\0" * 64  # JSON takes six bytes for each
    member = Member(name=name, device="0" * 16, admitted_by=ids[0])
    ring = Ring(
        secret=ids[0],
        made=tuple(ids[:KEYS_MAX]),
        members=dict.fromkeys(ids[:MEMBERS_MAX], member),
        locked_out=dict.fromkeys(ids[MEMBERS_MAX:], LockOut(name=name, by=ids[0])),
    )
    assert len(ring.encode()) <= RING_BYTES_MAX and Ring.parse(ring.encode()) == ring
    with pytest.raises(WireError, match="over 1000 keys"):
        ring.merged(Ring.of(SwarmKey.new()), "", SwarmKey.new)


def test_no_text_shows_a_secret():
    ring = Ring.of(KEY)
    with pytest.raises(WireError) as caught:
        Ring.parse(ring.encode().replace(b'"format":1', b'"format":2'))
    assert KEY.secret.hex() not in f"{ring!r} {ring} {caught.value!r} {caught.value.__cause__}"


_PAIRS = st.tuples(st.sampled_from(["call"] * 3 + ["change"]), st.integers(0, 6), st.integers(0, 6))


@settings(max_examples=60)
@given(st.lists(_PAIRS, max_size=25))
def test_any_order_of_changes_ends_under_one_key_that_no_lost_device_has(steps):
    holders = swarm(*"abcdefg")
    honest, lost = holders[:4], []
    for verb, first, second in steps:
        if verb == "call" and first != second:
            call(holders[first], holders[second])
        elif verb == "change":
            named = [holders[second]] if second >= len(honest) else []
            lock_out(honest[first % len(honest)], *named)
            lost += named
    for pair in 2 * list(permutations(holders, 2)):
        call(*pair)
    (key,) = {one.ring.key for one in holders if one not in lost}
    assert not any(one.ring.knows(key) for one in lost)
