"""Enforces which peers may take part: suspensions, bans and revocations.

    suspension  temporary, after too many faults (`core/trust.py`)
    ban         permanent, after a peer signed two different models for one exchange
    revocation  signed with the swarm's admission key, or an entry of the local deny list
    denial      by an operator for the whole swarm, until one lifts it (`node/members/denying.py`)

Nothing here awaits. Except for a denial, a peer's claim about another counts only if it is signed.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from p2pfl.core.membership import Membership
from p2pfl.core.trust import (
    EquivocationDetector,
    EquivocationProof,
    Reputation,
    contradict,
    revocation_bytes,
    statement_bytes,
)
from p2pfl.core.wire.messages import Packet, Reason, Revocation, SignedDigest
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.node.peers.copies import DuplicateNodes
from p2pfl.node.peers.incompatible import named
from p2pfl.ports import Clock, Executor, RevocationList, Signer
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.work import Spawn
from p2pfl.support.units import list_text

log = logging.getLogger(__name__)

REVOKED = (
    "this node is revoked by the swarm's admission key, so members refuse it; to take part again, "
    "stop it, delete identity.json in its state directory, and have its new id admitted "
    "(`p2pfl id`, `p2pfl cert issue`)"
)
_DENIALS_SHOWN = 3
_TRACKED_SIGNERS = 256
_VERIFIED_PER_MESSAGE = 4
"""Signed digests verified per packet; each takes about 0.1 ms."""
_DIGESTS_PER_EXCHANGE = 2
_PROOFS_QUEUED = 16
_PROOF_FORWARDS = 16
"""Each node forwards a proof so often. Once most have banned an equivocator, its digests stop
circulating, and the last nodes would never find a contradiction by themselves."""
_REVOCATIONS_PER_MESSAGE = 16
_REVOCATION_WAIT_S = 2.0
"""Time that members need to find a joining node and send it their revocations."""


class Validity(NamedTuple):
    """When a certificate expires, and when that was last checked, in Unix seconds.

    Attributes:
        notice_s: so long before its end, a certificate is due for renewal.
    """

    until: int
    checked_at: float
    notice_s: float


@dataclass(kw_only=True)
class Trust:
    """Tracks the faults, bans and revocations of other nodes.

    Attributes:
        me: own id.
        swarm: its name, which is part of what is signed.
        authenticates: whether the transport authenticates senders.
        signer: signs our snapshots and checks others'; None where nothing is signed.
        revocations: stores the revocations received from peers.
        on_proof: called with the proof when a verified member is banned.
        equivocations: the digests that other nodes signed.
        denied: excluded nodes by id; one without a proof is on the local deny list, or shut out.
        denied_by: a warning for each of the first few members that exclude this node, by id.
        certificate: this node's own, in a strict swarm.
    """

    me: str
    swarm: str
    members: Membership
    state: GossipState
    reputation: Reputation
    recorder: Recorder
    clock: Clock
    rng: np.random.Generator
    authenticates: bool
    signer: Signer | None
    revocations: RevocationList | None
    on_proof: Callable[[EquivocationProof], None]
    equivocations: EquivocationDetector = field(
        default_factory=lambda: EquivocationDetector(_TRACKED_SIGNERS)
    )
    denied: dict[str, Revocation] = field(default_factory=dict)
    denied_by: dict[str, str] = field(default_factory=dict)
    copies: DuplicateNodes = field(default_factory=DuplicateNodes)
    certificate: Validity | None = None
    _only_shut_out: set[str] = field(default_factory=set)
    """Those of `denied` that are neither revoked nor on the local deny list."""
    _wait_until: float = math.inf
    _proofs_to_forward: deque[EquivocationProof] = field(
        default_factory=lambda: deque(maxlen=_PROOF_FORWARDS * _PROOFS_QUEUED)
    )

    # --- queries ---------------------------------------------------------------------------------

    def is_banned(self, peer: str) -> bool:
        """Whether a peer is revoked, denied or banned, which blocks all messages both ways."""
        return peer != self.me and (peer in self.denied or peer in self.reputation.bans)

    def is_blocked(self, peer: str) -> bool:
        """Whether model transfers with a peer are blocked: it is banned or suspended."""
        # the usual case, and every exchange asks
        if not (self.denied or self.reputation.has_faults):
            return False
        return self.is_banned(peer) or self.reputation.is_suspended(peer, self.clock())

    @property
    def revocation_wait_s(self) -> float:
        """Seconds until models may be transferred; a strict swarm waits for revocations first."""
        is_strict = self.signer is not None and self.signer.is_strict
        return max(self._wait_until - self.clock(), 0.0) if is_strict else 0.0

    @property
    def is_revoked(self) -> bool:
        """Whether this node has seen its own revocation."""
        return self.me in self.denied and bool(self.denied[self.me].proof)

    def warnings(self) -> list[str]:
        """Say that this node is excluded, if it is."""
        return [REVOKED] if self.is_revoked else list(self.denied_by.values())

    # --- gossip ----------------------------------------------------------------------------------

    def digests_for(self, peer: str) -> tuple[SignedDigest, ...]:
        """Return a recent proof, or a sample of others' digests, for a model sent to `peer`."""
        if self._proofs_to_forward:
            proof = self._proofs_to_forward.popleft()
            return proof.first, proof.second
        return self.equivocations.sample(_DIGESTS_PER_EXCHANGE, self.rng, not_of=peer)

    def sample_revocations(self) -> tuple[Revocation, ...]:
        """Sample signed revocations to piggyback on a packet."""
        signed = [revocation for revocation in self.denied.values() if revocation.proof]
        if len(signed) > _REVOCATIONS_PER_MESSAGE:
            chosen = self.rng.choice(len(signed), _REVOCATIONS_PER_MESSAGE, replace=False)
            signed = [signed[place] for place in sorted(chosen)]
        return tuple(signed)

    def on_message(self, packet: Packet, now: float) -> None:
        """Process the signed digests and revocations that a member piggybacked."""
        if self.signer is None:
            return
        self._wait_until = min(self._wait_until, now + _REVOCATION_WAIT_S)
        for signed in packet.digests[:_VERIFIED_PER_MESSAGE]:
            # verified members only: keys are free to create and could evict real entries
            if signed.node in self.members.verified() and not self.check(signed):
                # honest nodes forward only what they verified, and with authentication relayed
                # packets never get here
                self.record_fault(packet.sender, Reason.PROOF)
        if len(packet.digests) > 1:
            self._on_pair(self.signer, packet.digests[0], packet.digests[1])
        if not all(map(self._on_revocation, packet.revocations)):
            self.record_fault(packet.sender, Reason.PROOF)

    def on_denial(self, reply: Packet) -> None:
        """Warn once of a member that excludes this node; its refusal may hold the revocation."""
        for revocation in [one for one in reply.revocations if one.node == self.me][:1]:
            self._on_revocation(revocation)
        is_told = self.is_revoked or reply.sender in self.denied_by
        if not is_told and len(self.denied_by) < _DENIALS_SHOWN:
            text = self.denied_by[reply.sender] = (
                f"{named(reply.name, reply.address)} refuses this node, which is revoked or on "
                "its deny list; ask whoever runs that member. After a `p2pfl deny`, "
                f"`p2pfl allow {self.me[:8]}` there lets it in"
            )
            log.warning("%s", text)

    def check(self, signed: SignedDigest) -> bool:
        """Record a signed digest and ban an equivocating signer; False if the signature is bad."""
        if self.signer is None or self.equivocations.has_seen(signed):
            return True
        if not self._is_signed(self.signer, signed):
            return False
        evidence = self.equivocations.observe(signed)
        if evidence is not None:
            self._on_equivocation(evidence)
        return True

    def _is_signed(self, signer: Signer, signed: SignedDigest) -> bool:
        return signer.is_signed(signed.node, statement_bytes(self.swarm, signed), signed.proof)

    def _on_pair(self, signer: Signer, first: SignedDigest, second: SignedDigest) -> None:
        """Accept a forwarded proof, even one that is too old for the detector."""
        if (
            contradict(first, second)
            and first.node in self.members.verified()
            and self._is_signed(signer, first)
            and self._is_signed(signer, second)
        ):
            self._on_equivocation(EquivocationProof(first, second))

    def _on_equivocation(self, proof: EquivocationProof) -> None:
        offender = proof.first.node
        was_verified = offender in self.members.verified()
        if not self.ban(offender):
            return
        self.recorder.counters.count_peer_fault(offender, Reason.EQUIVOCATION)
        self._report([offender], f"signed two models for exchange {proof.first.seq}")
        if was_verified:  # so that throwaway keys cannot fill the disk or the queue
            self._proofs_to_forward.extend([proof] * _PROOF_FORWARDS)
            self.on_proof(proof)

    # --- sanctions -------------------------------------------------------------------------------

    def record_fault(self, peer: str, reason: str) -> None:
        """Count a peer's fault; too many suspend it, if senders are authenticated."""
        self.recorder.counters.count_peer_fault(peer, reason)
        if self.authenticates and self.reputation.fault(peer, reason, self.clock()):
            self._report([peer], f"too many faults, most recently {reason}")

    def ban(self, peer: str) -> bool:
        """Ban a peer against which there is proof; True if it was not banned yet."""
        now = self.clock()
        is_new = self.reputation.ban(peer, Reason.EQUIVOCATION, now)
        if is_new and self.is_banned(peer):
            self.recorder.members(self.members.ban(peer, now))
        return is_new

    def deny(self, *revocations: Revocation) -> None:
        """Exclude revoked or locally denied nodes; the log gets one line for each reason."""
        by_reason: dict[str, list[str]] = {}
        for revocation in revocations:
            if revocation.node in self.denied and self.denied[revocation.node].proof:
                continue
            self._only_shut_out.discard(revocation.node)
            self.denied[revocation.node] = revocation
            self.recorder.members(self.members.ban(revocation.node, self.clock()))
            why = "revoked by the swarm's admission key" if revocation.proof else "denied here"
            by_reason.setdefault(why, []).append(revocation.node)
        for why, peers in by_reason.items():
            self._report(peers, why, kind="denied")

    def shut_out(self, peer: str) -> None:
        """Exclude a peer until `let_in`."""
        if peer == self.me or peer in self.denied:
            return
        self._only_shut_out.add(peer)
        self.denied[peer] = Revocation(peer, 0, b"")
        self.recorder.members(self.members.ban(peer, self.clock()))

    def let_in(self, peer: str) -> None:
        """Undo `shut_out`; a revocation, a ban and the local deny list still hold."""
        if peer not in self._only_shut_out:
            return
        self._only_shut_out.remove(peer)
        del self.denied[peer]
        if not self.is_banned(peer):
            self.members.unban(peer)

    def _on_revocation(self, revocation: Revocation) -> bool:
        """Apply a gossiped revocation if it is new; return False if its signature is invalid."""
        known = self.denied.get(revocation.node)
        if self.signer is None or (known is not None and known.proof):
            return True
        if not self.signer.is_signed_by_admission_key(
            revocation_bytes(revocation), revocation.proof
        ):
            return False
        self.deny(revocation)
        if self.state.filter.trusts_one_peer:
            # our model may stem from the revoked node: lower its age so that no peer catches up
            # with it, and if we are still joining, catch up with an older one first
            self.state.weights.age = min(self.state.age, self.state.own_steps)
            if self.revocation_wait_s > 0:
                self.state.catching_up.fall_behind()
        if self.revocations is not None:
            self.revocations.keep(revocation)
        return True

    def _report(self, peers: list[str], why: str, kind: str = "suspended") -> None:
        others = [peer[:8] for peer in peers if not (peer == self.me and self.is_revoked)]
        if len(others) < len(peers):
            log.warning("%s", REVOKED)
        if others:
            who = f"peer {others[0]} is" if len(others) == 1 else f"peers {list_text(others)} are"
            log.warning("%s %s: %s", who, kind, why)
        for peer in peers:
            self.recorder.notice(kind, why, peer)


class ProofQueue:
    """Stores the proofs of bans one at a time, since each may take 0.2 s.

    Args:
        store: writes one proof, in the executor; None keeps no proofs.
    """

    def __init__(
        self, store: Callable[[EquivocationProof], None] | None, executor: Executor, spawn: Spawn
    ) -> None:
        self._store = store
        self._executor = executor
        self._spawn = spawn
        self._proofs: deque[EquivocationProof] = deque()
        self._is_flushing = False

    def add(self, proof: EquivocationProof) -> None:
        """Have a proof written soon."""
        if self._store is None:
            return
        self._proofs.append(proof)
        if not self._is_flushing:
            self._is_flushing = True
            self._spawn(self.flush(), name="evidence")

    async def flush(self) -> None:
        """Write all queued proofs."""
        try:
            while self._proofs and self._store is not None:
                proof = self._proofs.popleft()
                try:
                    await self._executor(self._store, proof)
                except asyncio.CancelledError:
                    # the write may not have started; shutdown retries it
                    self._proofs.appendleft(proof)
                    raise
        finally:
            self._is_flushing = False
