"""Trust: what a peer's faults cost it, and proof that a node signed two things of one snapshot.

Reputation is a local opinion, points that fade. It is never told to others as truth, because
whoever can ruin a reputation by words needs no other attack (bad-mouthing; Hoffman, Zage & Nita-
Rotaru, ACM Computing Surveys 42(1), 2009). One fault proves nothing: after a partition honest
models are refused for their distance.

Equivocation is proved for good. Every EXCHANGE carries (swarm, node, incarnation, seq, age, digest
of its payload), signed by the sender's key, and an honest node never uses a number twice. Whoever
signs two statements for one (incarnation, seq) that differ is caught by anyone who sees both, and
everybody can check the two: the node's id is the fingerprint of the key that signed them. Nodes
therefore pass on a few of the statements they heard, as Certificate Transparency's logs do (RFC
9162; fork consistency: Li, Krohn, Mazieres, Shasha, SUNDR, OSDI 2004). A node hears only statements
of members that spoke to it and of whoever asks it, whose certificate the swarm accepts; so each
conviction costs an attacker a key that the swarm admitted.

Rule of the file: bounded, because strangers choose the keys, and what is proved is never pushed out
by what is not; time is `now`; signatures are checked by the caller (`ports.Signer`).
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
from p2pfl.core.messages import Reason, Revocation, SignedDigest

POINTS: Mapping[str, float] = {
    Reason.MALFORMED: 1.0,
    Reason.SHAPE: 4.0,
    Reason.NORM: 2.0,
    Reason.CLIP: 4.0,
    Reason.PROOF: 4.0,
    Reason.RATE: 0.1,
    Reason.DISTANCE: 0.1,
}
"""What a fault costs. Crashes, slowness and lost messages cost nothing: that is churn."""

MAX_BANS = 65_536
"""Convicted peers remembered, by their ids alone: some ten megabytes if all of them come."""
DIGEST_BYTES = 32

_REASONS_SHOWN = 8


@dataclass(slots=True)
class _Record:
    points: float = 0.0
    since: float = 0.0
    is_suspended: bool = False
    reasons: dict[str, int] = field(default_factory=dict)


class Reputation:
    """What is held against peers.

    Args:
        config: what faults cost.
        limit: peers whose points are kept; the one whose fault is longest ago is forgotten first.
        max_bans: peers that are convicted for good, besides those; who is convicted beyond is
            suspended as for its faults, until that has faded.
    """

    def __init__(self, config: ReputationConfig, limit: int, max_bans: int = MAX_BANS) -> None:
        self._config, self._limit, self._max_bans = config, limit, max_bans
        self._records: dict[str, _Record] = {}
        self._bans: dict[str, str] = {}

    def __bool__(self) -> bool:
        """Whether there is anything against anybody."""
        return bool(self._records or self._bans)

    def fault(self, peer: str, reason: str, now: float) -> bool:
        """Count a fault; True if the peer is suspended from now on."""
        return self._count(peer, reason, POINTS.get(reason, 0.0), now)

    def ban(self, peer: str, reason: str, now: float) -> bool:
        """Suspend for good; True if it was not yet."""
        if peer in self._bans:
            return False
        if len(self._bans) >= self._max_bans:
            return self._count(peer, reason, self._config.suspend_at, now)
        self._bans[peer] = reason
        self._records.pop(peer, None)
        return True

    def is_banned(self, peer: str) -> bool:
        """Whether a peer is suspended for good."""
        return peer in self._bans

    def points(self, peer: str, now: float) -> float:
        """What is left of a peer's points: 0 for one without fault."""
        record = self._records.get(peer)
        if record is None:
            return 0.0
        return float(record.points * 0.5 ** ((now - record.since) / self._config.half_life_s))

    def is_suspended(self, peer: str, now: float) -> bool:
        """Whether we neither ask nor answer a peer for now."""
        record = self._records.get(peer)
        was_suspended = record is not None and record.is_suspended
        return peer in self._bans or (
            was_suspended and self.points(peer, now) > self._config.resume_at
        )

    def suspended(self, now: float) -> dict[str, dict[str, int]]:
        """Who is suspended, and for how many of which faults; of the convicted the newest."""
        result = {
            peer: dict(record.reasons)
            for peer, record in self._records.items()
            if self.is_suspended(peer, now)
        }
        for peer in islice(reversed(self._bans), self._limit):
            result[peer] = {self._bans[peer]: 1}
        return result

    def _count(self, peer: str, reason: str, points: float, now: float) -> bool:
        """True if the peer is suspended from now on."""
        if not points or peer in self._bans:
            return False
        decayed = self.points(peer, now)
        record = self._records.pop(peer, None) or _Record()
        if len(self._records) >= self._limit:
            del self._records[next(iter(self._records))]
        self._records[peer] = record
        was_suspended = record.is_suspended and decayed > self._config.resume_at
        record.points, record.since = decayed + points, now
        record.is_suspended = was_suspended or record.points >= self._config.suspend_at
        if reason in record.reasons or len(record.reasons) < _REASONS_SHOWN:
            record.reasons[reason] = record.reasons.get(reason, 0) + 1
        return record.is_suspended and not was_suspended


