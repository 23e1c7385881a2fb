"""The simulated network: transport, discovery, latency, loss, bandwidth and partitions.

Failures look as they do on a real network. Loss is silent and shows only as the initiator's
timeout, a host without a process refuses connections, and a request to a process that has just
ended is aborted. Messages are delivered in the receiver's context, so a paused host replies late.
In a keyed network, a host can send only under its own id. A host of a site is outbound-only:
others neither discover it nor connect to it.

Message sizes are those of the wire format. One message in a hundred, and every message from a
Byzantine host, is really encoded and decoded. All randomness comes from one generator.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any

import numpy as np

from p2pfl.core.codecs import Bytes, Encoded
from p2pfl.core.exchange.mixing import Mixing, finish
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import (
    Exchange,
    Packet,
    Reason,
    Refused,
    payload_of,
    unreachable_reply,
)
from p2pfl.errors import PeerError, PeerGone, PeerTimeout, PeerUnreachable, WireError
from p2pfl.ports import REQUEST_PROGRESS, PeerAnnouncement, Relay, Service, Traffic, held
from p2pfl.sim.bandwidth import Bandwidth
from p2pfl.sim.faults import Conditions, Links
from p2pfl.sim.loop import NS, HostContext, VirtualLoop
from p2pfl.support.frozen import replaced

FORWARD_S = 0.5
"""A relay's timeout for an indirect probe, as in the real transport."""
CONNECT_S = 2.0
"""How long a host tries to connect, as in the real transport."""
LATE_LATENCIES = 10
"""Maximum extra delay of a reordered message, in multiples of the latency."""

_CHECKED_EVERY = 100


type Done = Callable[[Packet | PeerError], None]
"""Callback that receives the reply or the error."""


@dataclass(slots=True, eq=False)
class Call:
    """A request in flight; `done` runs at the initiator.

    Attributes:
        moved_at: when its bytes last moved on a limited line; infinite while they do.
    """

    source: MemoryTransport
    target: MemoryTransport
    packet: Packet
    done: Done
    moved_at: float | None = None


