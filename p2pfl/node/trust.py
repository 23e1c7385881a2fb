"""Who may take part, as far as this node is concerned: faults, proofs, and denials.

    fault      any misbehaviour of a peer; too many suspend it for a while (`core/trust.py`)
    evidence   two contradictory statements that a peer signed: it is banned (`core/trust.py`)
    revocation  the swarm's admission key, or this device's owner, excludes a node

Rule of the file: no awaits; what a peer says of another counts only with a signature.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from p2pfl.core.exchange import GossipState
from p2pfl.core.membership import Membership
from p2pfl.core.messages import Packet, Reason, Revocation, SignedDigest
from p2pfl.core.trust import (
    EquivocationDetector,
    EquivocationProof,
    Reputation,
    revocation_bytes,
    statement_bytes,
)
from p2pfl.node.recorder import Recorder
from p2pfl.ports import Clock, RevocationList, Signer

log = logging.getLogger(__name__)

_WITNESSED_NODES = 256
_PASSED_ON_MOST = 4
"""Statements that one packet may have us check: a signature costs a tenth of a ms."""
_STATEMENTS_PER_EXCHANGE = 2
_DENIALS_PER_MESSAGE = 16
_LISTENS_S = 2.0
"""So long the members that are there need to find whoever joins, and to tell it of denials."""


@dataclass(kw_only=True)
class Trust:
    """What is held against other nodes.

    Attributes:
        me: own id.
        swarm: its name, which signatures name too.
        authenticates: whether it is sure who speaks.
        signer: signs our snapshots and checks others'; None where nothing is signed.
        revocations: keeps what peers tell of who is denied.
        convicted: told of evidence against a member that was met.
        witness: what others signed.
        denied: who may not take part, by id; those without a proof are our own opinion.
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
    convicted: Callable[[EquivocationProof], None] | None
    equivocations: EquivocationDetector = field(
        default_factory=lambda: EquivocationDetector(_WITNESSED_NODES)
    )
    denied: dict[str, Revocation] = field(default_factory=dict)
    _listens_until: float = math.inf

    # --- what is asked --------------------------------------------------------------------------

    def is_banned(self, peer: str) -> bool:
        """Whether a peer is denied or convicted: no word passes between us, in either direction."""
        return peer != self.me and (peer in self.denied or self.reputation.is_banned(peer))

    def is_blocked(self, peer: str) -> bool:
        """Whether no model passes between us and a peer: it is banned, or suspended for now."""
        return self.is_banned(peer) or (
            bool(self.reputation) and self.reputation.is_suspended(peer, self.clock())
        )

    @property
    def revocation_wait_s(self) -> float:
        """How long no model may pass yet, because we may not have heard who is denied."""
        is_strict = self.signer is not None and self.signer.is_strict
        return max(self._listens_until - self.clock(), 0.0) if is_strict else 0.0

    # --- what is said and heard -----------------------------------------------------------------

    def digests_for(self, peer: str) -> tuple[SignedDigest, ...]:
        """A few of the statements of others, to ride on a model that goes to `peer`."""
        if self.signer is None:
            return ()
        return self.equivocations.sample(_STATEMENTS_PER_EXCHANGE, self.rng, not_of=peer)

    def sample_revocations(self) -> tuple[Revocation, ...]:
        """Signed denials, to ride on any packet."""
        signed = [revocation for revocation in self.denied.values() if revocation.proof]
        if len(signed) > _DENIALS_PER_MESSAGE:
            chosen = self.rng.choice(len(signed), _DENIALS_PER_MESSAGE, replace=False)
            signed = [signed[place] for place in sorted(chosen)]
        return tuple(signed)

    def member_spoke(self, now: float) -> None:
        """From the first word of a member on we listen only so long for denials."""
        self._listens_until = min(self._listens_until, now + _LISTENS_S)

    def on_message(self, packet: Packet) -> None:
        """Take in what a member passes on of others."""
        for statement in packet.digests[:_PASSED_ON_MOST]:
            # keys of strangers cost nothing, and would crowd out what members said; so would
            # members that were only heard of
            if statement.node in self.members.verified() and not self.check(statement):
                # nobody passes on what it did not check, so it knew; a packet that a relay brings
                # never comes here where it is sure who speaks
                self.record_fault(packet.sender, Reason.PROOF)
        if not all(map(self._on_denial, packet.revocations)):
            self.record_fault(packet.sender, Reason.PROOF)

    def check(self, statement: SignedDigest) -> bool:
        """Take in what a node signed; False if it did not. A contradiction convicts it."""
        if self.signer is None or self.equivocations.has_seen(statement):
            return True
        said = statement_bytes(self.swarm, statement)
        if not self.signer.is_signed(statement.node, said, statement.proof):
            return False
        evidence, was_met = (
            self.equivocations.observe(statement),
            statement.node in self.members.verified(),
        )
        if evidence is not None and self.ban(statement.node):
            self.recorder.counters.count_peer_fault(statement.node, Reason.EQUIVOCATION)
            self._tell(statement.node, f"signed two models for exchange {statement.seq}")
            if self.convicted is not None and was_met:
                # a key that never said a word to us but its own conviction costs no disk
                self.convicted(evidence)
        return True

    # --- what follows from it -------------------------------------------------------------------

    def record_fault(self, peer: str, reason: str) -> None:
        """Count a peer's fault; too many suspend it, where it is sure who it is."""
        self.recorder.counters.count_peer_fault(peer, reason)
        if self.authenticates and self.reputation.fault(peer, reason, self.clock()):
            self._tell(peer, f"too many faults, lately {reason}")

    def ban(self, peer: str) -> bool:
        """Ban a peer against which there is proof; True if it was not banned yet."""
        now = self.clock()
        is_new = self.reputation.ban(peer, Reason.EQUIVOCATION, now)
        if is_new and self.is_banned(peer):
            self.recorder.members(self.members.ban(peer, now))
        return is_new

    def deny(self, revocation: Revocation) -> None:
        """From now on this node does not take part, as far as we are concerned."""
        if revocation.node in self.denied and self.denied[revocation.node].proof:
            return
        self.denied[revocation.node] = revocation
        self.recorder.members(self.members.ban(revocation.node, self.clock()))
        by = "by the swarm's admission key" if revocation.proof else "here"
        self._tell(revocation.node, f"denied {by}", kind="denied")

    def _on_denial(self, revocation: Revocation) -> bool:
        """Obey a revocation that a peer passed on, if it is new; False if it is not signed."""
        known = self.denied.get(revocation.node)
        if self.signer is None or (known is not None and known.proof):
            return True
        if not self.signer.is_signed_by_admission_key(
            revocation_bytes(revocation), revocation.proof
        ):
            return False
        self.deny(revocation)
        if self.state.robust is None:
            # our model may come from the denied; by its age it would replace everybody's, and who
            # joins takes an older one first
            self.state.age = min(self.state.age, self.state.own_steps)
            self.state.is_behind |= self.revocation_wait_s > 0
        if self.revocations is not None:
            self.revocations.keep(revocation)
        return True

    def _tell(self, peer: str, why: str, kind: str = "suspended") -> None:
        log.warning("peer %s is %s: %s", peer[:8], kind, why)
        self.recorder.notice(kind, why, peer)
