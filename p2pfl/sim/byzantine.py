"""Byzantine nodes, implemented as a transport wrapper that forges an ordinary node's messages.

The wrapper replaces the model, age or bytes of outgoing requests and replies as the attack
specifies (`attacks.py`). It removes the effect of the forgery from incoming flows. The wrapped
`Node` therefore trains normally (except for `poison.py`) and knows what an honest member
would know.

Attackers collude through one shared view of the world; reading it has no side effects and takes no
virtual time. Each attacker has its own generator. Outside the attack's time window, messages pass
unchanged.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any, Literal

import numpy as np

from p2pfl.core.codecs import CODECS, Bytes, Encoded, encode
from p2pfl.core.exchange.mixing import Mixing, finish
from p2pfl.core.limits import put_bounded
from p2pfl.core.parameters import Vector
from p2pfl.core.trust import new_digest, statement_bytes
from p2pfl.core.wire.messages import (
    AGE_MAX,
    Ack,
    Body,
    Busy,
    CatchUp,
    Exchange,
    Flow,
    Model,
    ModelReply,
    Packet,
    QueryOutcome,
    Refused,
    SignedDigest,
)
from p2pfl.errors import PeerUnreachable
from p2pfl.node import Node
from p2pfl.ports import HandlerResult, Relay, Response, Service, Signer, Transport
from p2pfl.sim.attacks import ATTACKS, AdversaryView, AttackContext
from p2pfl.sim.host import Host
from p2pfl.sim.network import MemoryTransport, discard
from p2pfl.sim.world import World
from p2pfl.support.registry import guarded

_MARGIN = 0.99
"""Fraction of the victim's distance limit to use, since its model moves during the transfer."""
_REPLIES_KEPT, _PACKETS_KEPT = 200, 16


class Adversary:
    """The colluding attackers of one world, and their settings.

    Args:
        world: the world to attack; its `wrap_transport` is replaced.
        attack: one of `ATTACKS`.
        places: indices of the attackers.
        strength: None selects the attack's default.
        begins_s, ends_s: the attack's time window; None never ends.
        adaptive: how forgeries evade a robust victim's checks. "never": not at all. "clip": replies
            stay within the request's clip radius. "reach": requests also stay within the victim's
            distance limit, which requires knowing its model.
    """

    def __init__(
        self,
        world: World,
        attack: str,
        places: Collection[int],
        *,
        strength: float | None = None,
        begins_s: float = 0.0,
        ends_s: float | None = None,
        adaptive: Literal["never", "clip", "reach"] = "clip",
    ) -> None:
        functions: dict[str, Any] = {
            key: guarded(f"attack '{attack}'", function)
            for key in ("forge", "corrupt", "traffic")
            if (function := getattr(ATTACKS[attack], key))
        }
        self.attack = replace(ATTACKS[attack], **functions)
        self.strength = self.attack.strength if strength is None else strength
        self.view = AdversaryView(world, places)
        self.adaptive = adaptive
        self.members = len(world.hosts), len(places)
        self._world = world
        self._begins_s, self._ends_s = begins_s, ends_s
        world.wrap_transport = self.wrap_transport

    def wrap_transport(self, host: Host, transport: MemoryTransport) -> Transport:
        """Wrap the transport of a new process if its host is an attacker."""
        if host.place not in self.view.places or not self.attack.needs_transport:
            return transport
        transport.is_byzantine = True
        rng = self._world.rng("attack", host.place, host.starts)
        signer = self._world.signer(transport.owner)
        wrapped = ByzantineTransport(self, host, transport, rng, signer)
        if self.attack.delays:
            transport.reply_delay = wrapped.reply_delay
        return wrapped

    def is_active(self) -> bool:
        """Whether the current time is within the attack's window."""
        now = self.view.now
        return now >= self._begins_s and (self._ends_s is None or now < self._ends_s)


