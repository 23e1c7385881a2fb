"""What becomes of a message in memory: latency, loss, bandwidth, cuts and holds; and Discovery.

Rules of the file: all chance is one generator; what is lost is lost silently, as on a real network,
and the asker's time-out tells; a host that is up but serves nothing refuses, as a closed port does;
a request that was on its way to a process that ended breaks off. Sizes are those of the real codec,
and one message in a hundred really goes through the wire's encode and decode, so that what is
simulated is what travels; of a host whose words may be no message (`is_byzantine`) all do. What
arrives is run in the context of the host it arrives at, so that a paused host is silent, and
answers late. A host speaks for itself only, unless the network is one without keys.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from operator import attrgetter
from typing import Any, TypeAlias, TypeVar

import numpy as np

from p2pfl.core import wire
from p2pfl.core.codecs import Bytes, Encoded
from p2pfl.core.messages import (
    Exchange,
    Packet,
    Reason,
    Refused,
    payload_of,
    unreachable_reply,
)
from p2pfl.core.mixing import Mixing, finish
from p2pfl.errors import PeerError, PeerGone, PeerTimeout, PeerUnreachable, WireError
from p2pfl.ports import PeerAnnouncement, Relay, Service, Traffic
from p2pfl.sim.bandwidth import Bandwidth
from p2pfl.sim.faults import Conditions, Links
from p2pfl.sim.loop import NS, HostContext, VirtualLoop

T = TypeVar("T")

FORWARD_S = 0.5
"""A relay waits so long for the member it asks on another's behalf, as the real transport does."""
LATE_LATENCIES = 10
"""A reordered message is late by up to so many latencies."""

_CHECKED_EVERY = 100


Done: TypeAlias = Callable[[Packet | PeerError], None]
"""Told the answer, or what went wrong."""


@dataclass(slots=True, eq=False)
class Call:
    """A request on its way; `done` gets the answer or what went wrong, at the asker."""

    source: MemoryTransport
    target: MemoryTransport
    packet: Packet
    done: Done


@dataclass(slots=True, eq=False)
class MemoryTransport:
    """The `Transport` of one life of a simulated host; a request to an earlier one breaks off.

    Attributes:
        is_unplugged: its process was killed: it hears nothing and nobody hears it.
        is_asleep: its device sleeps: what is sent to it is lost.
        latency_s, loss_probability: of this host's connection, where it differs.
        up_bytes_per_s, down_bytes_per_s: None is no limit.
        messages: sent.
        owner: id of the node that lives here; nobody in particular if empty.
        is_byzantine: what it sends may be no message, and always travels as real bytes.
        reply_delay: how many seconds its answer to a packet waits; None for none.
    """

    network: Network
    address: str
    context: HostContext
    traffic: Traffic = field(default_factory=Traffic)
    service: Service | None = None
    is_unplugged: bool = False
    is_asleep: bool = False
    latency_s: float | None = None
    loss_probability: float | None = None
    up_bytes_per_s: float | None = None
    down_bytes_per_s: float | None = None
    messages: int = 0
    owner: str = ""
    is_byzantine: bool = False
    reply_delay: Callable[[Packet], float] | None = None

    @property
    def is_special(self) -> bool:
        """Whether its connection differs from the rest's."""
        return self.latency_s is not None or self.loss_probability is not None

    @property
    def authenticates(self) -> bool:
        """Whether a simulated host is who it says it is."""
        return self.network.is_keyed

    @property
    def is_serving(self) -> bool:
        """Whether somebody answers here."""
        return self.service is not None and not self.is_unplugged

    @asynccontextmanager
    async def serve(self, service: Service) -> AsyncIterator[None]:
        """Answer requests while the context is open."""
        self.service = service
        try:
            yield
        finally:
            self.service = None

    async def request(
        self,
        address: str,
        packet: Packet,
        room: Callable[[int], Bytes] | None = None,
        begin: Callable[[Packet], Mixing | None] | None = None,
    ) -> Packet:
        """Send a packet and await the answer; see `ports.Transport`."""
        waiter: asyncio.Future[Packet] = self.network.loop.create_future()

        def done(reply: Packet | PeerError) -> None:
            if waiter.done():
                return
            if isinstance(reply, PeerError):
                waiter.set_exception(reply)
            else:
                waiter.set_result(reply)

        self.call(address, packet, done)
        reply = await waiter
        if reply.address != address:
            reply = replace(reply, address=address)
        finish(begin(reply) if begin is not None else None)
        return reply

    def call(self, address: str, packet: Packet, done: Done) -> None:
        """Send a packet; `done` is told how it ended, if anybody ever knows.

        Raises:
            PeerUnreachable: this host is unplugged, or nobody has such an address.
        """
        target = self.network.hosts.get(address)
        if self.is_unplugged or target is None:
            raise PeerUnreachable(f"there is no way to {address}")
        self.network.send(Call(self, target, packet, done))


