"""The handler of incoming requests, including the responder's side of an exchange.

    admit   checks the header: swarm, layout, recipient, incarnation, capacity
    hold    lets an exchange wait for the learner's latest steps (`calls.py`)
    handle  dispatches on the request type; a model is mixed while it arrives (`mixing.py`)

Nothing here awaits, so an exchange is atomic. A refusal leaves the model unchanged, states its
reason and is counted against the sender.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Protocol, get_args

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import Bytes, codec_of
from p2pfl.core.exchange.mixing import Mixing, MixResult
from p2pfl.core.limits import RateLimiter
from p2pfl.core.membership import Membership
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import Layout
from p2pfl.core.parameters.parts import size_of
from p2pfl.core.trust import new_digest
from p2pfl.core.wire.messages import (
    Ack,
    Body,
    Busy,
    Exchange,
    Model,
    Packet,
    Probe,
    Pull,
    QueryOutcome,
    Reason,
    Refused,
    Request,
    SignedDigest,
    Sync,
    mismatch,
    payload_of,
)
from p2pfl.gossip.exchange.calls import Calls, pack_wait
from p2pfl.gossip.exchange.neighbourhood import Neighbourhood
from p2pfl.gossip.exchange.uploads import Uploads
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.exchange.catch_up import TEACHER_EXTENSION
from p2pfl.gossip.rules.pace import Pace
from p2pfl.gossip.rules.update.correction import unpack_pace
from p2pfl.node.peers.documents import DocumentGossip
from p2pfl.node.peers.incompatible import Incompatible
from p2pfl.node.peers.one_way import OneWayLinks
from p2pfl.node.peers.rpc import Rpc
from p2pfl.node.peers.trust import Trust
from p2pfl.ports import Checkpoint, Clock, HandlerResult, Relay, Response
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.throttle import Throttle

if TYPE_CHECKING:
    from p2pfl.gossip.exchange.fault_models import FaultModelWatch

_BUSY_RETRY_S = 0.5
_CROSSED_RETRY_S, _DOWNLOADING_RETRY_S = 0.05, 3.0
_ARRIVING_SHARE = 0.5
"""Share of the reply cache that one peer's incoming payloads may reserve."""
_OF_FEATURES = frozenset(get_args(Request)) - {Exchange, QueryOutcome, Probe, Pull, Sync}
"""The requests that a `Handler` answers; the responder knows the others itself."""


class Handler(Protocol):
    """Answers one type of request that belongs to a feature, such as sealing."""

    def refusal(self, sender: str, request: Any) -> Refused | Busy | None:
        """Check a request before its payload is read; None accepts it."""

    def on_request(self, sender: str, request: Any) -> tuple[Body, Mixing | None]:
        """Return the reply, and the work that takes in the payload if there is one."""


type Handlers = dict[type[Body], Handler]