class ByzantineTransport:
    """The `Transport` of one process of a Byzantine host.

    Attributes:
        adversary: the settings shared by all attackers.
        transport: the wrapped transport.
        place: index of the host.
        rng: this attacker's generator.
        captured: copies of recently received requests.
        sent: recently sent requests with their addresses.
        sybil_ids: fake node ids for which this host also replies.
        number: count of extra packets so far.
    """

    def __init__(
        self,
        adversary: Adversary,
        host: Host,
        transport: MemoryTransport,
        rng: np.random.Generator,
        signer: Signer,
    ) -> None:
        self.adversary, self.transport, self.rng = adversary, transport, rng
        self.address, self.traffic = transport.address, transport.traffic
        self.authenticates = transport.authenticates
        self.place = host.place
        self.captured: deque[Packet] = deque(maxlen=_PACKETS_KEPT)
        self.sent: deque[tuple[str, Packet]] = deque(maxlen=_PACKETS_KEPT)
        self.sybil_ids: dict[str, None] = {}
        self.number = 0
        self._host, self._signer = host, signer
        self._node: Node | None = None
        self._old: Vector | None = None
        self._received: Vector | None = None

    @asynccontextmanager
    async def serve(self, service: Service) -> AsyncIterator[None]:
        """Serve requests with forged replies while the context is open."""
        async with self.transport.serve(_ByzantineService(self, service)):
            if self.adversary.attack.traffic is not None:
                self._send_traffic()
            yield

    async def request(
        self,
        address: str,
        packet: Packet,
        room: Callable[[int], Bytes] | None = None,
        begin: Callable[[Packet], Mixing | None] | None = None,
    ) -> Packet:
        """Send a forged version of the packet; see `ports.Transport`."""
        request = packet.body
        if not isinstance(request, Exchange) or not self.adversary.is_active():
            return await self.transport.request(address, packet, room, begin)
        forged = self._forge_request(packet, request)
        self.sent.append((address, forged))
        if self.adversary.attack.equivocates:
            self._equivocate(forged)
        reply = await self.transport.request(address, forged)
        reply = self._undo_forgery(request, forged.body, reply)
        finish(begin(reply) if begin is not None else None)
        return reply

    # --- forgery --------------------------------------------------------------------------------

    @property
    def node(self) -> Node | None:
        """The wrapped node; None until it has been built."""
        self._node = self._node or self._host.node
        return self._node

    def forge_model(self, theirs: Vector | None) -> Vector | None:
        """Return the (d,) model for a peer whose model is `theirs`; None for the real one."""
        adversary, node = self.adversary, self.node
        if adversary.attack.forge is None or node is None:
            return None
        own = node.state.weights.read()
        if self._old is None:
            self._old = own.copy()
        received = self._received if self._received is not None else own
        context = AttackContext(
            adversary.view, own, theirs, self._old, received, adversary.members, self.rng
        )
        with np.errstate(over="ignore", invalid="ignore"):
            fake = adversary.attack.forge(context, adversary.strength)
        return None if fake is None else np.ascontiguousarray(fake, np.float32)

    def _sign(self, packet: Packet) -> Packet:
        """Sign a modified request again, if the original was signed."""
        request = packet.body
        if not isinstance(request, Exchange) or not request.proof:
            return packet
        digest = new_digest()
        digest.update(request.payload.data.data)
        sent = SignedDigest(
            packet.sender, packet.incarnation, request.seq, request.age, digest.digest(), b""
        )
        proof = self._signer.sign(statement_bytes(packet.swarm, sent))
        return replace(packet, body=replace(request, digest=digest.digest(), proof=proof))

    def send(self, address: str, packet: Packet) -> None:
        """Send a packet without waiting for the reply."""
        with suppress(PeerUnreachable):
            self.transport.call(address, packet, discard)

    def on_model(self, model: Vector) -> None:
        """Remember the last (d,) model received."""
        if model.size:
            self._received = model

    def _forge_request(self, packet: Packet, request: Exchange) -> Packet:
        """Return the request to send in place of the node's own."""
        adversary = self.adversary
        other = adversary.view.node(packet.recipient)
        theirs = None if other is None else other.state.weights.read()
        fake = self.forge_model(theirs)
        if adversary.adaptive == "reach" and fake is not None and other is not None:
            theirs = other.state.weights.read()
            fake = theirs + clip_norm(fake - theirs, _MARGIN * adversary.view.reach(other))
        payload = request.payload
        if fake is not None:
            payload = encode(payload.codec, fake, self.rng)
        if adversary.attack.corrupt is not None:
            payload = adversary.attack.corrupt(_copy(payload), self.rng)
        age = AGE_MAX - 1 if adversary.attack.claims_age else request.age
        if payload is request.payload and age == request.age:
            return packet
        return self._sign(replace(packet, body=replace(request, payload=payload, age=age)))

    def _undo_forgery(self, original: Exchange, forged: Body, reply: Packet) -> Packet:
        """Reconstruct the reply that the original request would have received."""
        flow = reply.body
        assert isinstance(forged, Exchange)
        if isinstance(flow, ModelReply) and flow.payload.size == original.payload.size:
            self.on_model(flow.payload.values().copy())
        if not isinstance(flow, Flow) or flow.payload.size != original.payload.size:
            return reply
        fake, values = forged.payload.values(), flow.payload.values()
        weight = np.float32(flow.weight)
        if weight > 0:
            self.on_model(fake - values / weight)
        if forged.payload is original.payload:
            return reply
        honest = values + weight * (original.payload.values() - fake)
        if original.clip > 0:
            honest = clip_norm(honest, flow.weight * original.clip)
        return _with_payload(reply, encode(flow.payload.codec, honest, self.rng))

    def _equivocate(self, packet: Packet) -> None:
        """Send the negated model to another node under the same seq."""
        node, request = self.node, packet.body
        others = [h for h, _ in self.adversary.view.honest() if h.disk.node != packet.recipient]
        if node is None or not others or not isinstance(request, Exchange):
            return
        other = others[int(self.rng.integers(len(others)))]
        opposite = np.float32(-self.adversary.strength) * node.state.weights.read()
        body = replace(request, payload=encode(request.payload.codec, opposite, self.rng))
        packet = replace(packet, recipient=other.disk.node, rumours=(), body=body)
        self.send(other.address, self._sign(packet))

    def reply_delay(self, packet: Packet) -> float:
        """Return a delay just below the initiator's timeout."""
        if not isinstance(packet.body, Exchange) or not self.adversary.is_active():
            return 0.0
        usual = self.adversary.view.timeout_s(packet.sender, self.transport.owner)
        return self.adversary.strength * usual

    def _send_traffic(self) -> None:
        """Send one extra packet and schedule the next, while the host is serving."""
        adversary, transport = self.adversary, self.transport
        if not transport.is_serving:
            return
        if adversary.is_active() and self.node is not None and adversary.attack.traffic is not None:
            adversary.attack.traffic(self, self.node)
            self.number += 1
        # in the host's own context: it may be frozen
        transport.network.loop.call_later(
            1 / max(adversary.strength, 1e-3),
            self._send_traffic,
            context=transport.context.variables,
        )


