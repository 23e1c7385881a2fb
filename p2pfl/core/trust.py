"""Peer reputation and equivocation detection.

Reputation is a local penalty score with exponential decay. It is never gossiped, because that would
allow bad-mouthing (Hoffman, Zage & Nita-Rotaru, ACM Computing Surveys 42(1), 2009). A single fault
proves nothing: after a partition, honest models are refused for their distance.

Equivocation is provable and leads to a permanent ban. Every exchange carries a signed statement
(swarm, node, incarnation, seq, age, payload digest), and an honest node never reuses a seq. Two
different statements for one (incarnation, seq) are a proof that any node can verify, since a node
id is the fingerprint of its signing key. Nodes therefore forward a sample of the statements they
receive, as in Certificate Transparency (RFC 9162; fork consistency: Li, Krohn, Mazieres, Shasha,
SUNDR, OSDI 2004). Statements are accepted only about verified members and authenticated initiators,
so each ban costs an attacker one admitted key.

All tables are bounded, because peers choose their keys, and penalties never evict a ban. The caller
verifies signatures (`ports.Signer`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import islice

import msgpack
import numpy as np
from blake3 import blake3

from p2pfl.config import ReputationConfig
from p2pfl.core.limits import put_bounded
from p2pfl.core.wire.messages import Reason, Revocation, SignedDigest

POINTS: Mapping[str, float] = {
    Reason.MALFORMED: 1.0,
    Reason.SHAPE: 4.0,
    Reason.NORM: 2.0,
    Reason.CLIP: 4.0,
    Reason.PROOF: 4.0,
    Reason.RATE: 0.1,
    Reason.DISTANCE: 0.1,
}
"""Penalty points per fault. Crashes, slowness and message loss are churn and cost nothing."""

MAX_BANS = 65_536
"""Maximum number of banned ids stored; about ten megabytes when full."""

_REASONS_SHOWN = 8


@dataclass(slots=True)
class _Record:
    points: float = 0.0
    since: float = 0.0
    is_suspended: bool = False
    reasons: dict[str, int] = field(default_factory=dict)


class Reputation:
    """Tracks the penalty points, suspensions and bans of peers.

    Args:
        config: half-life and thresholds.
        limit: maximum number of peers with points; the one with the oldest fault is evicted.
        max_bans: maximum number of permanent bans; further bans become temporary suspensions.

    Attributes:
        bans: the reason of each permanent ban, by peer.
        has_faults: a peer has got points or a ban.
    """

    def __init__(self, config: ReputationConfig, limit: int, max_bans: int = MAX_BANS) -> None:
        self._config, self._limit, self._max_bans = config, limit, max_bans
        self._records: dict[str, _Record] = {}
        self.bans: dict[str, str] = {}
        self.has_faults = False

    def fault(self, peer: str, reason: str, now: float) -> bool:
        """Record a fault; return True if it starts a suspension."""
        return self._count(peer, reason, POINTS.get(reason, 0.0), now)

    def ban(self, peer: str, reason: str, now: float) -> bool:
        """Suspend a peer permanently; return True if the ban is new."""
        if peer in self.bans:
            return False
        if len(self.bans) >= self._max_bans:
            return self._count(peer, reason, self._config.suspend_at, now)
        self.bans[peer], self.has_faults = reason, True
        self._records.pop(peer, None)
        return True

    def points(self, peer: str, now: float) -> float:
        """Return a peer's penalty points after decay."""
        record = self._records.get(peer)
        if record is None:
            return 0.0
        return float(record.points * 0.5 ** ((now - record.since) / self._config.half_life_s))

    def is_suspended(self, peer: str, now: float) -> bool:
        """Whether requests to and from a peer are currently blocked."""
        record = self._records.get(peer)
        was_suspended = record is not None and record.is_suspended
        return peer in self.bans or (
            was_suspended and self.points(peer, now) > self._config.resume_at
        )

    def suspended(self, now: float) -> dict[str, dict[str, int]]:
        """Return fault counts by reason for suspended peers and the most recently banned ones."""
        result = {
            peer: dict(record.reasons)
            for peer, record in self._records.items()
            if self.is_suspended(peer, now)
        }
        for peer in islice(reversed(self.bans), self._limit):
            result[peer] = {self.bans[peer]: 1}
        return result

    def _count(self, peer: str, reason: str, points: float, now: float) -> bool:
        """Add penalty points; return True if they start a suspension."""
        if not points or peer in self.bans:
            return False
        self.has_faults = True
        decayed = self.points(peer, now)
        record = self._records.get(peer) or _Record()
        put_bounded(self._records, peer, record, self._limit)
        was_suspended = record.is_suspended and decayed > self._config.resume_at
        record.points, record.since = decayed + points, now
        record.is_suspended = was_suspended or record.points >= self._config.suspend_at
        if reason in record.reasons or len(record.reasons) < _REASONS_SHOWN:
            record.reasons[reason] = record.reasons.get(reason, 0) + 1
        return record.is_suspended and not was_suspended


