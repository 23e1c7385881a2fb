"""The plan, the notes and the blobs of a lockstep; tests/loop plays whole runs."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.parameters.settings import Kind, Setting, Settings
from p2pfl.core.replication.blobs import Blobs, Need
from p2pfl.core.results.seal import pack
from p2pfl.errors import WireError
from p2pfl.lockstep.rules.arithmetic import factors, make_plan, steps_of_round
from p2pfl.lockstep.rules.notes import (
    NoteBoard,
    Position,
    RoundNote,
    RoundUpdate,
    Term,
    unpack_note,
)
from p2pfl.lockstep.rules.rounds import Add, Rounds
from tests.sim import last_release

A, B, C = (digit * 8 for digit in "abc")
START = Position(0, 0, bytes(32), missed=(0, 0))


def note(node, steps=60, **changes):
    return replace(RoundNote(node, node[0], 1, 0, 2, steps, 0, 0, "SGD", b"", 1, START), **changes)


PLAN = make_plan([note(A), note(B)])
UPDATE = RoundUpdate(bytes(32), 1, 5, 1.0, sets_pace=True)


@pytest.mark.parametrize(
    ("steps", "rounds"), [((60, 40), 12), ((60, 3), 3), ((200, 200), 20), ((200, 200, 200), 40)]
)
def test_every_member_has_a_step_in_every_round_and_takes_all_its_steps(steps, rounds):
    assert make_plan([*map(note, (A, B, C), steps, strict=False)]).rounds == rounds
    for left in steps:
        taken = []
        for rounds_left in range(rounds, 0, -1):
            taken.append(steps_of_round(left - sum(taken), rounds_left))
        assert sum(taken) == left
        assert 1 <= min(taken) >= max(taken) - 1


@pytest.mark.parametrize(("round_steps", "share"), [(5, 1), (10, 1), (15, 2 / 3), (60, 0.5)])
def test_short_rounds_are_summed_and_long_ones_averaged(round_steps, share):
    plan = make_plan([note(A, round_steps=round_steps), note(B)])
    terms = [
        Term(0, UPDATE, is_stand_in=False),
        Term(1, replace(UPDATE, rates=4), is_stand_in=True),
    ]
    assert factors(plan, terms, adds=True) == [
        (pytest.approx(share), 1),
        (pytest.approx(share / 4), 0),
    ]


@pytest.mark.parametrize(
    ("author", "changes", "is_added"),
    [
        (B, {}, True),
        (C, {}, False),
        (B, {"plan": replace(PLAN, run=7), "position": START}, False),
        (B, {"position": replace(START, round=1)}, False),
        (B, {"position": replace(START, round=2, model=b"1" * 32)}, False),
    ],
)
def test_only_a_members_update_of_this_run_round_and_model_is_added(author, changes, is_added):
    blobs = Blobs("layout")
    offer = replace(UPDATE, digest=blobs.hold(np.ones(1, np.uint8)))
    position = replace(START, round=2, terms=(Term(1, UPDATE, is_stand_in=False),))
    state = {"plan": PLAN, "position": position, "offer": offer}
    rounds = Rounds(note(A, **state), blobs, model_bytes=4, wait_s=60)
    rounds.observe({author: note(author, **state | changes)}, {author}, 0.0)
    assert isinstance(rounds.next_action(), Add) == is_added
    assert rounds.awaited() == ([] if is_added else [1])


def test_a_node_with_another_order_of_labels_is_no_member():
    ours, theirs = (
        Settings((Setting(Kind.NAMES, "labels", text),)).encoded
        for text in ("cat, dog", "dog, cat")
    )
    rounds = Rounds(note(A, settings=ours), Blobs("layout"), model_bytes=4, wait_s=60)
    rounds.observe({B: note(B, settings=theirs)}, {B}, 0.0)
    rounds.next_action()
    assert rounds.own.plan is None
    assert rounds.objection(rounds.others[B]).startswith("other labels: yours 'cat, dog'")


@pytest.mark.parametrize(
    "changes",
    [
        {"steps": 0},
        {"members": 3},
        {"plan": replace(PLAN, rounds=0)},
        {"position": replace(START, round=13)},
        {"position": replace(START, terms=(Term(2, UPDATE, is_stand_in=False),))},
        {"position": replace(START, terms=(Term(0, UPDATE, is_stand_in=False),) * 2)},
        {"offer": replace(UPDATE, rates=np.nan)},
    ],
)
def test_a_note_that_contradicts_itself_is_refused(changes):
    good = note(A, plan=PLAN, offer=UPDATE)
    assert unpack_note(pack(good)) == good
    with pytest.raises(WireError):
        unpack_note(pack(replace(good, **changes)))


def board(node, swarm="swarm"):
    return NoteBoard(
        node,
        swarm,
        sign=lambda message: node.encode() + message,
        is_signed=lambda author, message, proof: proof == author.encode() + message,
        is_member=lambda _: True,
    )


def test_a_board_takes_only_newer_notes_that_their_author_has_signed_for_this_swarm():
    def signed(author, one):
        author.publish(one)
        return next(iter(author.news_for(B, ()).values()))

    ours = board(B)
    assert ours.receive(signed(board(A), note(A, serial=9)))
    assert not ours.receive(signed(board(A), note(A, serial=8)))
    assert ours.receive(signed(board(A), note(A, incarnation=2)))
    for forger in (board(C), board(A, "other")):
        with pytest.raises(WireError, match="not signed"):
            ours.receive(signed(forger, note(A, incarnation=3)))


def test_a_blob_is_handed_out_only_when_it_was_wanted_and_has_its_digest():
    data = np.arange(10, dtype=np.uint8)
    digest = Blobs("layout").hold(data)
    blobs = Blobs("layout")
    assert not blobs.take(digest, 0, data)
    blobs.want({digest: Need(10, A)}, ())
    for wrong in (data[::-1].copy(), np.zeros(11, np.uint8)):
        with pytest.raises(WireError):
            blobs.take(digest, 0, wrong)
    assert blobs.take(digest, 0, data[:4])
    assert not blobs.take(digest, 0, data[:4])
    assert blobs.get(digest) is None
    assert blobs.take(digest, 4, data[4:])
    assert blobs.get(digest).tobytes() == data.tobytes()
    assert blobs.moved_bytes == 10  # a peer that keeps sending wrong bytes is no progress


def test_the_last_release_reads_our_notes_and_we_read_its():
    if not last_release.is_available():
        pytest.skip(f"needs git, and the commit {last_release.COMMIT} in the history")
    older = last_release.module(last_release.LAST, "lockstep.rules.notes")
    added = {"place": 2, "loaded": 3, "loaded_mark": bytes(8)}
    read = older.unpack_note(pack(note(A, plan=PLAN, **added)))
    theirs = replace(read, program=4, programs=(4, 5))
    assert unpack_note(pack(theirs)) == note(A, plan=PLAN, **added)
