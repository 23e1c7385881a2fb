"""Simulated neighbours that try to read training records out of the models they receive.

    curious   follows the protocol. From a peer's models and the flows in between it computes what
              that peer's training changed, with and without its momentum. It sends no extensions,
              like a node of 0.2, so that the peer learns no drift correction from their flows.
              In a run by epochs, it reads each update that it gets.
    trap      claims ever greater ages, so that a peer catches up with trap weights, trains on
              them and sends the result.

Attackers pool what they see, and use nothing but their own messages.
`learning/private/inversion.py` reads.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.codecs import encode
from p2pfl.core.exchange.mixing import Mixing, finish
from p2pfl.core.parameters import Vector
from p2pfl.core.wire.messages import AGE_MAX, Body, Busy, CatchUp, Exchange, Flow, Packet
from p2pfl.epochs.members.member import EpochsMember
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.update import Change
from p2pfl.epochs.run import PlannedRun
from p2pfl.errors import PeerUnreachable
from p2pfl.gossip.rules.update.momentum import QuasiGlobalMomentum
from p2pfl.learning.private.inversion import Reading, Target
from p2pfl.ports import HandlerResult, Response, Service, Transport
from p2pfl.sim.host import Host
from p2pfl.sim.world import World

_OLDER = 11
"""A claimed age of this multiple makes a peer catch up, at the default `catch_up_ratio`."""


@dataclass(slots=True)
class _Seen:
    """A peer's model before and after its latest known flow, at so many of its own steps."""

    before: Vector
    after: Vector
    steps: int
    momentum: QuasiGlobalMomentum


class Curious:
    """The attackers of one world, whose `wrap_transport` is replaced.

    Args:
        places: their indices.
        target: the layer that they read from.
        records: (n, ...) training records of each victim by index, to score the attack.
        beta: of the swarm's momentum.
        trap: (d,) weights to plant; None follows the protocol.

    Attributes:
        readings: by the victim's address.
    """

    def __init__(
        self,
        world: World,
        places: Collection[int],
        target: Target,
        records: Mapping[int, NDArray[Any]],
        beta: float,
        trap: Vector | None = None,
    ) -> None:
        self.readings = {
            world.hosts[at].address: Reading(target.arriving(x)) for at, x in records.items()
        }
        self.trap, self._target, self._beta, self._rng = trap, target, beta, world.rng("trap")
        self._hosts = world.hosts
        self._seen: dict[str, _Seen] = {}
        self._trapped_at: dict[str, int] = {}

        def wrap(host: Host, inner: Transport) -> Transport:
            return cast(Transport, _Tap(self, inner, host)) if host.place in places else inner

        world.wrap_transport = wrap

    @property
    def records_read(self) -> int:
        """Of all victims together."""
        return sum(reading.read for reading in self.readings.values())

    def on_model(self, address: str, model: Vector, flow: Vector, steps: int) -> None:
        """Note a peer's (d,) model, to which it adds `flow`, and read what it trained since."""
        if address not in self.readings:
            return
        seen = self._seen.get(address) or _Seen(
            model, model, steps, QuasiGlobalMomentum(self._beta)
        )
        if steps > seen.steps:
            # a flow that crossed this message may not have arrived yet
            delta = min(model - seen.after, model - seen.before, key=_norm)
            self._read(address, delta)
            if seen.momentum.drift is not None:
                self._read(address, delta + np.float32(steps - seen.steps) * seen.momentum.drift[:])
            list(seen.momentum.learn(model, 1.0, steps - seen.steps, True, _norm(delta)))
        self._seen[address] = _Seen(model, model + flow, steps, seen.momentum)

    def read_updates(self, member: EpochsMember) -> None:
        """Read every update that reaches an attacker in a run by epochs."""
        put = member.inbox.put

        def read_and_put(change: Change) -> None:
            Pieces([delta := np.zeros(self._target.layout.size, np.float32)]).add(change.move)
            for host in self._hosts:
                if host.address in self.readings and host.disk.node.startswith(change.entry.author):
                    self._read(host.address, delta)
            put(change)

        member.inbox.put = read_and_put  # type: ignore[method-assign]

    def spring_trap(self, address: str, request: Exchange) -> Body:
        """Read what a peer made of the trap, and reply with the next one while ages allow it."""
        assert self.trap is not None
        steps = self._trapped_at.get(address)
        if address not in self.readings or steps == request.own_steps:
            return Busy(0.0)
        if steps is not None:
            self._read(address, request.payload.values() - self.trap)
        self._trapped_at[address] = request.own_steps
        payload = encode(request.payload.codec, self.trap, self._rng)
        return CatchUp(request.seq, min(_OLDER * (request.age + 1), AGE_MAX), payload)

    def _read(self, address: str, delta: Vector) -> None:
        self.readings[address].compare(self._target.candidates(delta))


def _norm(vector: Vector) -> float:
    return float(np.linalg.norm(vector))


class _Tap:
    """Wraps an attacker's transport, or the service behind it, and reports the peers' models."""

    def __init__(self, curious: Curious, inner: Any, host: Host) -> None:
        self._curious, self._inner, self._host = curious, inner, host

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def serve(self, service: Service) -> AbstractAsyncContextManager[None]:
        if self._host.node and isinstance(run := self._host.node.current_run, PlannedRun):
            self._curious.read_updates(run.member)
        tap = _Tap(self._curious, service, self._host)
        return cast(Transport, self._inner).serve(cast(Service, tap))

    async def request(
        self,
        address: str,
        packet: Packet,
        room: Any = None,
        begin: Callable[[Packet], Mixing | None] | None = None,
    ) -> Packet:
        inner: Transport = self._inner
        if not isinstance(packet.body, Exchange):
            return await inner.request(address, packet, room, begin)
        if self._curious.trap is not None:
            raise PeerUnreachable("an exchange would spoil the trap")
        sent = packet.body.payload.values().copy()
        reply = await inner.request(address, replace(packet, extensions={}))
        if isinstance(reply.body, Flow) and reply.body.weight:
            flow = reply.body.payload.values()
            theirs = sent - flow / np.float32(reply.body.weight)
            self._curious.on_model(address, theirs, flow, reply.own_steps)
        finish(begin(reply) if begin is not None else None)
        return reply

    def handle(self, packet: Packet) -> HandlerResult:
        request, curious = packet.body, self._curious
        if not isinstance(request, Exchange):
            return cast(Service, self._inner).handle(packet)
        theirs = request.payload.values().copy()  # the reply overwrites it
        forged = None if curious.trap is None else curious.spring_trap(packet.address, request)
        response = self._inner.handle(packet)
        finish(response.mixing)
        reply = replace(response.packet, extensions={})
        if forged is not None:
            return Response(replace(reply, body=forged))
        flow = -reply.body.payload.values() if isinstance(reply.body, Flow) else 0 * theirs
        curious.on_model(packet.address, theirs, flow, request.own_steps)
        return Response(reply)
