"""Exactly-once bookkeeping: the initiator's open exchanges and the responder's reply cache.

An exchange must take effect at both ends or at neither, although the network loses, duplicates and
delays messages. The initiator numbers its exchanges (`seq`, per incarnation) and tracks each until
it knows the outcome. The responder caches its reply until it is acknowledged: every packet carries
a cumulative ack *floor*, as in TCP. After a timeout the initiator sends `QueryOutcome`, which
returns the cached reply or permanently cancels an unknown seq.

All state is bounded, and the responder always expires an exchange later than the initiator does.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.parts import covers_most
from p2pfl.core.wire.messages import Cancelled, CaughtUp, Flow, payload_of
from p2pfl.gossip.rules.exchange.low_rank_flows import Asked

SEQS_PER_INCARNATION = 2**32
"""Size of the range of sequence numbers that one incarnation uses."""
_OPEN_PER_PEER_MAX = 8
"""A peer with this many open exchanges gets no new ones."""
_REPLIES_MAX = 256
"""Cached replies per initiator: several times what a well-behaved one needs."""


@dataclass(slots=True)
class OpenExchange:
    """An exchange that this node initiated and whose outcome it does not know yet.

    Attributes:
        own_steps: our step count when it was opened, to measure the lag of the reply.
        lineage: of the weights that were sent; a flow for an earlier lineage is dropped.
        weight: share of our model reserved for it.
        clip: the bound on distance that was sent with it, 0 for none.
        part, nbytes: what was sent; a flow for another part is not applied.
        age: of the model that was sent.
        unresolved: no valid reply arrived in time, so `QueryOutcome` is needed.
        settled: number of values subtracted before the reply was interrupted.
        is_settling: a flow is being subtracted, so a duplicate reply must be ignored.
        carried: the share of its weight that takes effect in its codec.
        sent: a copy of the values, while it is in flight on a link that is slower than a cycle.
        asked: the bases of a low-rank request.
    """

    peer: str
    seq: int
    started: float
    own_steps: int
    lineage: int
    weight: float
    clip: float = 0.0
    part: bytes = b""
    nbytes: int = 0
    unresolved: bool = False
    unresolved_since: float = 0.0
    attempts: int = 0
    settled: int = 0
    is_settling: bool = False
    next_attempt: float = 0.0
    carried: float = 1.0
    sent: Vector | None = field(default=None, compare=False)
    age: int = 0
    asked: Asked | None = field(default=None, compare=False)


class OpenExchanges:
    """Assigns sequence numbers and tracks the open exchanges of an initiator.

    Args:
        horizon_s: an exchange that stays unresolved for longer is abandoned.
        limit: maximum number of open exchanges.
        first: the first seq, a multiple of `SEQS_PER_INCARNATION`. It is random at each start, so
            two devices running copies of one state neither get each other's cached replies nor sign
            different models for the same seq.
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
        """Exchanges that hold a slot; unresolved ones do not, so a dead peer blocks nothing."""
        return self._in_flight.values()

    def busy_peers(self) -> set[str]:
        """Return peers with a pending request or too many open exchanges, to avoid congestion."""
        busy = set(self._slow)
        for peer, by_seq in self._open.items():
            if len(by_seq) >= _OPEN_PER_PEER_MAX or not self._in_flight.keys().isdisjoint(by_seq):
                busy.add(peer)
        return busy

    def is_asking(self, peer: str, part: bytes) -> bool:
        """Whether a request about most of this part of the model has been sent to `peer`."""
        return peer in self._open and any(
            one.peer == peer and one.nbytes and covers_most(one.part, part)
            for one in self._in_flight.values()
        )

    def reserved(self, lineage: int) -> float:
        """Return Q, the total weight reserved by exchanges in flight."""
        return sum([e.weight * e.carried for e in self._in_flight.values() if e.lineage == lineage])

    def open(
        self, peer: str, own_steps: int, lineage: int, weight: float, now: float
    ) -> OpenExchange:
        """Open an exchange with `peer`; at the limit, abandon the oldest unresolved one."""
        if len(self) >= self._limit:
            self.close(min(self, key=lambda e: (not e.unresolved, e.started)))
        exchange = OpenExchange(peer, self._next_seq, now, own_steps, lineage, weight)
        self._next_seq += 1
        self._open.setdefault(peer, {})[exchange.seq] = exchange
        self._in_flight[exchange.seq] = exchange
        return exchange

    def detach(self, exchange: OpenExchange) -> None:
        """Release a slow exchange's slot and weight; its peer stays busy until it ends."""
        if self._in_flight.pop(exchange.seq, None) is not None:
            self._slow[exchange.peer] = exchange.seq

    def mark_unresolved(self, exchange: OpenExchange, since: float) -> None:
        """Stop waiting for the reply; the outcome has to be queried."""
        if not exchange.unresolved:
            exchange.unresolved, exchange.unresolved_since = True, since
            self._stop_waiting(exchange)

    def is_open(self, exchange: OpenExchange) -> bool:
        """Whether the outcome is still unknown."""
        return self._open.get(exchange.peer, {}).get(exchange.seq) is exchange

    def close(self, exchange: OpenExchange) -> None:
        """Stop tracking an exchange."""
        self._stop_waiting(exchange)
        by_seq = self._open.get(exchange.peer, {})
        by_seq.pop(exchange.seq, None)
        if not by_seq:
            self._open.pop(exchange.peer, None)

    def _stop_waiting(self, exchange: OpenExchange) -> None:
        self._in_flight.pop(exchange.seq, None)
        if self._slow.get(exchange.peer) == exchange.seq:
            del self._slow[exchange.peer]

    def ack_floor(self, peer: str) -> int:
        """Return the seq below which all our exchanges with `peer` are finished."""
        return min(self._open[peer]) if peer in self._open else self._next_seq

    def overdue(self, now: float) -> list[OpenExchange]:
        """Unresolved exchanges whose next QueryOutcome is due."""
        return [e for e in self if e.unresolved and e.next_attempt <= now]

    def expire(self, now: float) -> list[OpenExchange]:
        """Close and return the exchanges that were unresolved for longer than the horizon."""
        late = [e for e in self if e.unresolved and now - e.unresolved_since > self._horizon_s]
        for exchange in late:
            self.close(exchange)
        return late


