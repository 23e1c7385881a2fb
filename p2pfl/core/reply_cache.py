"""Exactly-once bookkeeping: exchanges that are open here, and replies that may be asked for again.

An exchange must take effect at both ends or at neither, over a network that loses, repeats and
delays. The initiator numbers its exchanges (`seq`, within its incarnation) and never forgets one
until it knows its end. The responder keeps its reply until the initiator says it has finished with
it: each packet carries a cumulative *floor*, as TCP acknowledges. What was neither answered nor
cancelled is settled by QueryOutcome, where a seq never seen is cancelled for good.

Rule of the file: bookkeeping only; time is `now`; everything is bounded, and the responder forgets
later than the initiator does, because both count the same horizon and the initiator began first.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass

from p2pfl.core.messages import Cancelled, CaughtUp, Flow, payload_of

SEQS_PER_INCARNATION = 2**32
"""Exchanges that one start can number."""
_OWED_MOST = 8
"""Exchanges with one peer whose end is not known; beyond it the peer is left alone."""
_REPLIES_MAX = 256
"""For one initiator: several times what one that acknowledges and resolves can need."""


@dataclass(slots=True)
class OpenExchange:
    """An exchange that this node began and does not know the end of.

    Attributes:
        own_steps: our local steps when it left, to measure how much we moved meanwhile.
        lineage: which lineage of weights it spoke for; a flow for a replaced one means nothing.
        weight: share of our model set aside for it.
        clip: the bound on distance that was sent with it, 0 for none.
        unresolved: no answer came in time; QueryOutcome asks.
        settled: values of the flow that were subtracted before its answer broke off.
        is_settling: a flow is being subtracted; a repeated answer must not do the same.
    """

    peer: str
    seq: int
    started: float
    own_steps: int
    lineage: int
    weight: float
    clip: float = 0.0
    unresolved: bool = False
    unresolved_since: float = 0.0
    attempts: int = 0
    settled: int = 0
    is_settling: bool = False
    next_attempt: float = 0.0


class OpenExchanges:
    """Numbers the exchanges that this node begins, and remembers the open ones.

    Args:
        horizon_s: an exchange that is left to QueryOutcome for longer is given up.
        limit: open exchanges at most.
        first: number of the first exchange, a multiple of `SEQS_PER_INCARNATION`. Drawn by chance at each start, it
            keeps apart what two devices say that hold copies of one state: neither is given an
            answer that was meant for the other, nor signs another model for its number.
    """

    def __init__(self, *, horizon_s: float, limit: int, first: int = 0) -> None:
        self._horizon_s = horizon_s
        self._limit = limit
        self.first = self._next_seq = first
        self._open: dict[str, dict[int, OpenExchange]] = {}
        self._in_flight: dict[int, OpenExchange] = {}
        self._slow: dict[str, int] = {}

    def __len__(self) -> int:
        return sum(map(len, self._open.values()))

    def __iter__(self) -> Iterator[OpenExchange]:
        for by_seq in self._open.values():
            yield from by_seq.values()

    @property
    def in_flight(self) -> Collection[OpenExchange]:
        """Exchanges that wait for their answer, unresolved ones not counted: a dead peer must not
        hold a slot."""
        return self._in_flight.values()

    def owing(self) -> set[str]:
        """Peers that are being asked, or whose earlier answers we wait for more than once: a link
        that is jammed is not cleared by asking more."""
        asked = {exchange.peer for exchange in self._in_flight.values()} | self._slow.keys()
        return asked | {peer for peer, by_seq in self._open.items() if len(by_seq) >= _OWED_MOST}

    def reserved(self, lineage: int) -> float:
        """Q: shares of our model that answers on their way may still take."""
        return sum([e.weight for e in self._in_flight.values() if e.lineage == lineage])

    def open(
        self, peer: str, own_steps: int, lineage: int, weight: float, now: float
    ) -> OpenExchange:
        """Number a new exchange with `peer`; at the limit the oldest unresolved one is given up."""
        if len(self) >= self._limit:
            self.close(min(self, key=lambda e: (not e.unresolved, e.started)))
        exchange = OpenExchange(peer, self._next_seq, now, own_steps, lineage, weight)
        self._next_seq += 1
        self._open.setdefault(peer, {})[exchange.seq] = exchange
        self._in_flight[exchange.seq] = exchange
        return exchange

    def detach(self, exchange: OpenExchange) -> None:
        """Its answer may still come, but holds no slot and no share any more; its peer is not asked
        again before it has ended."""
        if self._in_flight.pop(exchange.seq, None) is not None:
            self._slow[exchange.peer] = exchange.seq

    def mark_unresolved(self, exchange: OpenExchange, since: float) -> None:
        """No answer came in time; it is asked about from now on."""
        if not exchange.unresolved:
            exchange.unresolved, exchange.unresolved_since = True, since
            self._ends_waiting(exchange)

    def is_open(self, exchange: OpenExchange) -> bool:
        """Whether its end is not known yet."""
        return self._open.get(exchange.peer, {}).get(exchange.seq) is exchange

    def close(self, exchange: OpenExchange) -> None:
        """Its end is known."""
        self._ends_waiting(exchange)
        by_seq = self._open.get(exchange.peer, {})
        by_seq.pop(exchange.seq, None)
        if not by_seq:
            self._open.pop(exchange.peer, None)

    def _ends_waiting(self, exchange: OpenExchange) -> None:
        self._in_flight.pop(exchange.seq, None)
        if self._slow.get(exchange.peer) == exchange.seq:
            del self._slow[exchange.peer]

    def ack_floor(self, peer: str) -> int:
        """All our exchanges with `peer` below this seq are finished."""
        return min(self._open.get(peer, ()), default=self._next_seq)

    def overdue(self, now: float) -> list[OpenExchange]:
        """Unresolved exchanges whose next QueryOutcome is due."""
        return [e for e in self if e.unresolved and e.next_attempt <= now]

    def expire(self, now: float) -> list[OpenExchange]:
        """Give up, and return, what was left to QueryOutcome for longer than the horizon."""
        late = [e for e in self if e.unresolved and now - e.unresolved_since > self._horizon_s]
        for exchange in late:
            self.close(exchange)
        return late


@dataclass(slots=True)
class CachedReply:
    """A reply that may be asked for again.

    Attributes:
        is_mixing: its arithmetic still runs; only then the reply is whole.
    """

    reply: Flow | CaughtUp | Cancelled
    nbytes: int
    since: float
    is_mixing: bool = False


@dataclass(slots=True)
class _Initiator:
    incarnation: int
    ack_floor: int
    replies: dict[int, CachedReply]


class ReplyCache:
    """Replies by initiator and seq, of each initiator's newest incarnation.

    Args:
        horizon_s: how long the initiator waits for a reply, and then resolves.
        limit_bytes: of payloads kept.
        limit_peers: initiators told apart.

    Attributes:
        nbytes: of payloads kept now.
        arriving_bytes: of payloads on their way, for which there must be room as well.
    """

    def __init__(self, *, horizon_s: float, limit_bytes: int, limit_peers: int) -> None:
        # the initiator waits for up to one horizon, then resolves for another; a quarter more, so
        # that clocks of slightly different speed do no harm
        self._horizon_s = horizon_s * 2.25
        self.limit = limit_bytes
        self._limit_peers = limit_peers
        self._initiators: dict[str, _Initiator] = {}
        self.nbytes = 0
        self.arriving_bytes = 0

    def __len__(self) -> int:
        return sum(len(initiator.replies) for initiator in self._initiators.values())

    def has_room(self, nbytes: int) -> bool:
        """Whether a reply of `nbytes` more fits, counting payloads that are arriving."""
        return self.nbytes + self.arriving_bytes + nbytes <= self.limit

    def has_place(self, peer: str) -> bool:
        """Whether one more reply to `peer` can be kept: strangers choose names and numbers."""
        initiator = self._initiators.get(peer)
        if initiator is not None:
            return len(initiator.replies) < _REPLIES_MAX
        return len(self._initiators) < self._limit_peers or self._idle() is not None

    def acknowledged(self, peer: str, incarnation: int, floor: int) -> bool:
        """Note what `peer` has finished with; False for a packet of an earlier incarnation."""
        initiator = self._initiators.get(peer)
        if initiator is None:
            # an empty record is only worth its memory where it can refuse something
            if (floor > 0 or incarnation > 1) and self.has_place(peer):
                self._record(peer, incarnation, floor)
            return True
        if incarnation < initiator.incarnation:
            return False
        if incarnation > initiator.incarnation:
            # a restarted node has no open exchanges: nobody will ask for these replies again
            self._drop(initiator, list(initiator.replies))
            initiator.incarnation, initiator.ack_floor = incarnation, floor
            return True
        initiator.ack_floor = max(initiator.ack_floor, floor)
        self._drop(initiator, [seq for seq in initiator.replies if seq < floor])
        return True

    def find(self, peer: str, seq: int) -> CachedReply | None:
        """The reply to exchange `seq` of `peer`'s present incarnation."""
        initiator = self._initiators.get(peer)
        return initiator.replies.get(seq) if initiator else None

    def is_finished(self, peer: str, seq: int) -> bool:
        """Whether `peer` itself said it is done with `seq`: a late or repeated packet."""
        initiator = self._initiators.get(peer)
        return initiator is not None and seq < initiator.ack_floor

    def keep(
        self, peer: str, incarnation: int, answer: Flow | CaughtUp | Cancelled, now: float
    ) -> CachedReply:
        """Exchange `answer.seq` ends like this, whenever it is asked about again.

        `find` gave None for it, and `has_place` was true.
        """
        initiator = self._initiators.get(peer) or self._record(peer, incarnation, 0)
        payload = payload_of(answer)
        nbytes = 0 if payload is None else payload.data.nbytes
        kept = initiator.replies[answer.seq] = CachedReply(answer, nbytes, now)
        self.nbytes += nbytes
        return kept

    def expire(self, now: float) -> None:
        """Forget what nobody can ask for any more, and refuse it should it come after all."""
        for initiator in self._initiators.values():
            late = [
                seq
                for seq, kept in initiator.replies.items()
                if now - kept.since > self._horizon_s and not kept.is_mixing
            ]
            if late:
                initiator.ack_floor = max(initiator.ack_floor, max(late) + 1)
                self._drop(initiator, late)

    def _idle(self) -> str | None:
        """The initiator known longest of those for whom nothing is kept."""
        return next((peer for peer, one in self._initiators.items() if not one.replies), None)

    def _record(self, peer: str, incarnation: int, floor: int) -> _Initiator:
        if len(self._initiators) >= self._limit_peers and (idle := self._idle()) is not None:
            del self._initiators[idle]
        initiator = self._initiators[peer] = _Initiator(incarnation, floor, {})
        return initiator

    def _drop(self, initiator: _Initiator, seqs: list[int]) -> None:
        for seq in seqs:
            self.nbytes -= initiator.replies.pop(seq).nbytes