class Network:
    """All hosts of one world.

    Args:
        rng: chance.
        conditions: what it is like.

    Attributes:
        hosts: by address, each in its newest life.
        links: where it is otherwise than that.
        messages: sent so far.
        is_keyed: members have keys, as with mutual TLS: nobody can speak for another.
    """

    def __init__(self, rng: np.random.Generator, conditions: Conditions | None = None) -> None:
        self.rng = rng
        self.conditions = conditions or Conditions()
        self.links = Links()
        self._bandwidth = Bandwidth()
        self.messages = 0
        self.is_keyed = True
        self.hosts: dict[str, MemoryTransport] = {}
        self._listening: dict[str, asyncio.Queue[PeerAnnouncement]] = {}
        self._announced: dict[str, PeerAnnouncement] = {}
        self._last: dict[tuple[str, str], int] = {}

    def attach(self, address: str, context: HostContext | None = None) -> MemoryTransport:
        """The transport of one process at `host:port`; a new one replaces that of an earlier."""
        context = context or HostContext(address)
        transport = self.hosts[address] = MemoryTransport(self, address, context)
        return transport

    @cached_property
    def loop(self) -> VirtualLoop:
        """Of the world; asked for once, because asking is a system call."""
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        return loop

    # --- discovery ------------------------------------------------------------------------------

    async def announce(
        self, announcement: PeerAnnouncement
    ) -> AsyncGenerator[PeerAnnouncement, None]:
        """A discovery that everybody hears at once, or as many as `Conditions.sees` says."""
        me, inbox = announcement.addresses[0], asyncio.Queue[PeerAnnouncement]()
        others, sees = list(self._announced.values()), self.conditions.sees
        if sees is not None and len(others) > sees:
            chosen = self.rng.choice(len(others), sees, replace=False)
            others = [others[place] for place in sorted(chosen)]
        elif sees is None:
            for queue in self._listening.values():
                queue.put_nowait(announcement)
        for known in others:
            inbox.put_nowait(known)
        self._announced[me] = announcement
        self._listening[me] = inbox
        try:
            while True:
                yield await inbox.get()
        finally:
            if self._listening.get(me) is inbox:
                del self._listening[me], self._announced[me]

    # --- messages -------------------------------------------------------------------------------

    def send(self, call: Call) -> None:
        """Carry a request; `call.done` will be called, or never if something is lost."""
        source, target = call.source, call.target
        if not target.is_serving:
            # a closed port answers at once, unless the answer gets lost too
            refused = PeerGone(f"{target.address} refuses connections")
            self._transmit(source, target, 0, target, self._fail, call, refused)
            return
        nbytes = nbytes_of(call.packet)
        self._count(source, target, nbytes)
        self._transmit(source, target, nbytes, target, self._deliver_request, call)
        probability = self.conditions.duplicate_probability
        if probability and self.rng.random() < probability:
            again = Call(source, target, call.packet, discard)
            self._transmit(source, target, nbytes, target, self._deliver_request, again)

    def _deliver_request(self, call: Call) -> None:
        """At the target: its service answers, synchronously."""
        target, service = call.target, call.target.service
        if target.is_asleep:
            return
        if service is None or target.is_unplugged:
            self._fail(call, PeerTimeout(f"{target.address} broke off"))
            return
        try:
            packet = self._receive(call.packet, call.source)
        except WireError as error:
            service.on_malformed(call.source.address, error)
            self._fail(call, PeerTimeout(f"{target.address} broke off: {error}"))
            return
        reply = self._check_identity(packet, call) or service.admit(packet)
        if reply is None:
            payload = payload_of(packet.body)
            with service.room(payload.nbytes if payload is not None else 0):
                response = service.handle(packet)
            if isinstance(response, Relay):
                self._forward(call, response, packet.sender)
                return
            finish(response.mixing)
            reply = response.packet
        late_s = target.reply_delay(packet) if target.reply_delay is not None else 0.0
        if late_s > 0:
            self.loop.call_later(late_s, self._reply, call, reply, context=target.context.variables)
        else:
            self._reply(call, reply)

    def _check_identity(self, packet: Packet, call: Call) -> Packet | None:
        """What somebody is told who speaks for another, though everybody has a key."""
        owner, target = call.source.owner, call.target
        if not self.is_keyed or packet.sender == owner or not owner or target.service is None:
            return None
        detail = f"sender is {packet.sender}, the certificate of {owner}"
        target.service.on_malformed(call.source.address, WireError(detail))
        return Packet(
            swarm=packet.swarm,
            layout=packet.layout,
            sender=target.owner,
            address=target.address,
            incarnation=0,
            body=Refused(Reason.IDENTITY, detail),
            recipient=owner,
        )

    def _reply(self, call: Call, reply: Packet) -> None:
        nbytes = nbytes_of(reply)
        self._count(call.target, call.source, nbytes)
        self._transmit(
            call.target, call.source, nbytes, call.source, self._deliver_reply, call, reply
        )

    def _deliver_reply(self, call: Call, reply: Packet) -> None:
        try:
            call.done(self._receive(reply, call.target))
        except WireError as error:
            call.done(error)

    def _fail(self, call: Call, error: PeerError) -> None:
        """The asker's own system tells it that a connection broke."""
        self._transmit(call.target, call.source, 0, call.source, call.done, error)

    def _forward(self, call: Call, request: Relay, initiator: str) -> None:
        """The relay asks on the asker's behalf, and passes on what it hears in time."""
        relay, is_over = call.target, False

        def done(reply: Packet | PeerError) -> None:
            nonlocal is_over
            if is_over or relay.is_unplugged:
                return
            is_over = True
            timer.cancel()
            if isinstance(reply, PeerError):
                reply = unreachable_reply(request.packet, initiator)
            self._reply(call, reply)

        timer = self.loop.call_later(
            FORWARD_S, done, PeerTimeout("no answer"), context=relay.context.variables
        )
        try:
            relay.call(request.address, request.packet, done)
        except PeerError as error:
            done(error)

    def _count(self, source: MemoryTransport, target: MemoryTransport, nbytes: int) -> None:
        self.messages += 1
        source.messages += 1
        source.traffic.bytes_out += nbytes
        target.traffic.bytes_in += nbytes

    def _transmit(
        self,
        source: MemoryTransport,
        target: MemoryTransport,
        nbytes: int,
        at: MemoryTransport,
        deliver: Callable[..., None],
        *args: Any,
    ) -> None:
        """One message's way: `deliver(*args)` is run when it arrives, or never if it is lost.

        Args:
            nbytes: that bandwidth is needed for.
            at: in whose context it is run.
        """
        if target.is_asleep:
            return
        conditions, rng = self.conditions, self.rng
        latency_s, loss = conditions.latency_s, conditions.loss_probability
        if source.is_special or target.is_special:
            own = [end.latency_s for end in (source, target) if end.latency_s is not None]
            latency_s = max(own, default=latency_s)
            own = [e.loss_probability for e in (source, target) if e.loss_probability is not None]
            loss = max(own, default=loss)
        held: list[Callable[[], None]] | None = None
        for link in self.links.between(source.address, target.address):
            if link.is_cut:
                return
            latency_s = link.latency_s if link.latency_s is not None else latency_s
            loss = link.loss_probability if link.loss_probability is not None else loss
            held = link.held if link.held is not None else held
        if held is not None:
            # let go, it finds its way as if it had been sent then
            held.append(partial(self._transmit, source, target, nbytes, at, deliver, *args))
            return
        if loss and rng.random() < loss:
            return
        if conditions.latency_sigma:
            latency_s *= float(np.exp(conditions.latency_sigma * rng.standard_normal()))
        late = conditions.reorder_probability
        is_late = bool(late) and rng.random() < late
        if is_late:
            latency_s *= 1 + LATE_LATENCIES * rng.random()
        keeps_order = conditions.fifo and not is_late and bool(conditions.latency_sigma or late)
        pair = (source.address, target.address) if keeps_order else None
        call = (source if nbytes else None, pair, int(latency_s * NS), at, deliver, args)
        if nbytes and (source.up_bytes_per_s or target.down_bytes_per_s):
            lines = (
                (f"up {source.address}", source.up_bytes_per_s),
                (f"down {target.address}", target.down_bytes_per_s),
            )
            self._bandwidth.begin(nbytes, lines, partial(self._propagate, *call))
        else:
            self._propagate(*call)

    def _propagate(
        self,
        source: MemoryTransport | None,
        pair: tuple[str, str] | None,
        delay_ns: int,
        at: MemoryTransport,
        deliver: Callable[..., None],
        args: tuple[Any, ...],
    ) -> None:
        """The last part of a message's way: its bytes have left, now the latency begins.

        Args:
            source: who sent data; None for what costs no bytes.
            pair: of addresses between which it overtakes nothing; None where it may.
        """
        if source is not None and source.is_unplugged:
            return  # killed while it was sending
        when = self.loop.now_ns + delay_ns
        if pair is not None:
            when = self._last[pair] = max(when, self._last.get(pair, 0))
        self.loop.call_at_ns(when, deliver, *args, context=at.context.variables)

    def _receive(self, packet: Packet, source: MemoryTransport) -> Packet:
        """What arrives: a question's payload in memory of its own, now and then by real bytes.

        The answerer writes its answer over the question; nobody writes over an answer.

        Raises:
            WireError: a flipped byte was noticed, or `source` sent what is no message.
        """
        corrupt = self.conditions.corrupt_probability
        if corrupt and self.rng.random() < corrupt:
            data = bytearray(wire.encode(packet))
            data[int(self.rng.integers(len(data)))] ^= 1 << int(self.rng.integers(8))
            return wire.decode(bytes(data))
        if source.is_byzantine or self.messages % _CHECKED_EVERY == 0:
            return wire.decode(wire.encode(packet))
        body = packet.body
        if type(body) is not Exchange:
            return packet
        sent = body.payload
        mine = Encoded(sent.codec, sent.size, sent.data.copy())
        return replaced(packet, "body", replaced(body, "payload", mine))


def nbytes_of(packet: Packet) -> int:
    """How many bytes the real codec would make of a packet."""
    payload = payload_of(packet.body)
    return len(wire.header(packet)) + (payload.nbytes if payload is not None else 0)


def replaced(value: T, name: str, other: Any) -> T:
    """As `dataclasses.replace` with one field, but several times as fast."""
    kind: Any = type(value)
    fields, place = _fields(kind, name)
    values = list(fields(value))
    values[place] = other
    copy: T = kind(*values)
    return copy


@cache
def _fields(kind: type, name: str) -> tuple[Callable[[Any], tuple[Any, ...]], int]:
    names = list(kind.__dataclass_fields__)  # type: ignore[attr-defined]
    return attrgetter(*names), names.index(name)


def discard(_: Packet | PeerError) -> None:
    """The answer to a request that nobody sent."""
