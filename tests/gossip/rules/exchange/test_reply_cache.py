"""Exactly-once bookkeeping: acknowledgement floors, expiry, incarnations and memory."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from p2pfl.core.codecs import Encoded
from p2pfl.core.wire.messages import Cancelled, Flow
from p2pfl.gossip.rules.exchange.reply_cache import OpenExchange, OpenExchanges, ReplyCache

HORIZON_S = 100.0
LIMIT_BYTES = 5000
LIMIT_PEERS = 3


def flow(seq: int, size: int = 4) -> Flow:
    return Flow(seq, 0, 0.5, 0.0, Encoded("float32", size, np.zeros(4 * size, np.uint8)))


def open_exchanges(limit: int = 64) -> OpenExchanges:
    return OpenExchanges(horizon_s=HORIZON_S, limit=limit)


def reply_cache(peers: int = LIMIT_PEERS) -> ReplyCache:
    return ReplyCache(horizon_s=HORIZON_S, limit_bytes=LIMIT_BYTES, limit_peers=peers)


def opened(table: OpenExchanges, peer: str, now: float = 0.0) -> OpenExchange:
    return table.open(peer, 0, 0, 0.5, now)


# --- the initiator -------------------------------------------------------------------------------


def test_an_unresolved_exchange_holds_no_slot_but_keeps_the_floor_down():
    table = open_exchanges()
    first, second = opened(table, "a"), opened(table, "b")
    table.mark_unresolved(first, 1.0)
    assert list(table.in_flight) == [second]
    assert table.ack_floor("a") == 0
    table.mark_unresolved(second, 1.0)
    assert not table.in_flight
    assert len(table) == 2


def test_at_the_limit_the_oldest_unresolved_one_is_given_up_and_never_one_in_flight():
    table = open_exchanges(limit=3)
    oldest = opened(table, "a", now=0.0)
    second, third = opened(table, "b", now=1.0), opened(table, "c", now=2.0)
    second.unresolved = third.unresolved = True
    fourth = opened(table, "d", now=3.0)
    assert {p.seq for p in table} == {oldest.seq, third.seq, fourth.seq}
    opened(table, "e", now=4.0)
    assert not table.is_open(third)
    assert table.is_open(oldest)
    assert len(table) == 3


def test_an_unresolved_exchange_expires_after_the_horizon():
    table = open_exchanges()
    old, young, flying = (opened(table, "a", now=0.0) for _ in range(3))
    for pending, since in ((old, 5.0), (young, 6.0)):
        table.mark_unresolved(pending, since)
    assert table.expire(5 + HORIZON_S) == []
    assert table.expire(5.5 + HORIZON_S) == [old]
    assert list(table) == [young, flying]
    assert table.ack_floor("a") == young.seq
    assert table.expire(1000 * HORIZON_S) == [young], "an exchange in flight does not expire"


@given(st.lists(st.tuples(st.sampled_from("abc"), st.booleans(), st.integers(0, 9))))
def test_everything_below_the_floor_is_closed_and_the_floor_never_falls(moves):
    table, alive, floors = open_exchanges(limit=8), [], dict.fromkeys("abc", 0)
    for now, (peer, opens, which) in enumerate(moves):
        if opens or not alive:
            alive.append(opened(table, peer, now))
        else:
            table.close(alive.pop(which % len(alive)))
        alive = [p for p in alive if table.is_open(p)]
        assert len(table) == len(alive) <= 8
        for name, before in floors.items():
            floors[name] = table.ack_floor(name)
            assert floors[name] >= before
            assert all(p.seq >= floors[name] for p in alive if p.peer == name)


# --- the responder -------------------------------------------------------------------------------


def test_a_reply_is_cached_until_acknowledged():
    table = reply_cache()
    table.acknowledged("a", 1, 0)
    kept = table.keep("a", 1, flow(5), now=0.0)
    assert table.find("a", 5) is kept
    assert not table.is_finished("a", 5)
    table.acknowledged("a", 1, 5)
    assert table.find("a", 5) is kept
    table.acknowledged("a", 1, 6)
    assert table.find("a", 5) is None
    assert table.is_finished("a", 5)
    assert table.nbytes == 0
    table.acknowledged("a", 1, 2)
    assert table.is_finished("a", 5), "a late packet does not lower the floor"


def test_a_new_incarnation_clears_cached_replies_and_the_old_one_is_refused():
    table = reply_cache()
    table.acknowledged("a", 1, 4)
    table.keep("a", 1, flow(7), now=0.0)
    assert table.acknowledged("a", 2, 0)
    assert table.find("a", 7) is None
    assert not table.is_finished("a", 3), "a new incarnation counts from zero"
    assert table.nbytes == 0
    assert not table.acknowledged("a", 1, 0)
    table.expire(now=1.0)
    assert not table.acknowledged("a", 1, 9), "expiry keeps the newest incarnation"


def test_new_peers_evict_idle_initiators_but_never_a_cached_reply():
    table = reply_cache(peers=3)
    table.acknowledged("idle", 1, 5)
    table.keep("busy", 1, flow(0), now=0.0)
    for i in range(50):
        assert table.acknowledged(f"stranger {i}", 1, 1)
    assert table.find("busy", 0) is not None
    assert not table.is_finished("idle", 0), "an idle initiator was forgotten"


def test_cached_replies_per_initiator_are_bounded():
    table, kept = reply_cache(), 0
    while table.has_place("a") and kept < 10_000:
        table.keep("a", 1, Cancelled(kept), now=0.0)
        kept += 1
    assert 64 < kept < 1000
    table.acknowledged("a", 1, kept)
    assert table.has_place("a")


@given(
    st.floats(0, HORIZON_S),
    st.floats(0, HORIZON_S),
    st.floats(0, 4 * HORIZON_S),
    st.floats(0.9, 1.1),
)
def test_the_responder_forgets_later_than_the_initiator_even_if_its_clock_is_a_tenth_off(
    latency_s, timeout_s, query_s, pace
):
    initiator, responder = open_exchanges(), reply_cache()
    pending = opened(initiator, "b", now=0.0)
    initiator.mark_unresolved(pending, timeout_s)
    responder.keep("a", 1, flow(pending.seq), now=latency_s * pace)
    initiator.expire(query_s)
    responder.expire(query_s * pace)
    if initiator.is_open(pending):
        assert responder.find("a", pending.seq) is not None


class CacheModel(RuleBasedStateMachine):
    """Compares the reply cache with a flat list of replies."""

    peers = st.sampled_from(["a", "b", "c", "d"])

    def __init__(self) -> None:
        super().__init__()
        self.table = reply_cache()
        self.kept: list[tuple[str, int, int, float]] = []
        self.incarnations: dict[str, int] = {}
        self.now = 0.0
        self.arriving = 0

    @rule(peer=peers, incarnation=st.integers(1, 3), floor=st.integers(0, 12))
    def acknowledge(self, peer, incarnation, floor):
        alive = max(self.incarnations.get(peer, 0), 0)
        accepted = self.table.acknowledged(peer, incarnation, floor)
        holds = any(p == peer for p, *_ in self.kept)
        if holds:
            assert accepted == (incarnation >= alive)
        if not accepted:
            return
        if incarnation > alive and holds:
            self.kept = [k for k in self.kept if k[0] != peer]
        self.incarnations[peer] = incarnation
        self.kept = [k for k in self.kept if k[0] != peer or k[1] >= floor]

    @rule(peer=peers, seq=st.integers(0, 12), size=st.integers(0, 300))
    def keep(self, peer, seq, size):
        if self.table.find(peer, seq) or self.table.is_finished(peer, seq):
            return
        if self.table.has_place(peer) and self.table.has_room(4 * size):
            reply = flow(seq, size) if size else Cancelled(seq)
            self.table.keep(peer, self.incarnations.setdefault(peer, 1), reply, self.now)
            self.kept.append((peer, seq, 4 * size, self.now))

    @rule(seconds=st.floats(0, 80))
    def pass_time(self, seconds):
        self.now += seconds
        self.table.expire(self.now)
        self.kept = [k for k in self.kept if self.now - k[3] <= 2.25 * HORIZON_S]

    @rule(nbytes=st.integers(0, 2000))
    def begin_arriving(self, nbytes):
        if self.table.has_room(nbytes):
            self.table.arriving_bytes += nbytes
            self.arriving += nbytes

    @precondition(lambda self: self.arriving)
    @rule()
    def end_arriving(self):
        self.table.arriving_bytes -= self.arriving
        self.arriving = 0

    @invariant()
    def bytes_are_exact(self):
        assert self.table.nbytes == sum(nbytes for _, _, nbytes, _ in self.kept)
        assert len(self.table) == len(self.kept)
        assert all(self.table.find(peer, seq) is not None for peer, seq, *_ in self.kept)
        assert 0 <= self.table.nbytes + self.arriving <= LIMIT_BYTES
        assert self.table.has_room(LIMIT_BYTES - self.table.nbytes - self.arriving)


CacheModel.TestCase.settings = settings(max_examples=150, stateful_step_count=40)
TestCacheModel = pytest.mark.slow(CacheModel.TestCase)


def test_a_peer_is_busy_while_a_reply_is_awaited_or_many_outcomes_are_unknown():
    table = open_exchanges()
    waiting, slow = opened(table, "a"), opened(table, "b")
    table.detach(slow)
    assert (table.busy_peers(), list(table.in_flight)) == ({"a", "b"}, [waiting])
    for exchange in (waiting, slow, *(opened(table, "c") for _ in range(8))):
        table.mark_unresolved(exchange, 0.0)
    assert table.busy_peers() == {"c"}


def test_only_a_request_that_was_sent_to_that_peer_can_cross_one_of_its_own():
    table = open_exchanges()
    opened(table, "a").nbytes = 16
    opened(table, "b")
    assert [table.is_asking(peer, b"") for peer in "abc"] == [True, False, False]


def test_only_an_unresolved_exchange_is_queried_and_not_before_its_time():
    table = open_exchanges()
    lost, _ = opened(table, "a"), opened(table, "b")
    table.mark_unresolved(lost, 0.0)
    lost.next_attempt = 2.0
    assert (table.overdue(1.0), table.overdue(2.0)) == ([], [lost])


def test_an_expired_reply_counts_as_finished_and_one_in_progress_does_not_expire():
    cache = reply_cache()
    cache.keep("a", 1, flow(3), 0.0)
    cache.keep("b", 1, flow(3), 0.0).is_mixing = True
    cache.expire(3 * HORIZON_S)
    assert [cache.is_finished("a", seq) for seq in (3, 4)] == [True, False]
    assert [cache.find(peer, 3) is None for peer in "ab"] == [True, False]


def test_the_floors_of_peers_without_cached_replies_are_kept():
    cache = reply_cache()
    for peer in "ab":
        cache.acknowledged(peer, 1, 5)
    assert [cache.is_finished(peer, 4) for peer in "ab"] == [True, True]


def test_the_floor_passes_the_last_exchange_once_that_is_closed():
    table = open_exchanges()
    table.close(opened(table, "a"))
    assert table.ack_floor("a") == 1