# --- signatures ---------------------------------------------------------------------------------


def new_digest() -> blake3:
    """Return an incremental hasher for payloads.

    BLAKE3 (O'Connor, Aumasson, Neves, Wilcox-O'Hearn 2020): several times as fast as SHA-256, also
    on small devices, whose processors have no instructions for the latter.
    """
    return blake3()


def statement_bytes(swarm: str, statement: SignedDigest) -> bytes:
    """Return the bytes that a node signs: a domain tag, the swarm and all fields but the proof."""
    fields = (
        swarm,
        statement.node,
        statement.incarnation,
        statement.seq,
        statement.age,
        statement.digest,
    )
    return bytes(msgpack.packb(("p2pfl-snapshot-1", *fields)))


def revocation_bytes(revocation: Revocation) -> bytes:
    """Return the bytes that the admission key signs; the key itself identifies the swarm."""
    # The label is signed: changing it would invalidate every existing revocation.
    return bytes(msgpack.packb(("p2pfl-denial-1", revocation.node, revocation.at)))


@dataclass(frozen=True, slots=True)
class EquivocationProof:
    """Two conflicting statements that one node signed for the same seq."""

    first: SignedDigest
    second: SignedDigest


def contradict(first: SignedDigest, second: SignedDigest) -> bool:
    """Whether two statements about the same snapshot differ in age or digest."""
    key = first.node == second.node and _key(first) == _key(second)
    return key and (first.age, first.digest) != (second.age, second.digest)


class EquivocationDetector:
    """Stores each node's latest statements and detects contradictions.

    Statements are ordered by (incarnation, seq), not by arrival. A node can evict its own
    statements only by sending later ones. `has_forgotten` then reports the evicted range, so those
    numbers cannot be reused.

    Args:
        nodes: maximum number of nodes tracked; the least recently seen is evicted.
        per_node: statements kept per node, so that one node cannot evict those of others.
    """

    def __init__(self, nodes: int, per_node: int = 32) -> None:
        self._nodes, self._per_node = nodes, per_node
        self._seen: OrderedDict[str, dict[tuple[int, int], SignedDigest]] = OrderedDict()
        self._forgotten: dict[str, tuple[int, int]] = {}
        self._recent: tuple[SignedDigest, ...] | None = None

    def __len__(self) -> int:
        return sum(map(len, self._seen.values()))

    def has_seen(self, statement: SignedDigest) -> bool:
        """Whether this exact statement is stored, so its signature needs no second check."""
        return self._seen.get(statement.node, {}).get(_key(statement)) == statement

    def has_forgotten(self, node: str, incarnation: int, seq: int) -> bool:
        """Whether this number is too old to be checked against the node's earlier statements."""
        forgotten = self._forgotten.get(node)
        return forgotten is not None and (incarnation, seq) <= forgotten

    def observe(self, statement: SignedDigest) -> EquivocationProof | None:
        """Store a verified statement; return a proof if it contradicts an earlier one."""
        seen = self._seen.get(statement.node)
        if seen is None:
            if len(self._seen) >= self._nodes:
                self._forgotten.pop(self._seen.popitem(last=False)[0], None)
            seen = self._seen[statement.node] = {}
        self._seen.move_to_end(statement.node)
        key = _key(statement)
        earlier = seen.get(key)
        if earlier is not None:
            is_proof = contradict(earlier, statement)
            return EquivocationProof(earlier, statement) if is_proof else None
        if self.has_forgotten(statement.node, *key):
            return None
        seen[key] = statement
        if len(seen) > self._per_node:
            oldest = self._forgotten[statement.node] = min(seen)
            del seen[oldest]
        self._recent = None
        return None

    def sample(
        self, count: int, rng: np.random.Generator, *, not_of: str
    ) -> tuple[SignedDigest, ...]:
        """Return up to `count` random statements to forward, excluding those by `not_of`."""
        if self._recent is None:
            self._recent = tuple([s for seen in self._seen.values() for s in seen.values()])
        if not self._recent or count == 0:
            return ()
        drawn = rng.integers(len(self._recent), size=count)
        chosen = {int(at): self._recent[int(at)] for at in drawn}
        return tuple(s for _, s in sorted(chosen.items()) if s.node != not_of)


def _key(statement: SignedDigest) -> tuple[int, int]:
    return statement.incarnation, statement.seq
