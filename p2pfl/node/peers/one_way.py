"""Keeps links alive that only one end can open; `core/membership/reachability.py` has the terms.

    at the host             dials back; expects calls in place of probes
    at the outbound-only    calls every few seconds, and mixes even while it does not train

An outbound-only member that stops calling fails its probes, and so dies as any other does.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, field

from p2pfl.core.events import Outcome
from p2pfl.core.membership import Membership
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.wire.messages import Body, Packet, Probe, Reason, Refused, Status
from p2pfl.node.peers.rpc import Rpc
from p2pfl.ports import Clock
from p2pfl.runtime.requests import METERED_SILENCE_S
from p2pfl.runtime.work import Spawn

log = logging.getLogger(__name__)

_DIAL_S = 8.0
"""Longer than any transport tries to connect, so that its verdict arrives."""
_DIALS_AT_ONCE = 8
_CALL_INTERVALS = 4
"""Probe intervals between two calls to a host; more if there are over twice as many hosts."""
_CALLS_MISSED = 4
_CALL_TIMEOUT_S = 2.0
_PAUSED_EXCHANGE_S = 5.0
_HOST_FIRST_S = 20.0
"""When a host and its caller refuse each other's models, the host has so long to resync first."""
_METERED_CALL_S = 15.0
"""A member with a data plan is otherwise left alone; one more call lets it say `cannot_call`."""


