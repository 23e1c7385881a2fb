"""Everything a node answers: one synchronous `handle`, so that an exchange is atomic.

    admit   before a payload is read: swarm, layout, recipient, earlier lives, room for the answer
    handle  one `match` over the requests; a model is mixed while it arrives (`core/mixing.py`)

Rule of the file: no awaits. A refusal changes nothing, names its reason and is counted against
whoever asked.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import Bytes
from p2pfl.core.exchange import GossipState
from p2pfl.core.limits import RateLimiter
from p2pfl.core.membership import Membership
from p2pfl.core.messages import (
    Ack,
    Body,
    Busy,
    Exchange,
    Packet,
    Probe,
    Pull,
    QueryOutcome,
    Reason,
    Refused,
    SignedDigest,
    mismatch,
    payload_of,
)
from p2pfl.core.mixing import Mixing, MixResult
from p2pfl.core.parameters import Layout
from p2pfl.core.trust import new_digest
from p2pfl.node.incompatible import Incompatible
from p2pfl.node.recorder import Recorder
from p2pfl.node.rpc import Rpc
from p2pfl.node.throttle import Throttle
from p2pfl.node.trust import Trust
from p2pfl.ports import Clock, HandlerResult, Relay, Response

_BUSY_RETRY_S = 0.5
_CROSSED_RETRY_S = 0.05
_ARRIVING_SHARE = 0.5
"""Of the budget of kept replies, what one peer's payloads may take while they arrive."""


