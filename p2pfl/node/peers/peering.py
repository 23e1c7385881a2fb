"""Peer management: sends probes and connects to missing peers.

Three kinds of peers are retried indefinitely while they are not live members: peers that have
replied before (also in an earlier incarnation), static addresses from the user, and peers that
discovery currently announces. The failure detector retries dead members itself, so these are
contacted here only at addresses that it does not know.

Discovery only suggests peers; `core/membership/membership.py` decides their status. Backoff is per
address, and attempts are rate-limited per host and in total, so announcing a thousand peers at one
address causes one attempt per backoff period.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass, field

from p2pfl.config import NodeConfig
from p2pfl.core.events import Outcome
from p2pfl.core.limits import RateLimiter, put_bounded
from p2pfl.core.membership import Membership
from p2pfl.core.membership.failure_detector import RETRY_ALONE_S, ProbeRequest
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.wire.messages import Ack, Packet, Probe, Reason, Refused, Status
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.node.peers.incompatible import Incompatible
from p2pfl.node.peers.one_way import OneWayLinks
from p2pfl.node.peers.rpc import Rpc
from p2pfl.node.peers.trust import Trust
from p2pfl.ports import Clock, PeerAnnouncement
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.requests import METERED_SILENCE_S
from p2pfl.runtime.work import Spawn

log = logging.getLogger(__name__)

GIVEN_AS_PEER = "given as a peer, but"
"""Begins what the status says of a static address that does not answer."""

_HAS_ENDED = "it has answered there before, so its program has probably ended"
_HELLO_S = 2.0
_LONGEST_HELLO_S = 8.0
"""Later tries at a static address wait longer: it may lie behind a satellite or a slow proxy."""
_DESCRIPTION_S = 5.0
_RESTING_PROBE_S = 5.0
_LEAVE_S = 0.5
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.25, 30.0
_SEARCH_EVERY_S = 5.0
"""Interval between checks for missing peers; failed attempts have their own backoff."""
_HELLOS_PER_S, _HELLOS_PER_HOST_PER_S = 32.0, 4.0
_COPY_CHECK_PAUSES_S, _MAX_COPY_CHECKS = (1.0, 4.0, 16.0), 4
"""Bounded, because an attacker can announce our id at any number of addresses."""
_MAX_REMEMBERED = 64
"""Maximum number of earlier peers to retry and to checkpoint; one is enough to rejoin."""
_MAX_SEEDS = 32
_PATIENCE_PAUSE_S = 2.0
"""By this backoff, the other static addresses have had time to answer."""


@dataclass(kw_only=True)
class Peering:
    """Connects to peers and probes them; `spawn` starts tasks in the node's task group.

    Attributes:
        catch_up: is told the id and model age of each peer that is met.
    """

    me: str
    config: NodeConfig
    state: GossipState
    members: Membership
    trust: Trust
    incompatible: Incompatible
    catch_up: Callable[[str, int], Awaitable[None]]
    one_way: OneWayLinks
    peers: PeerTable
    rpc: Rpc
    recorder: Recorder
    clock: Clock
    spawn: Spawn
    _static: dict[str, str | None] = field(default_factory=dict)
    """Static address -> id of the node that last replied there."""
    _discovered: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """Node id -> addresses that discovery currently announces."""
    _backoff: dict[str, tuple[float, float]] = field(default_factory=dict)
    """Address -> (pause after the next attempt, time of that attempt)."""
    _reported: set[str] = field(default_factory=set)
    """Static addresses whose present silence has been warned of."""
    _left: set[str] = field(default_factory=set)
    """Static addresses whose node has said that it shuts down."""
    _due: float = -math.inf
    _rate: RateLimiter = field(init=False)
    _host_rate: RateLimiter = field(init=False)
    _probed_at: float = -math.inf
    _copy_checks: int = 0

    def __post_init__(self) -> None:
        self._rate = RateLimiter(_HELLOS_PER_S, 1)
        self._host_rate = RateLimiter(_HELLOS_PER_HOST_PER_S, self.config.limits.max_peers)

    async def probe(self, request: ProbeRequest) -> None:
        """Send one direct or indirect probe and report its outcome to membership.

        The timeout is extended if the peer's round-trip time is usually longer, as on a busy link.
        """
        members, clock = self.members, self.clock
        if request.via:
            if self.peers.reachability.is_vouched_for(request.target):
                members.on_nack(request.target)  # its silence says nothing of our own health
            for relay, address in request.via:
                if relay in self.peers.reachability.outbound_only:
                    continue
                indirect = self._probe_through(relay, address, request)
                self.spawn(indirect, name=f"probe {request.target[:8]} through {relay[:8]}")
            return
        if self.one_way.replaces_probe(request.target):
            if self.one_way.is_heard(request.target):
                members.on_ack(request.target)
            else:
                members.on_nack(request.target)  # this node's own network is not to blame
                self.recorder.members(members.on_timeout(request.target, clock()))
            return
        if self._skips_probe(request.target):
            members.on_ack(request.target)
            return
        self._probed_at = clock()
        usual = self.state.times.timeout_s(request.target, whole=False)
        packet = self.rpc.packet(Probe(), to=request.target)
        result = await self.rpc.send(request.addresses[0], packet, max(request.timeout_s, usual))
        if isinstance(result.body, Ack):
            members.on_ack(request.target)
        else:
            self._probed_at = -math.inf  # the next attempt is not skipped
            changes = members.on_timeout(request.target, clock(), is_gone=result.is_gone)
            self.recorder.members(changes)

    def _skips_probe(self, target: str) -> bool:
        """Whether to save a probe's bytes: at rest, or if either end has a data plan."""
        now, rpc = self.clock(), self.rpc
        if rpc.throttle.plan is not None:
            return not rpc.throttle.may_contact("probe")
        if self.members.status_of(target) is not Status.ALIVE:
            return False
        if now - self.peers.metered.get(target, -math.inf) < METERED_SILENCE_S:
            return True
        return rpc.rest.pause_s(now) > 0 and now - self._probed_at < _RESTING_PROBE_S

    async def _probe_through(self, relay: str, address: str, request: ProbeRequest) -> None:
        members, target = self.members, request.target
        packet = self.rpc.packet(Probe(target), to=relay)
        result = await self.rpc.send(address, packet, request.timeout_s)
        if result.packet is None:
            return
        if isinstance(result.body, Ack) and result.packet.sender == target:
            members.on_ack(target)
        else:
            members.on_nack(target)

    def on_announcement(self, peer: PeerAnnouncement) -> None:
        """Handle a discovery event: contact the peer, forget it, or list it as incompatible."""
        if peer.gone:
            self._drop_discovered(peer.node)
            self.incompatible.unmark(peer.addresses)
        elif not peer.addresses or (peer.node and self.trust.is_banned(peer.node)):
            return
        elif peer.node == self.me:
            self.spawn(self.check_for_copy(peer.addresses), name="recognise")
        elif (why := self.incompatible.check(peer)) is not None:
            self._drop_discovered(peer.node)
            self.incompatible.mark(peer.addresses[0], why, peer.swarm)
        else:
            self._add_discovered(peer)

    async def check_for_copy(self, addresses: tuple[str, ...]) -> None:
        """Probe foreign addresses at which this node's id is announced.

        Such an address may be stale or lead back to us (a forwarded port, another interface).
        `Incompatible.on_own_id` distinguishes that from a copied identity, at both ends.
        """
        if self._copy_checks >= _MAX_COPY_CHECKS:
            return
        self._copy_checks += 1
        try:
            for pause_s in _COPY_CHECK_PAUSES_S:
                for address in addresses:
                    packet = self.rpc.packet(Probe(), to=None)
                    if (await self.rpc.send(address, packet, _HELLO_S)).packet is not None:
                        return
                await asyncio.sleep(pause_s)
        finally:
            self._copy_checks -= 1

    def _add_discovered(self, peer: PeerAnnouncement) -> None:
        """Add a discovered peer or a static address, and contact it if it is missing."""
        if peer.node is None:
            self._static.setdefault(peer.addresses[0], None)
        else:
            self._drop_discovered(peer.node)
            put_bounded(self._discovered, peer.node, peer.addresses, self.config.limits.max_peers)
            is_missing = self._is_missing(peer.node, self.members.verified())
            if not is_missing or self.trust.is_banned(peer.node):
                return
        self._contact(peer.node, peer.addresses)

    def is_discovered(self, node: str) -> bool:
        """Whether discovery announces a peer at present."""
        return node in self._discovered

    def _drop_discovered(self, node: str | None) -> None:
        """Forget the addresses that discovery announced for a peer."""
        self.incompatible.unmark(self._discovered.pop(node or "", ()))

    def remembered_peers(self) -> dict[str, str]:
        """Return id -> address of the peers to checkpoint, preferring live ones; newest last."""
        answered, verified = self.peers.last_addresses, set(self.members.verified())
        kept = sorted(answered, key=lambda node: node in verified)[-_MAX_REMEMBERED:]
        return {node: answered[node] for node in kept}

    def seeds(self) -> list[str]:
        """Return addresses through which a newcomer could join, best first.

        A member's static address is preferred to the one that it replied from: it may be a name.
        """
        given = {node: address for address, node in self._static.items() if node is not None}
        replied = self.peers.last_addresses
        live = sorted(replied.keys() & self.members.verified(), key=lambda n: (n not in given, n))
        addresses = [given.get(node, replied[node]) for node in live[:_MAX_SEEDS]]
        return [*addresses, *self._static]

    def suggested_addresses(self) -> dict[str, list[str]]:
        """Return where discovery and the user place each live member, without shared addresses."""
        claims = Counter(address for known in self._discovered.values() for address in known)
        found = {
            node: [address for address in self._discovered.get(node, ()) if claims[address] == 1]
            for node in self.peers.alive_first_hand()
        }
        for address, node in self._static.items():
            if node in found:
                found[node].append(address)
        return found

    def search(self) -> None:
        """Contact missing peers whose backoff has expired. Call this periodically."""
        if self.incompatible.undescribed:
            address, _ = self.incompatible.undescribed.popitem()
            self.spawn(self._ask_for_model(address), name=f"describe {address}")
        now = self.clock()
        if now < self._due:
            return
        self._due = now + _SEARCH_EVERY_S
        verified = set(self.members.verified())
        for discovered, places in self._discovered.items():
            if not self._is_missing(discovered, verified):
                self.incompatible.unmark(places)  # it may have found us first
        missing = list(self._missing())
        wanted = {address for _, addresses in missing for address in addresses}
        self._backoff = {at: tried for at, tried in self._backoff.items() if at in wanted}
        # least-tried first, so that many fake peers cannot starve a new one
        missing.sort(key=lambda peer: min(self._backoff.get(a, (0.0, 0.0))[0] for a in peer[1]))
        for node, addresses in missing:
            if not self._contact(node, addresses):
                break  # the next call goes on

    async def _ask_for_model(self, address: str) -> None:
        """Probe a peer that has another model, because its refusal describes that model."""
        packet = self.rpc.packet(Probe(), to=None)
        result = await self.rpc.send(address, packet, _DESCRIPTION_S)
        if result.packet is not None and await self._introduce_model(address, result.packet):
            return
        is_denied = isinstance(result.body, Refused) and result.body.reason is Reason.DENIED
        if isinstance(result.body, Ack) or is_denied:
            self.incompatible.unmark((address,))  # it has taken our model, or is asked again later
            return
        description = result.body.description if isinstance(result.body, Refused) else b""
        name = result.packet.name if result.packet else ""
        self.incompatible.on_description(address, description, name)

    async def _introduce_model(self, address: str, reply: Packet) -> bool:
        """Tell a member without data of our model if it refused that; True if it had none."""
        if not isinstance(reply.body, Refused):
            return False
        from p2pfl.core.wire import introduction  # most nodes are never refused

        if not introduction.asks_for_introduction(reply):
            return False
        had_none = reply.layout == introduction.NO_MODEL
        if had_none:
            self._forget_refusal(address)
        packet = introduction.with_size(self.rpc.packet(Probe(), to=None), self.rpc.layout.size)
        await self.rpc.send(address, packet, _DESCRIPTION_S)
        if had_none:
            self._forget_refusal(address)
            if address not in self._static:  # it may have announced another's model meanwhile
                self._add_discovered(PeerAnnouncement((address,), reply.sender))
        return had_none

    def _forget_refusal(self, address: str) -> None:
        self.incompatible.unmark((address,))
        self.incompatible.undescribed.pop(address, None)

    def _missing(self) -> Iterator[tuple[str | None, tuple[str, ...]]]:
        members, answered = self.members, self.peers.last_addresses
        verified, is_banned = set(members.verified()), self.trust.is_banned
        for address, node in self._static.items():
            if node is None or (node not in verified and not is_banned(node)):
                yield None, (address,)
        lost = [node for node in answered if node not in verified and not is_banned(node)]
        places: list[tuple[str, tuple[str, ...]]]
        places = [(node, (answered[node],)) for node in lost[-_MAX_REMEMBERED:]]
        discovered = self._discovered.items()
        places += [
            (n, at) for n, at in discovered if self._is_missing(n, verified) and not is_banned(n)
        ]
        for node, addresses in places:
            known = members.addresses(node) if members.status_of(node) is Status.DEAD else ()
            new = tuple(address for address in addresses if address not in known)
            if new:
                yield node, new

    def _is_missing(self, node: str, verified: Collection[str]) -> bool:
        """Whether a discovered peer is not a verified member or has changed its address."""
        known = self.members.addresses(node)
        is_here = node in verified and not set(known).isdisjoint(self._discovered[node])
        return not is_here

    def _contact(self, node: str | None, addresses: tuple[str, ...]) -> bool:
        """Probe a peer's least-tried address, if backoff and rate limits allow it.

        Returns:
            False if the limit for all hosts together has refused, so that no other peer gets a try.
        """
        now = self.clock()
        tries = [(*self._backoff.get(a, (_FIRST_PAUSE_S, now)), a) for a in addresses]
        self._due = min(self._due, *(at for _, at, _ in tries))
        due = [(pause, address) for pause, at, address in tries if at <= now]
        if not due or any(at == math.inf for _, at, _ in tries):
            return True  # all addresses are backing off, or an attempt is in flight
        pause, address = min(due, key=lambda one: one[0])
        host = address.rpartition(":")[0]
        if pause > 4 * _FIRST_PAUSE_S and not self.rpc.throttle.may_contact("search"):
            return True
        if not self._host_rate.allows(host, now):
            return True
        if not self._rate.allows("", now):
            return False
        self._backoff[address] = pause, math.inf
        # the address may have been reassigned, so a retry accepts any node
        recipient = node if pause == _FIRST_PAUSE_S else None
        self.spawn(self._hello(address, node, recipient, pause), name=f"meet {address}")
        return True

    async def _hello(
        self, address: str, node: str | None, recipient: str | None, pause: float
    ) -> None:
        """Probe `address` in search of `node`; any node may reply if `recipient` is None."""
        timeout_s = _HELLO_S if node else min(max(_HELLO_S, 2 * pause), _LONGEST_HELLO_S)
        try:
            packet = self.rpc.packet(Probe(), to=recipient)
            result = await self.rpc.send(address, packet, timeout_s, is_sought=True)
        finally:
            now = self.clock()
            wait_s = min(pause, RETRY_ALONE_S) if self._is_way_back(address, node) else pause
            self._backoff[address] = min(2 * pause, _LONGEST_PAUSE_S), now + wait_s
            self._due = now
        if result.packet is None:
            is_static = node is None
            if is_static and self._has_left(address):
                self._report_silence(address, "it has shut down", pause)
                self.incompatible.unmark((address,))
                return
            if is_static:
                self._report_silence(address, result.detail, pause)
            if is_static or (node in self._discovered and node not in self.members.verified()):
                how = GIVEN_AS_PEER if is_static else "seen, but"
                is_plain = (
                    result.failure is Outcome.UNREACHABLE and result.reason is Reason.UNREACHABLE
                )
                why = result.failure if is_plain else result.detail
                has_ended = result.is_gone and address in self.peers.last_addresses.values()
                refusal = Refused(result.reason, f"{how} {why}"[:200])
                self.incompatible.mark(address, refusal, fix=_HAS_ENDED if has_ended else "")
            return
        if await self._introduce_model(address, result.packet):
            return
        self._reported.discard(address)
        self._left.discard(address)
        sender = result.packet.sender
        if address in self._static:
            # an address that is ours now may be reassigned later
            self._static[address] = None if sender == self.me else sender
        if isinstance(result.body, Ack):
            self.incompatible.unmark((address, *self._discovered.get(sender, ())))
            await self.catch_up(sender, result.body.age)

    def _has_left(self, address: str) -> bool:
        """Whether the node at a static address has shut down, also once membership forgets it."""
        sought = self._static.get(address)
        if sought and self.peers.has_left(sought):
            self._left.add(address)
        elif sought and self.members.status_of(sought) is not None:
            self._left.discard(address)
        return address in self._left

    def _is_way_back(self, address: str, node: str | None) -> bool:
        """Whether this node is alone, and seeks a peer that has replied before."""
        has_replied = (node or self._static.get(address)) in self.peers.last_addresses
        return has_replied and not self.peers.has_partner()

    def _report_silence(self, address: str, why: str, pause: float) -> None:
        """Warn once of a static address that does not answer, unless another does its job.

        An invitation from a site lists that site's own address, which nobody else can reach.
        """
        is_only_one = len(self._static) == 1
        has_answered = self._static.get(address) is not None
        is_alone = len(self.members.verified()) == 1 and pause >= _PATIENCE_PAUSE_S
        if (is_only_one or has_answered or is_alone) and address not in self._reported:
            self._reported.add(address)
            log.warning("peer %s does not answer: %s; still trying", address, why)

    async def send_leave(self, peer: str) -> None:
        """Notify a member of our shutdown; after `Membership.leave`, any packet does that."""
        packet = self.rpc.packet(Probe(), to=peer)
        await self.rpc.send(self.members.addresses(peer)[0], packet, _LEAVE_S)