@dataclass(kw_only=True)
class OneWayLinks:
    """The requests that one-way links need; `spawn` starts tasks in the node's task group.

    Attributes:
        exchange: starts the exchanges of one cycle.
    """

    members: Membership
    peers: PeerTable
    rpc: Rpc
    clock: Clock
    spawn: Spawn
    exchange: Callable[[], None]
    _dialling: int = 0
    _next_call: dict[str, float] = field(default_factory=dict)
    _metered_call: dict[str, float] = field(default_factory=dict)
    _exchanged_at: float = -math.inf
    _refused_since: float = math.inf

    def tick(self) -> None:
        """Start what is due. Call this periodically."""
        now = self.clock()
        self._call_metered(now)
        if self.peers.reachability.is_idle:
            return
        self.rpc.recorder.members(self.peers.reachability.refresh(now))
        self._dial_back(now)
        self._call_hosts(now)
        self._count_witnesses(now)
        for peer in self.peers.reachability.outbound_only:
            if self.members.status_of(peer) is Status.ALIVE and not self.is_heard(peer):
                self.rpc.recorder.members(self.members.on_failure(peer, now))
        is_paused = self.rpc.throttle.is_paused and bool(self.peers.reachability.hosts)
        if is_paused and now - self._exchanged_at >= _PAUSED_EXCHANGE_S:
            self._exchanged_at = now
            self.exchange()  # nobody else would keep its model fresh

    def _count_witnesses(self, now: float) -> None:
        """Let robust mode resync when all peers refuse our model, though they are few."""
        distances = self.rpc.state.distances
        self._refused_since = min(self._refused_since, now) if distances.refused_by else math.inf
        peers = [peer for peer in self.members.verified() if peer != self.rpc.me]
        witnesses = 0
        if self.peers.reachability.hosts and now - self._refused_since > _HOST_FIRST_S:
            witnesses = len(peers)
        elif self.peers.reachability.outbound_only:
            witnesses = sum(map(self.peers.has_data, peers))
        distances.witnesses = witnesses or self.rpc.config.robust.rescue_after

    # --- at the host -----------------------------------------------------------------------------

    def on_call(self, packet: Packet) -> None:
        """Note a member's request."""
        rpc = self.rpc
        sends_few = packet.is_metered or rpc.throttle.plan is not None or not rpc.learner.has_data
        has_replied = packet.sender in self.peers.last_addresses
        self.peers.reachability.on_call(packet, has_replied=has_replied, is_eager=sends_few)

    def on_exchange(self, peer: str, reply: Body) -> None:
        """A member whose model is too far from ours would refuse ours, if we could offer it."""
        is_too_far = isinstance(reply, Refused) and reply.reason is Reason.DISTANCE
        if is_too_far and peer in self.peers.reachability.outbound_only:
            self.rpc.state.distances.record_refusal(peer)

    def replaces_probe(self, peer: str) -> bool:
        """Whether a live member is judged by `is_heard`, because a probe could not reach it."""
        reachability = self.peers.reachability
        is_one_way = peer in reachability.outbound_only or reachability.is_being_dialled(peer)
        return is_one_way and self.members.status_of(peer) is not Status.DEAD

    def is_heard(self, peer: str) -> bool:
        """Whether an outbound-only member has called recently enough to count as alive."""
        # its hosts are among the members that can be connected to
        hosts = len(self.members.live()) - len(self.peers.reachability.outbound_only)
        silence_s = _CALLS_MISSED * self._call_every_s(peer, hosts)
        return self.clock() - self.members.last_heard(peer) < silence_s

    def _dial_back(self, now: float) -> None:
        for peer in self.peers.reachability.dial_backs_due(now)[: _DIALS_AT_ONCE - self._dialling]:
            is_known = peer in self.peers.reachability.outbound_only
            if is_known and not self.rpc.throttle.may_contact("search"):
                continue
            self.peers.reachability.begin_dial_back(peer)
            self._dialling += 1
            self.spawn(self._dial(peer), name=f"dial back {peer[:8]}")

    async def _dial(self, peer: str) -> None:
        failures = set()
        try:
            for address in self.members.addresses(peer):
                packet = self.rpc.packet(Probe(), to=peer)
                result = await self.rpc.send(address, packet, _DIAL_S, expected=peer)
                failures.add(None if result.is_untried else result.failure)
                if result.packet is not None:
                    self.members.prefer(peer, address)
                    break
        finally:
            self._dialling -= 1
            is_unreachable = failures == {Outcome.UNREACHABLE}
            is_new = is_unreachable and peer not in self.peers.reachability.outbound_only
            self.peers.reachability.end_dial_back(peer, self.clock(), is_unreachable=is_unreachable)
        if is_new:
            log.info("%s takes no connections from here; it has to call", peer[:8])
            self._close_unsent(peer)

    def _close_unsent(self, peer: str) -> None:
        """Close the exchanges that timed out while connecting to a member that never replied."""
        opened = self.rpc.state.open_exchanges
        if peer not in self.peers.last_addresses:
            for exchange in [one for one in opened if one.peer == peer and one.unresolved]:
                opened.close(exchange)

    # --- at the outbound-only member -------------------------------------------------------------

    def _call_every_s(self, peer: str, hosts: int) -> float:
        if peer in self.peers.metered or self.rpc.throttle.plan is not None:
            return METERED_SILENCE_S / _CALLS_MISSED
        return max(_CALL_INTERVALS, hosts / 2) * self.rpc.config.membership.probe_interval_s

    def _call_hosts(self, now: float) -> None:
        hosts = self.peers.reachability.hosts
        self._next_call = {host: self._next_call.get(host, now) for host in hosts}
        for host, not_before in self._next_call.items():
            is_due = now - self.members.last_heard(host) >= self._call_every_s(host, len(hosts))
            if is_due and now >= not_before and self.rpc.throttle.may_contact("probe"):
                self._next_call[host] = now + _CALL_TIMEOUT_S
                self.spawn(self._call(host), name=f"call {host[:8]}")

    def _call_metered(self, now: float) -> None:
        """Call once more a member with a data plan that has been silent since it was met."""
        metered = self.peers.metered
        if not metered:
            return
        self._metered_call = {p: self._metered_call.get(p, now + _METERED_CALL_S) for p in metered}
        for peer in [peer for peer, due in self._metered_call.items() if due <= now]:
            self._metered_call[peer] = math.inf
            if (
                now - metered[peer] > _METERED_CALL_S / 2
                and peer not in self.peers.reachability.hosts
            ):
                self.spawn(self._call(peer), name=f"call {peer[:8]}")

    async def _call(self, peer: str) -> None:
        timeout_s = max(_CALL_TIMEOUT_S, self.rpc.timeout_s(peer, Probe()))
        await self.rpc.call(peer, Probe(), timeout_s)
