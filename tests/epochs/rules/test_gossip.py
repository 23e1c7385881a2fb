"""Members that hold the same updates hold the same bits, and all come to hold the same."""

from itertools import combinations, pairwise, permutations

import numpy as np
import pytest

from p2pfl.epochs.rules.model import log
from p2pfl.epochs.rules.model.products import MatrixPlace
from p2pfl.epochs.rules.model.records import pack
from p2pfl.epochs.rules.model.snapshot import PIECE_VALUES
from p2pfl.epochs.rules.network import lag
from p2pfl.epochs.rules.network.gossip import UpdateSpreader
from p2pfl.epochs.rules.network.link import unpack_message
from p2pfl.errors import WireError
from tests.epochs.rules.swarm import Member, state_of, talk
from tests.tiers import seeds


def first_weights(seed=0, size=300):
    """Some are far too large for float32 to add an update exactly, and some far too small."""
    rng = np.random.default_rng(seed)
    return (rng.normal(size=size) * 10.0 ** rng.integers(-9, 4, size)).astype(np.float32)


@pytest.mark.ci_cases("matrices0-1")
@pytest.mark.parametrize("seed", seeds(quick=1, slow=1, extended=10))
@pytest.mark.parametrize(
    "matrices", [(), pytest.param([MatrixPlace(7, 32, 33)], marks=pytest.mark.slow)]
)
def test_equal_updates_mean_equal_bits_under_any_faults(seed, matrices, monkeypatch):
    monkeypatch.setattr(log, "_KEPT_PER_STREAM", (1, 4, 32)[seed % 3])
    rng = np.random.default_rng(seed)
    size = 1100 if matrices else 300
    members = [Member(n, first_weights(n * (seed % 4 == 0), size), matrices) for n in range(4)]
    edges = list(pairwise(members) if seed % 2 else combinations(members, 2))
    bits, under_way, sides = {}, [], dict.fromkeys(members, 0)

    def check():
        for one in members:
            weights = one.replica.weights.tobytes()
            assert bits.setdefault(state_of(one), weights) == weights

    for tick in range(400):
        now, one = tick / 100, members[rng.integers(4)]
        one.step(now, scale=10.0 ** rng.integers(-3, 0 if matrices else 2))
        if (fate := rng.random()) < 0.02:
            one.start(one.saved)  # a crash
        elif fate < 0.06:
            one.saved = one.freeze()
        elif fate < 0.08:
            sides = {member: rng.integers(2) * rng.integers(2) for member in members}
        for at in rng.integers(len(edges), size=3):
            sender, receiver = rng.permutation(edges[at])
            if sides[sender] == sides[receiver]:  # lost, delivered or repeated
                under_way += [(receiver, sender, sender.say(receiver, now))] * rng.integers(3)
        while len(under_way) > 4:
            receiver, sender, data = under_way.pop(rng.integers(len(under_way)))
            receiver.hear(sender, data, now)
            check()
    for tick in range(400, 440):
        for a, b in edges:
            talk(a, b, tick / 10)
        check()
    assert len({state_of(one) for one in members}) == 1
    assert sum(members[0].replica.history.counts.values()) > 50


def test_in_a_full_mesh_each_update_travels_once_to_each_member():
    members, sent = [Member(n, first_weights()) for n in range(4)], []
    for tick in range(6):
        for one in members:
            one.step(tick)
        for a, b in combinations(members, 2):
            for sender, receiver in (a, b), (b, a):
                data = sender.say(receiver, tick)
                sent += unpack_message(data).updates if tick > 1 else ()
                receiver.hear(sender, data, tick)
    assert len(sent) == 3 * len(set(sent)) == 3 * 4 * 4


def test_the_messages_of_a_healthy_swarm_do_not_grow_with_it():
    sizes = set()
    for count in 3, 12:
        members = [Member(n, first_weights()) for n in range(count)]
        for one in members:
            one.step(0)
        for a, b in list(combinations(members, 2)) * 4:
            talk(a, b, 0)
        assert len(set(map(state_of, members))) == 1
        sizes.add(talk(*members[:2], 0))
    assert len(sizes) == 1


def test_a_member_is_not_level_until_the_others_have_said_what_they_hold_of_a_vanished_one():
    a, b, gone = members = [Member(n, first_weights()) for n in range(3)]
    for one, other in list(combinations(members, 2)) * 3:
        talk(one, other, 0)
    gone.step(0), talk(gone, b, 0), talk(a, b, 0)
    del a.gossip.links[gone.id]
    assert not lag.is_level(a.gossip, 0)
    talk(a, b, 0)
    assert lag.is_level(a.gossip, 0)
    assert state_of(a) == state_of(gone)


@pytest.mark.parametrize(
    ("is_recovering", "previous_at", "expected"),
    [
        (True, 0.5, lag.Delivery.TO_ALL),
        (True, 1.0, lag.Delivery.TO_SOME),
        (True, 1.5, lag.Delivery.TO_SOME),
        (False, 0.5, lag.Delivery.UNDER_WAY),
    ],
)
def test_a_stalled_neighbour_counts_as_served_if_it_has_confirmed_since_the_previous_update(
    is_recovering, previous_at, expected
):
    a, b = (Member(n, first_weights()) for n in range(2))
    talk(a, b, 0), talk(a, b, 0)
    a.step(1), talk(a, b, 1)
    a.step(2)
    a.gossip.links[b.id].is_recovering = is_recovering
    assert lag.delivery(a.gossip, 2, previous_at) is expected