# --- what is signed -----------------------------------------------------------------------------


def new_digest() -> blake3:
    """To be told a payload piece by piece.

    BLAKE3 (O'Connor, Aumasson, Neves, Wilcox-O'Hearn 2020): several times as fast as SHA-256, also
    on small devices, whose processors have no instructions for the latter.
    """
    return blake3()


def statement_bytes(swarm: str, statement: SignedDigest) -> bytes:
    """What the node signs: every field but the proof, for one swarm and for nothing else."""
    said = statement
    fields = (swarm, said.node, said.incarnation, said.seq, said.age, said.digest)
    packed: bytes = msgpack.packb(("p2pfl-snapshot-1", *fields), use_bin_type=True)
    return packed


def revocation_bytes(revocation: Revocation) -> bytes:
    """What the admission key signs; the key is of one swarm only, so the swarm need not be
    named."""
    packed: bytes = msgpack.packb(
        ("p2pfl-revocation-1", revocation.node, revocation.at), use_bin_type=True
    )
    return packed


@dataclass(frozen=True, slots=True)
class EquivocationProof:
    """Two statements of one node for one seq: no honest node makes them."""

    first: SignedDigest
    second: SignedDigest


def contradict(first: SignedDigest, second: SignedDigest) -> bool:
    """Whether both are about the same snapshot and say different things of it."""
    key = first.node == second.node and _key(first) == _key(second)
    return key and (first.age, first.digest) != (second.age, second.digest)


class EquivocationDetector:
    """Remembers the newest statements of each node, and notices a contradiction.

    Newest by (incarnation, seq), in whatever order they came: a node moves us to forget one of its
    own only by going on to later ones, and what is as old as what was forgotten is `has_forgotten`
    from then on, so it cannot be said a second time to us.

    Args:
        nodes: nodes whose statements are remembered; the one heard of longest ago is forgotten.
        per_node: statements remembered of one node; nobody can talk others out of our memory.
    """

    def __init__(self, nodes: int, per_node: int = 32) -> None:
        self._nodes, self._per_node = nodes, per_node
        self._seen: OrderedDict[str, dict[tuple[int, int], SignedDigest]] = OrderedDict()
        self._forgotten: dict[str, tuple[int, int]] = {}
        self._recent: tuple[SignedDigest, ...] | None = None

    def __len__(self) -> int:
        return sum(map(len, self._seen.values()))

    def has_seen(self, statement: SignedDigest) -> bool:
        """Whether exactly this was heard before: then its signature need not be checked again."""
        return self._seen.get(statement.node, {}).get(_key(statement)) == statement

    def has_forgotten(self, node: str, incarnation: int, seq: int) -> bool:
        """Whether what `node` says of this number can no longer be held against what it said."""
        forgotten = self._forgotten.get(node)
        return forgotten is not None and (incarnation, seq) <= forgotten

    def observe(self, statement: SignedDigest) -> EquivocationProof | None:
        """Take in a statement whose signature was checked; a proof if it contradicts another."""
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
        """Up to `count` of those heard, by chance, to pass on to another than `not_of`."""
        if self._recent is None:
            self._recent = tuple([s for seen in self._seen.values() for s in seen.values()])
        if not self._recent or count == 0:
            return ()
        drawn = rng.integers(len(self._recent), size=count)
        chosen = {int(at): self._recent[int(at)] for at in drawn}
        return tuple(s for _, s in sorted(chosen.items()) if s.node != not_of)


def _key(statement: SignedDigest) -> tuple[int, int]:
    return statement.incarnation, statement.seq