class _ByzantineService:
    """Wraps a node's `ports.Service` and forges its replies."""

    def __init__(self, transport: ByzantineTransport, service: Service) -> None:
        self._attacker, self._adversary = transport, transport.adversary
        self._inner = service
        self._replies: dict[tuple[str, int, int], Flow | ModelReply | None] = {}
        self._refusal: Packet | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def admit(self, packet: Packet) -> Packet | None:
        """Admit every exchange that can be attacked, even if the node would refuse it."""
        refusal = self._inner.admit(self._to_real_id(packet))
        self._refusal = None
        if refusal is None:
            return None
        if isinstance(packet.body, Exchange) and self._can_attack(packet.body):
            self._refusal = refusal
            return None
        return self._from_sybil_id(packet, refusal)

    def _can_attack(self, request: Exchange) -> bool:
        node = self._attacker.node
        fits = node is not None and request.payload.size == node.layout.size
        return fits and self._adversary.is_active() and self._adversary.attack.forge is not None

    def handle(self, packet: Packet) -> HandlerResult:
        """Let the node handle a request, then forge its reply."""
        attacker, request = self._attacker, packet.body
        theirs: Vector | None = None
        if isinstance(request, Exchange):
            # copied, because the reply overwrites the request's payload
            theirs = request.payload.values().copy()
            attacker.captured.append(_with_payload(packet, _copy(request.payload)))
        if self._refusal is not None:
            reply, self._refusal = self._refusal, None
        else:
            response = self._inner.handle(self._to_real_id(packet))
            if isinstance(response, Relay):
                return response
            finish(response.mixing)
            reply = response.packet
        if self._adversary.is_active():
            reply = self._forge_once(packet, theirs, reply)
        if theirs is not None:
            attacker.on_model(theirs)
        return Response(self._from_sybil_id(packet, reply))

    def _forge_once(self, packet: Packet, theirs: Vector | None, reply: Packet) -> Packet:
        """Forge a reply, and repeat it for a duplicate request or a `QueryOutcome`."""
        request = packet.body
        if not isinstance(request, Exchange | QueryOutcome):
            return self._forge_reply(packet, theirs, reply)
        key = packet.sender, packet.incarnation, request.seq
        if key in self._replies:
            sent = self._replies[key]
            return reply if sent is None else replace(reply, body=sent)
        if isinstance(request, QueryOutcome):
            return reply
        accepted = self._accept(packet, request, reply)
        forged = self._forge_reply(packet, theirs, accepted)
        if isinstance(forged.body, Flow | ModelReply):
            # the node's reply cache already has the replies that the node made itself
            put_bounded(
                self._replies, key, None if accepted is reply else forged.body, _REPLIES_KEPT
            )
        return forged

    def _forge_reply(self, packet: Packet, theirs: Vector | None, reply: Packet) -> Packet:
        body, attack, rng = reply.body, self._adversary.attack, self._attacker.rng
        if attack.claims_age and isinstance(body, Flow | ModelReply | CatchUp | Ack | Model):
            reply = replace(reply, body=replace(body, age=AGE_MAX - 1))
        if not isinstance(body, Flow | ModelReply | CatchUp | Model) or body.payload is None:
            return reply
        fake = self._attacker.forge_model(theirs)
        if fake is not None:
            if isinstance(body, Flow) and isinstance(packet.body, Exchange) and theirs is not None:
                fake = self._flow(packet.body, theirs, fake)
            # overwrite the cached reply, so that a QueryOutcome gets the same forgery
            CODECS[body.payload.codec].encode(fake, rng, body.payload.data)
        if attack.corrupt is not None:
            reply = _with_payload(reply, attack.corrupt(body.payload, rng))
        return reply

    def _accept(self, packet: Packet, request: Exchange, reply: Packet) -> Packet:
        """Replace a `Refused` or `Busy` with an empty reply that can carry a forgery."""
        node = self._attacker.node
        if (
            node is None
            or not isinstance(reply.body, Refused | Busy)
            or not self._can_attack(request)
        ):
            return reply
        state = node.state
        zeros = np.zeros(request.payload.size, np.float32)
        nothing = encode(request.payload.codec, zeros, self._attacker.rng)
        body: Flow | ModelReply = Flow(request.seq, state.age, request.weight, 0.0, nothing)
        if state.robust is not None and not state.robust.clips:
            body = ModelReply(request.seq, state.age, state.own_steps, nothing)
        return replace(reply, recipient=packet.sender, body=body)

    def _flow(self, request: Exchange, theirs: Vector, fake: Vector) -> Vector:
        """Return the largest permitted (d,) flow that moves the initiator towards `fake`."""
        away = theirs - fake
        if request.clip > 0 and self._adversary.adaptive != "never":
            away = clip_norm(away, request.clip)
        return np.float32(request.weight) * away

    def _to_real_id(self, packet: Packet) -> Packet:
        """Readdress a packet for a Sybil identity to the real node."""
        if packet.recipient in self._attacker.sybil_ids:
            return replace(packet, recipient=self._attacker.transport.owner)
        return packet

    def _from_sybil_id(self, packet: Packet, reply: Packet) -> Packet:
        if packet.recipient in self._attacker.sybil_ids:
            return replace(
                reply, sender=packet.recipient, incarnation=1, refutation=0, floor=0, rumours=()
            )
        return reply


def clip_norm(vector: Vector, max_norm: float) -> Vector:
    """Scale a (d,) float32 vector down to an l2 norm of at most `max_norm`."""
    norm = float(np.linalg.norm(vector.astype(np.float64)))
    return vector if norm <= max_norm else vector * np.float32(max_norm / norm)


def _copy(payload: Encoded) -> Encoded:
    return Encoded(payload.codec, payload.size, payload.data.copy())


def _with_payload(packet: Packet, payload: Encoded) -> Packet:
    body = packet.body
    assert isinstance(body, Exchange | Flow | ModelReply | CatchUp | Model)
    return replace(packet, body=replace(body, payload=payload))