def test_the_start_sends_only_the_pieces_that_differ():
    pretrained = first_weights(size=10 * PIECE_VALUES)
    other = pretrained.copy()
    other[-5:] = 7
    a, b = Member(1, pretrained), Member(2, other)
    nbytes = sum(talk(a, b, 0, most_bytes=1 << 20) for _ in range(6))
    assert a.replica.weights.tobytes() == b.replica.weights.tobytes()
    assert 4 * PIECE_VALUES < nbytes < 5 * PIECE_VALUES


@pytest.mark.slow
def test_a_download_may_take_longer_than_the_log_reaches_back(monkeypatch):
    monkeypatch.setattr(log, "_KEPT_BYTES", 2000)
    monkeypatch.setattr("p2pfl.epochs.rules.model.replica._LOG_SHARE", 0)
    giver, late = (Member(n, first_weights(n, 30 * PIECE_VALUES)) for n in (1, 2))
    for tick in range(40):
        giver.step(tick, scale=1e-3, count=200)
        talk(giver, late, tick)
    assert late.downloads == 1
    assert giver.replica.log.floors[giver.gossip.stream] > 25
    assert late.replica.weights.tobytes() == giver.replica.weights.tobytes()


@pytest.mark.parametrize(("steps", "downloads"), [(5, [0, 0]), (100, [0, 1])])
def test_after_a_split_both_sides_count_or_the_one_with_more_work(steps, downloads):
    a, b = Member(1, first_weights()), Member(2, first_weights())
    for tick in range(steps):
        a.step(tick), a.step(tick), b.step(tick)
    for _ in range(6):
        talk(a, b, steps)
    assert state_of(a) == state_of(b)
    assert [a.downloads, b.downloads] == downloads
    assert sum(a.replica.history.counts.values()) == (3 - sum(downloads)) * steps


@pytest.mark.parametrize(("repeated", "steps"), [(3, 2 * 5), (12, 12)])
@pytest.mark.parametrize("keeps_log", [True, False])
def test_of_two_versions_of_a_stretch_only_the_one_with_more_work_counts(
    repeated, steps, keeps_log
):
    a, b = Member(1, first_weights()), Member(2, first_weights())
    for tick in range(5):
        a.step(tick), b.step(tick), talk(a, b, tick), talk(a, b, tick)
    a.start(a.saved)
    if not keeps_log:
        b.start(b.freeze())
    for _ in range(repeated):
        a.step(5)
    better = (a if steps == repeated else b).replica.weights.tobytes()
    for _ in range(6):
        talk(a, b, 6)
    assert a.replica.weights.tobytes() == b.replica.weights.tobytes() == better
    assert sum(a.replica.log.batches.values()) == steps


def test_a_few_steps_from_new_weights_do_not_replace_the_model_of_an_earlier_run():
    trained, fresh = Member(1, first_weights(1)), Member(2, first_weights(2))
    trained.replica.age, fresh.replica.age = 3000, 1
    fresh.step(0)
    for _ in range(6):
        talk(trained, fresh, 0)
    assert np.array_equal(fresh.replica.weights, first_weights(1))


@pytest.mark.parametrize("ids", list(permutations(range(3))))
def test_first_weights_of_equal_rank_settle_along_a_line_whatever_the_ids(ids):
    members = [Member(number, first_weights(place)) for place, number in enumerate(ids)]
    highest = max(one.replica.origin for one in members)
    for a, b in list(pairwise(members)) * 12:
        talk(a, b, 0)
    assert {one.replica.origin for one in members} == {highest}


@pytest.mark.parametrize("seeds", list(permutations(range(3))))
@pytest.mark.parametrize("older", range(3))
def test_beside_a_member_that_breaks_ties_by_ids_all_do(seeds, older):
    class ByIds(UpdateSpreader):
        _ties_by_origin = False

    members = [Member(number, first_weights(seed)) for number, seed in enumerate(seeds)]
    members[older].gossip.__class__ = ByIds
    for a, b in list(combinations(members, 2)) * 12:
        talk(a, b, 0)
    assert len({one.replica.origin for one in members}) == 1


def test_a_spoilt_piece_of_a_snapshot_is_refused():
    a, b = Member(1, first_weights(1)), Member(2, first_weights(2))
    a.step(0)
    while not (message := unpack_message(a.say(b, 0))).pieces:
        b.hear(a, pack(message), 0)
        a.hear(b, b.say(a, 0), 0)
    before = b.replica.weights.copy()
    with pytest.raises(WireError, match="piece 0 of a snapshot does not have its digest"):
        b.hear(a, pack(message._replace(pieces=message.pieces[::-1])), 0)
    assert np.array_equal(b.replica.weights, before)


@pytest.mark.parametrize(("calls", "held"), [(2, 2), (4, 4), (5, 4)])
def test_up_to_three_calls_that_overtake_another_are_kept_for_it(calls, held):
    a, b = (Member(n, first_weights()) for n in range(2))
    talk(a, b, 0)
    link, sent = a.gossip.links[b.id], []
    link.own_window = 8
    for number in range(1, calls + 1):
        a.step(0)
        sent.append(a.say(b, 0))
        link.sent[a.gossip.stream] = number
    for data in reversed(sent):
        b.hear(a, data, 0)
    assert b.replica.log.counts[a.gossip.stream] == held
    assert np.array_equal(a.replica.weights, b.replica.weights) == (held == calls)