@dataclass(slots=True, eq=False)
class MemoryTransport:
    """The `Transport` of one simulated process.

    Attributes:
        is_unplugged: the process was killed and neither sends nor receives.
        is_asleep: the device is suspended, so messages to it are lost.
        latency_s, loss_probability: overrides for this host's connection.
        up_bytes_per_s, down_bytes_per_s: None is no limit.
        site: the LAN behind whose NAT it is, so that only hosts of that site can connect to it;
            empty if anybody can.
        messages: number sent.
        owner: the node id that this transport is authenticated as; empty allows any.
        is_byzantine: its packets may be malformed, so they are always encoded and decoded.
        reply_delay: returns the seconds by which to delay the reply to a packet.
        on_exchange: gets each payload that it sends in an exchange, and whether that is a request.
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
    site: str = ""
    messages: int = 0
    owner: str = ""
    is_byzantine: bool = False
    reply_delay: Callable[[Packet], float] | None = None
    on_exchange: Callable[[Encoded, bool], None] = lambda payload, is_request: None

    @property
    def authenticates(self) -> bool:
        """Whether sender ids are authenticated."""
        return self.network.is_keyed

    @property
    def is_serving(self) -> bool:
        """Whether this transport accepts requests."""
        return self.service is not None and not self.is_unplugged

    @asynccontextmanager
    async def serve(self, service: Service) -> AsyncIterator[None]:
        """Serve requests while the context is open."""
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
        """Send a packet and await the reply; see `ports.Transport`."""
        waiter: asyncio.Future[Packet] = self.network.loop.create_future()

        def done(reply: Packet | PeerError) -> None:
            if waiter.done():
                return
            if isinstance(reply, PeerError):
                waiter.set_exception(reply)
            else:
                waiter.set_result(reply)

        call, clock = self.call(address, packet, done), self.network.loop.time
        if type(packet.body) is Exchange:
            self.on_exchange(packet.body.payload, True)
        if (progress := REQUEST_PROGRESS.get()) is not None:
            progress.read = lambda: call.moved_at and min(call.moved_at, clock())
        reply = await waiter
        if reply.address != address:
            reply = replace(reply, address=address)
        finish(begin(reply) if begin is not None else None)
        return reply

    def call(self, address: str, packet: Packet, done: Done) -> Call:
        """Send a packet; `done` gets the outcome, or is never called if a message is lost.

        Raises:
            PeerUnreachable: this host is unplugged, or the address does not exist.
        """
        target = self.network.hosts.get(address)
        if self.is_unplugged or target is None:
            raise PeerUnreachable(f"no route to {address}")
        self.network.send(call := Call(self, target, packet, done))
        return call


class Network:
    """Delivers messages between the hosts of one world.

    Args:
        rng: source of randomness.
        conditions: network-wide latency and fault rates.

    Attributes:
        hosts: the latest transport at each address.
        links: overrides of `conditions`.
        messages: sent so far.
        shared_bytes: those that were put on the shared medium.
        is_keyed: senders are authenticated, as with mutual TLS.
    """

    def __init__(self, rng: np.random.Generator, conditions: Conditions | None = None) -> None:
        self.rng = rng
        self.conditions = conditions or Conditions()
        self.links = Links()
        self._bandwidth = Bandwidth()
        self.messages = self.shared_bytes = 0
        self.is_keyed = True
        self.hosts: dict[str, MemoryTransport] = {}
        self._listening: dict[str, asyncio.Queue[PeerAnnouncement]] = {}
        self._announced: dict[str, PeerAnnouncement] = {}
        self._last: dict[tuple[str, str], int] = {}

    def attach(self, address: str, context: HostContext | None = None) -> MemoryTransport:
        """Create a transport at `host:port`, replacing any earlier one."""
        context = context or HostContext(address)
        transport = self.hosts[address] = MemoryTransport(self, address, context)
        return transport

    @cached_property
    def loop(self) -> VirtualLoop:
        """The running loop, cached because looking it up makes a system call."""
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        return loop

    # --- discovery ------------------------------------------------------------------------------

    async def announce(self, announcement: PeerAnnouncement) -> AsyncGenerator[PeerAnnouncement]:
        """Announce a node and yield the others: all, or a sample of `Conditions.sees`."""
        me, inbox = announcement.addresses[0], asyncio.Queue[PeerAnnouncement]()
        others = [known for at, known in self._announced.items() if self._can_connect(me, at)]
        sees = self.conditions.sees
        if sees is not None and len(others) > sees:
            chosen = self.rng.choice(len(others), sees, replace=False)
            others = [others[place] for place in sorted(chosen)]
        elif sees is None:
            for at, queue in self._listening.items():
                if self._can_connect(at, me):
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

    def _can_connect(self, source: str, target: str) -> bool:
        host = self.hosts.get(target)
        return host is None or not host.site or host.site == self.hosts[source].site

    # --- messages -------------------------------------------------------------------------------

    def send(self, call: Call) -> None:
        """Transmit a request, and possibly a duplicate."""
        source, target = call.source, call.target
        if target.site not in ("", source.site):
            # the NAT drops the attempt to connect
            dropped = PeerUnreachable(f"cannot connect to {target.address}: no answer in time")
            self.loop.call_later(CONNECT_S, call.done, dropped, context=source.context.variables)
            return
        if not target.is_serving:
            # a closed port refuses at once, but the refusal can be lost too
            refused = PeerGone(f"{target.address} refuses connections")
            self._transmit(source, target, 0, self._fail, call, refused)
            return
        nbytes = nbytes_of(call.packet)
        self._count(source, target, nbytes)
        self._transmit(source, target, nbytes, self._deliver_request, call)
        probability = self.conditions.duplicate_probability
        if probability and self.rng.random() < probability:
            again = Call(source, target, call.packet, discard)
            self._transmit(source, target, nbytes, self._deliver_request, again)

    def _deliver_request(self, call: Call) -> None:
        """Pass a request to the target's service and send its reply."""
        target, service = call.target, call.target.service
        if target.is_asleep:
            return
        if service is None or target.is_unplugged:
            self._fail(call, PeerTimeout(f"{target.address} aborted the connection"))
            return
        try:
            packet = self._receive(call.packet, call.source)
        except WireError as error:
            service.on_malformed(call.source.address, error)
            self._fail(call, PeerTimeout(f"{target.address} aborted the connection: {error}"))
            return
        refusal = self._check_identity(packet, call) or service.admit(packet)
        if refusal is None and (waiting := held(service, packet)) is not None:
            waiting.add_done_callback(lambda _: self._answer(call, service, packet, None))
        else:
            self._answer(call, service, packet, refusal)

    def _answer(self, call: Call, service: Service, packet: Packet, reply: Packet | None) -> None:
        """Send this reply, or else the service's."""
        target = call.target
        if target.service is not service or target.is_unplugged:  # while the request was held
            self._fail(call, PeerTimeout(f"{target.address} aborted the connection"))
            return
        if reply is None:
            response = service.handle(packet)  # the payload is there, so it needs no `room`
            if isinstance(response, Relay):
                self._forward(call, response, packet.sender)
                return
            finish(response.mixing)
            reply = response.packet
            if type(packet.body) is Exchange and (payload := payload_of(reply.body)) is not None:
                shapes = packet.body.payload.shapes  # the cost of an answer depends on their rank
                target.on_exchange(replace(payload, shapes=shapes) if shapes else payload, False)
        late_s = target.reply_delay(packet) if target.reply_delay is not None else 0.0
        if late_s > 0:
            self.loop.call_later(late_s, self._reply, call, reply, context=target.context.variables)
        else:
            self._reply(call, reply)

    def _check_identity(self, packet: Packet, call: Call) -> Packet | None:
        """Return a refusal if the sender uses another node's id in a keyed network."""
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
        self._transmit(call.target, call.source, nbytes, self._deliver_reply, call, reply)

    def _deliver_reply(self, call: Call, reply: Packet) -> None:
        try:
            call.done(self._receive(reply, call.target))
        except WireError as error:
            call.done(error)

    def _fail(self, call: Call, error: PeerError) -> None:
        """Report a connection error to the initiator after one latency."""
        self._transmit(call.target, call.source, 0, call.done, error)

    def _forward(self, call: Call, request: Relay, initiator: str) -> None:
        """Relay an indirect probe, and reply with the target's ack or with a nack."""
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
        deliver: Callable[..., None],
        *args: Any,
    ) -> None:
        """Apply the network conditions; run `deliver(*args)` on arrival, unless it is lost.

        Args:
            nbytes: size that counts against bandwidth; if there is any, `args[0]` is the `Call`.
        """
        if target.is_asleep:
            return
        conditions, rng = self.conditions, self.rng
        latency_s, loss = conditions.latency_s, conditions.loss_probability
        if source.latency_s is not None or target.latency_s is not None:
            own = [end.latency_s for end in (source, target) if end.latency_s is not None]
            latency_s = max(own)
        if source.loss_probability is not None or target.loss_probability is not None:
            own = [e.loss_probability for e in (source, target) if e.loss_probability is not None]
            loss = max(own)
        held: list[Callable[[], None]] | None = None
        for link in self.links.between(source.address, target.address):
            if link.is_cut:
                return
            latency_s = link.latency_s if link.latency_s is not None else latency_s
            loss = link.loss_probability if link.loss_probability is not None else loss
            held = link.held if link.held is not None else held
        if held is not None:
            # on release, it is treated as newly sent
            held.append(partial(self._transmit, source, target, nbytes, deliver, *args))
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
        call = (source if nbytes else None, pair, int(latency_s * NS), target, deliver, args)
        shared = conditions.shared_bytes_per_s
        if nbytes and (source.up_bytes_per_s or target.down_bytes_per_s or shared):
            self.shared_bytes += nbytes if shared else 0
            lines = (
                (f"up {source.address}", source.up_bytes_per_s),
                (f"down {target.address}", target.down_bytes_per_s),
                ("shared", shared),
            )
            moving: Call = args[0]
            moving.moved_at = math.inf
            self._bandwidth.begin(nbytes, lines, partial(self._on_sent, moving, call))
        else:
            self._propagate(*call)

    def _on_sent(self, call: Call, delivery: tuple[Any, ...]) -> None:
        call.moved_at = self.loop.time()
        self._propagate(*delivery)

    def _propagate(
        self,
        source: MemoryTransport | None,
        pair: tuple[str, str] | None,
        delay_ns: int,
        target: MemoryTransport,
        deliver: Callable[..., None],
        args: tuple[Any, ...],
    ) -> None:
        """Schedule delivery once the last byte has left the sender.

        Args:
            source: the sender; None for a message without bytes.
            pair: addresses between which order is preserved; None allows overtaking.
        """
        if source is not None and source.is_unplugged:
            return  # killed while it was sending
        when = self.loop.now_ns + delay_ns
        if pair is not None:
            when = self._last[pair] = max(when, self._last.get(pair, 0))
        self.loop.call_at_ns(when, deliver, args, target.context.variables)

    def _receive(self, packet: Packet, source: MemoryTransport) -> Packet:
        """Return a packet as the receiver sees it, possibly corrupted.

        A request's payload is copied, because the responder overwrites it with the reply.

        Raises:
            WireError: corruption was detected, or `source` sent a malformed packet.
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
        mine = Encoded(sent.codec, sent.size, sent.data.copy(), sent.part, sent.shapes)
        return replaced(packet, body=replaced(body, payload=mine))


@dataclass(slots=True)
class MemoryDiscovery:
    """The `Discovery` of one simulated process."""

    network: Network
    announcement: PeerAnnouncement

    def events(self) -> AsyncGenerator[PeerAnnouncement]:
        """Announce this node and yield the others."""
        return self.network.announce(self.announcement)


def nbytes_of(packet: Packet) -> int:
    """Return a packet's size on the wire."""
    payload = payload_of(packet.body)
    return len(wire.header(packet)) + (payload.nbytes if payload is not None else 0)


def discard(_: Packet | PeerError) -> None:
    """Ignore a reply that no caller waits for."""