@dataclass(kw_only=True)
class Responder:
    """The `Service` that a transport serves.

    Attributes:
        describe: what people and tools may know of this node.
        is_leaving: the farewell has begun; no new exchange is answered.
    """

    me: str
    config: NodeConfig
    layout: Layout
    state: GossipState
    members: Membership
    trust: Trust
    throttle: Throttle
    incompatible: Incompatible
    rpc: Rpc
    recorder: Recorder
    clock: Clock
    describe: Callable[[], dict[str, Any]]
    is_leaving: bool = False
    _arriving: Counter[str] = field(default_factory=Counter)
    _rates: RateLimiter = field(init=False)

    def __post_init__(self) -> None:
        limits = self.config.limits
        self._rates = RateLimiter(limits.requests_per_peer_per_s, limits.max_peers)

    @property
    def needs_whole_payload(self) -> bool:
        """In robust mode a model is measured before any of it is mixed."""
        return self.state.robust is not None

    def status(self) -> dict[str, Any]:
        """What people and tools may know of this node."""
        return self.describe()

    def on_malformed(self, address: str, error: Exception, sender: str = "") -> None:
        """Somebody at `address` sent what is not a message; count it, against `sender` if sure."""
        if sender:
            self.trust.record_fault(sender, Reason.MALFORMED)
        self.recorder.counters.count_peer_fault(
            address.rpartition(":")[0] or address, str(error)[:120]
        )

    # --- before the payload ---------------------------------------------------------------------

    def admit(self, packet: Packet) -> Packet | None:
        """Look at a packet before its payload is read; a packet given back refuses it."""
        with self.recorder.guard("a question of", packet.sender):
            refusal = self._refusal(packet)
            if refusal is None:
                return None
            if isinstance(refusal, Refused) and refusal.reason is not Reason.SELF:
                self.trust.record_fault(packet.sender, refusal.reason)
            return self.rpc.packet(refusal, to=None)

    def _refusal(self, packet: Packet) -> Refused | Busy | None:
        sender, body = packet.sender, packet.body
        if sender == self.me:
            is_copy = self.incompatible.on_own_id(packet, packet.address)
            here = (
                "runs as this node too, from a copy of its state"
                if is_copy
                else "this is your own address"
            )
            return Refused(Reason.SELF, here)
        if self.trust.is_banned(sender):
            return self._unwanted(packet)
        if not self._rates.allows(sender, self.clock()):
            most = self.config.limits.requests_per_peer_per_s
            return Refused(Reason.RATE, f"more than {most:g} requests a second")
        if packet.recipient not in ("", self.me):
            return Refused(Reason.RECIPIENT, "another node lives here now")
        other = mismatch(self.config.swarm, self.layout.digest, packet.swarm, packet.layout)
        if other is not None:
            self.incompatible.mark(packet.address, other, packet.swarm)
            return other
        earlier = self.state.refuse(sender, packet.incarnation, packet.floor)
        if earlier is not None:
            return earlier
        unwanted = self._unwanted(packet)
        if unwanted is not None:
            return unwanted
        payload = payload_of(body)
        if payload is None:
            return None
        if payload.size != self.layout.size:
            detail = f"model has {payload.size} values, expected {self.layout.size}"
            return Refused(Reason.SHAPE, detail)
        if not isinstance(body, Exchange):
            return None
        if self.trust.equivocations.has_forgotten(sender, packet.incarnation, body.seq):
            # whether its sender has said otherwise of it, nobody here can tell any more
            return Refused(Reason.STALE_SEQ, f"{body.seq} is too long ago")
        busy = self._busy(sender, packet.incarnation, body)
        if busy is None and not self._is_signed(packet, body):
            return Refused(Reason.PROOF, "an exchange must be signed by its sender's key")
        if busy is None:
            self.throttle.reserve(body.payload.nbytes)
        return busy

    def _unwanted(self, packet: Packet) -> Refused | None:
        """Why a sender's words are not heard: none of the banned, no models of the suspended."""
        trust, sender = self.trust, packet.sender
        if sender in trust.denied:
            return Refused(Reason.DENIED, "you may not take part in this swarm")
        is_about_models = isinstance(packet.body, Exchange | Pull)
        if trust.is_banned(sender) or (is_about_models and trust.is_blocked(sender)):
            return Refused(Reason.SUSPENDED, "for your faults, as this node sees them")
        return None

    def _is_signed(self, packet: Packet, ask: Exchange) -> bool:
        """Whether the sender answers for this snapshot; that its digest is right is seen later."""
        if self.trust.signer is None:
            return True
        if not ask.proof or not ask.digest:
            return False
        said = SignedDigest(
            packet.sender, packet.incarnation, ask.seq, ask.age, ask.digest, ask.proof
        )
        return self.trust.check(said)

    def _busy(self, peer: str, incarnation: int, ask: Exchange) -> Busy | None:
        """BUSY is for good: a copy of the question that comes later must not take effect."""
        cache, nbytes = self.state.reply_cache, ask.payload.nbytes
        if cache.find(peer, ask.seq) is not None:
            return None  # a copy came first: the same answer again
        arriving = self._arriving[peer]
        if self.state.max_reply_weight() == 0:
            pause_s = _CROSSED_RETRY_S
        elif (
            self.is_leaving
            or self.trust.revocation_wait_s
            or not cache.has_room(nbytes)
            # a peer's slow payloads must not keep those of others out
            or (arriving > 0 and arriving + nbytes > _ARRIVING_SHARE * cache.limit)
        ):
            pause_s = _BUSY_RETRY_S
        elif (held_s := self.throttle.busy_s(nbytes)) > 0:
            pause_s = held_s
        else:
            return None
        self.state.decline(peer, incarnation, ask.seq, self.clock())
        return Busy(pause_s)

    @contextmanager
    def room(self, nbytes: int, sender: str = "") -> Iterator[Bytes]:
        """A buffer for an admitted payload; it counts as arriving until the context is left."""
        cache = self.state.reply_cache
        cache.arriving_bytes += nbytes
        self._arriving[sender] += nbytes
        try:
            yield self.state.snapshots.buffers.take(nbytes)
        finally:
            cache.arriving_bytes -= nbytes
            self._arriving[sender] -= nbytes
            if self._arriving[sender] <= 0:
                del self._arriving[sender]

    # --- the answer -----------------------------------------------------------------------------

    def handle(self, packet: Packet) -> HandlerResult:
        """Answer a packet that was admitted; a large payload may still be arriving."""
        with self.recorder.guard("the answer to", packet.sender):
            return self._reply(packet)

    def _reply(self, packet: Packet) -> HandlerResult:
        state, sender, body, now = self.state, packet.sender, packet.body, self.clock()
        # since it was admitted, its payload may have taken minutes to arrive
        unwanted = self._unwanted(packet)
        if unwanted is not None:
            return Response(self.rpc.packet(unwanted, to=None))
        if not isinstance(body, Pull):
            # a newcomer that pulls may not be reachable yet; whoever mixes or probes is a member
            self.rpc.on_message(packet, (packet.address,))
        answer: Body
        mixing: Mixing | None = None
        match body:
            case Exchange():
                steps = self.members.steps_of(sender)
                answer, mixed, mixing = state.answer(
                    sender, packet.incarnation, body, newest_steps=steps, now=now
                )
                mixing = mixing or Mixing(body.payload)
                self._watch(mixing, sender, body, mixed, answer)
            case QueryOutcome():
                answer = state.on_query_outcome(sender, packet.incarnation, body, now)
            case Probe(target=None):
                answer = Ack(state.age, state.own_steps)
            case Probe(target=str(whom)) if whom != self.me and whom in self.members.verified():
                # who was only heard of may be made up, with any address that we would connect to
                onward = self.rpc.packet(Probe(), to=whom)
                return Relay(self.members.addresses(whom)[0], onward)
            case Probe():
                answer = Refused(Reason.UNREACHABLE, "never met that member")
            case Pull():
                answer, mixing = state.model(body.codec)
                if mixing is not None:
                    mixing.then = lambda error: self._surprised("the answer to", sender, error)
            case _:
                self.trust.record_fault(sender, Reason.MALFORMED)
                answer = Refused(Reason.MALFORMED, f"{type(body).__name__} is an answer")
        try:
            return Response(self.rpc.packet(answer, to=sender), mixing)
        except BaseException:
            if mixing is not None:
                mixing.abort()  # nobody will drive it
            raise

    def _watch(
        self, mixing: Mixing, peer: str, ask: Exchange, mixed: MixResult, answer: Body
    ) -> None:
        """See whether what was signed is what was sent, and record the exchange at its end."""
        payload, began = ask.payload, self.clock()
        digest = None if self.trust.signer is None else new_digest()

        def look(at: slice) -> bool:
            if digest is not None:
                digest.update(payload.chunk(at).data)
                if at.stop == payload.size and digest.digest() != ask.digest:
                    self.trust.record_fault(peer, Reason.PROOF)
            return not self.trust.is_banned(peer)

        def then(error: Exception | None) -> None:
            self._surprised("the exchange of", peer, error)
            seconds = self.clock() - began
            self.rpc.exchanged(peer, "responder", mixed, received=ask, sent=answer, seconds=seconds)

        mixing.look, mixing.then = look, then

    def _surprised(self, doing: str, peer: str, error: Exception | None) -> None:
        if error is not None:
            self.recorder.bug(f"{doing} {peer[:8]}", error)