@dataclass(kw_only=True)
class Responder:
    """The `Service` that a transport serves.

    Attributes:
        handlers: answer the features' requests, by type; without its handler one gets `Busy`.
        status: returns the node's public status.
        teacher_for: returns the earlier model that a `Pull`'s extension asks for, if it is here.
        is_leaving: the node is shutting down and accepts no new exchanges.
    """

    me: str
    config: NodeConfig
    layout: Layout
    state: GossipState
    members: Membership
    trust: Trust
    throttle: Throttle
    incompatible: Incompatible
    documents: DocumentGossip
    one_way: OneWayLinks
    uploads: Uploads
    neighbourhood: Neighbourhood
    pace: Pace
    calls: Calls
    peers: PeerTable
    rpc: Rpc
    handlers: Handlers
    recorder: Recorder
    clock: Clock
    status: Callable[[], dict[str, Any]]
    teacher_for: Callable[[bytes], Checkpoint | None]
    is_leaving: bool = False
    _arriving: Counter[str] = field(default_factory=Counter)
    fault_models: FaultModelWatch | None = field(default=None, init=False)
    _rates: RateLimiter = field(init=False)

    def __post_init__(self) -> None:
        if not self.rpc.learner.has_data and self.state.robust is None:
            from p2pfl.gossip.exchange.fault_models import FaultModelWatch

            self.fault_models = FaultModelWatch()
        limits = self.config.limits
        self._rates = RateLimiter(limits.requests_per_peer_per_s, limits.max_peers)

    @property
    def needs_whole_payload(self) -> bool:
        """True in robust mode, which measures a model's distance before mixing it."""
        return self.state.filter.needs_whole

    def on_malformed(self, address: str, error: Exception, sender: str = "") -> None:
        """Count a malformed message against `address`, and against `sender` if it is known."""
        if sender:
            self.trust.record_fault(sender, Reason.MALFORMED)
        self.recorder.counters.count_peer_fault(
            address.rpartition(":")[0] or address, str(error)[:120]
        )

    # --- before the payload ---------------------------------------------------------------------

    def admit(self, packet: Packet) -> Packet | None:
        """Check a packet before its payload is read; return a refusal, or None to accept it."""
        try:
            refusal = self._refusal(packet)
            if refusal is None:
                return None
            if isinstance(refusal, Refused) and refusal.reason is not Reason.SELF:
                self.trust.record_fault(packet.sender, refusal.reason)
            reply = self.rpc.packet(refusal, to=None)
            if isinstance(refusal, Busy) and (settings := self.rpc.settings.for_reply_to(packet)):
                return replace(reply, extensions=settings)
            return reply
        except Exception as error:
            self._record_bug("a request of", packet.sender, error)
            raise

    def _refusal(self, packet: Packet) -> Refused | Busy | None:
        sender, body = packet.sender, packet.body
        if sender == self.me:
            is_copy = self.incompatible.on_own_id(packet, packet.address)
            detail = (
                "runs as this node too, from a copy of its state"
                if is_copy
                else "this is your own address"
            )
            return Refused(Reason.SELF, detail)
        if self.trust.is_banned(sender):
            return self._refuse_blocked(packet)
        if not self._rates.allows(sender, self.clock()):
            most = self.config.limits.requests_per_peer_per_s
            return Refused(Reason.RATE, f"more than {most:g} requests a second")
        if packet.recipient not in ("", self.me):
            return Refused(Reason.RECIPIENT, "this address belongs to another node")
        if outdated := self.incompatible.refuse_outdated(packet):
            return outdated
        other = mismatch(self.config.swarm, self.layout.digest, packet.swarm, packet.layout)
        if other is not None:
            self.incompatible.mark(packet.address, other, packet.swarm)
            if other.reason is Reason.LAYOUT and isinstance(body, Sync):
                return None
            if other.reason is Reason.LAYOUT:
                self.uploads.on_other_layout(packet)
                return replace(other, description=self.incompatible.description)
            return other
        earlier = self.state.refuse(sender, packet.incarnation, packet.floor)
        if earlier is not None:
            self.trust.copies.on_refusal(packet, self.clock())
            return earlier
        blocked = self._refuse_blocked(packet)
        if blocked is not None:
            return blocked
        self.rpc.settings.on_packet(packet)
        self.rpc.experiments.on_packet(packet)
        self.rpc.first_weights.on_packet(packet)
        if isinstance(body, Pull):
            if self.rpc.is_apart(sender):
                return Refused(Reason.SUSPENDED, "this node has other settings or another run")
            if not (size := size_of(self.layout.size, body.part)):
                return Refused(Reason.SHAPE, "the bitmap is no part of this model")
            self.throttle.on_download()
            if not self.throttle.can_afford(codec_of(body.codec).nbytes(size)):
                return Refused(Reason.METERED, "this node's data plan is used up")
        if type(body) in _OF_FEATURES:
            handler = self.handlers.get(type(body))
            return handler.refusal(sender, body) if handler else Busy(_BUSY_RETRY_S)
        payload = payload_of(body)
        if payload is None:
            return None
        if misfit := self.state.misfit(payload):
            return misfit
        if not isinstance(body, Exchange):
            return None
        if self.trust.equivocations.has_forgotten(sender, packet.incarnation, body.seq):
            # too old to be checked for equivocation
            return Refused(Reason.STALE_SEQ, f"seq {body.seq} is too old")
        busy = self._busy(sender, packet.incarnation, body)
        if busy is None and not self._is_signed(packet, body):
            return Refused(Reason.PROOF, "an exchange must be signed by its sender's key")
        if busy is None:
            self.throttle.reserve(body.payload.nbytes)
        return busy

    def _refuse_blocked(self, packet: Packet) -> Refused | None:
        """Refuse all requests of banned peers, and model transfers of suspended ones."""
        trust, sender = self.trust, packet.sender
        if sender in trust.denied:
            return Refused(Reason.DENIED, "the sender is revoked or on the deny list")
        body = packet.body
        is_about_models = isinstance(body, Exchange | Pull) or type(body) in _OF_FEATURES
        if trust.is_blocked(sender) if is_about_models else trust.is_banned(sender):
            return Refused(Reason.SUSPENDED, "the sender is suspended or banned for its faults")
        return None

    def _is_signed(self, packet: Packet, request: Exchange) -> bool:
        """Verify the request's signature; the digest is checked as the payload arrives."""
        if self.trust.signer is None:
            return True
        if not request.proof or not request.digest:
            return False
        signed = SignedDigest(
            packet.sender,
            packet.incarnation,
            request.seq,
            request.age,
            request.digest,
            request.proof,
        )
        return self.trust.check(signed)

    def _busy(self, peer: str, incarnation: int, request: Exchange) -> Busy | None:
        """Return `Busy` if there is no capacity, and cancel the exchange against duplicates."""
        cache, nbytes = self.state.reply_cache, request.payload.nbytes
        if cache.find(peer, request.seq) is not None:
            return None  # a duplicate gets the cached reply
        arriving = self._arriving[peer]
        callers = len(self.peers.reachability.outbound_only)
        if self.state.max_reply_weight() == 0:
            pause_s = _DOWNLOADING_RETRY_S if self.state.is_downloading else _CROSSED_RETRY_S
        elif (
            self.is_leaving
            or self.rpc.is_apart(peer)
            or self.trust.revocation_wait_s
            or not cache.has_room(nbytes)
            # a peer's slow payloads must not keep those of others out
            or (arriving > 0 and arriving + nbytes > _ARRIVING_SHARE * cache.limit)
        ):
            pause_s = _BUSY_RETRY_S
        elif (
            held_s := self.pace.busy_s(self.clock()) or self.throttle.busy_s(nbytes, callers)
        ) > 0:
            pause_s = held_s
        else:
            return None
        self.state.decline(peer, incarnation, request.seq, self.clock())
        return Busy(pause_s)

    @contextmanager
    def room(self, nbytes: int, sender: str = "") -> Iterator[Bytes]:
        """Provide the buffer for an admitted payload, reserved until the context exits."""
        cache = self.state.reply_cache
        cache.arriving_bytes += nbytes
        self._arriving[sender] += nbytes
        try:
            yield self.state.snapshots.buffers.take(nbytes)
        except MemoryError as error:
            self._record_bug("a request of", sender, error)
            raise
        finally:
            cache.arriving_bytes -= nbytes
            self._arriving[sender] -= nbytes
            if self._arriving[sender] <= 0:
                del self._arriving[sender]

    # --- the reply -------------------------------------------------------------------------------

    def hold(self, packet: Packet) -> asyncio.Future[None] | None:
        """See `ports.held`."""
        return self.calls.hold(packet) if isinstance(packet.body, Exchange) else None

    def handle(self, packet: Packet) -> HandlerResult:
        """Handle an admitted request; a large payload may still be arriving."""
        try:
            return self._reply(packet)
        except Exception as error:
            self._record_bug("the reply to", packet.sender, error)
            raise

    def _reply(self, packet: Packet) -> HandlerResult:
        state, sender, body, now = self.state, packet.sender, packet.body, self.clock()
        # checked again: the payload may have taken minutes to arrive
        blocked = self._refuse_blocked(packet)
        if blocked is not None:
            return Response(self.rpc.packet(blocked, to=None))
        if isinstance(body, Sync) and packet.layout != self.layout.digest:
            return Response(self.rpc.packet(self.documents.on_request(sender, body), to=None))
        if not isinstance(body, Pull):
            # a node that only pulls may not be reachable yet, so it is not a member yet
            self.rpc.on_message(packet, (packet.address,))
            self.one_way.on_call(packet)
            if self.fault_models is not None:
                self.fault_models.on_call(packet)
        reply: Body
        mixing: Mixing | None = None
        extensions = pack_wait(self.calls.waited_s(sender)) if isinstance(body, Exchange) else None
        match body:
            case Exchange() if self._must_wait(packet, body):
                state.decline(sender, packet.incarnation, body.seq, now)
                reply = Busy(_CROSSED_RETRY_S)
            case Exchange() if (declined := self.uploads.on_exchange(sender, body)) is not None:
                state.decline(sender, packet.incarnation, body.seq, now)
                reply = declined
            case Exchange():
                self.neighbourhood.on_request(packet)
                steps = self.members.steps_of(sender)
                reply, mixed, mixing = state.on_request(
                    sender,
                    packet.incarnation,
                    body,
                    newest_steps=steps,
                    now=now,
                    peers_pace=unpack_pace(packet.extensions),
                )
                self.one_way.on_exchange(sender, reply)
                mixing = mixing or Mixing(body.payload)
                self._attach_hooks(mixing, sender, body, mixed, reply)
            case QueryOutcome():
                reply = state.on_query_outcome(sender, packet.incarnation, body, now)
            case _ if handler := self.handlers.get(type(body)):
                reply, mixing = handler.on_request(sender, body)
            case Probe(target=None):
                reply = Ack(state.age, state.own_steps)
            case Probe(target=str(target)) if (
                target != self.me
                and target in self.members.verified()
                and target not in self.peers.reachability.outbound_only
            ):
                # verified members only: a rumour could point us at an arbitrary address
                onward = self.rpc.packet(Probe(), to=target)
                return Relay(self.members.addresses(target)[0], onward)
            case Probe():
                reply = Refused(Reason.UNREACHABLE, "the target is not a verified member")
            case Sync():
                reply = self.documents.on_request(sender, body)
            case Pull():
                reply, mixing = self._pulled(body, packet.extensions.get(TEACHER_EXTENSION))
            case _:
                self.trust.record_fault(sender, Reason.MALFORMED)
                reply = Refused(Reason.MALFORMED, f"{type(body).__name__} is not a request")
        if mixing is not None and mixing.on_done is None:
            mixing.on_done = lambda error: self._record_bug("the reply to", sender, error)
        try:
            return Response(self.rpc.packet(reply, sender, extensions, request=packet), mixing)
        except BaseException:
            if mixing is not None:
                mixing.abort()  # nobody will drive it
            raise

    def _must_wait(self, packet: Packet, request: Exchange) -> bool:
        """Whether it is not settled yet how the two models stand to each other."""
        if self.state.reply_cache.find(packet.sender, request.seq) is not None:
            return False  # a duplicate gets the cached reply
        return self.rpc.puts_off(packet)

    def _pulled(self, request: Pull, of_teacher: bytes | None) -> tuple[Model, Mixing | None]:
        if of_teacher is None:
            return self.state.model(request.codec, request.part)
        if (teacher := self.teacher_for(of_teacher)) is None:
            return Model(0, None), None
        return self.state.earlier_model(teacher.weights, teacher.age, request)

    def _attach_hooks(
        self, mixing: Mixing, peer: str, request: Exchange, mixed: MixResult, reply: Body
    ) -> None:
        """Attach hooks that verify the payload's digest and record the finished exchange."""
        payload, began = request.payload, self.clock()
        digest = None if self.trust.signer is None else new_digest()

        def check_chunk(at: slice) -> bool:
            if digest is not None:
                digest.update(payload.chunk(at).data)
                if at.stop == payload.size and digest.digest() != request.digest:
                    self.trust.record_fault(peer, Reason.PROOF)
            return not self.trust.is_banned(peer)

        def on_done(error: Exception | None) -> None:
            self.pace.work.stop()
            self._record_bug("the exchange of", peer, error)
            seconds = self.clock() - began
            self.rpc.exchanged(
                peer, "responder", mixed, received=request, sent=reply, seconds=seconds
            )

        self.pace.on_answer(1.0 if payload.shapes else payload.size / self.layout.size)
        self.pace.work.start()
        mixing.check_chunk, mixing.on_done = check_chunk, on_done

    def _record_bug(self, doing: str, peer: str, error: Exception | None) -> None:
        if error is not None:
            self.recorder.bug(f"{doing} {peer[:8]}", error)