@dataclass(slots=True)
class CachedReply:
    """A reply kept for duplicate requests and `QueryOutcome`.

    Attributes:
        is_mixing: its payload is still being computed.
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
    """Cached replies by initiator and seq, for each initiator's latest incarnation.

    Args:
        horizon_s: how long the initiator waits for a reply, and then resolves.
        limit_bytes: maximum total size of cached payloads.
        limit_peers: maximum number of initiators.

    Attributes:
        nbytes: total size of cached payloads.
        arriving_bytes: size of payloads being received, which count towards the limit.
    """

    def __init__(self, *, horizon_s: float, limit_bytes: int, limit_peers: int) -> None:
        # the initiator waits for up to one horizon, then resolves for another; a quarter more, so
        # that clocks of slightly different speed do no harm
        self._horizon_s = horizon_s * 2.25
        self.limit = limit_bytes
        self.limit_peers = limit_peers
        self._initiators: dict[str, _Initiator] = {}
        self.nbytes = 0
        self.arriving_bytes = 0

    def __len__(self) -> int:
        return sum(len(initiator.replies) for initiator in self._initiators.values())

    def has_room(self, nbytes: int) -> bool:
        """Whether a reply of `nbytes` more fits, counting payloads that are arriving."""
        return self.nbytes + self.arriving_bytes + nbytes <= self.limit

    def has_place(self, peer: str) -> bool:
        """Whether another reply to `peer` fits within the limits on entries and initiators."""
        initiator = self._initiators.get(peer)
        if initiator is not None:
            return len(initiator.replies) < _REPLIES_MAX
        return len(self._initiators) < self.limit_peers or self._idle() is not None

    def acknowledged(self, peer: str, incarnation: int, floor: int) -> bool:
        """Drop the replies below `peer`'s ack floor; return False for an outdated incarnation."""
        initiator = self._initiators.get(peer)
        if initiator is None:
            # create an entry only if it could reject a later packet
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
        if floor and floor // SEQS_PER_INCARNATION < initiator.ack_floor // SEQS_PER_INCARNATION:
            return False  # another process has the same id and incarnation
        initiator.ack_floor = max(initiator.ack_floor, floor)
        if floor > 0 and initiator.replies:
            self._drop(initiator, [seq for seq in initiator.replies if seq < floor])
        return True

    def find(self, peer: str, seq: int) -> CachedReply | None:
        """Return the cached reply to exchange `seq` of `peer`'s current incarnation."""
        initiator = self._initiators.get(peer)
        return initiator.replies.get(seq) if initiator else None

    def is_finished(self, peer: str, seq: int) -> bool:
        """Whether `seq` is below `peer`'s ack floor, so the packet is late or a duplicate."""
        initiator = self._initiators.get(peer)
        return initiator is not None and seq < initiator.ack_floor

    def keep(
        self, peer: str, incarnation: int, reply: Flow | CaughtUp | Cancelled, now: float
    ) -> CachedReply:
        """Cache the final reply to exchange `reply.seq`.

        Requires that `find` returned None and `has_place` True.
        """
        initiator = self._initiators.get(peer) or self._record(peer, incarnation, 0)
        payload = payload_of(reply)
        nbytes = 0 if payload is None else payload.data.nbytes
        cached = initiator.replies[reply.seq] = CachedReply(reply, nbytes, now)
        self.nbytes += nbytes
        return cached

    def expire(self, now: float) -> None:
        """Drop expired replies and raise the ack floor, so that late duplicates are refused."""
        for initiator in self._initiators.values():
            late = [
                seq
                for seq, cached in initiator.replies.items()
                if now - cached.since > self._horizon_s and not cached.is_mixing
            ]
            if late:
                initiator.ack_floor = max(initiator.ack_floor, max(late) + 1)
                self._drop(initiator, late)

    def _idle(self) -> str | None:
        """Return the oldest initiator without cached replies."""
        return next((peer for peer, one in self._initiators.items() if not one.replies), None)

    def _record(self, peer: str, incarnation: int, floor: int) -> _Initiator:
        if len(self._initiators) >= self.limit_peers and (idle := self._idle()) is not None:
            del self._initiators[idle]
        initiator = self._initiators[peer] = _Initiator(incarnation, floor, {})
        return initiator

    def _drop(self, initiator: _Initiator, seqs: list[int]) -> None:
        for seq in seqs:
            self.nbytes -= initiator.replies.pop(seq).nbytes
