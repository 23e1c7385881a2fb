"""Chooses by measurement among the links that lead to a member, such as a cable and a Wi-Fi.

A link's figure is the time of a padded probe, which grows with both its latency and its slowness.
Only the order of a member's addresses changes, so exchanges in flight end as they would have.

- Nothing is sent to a member with one link, or where either end has a data plan or a rate limit.
- A link must clearly beat the one in use, twice in a row. Models load that one, so it keeps the
  figure with which it has won; two equal links would otherwise take turns.
- A failed request falls back by itself (`Member.rotate`). A link that fails again and again is
  taken back ever later.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from p2pfl.core.limits import RateLimiter
from p2pfl.core.wire.messages import Ack, Packet, Probe
from p2pfl.errors import PeerError
from p2pfl.lan.addresses import join, numeric_host, parse
from p2pfl.lan.interfaces import Interface, Verdict, link_to, source_address
from p2pfl.lan.transport.http import reject_payload
from p2pfl.node import Node
from p2pfl.node.lifetime import PeerTasks

log = logging.getLogger(__name__)

_PADDING, _PADDING_BYTES = "padding", 12_000
"""An extension that nobody reads; it fits the smallest `limits.header_bytes`."""
_ROUNDS, _TRAIN_S, _TIMEOUT_S = 7, 1.0, 2.0
_AT_ONCE, _QUEUE_S = 6, 0.4
"""Several probes at once stand out from the delays of a busy processor, but jam a slow link."""
_MARGIN, _LOAD_MAX = 1.5, 10.0
"""By these factors a link must be better, and models may slow down the one in use."""
_POLL_S, _RETRY_S, _LONGEST_HOLD_S, _LONGEST_PAUSE_S = 2.0, 10.0, 60.0, 600.0
_RATE_SHARE = 0.5
"""Of `limits.requests_per_peer_per_s`; a refused probe would make its link look lost."""
_TURN_S = 0.5
"""The pause after a measurement, per member, so that a larger swarm does not measure more."""


@dataclass(slots=True)
class _Links:
    """What is known of the links to one member.

    Attributes:
        in_use, offered: its first address and all candidates, as of the last measurement.
        answered, lost: those that have ever answered, and those of them that do not now.
        won_s: the figure with which the address in use has beaten the others, if it has.
        pause_s, hold_s: until the next measurement if nothing changes, and at least.
    """

    in_use: str = ""
    offered: frozenset[str] = frozenset()
    won_s: float = math.inf
    answered: frozenset[str] = frozenset()
    lost: frozenset[str] = frozenset()
    measured_at: float = -math.inf
    retried_at: float = -math.inf
    switched_at: float = -math.inf
    pause_s: float = _RETRY_S
    hold_s: float = 0.0


@dataclass
class LinkChoice:
    """Keeps the best address of each member first.

    Attributes:
        interfaces: lists those of this device as they are now.
        timer: times the probes; on Windows, the node's clock may tick only every 16 ms.
    """

    node: Node
    interfaces: Callable[[], Sequence[Interface]]
    timer: Callable[[], float] = time.perf_counter
    _links: dict[str, _Links] = field(default_factory=dict)

    def __post_init__(self) -> None:
        limits = self.node.config.limits
        self._per_s = _RATE_SHARE * limits.requests_per_peer_per_s
        self._rate = RateLimiter(self._per_s, limits.max_peers)

    async def run(self) -> None:
        """Measure the members in turn, until cancelled."""
        node, tasks = self.node, PeerTasks(self.node.recorder)
        while node.throttle.plan is None:
            await asyncio.sleep(_POLL_S)
            self._links = {p: one for p, one in self._links.items() if node.peers.is_member(p)}
            found: Sequence[Interface] = ()
            for peer, suggested in node.peering.suggested_addresses().items():
                addresses = dict.fromkeys([*node.members.addresses(peer), *suggested])
                if len(addresses) < 2 or not self._may_measure(peer):
                    continue
                found = found or self.interfaces()
                visit = self._visit(peer, candidates(list(addresses), found))
                await tasks.guarded(visit, f"measure {peer[:8]}")

    def _may_measure(self, peer: str) -> bool:
        peers = self.node.peers
        is_limited = peer in peers.metered or self.node.state.times.of(peer).rate_limit < math.inf
        return peers.is_alive(peer) and not (is_limited or peer in peers.reachability.outbound_only)

    def _in_use(self, peer: str) -> str:
        return next(iter(self.node.members.addresses(peer)), "")

    async def _visit(self, peer: str, offered: list[str]) -> None:
        """Measure a member's links if that is due."""
        links, now = self._links.setdefault(peer, _Links()), self.node.clock()
        in_use = self._in_use(peer)
        if now < links.switched_at + links.hold_s:
            return
        if links.offered != frozenset(offered):
            links.offered, links.pause_s = frozenset(offered), _RETRY_S
        elif now >= links.measured_at + links.pause_s:
            links.pause_s = min(2 * links.pause_s, _LONGEST_PAUSE_S)
        elif in_use == links.in_use and not await self._is_back(peer, links):
            return
        links.measured_at = links.retried_at = now
        if in_use != links.in_use:
            links.in_use, links.won_s, links.pause_s = in_use, math.inf, _RETRY_S
        if offered not in ([], [in_use]):
            await self._choose(peer, links, offered)
            await asyncio.sleep(_TURN_S * len(self.node.members.live()))

    async def _is_back(self, peer: str, links: _Links) -> bool:
        """Whether a lost link answers again, which neither device notices behind a switch."""
        if self.node.clock() >= links.retried_at + _RETRY_S:
            links.retried_at = self.node.clock()
            for address in sorted(links.lost):
                if await self._round_trip_s(address, self._probe(peer, address)) < math.inf:
                    links.pause_s = _RETRY_S
                    return True
        return False

    async def _choose(self, peer: str, links: _Links, offered: list[str]) -> None:
        """Measure the offered addresses, and rank them."""
        figures, winner = await self._compare(peer, links, offered)
        links.answered = links.offered & links.answered.union(figures)
        links.lost = links.answered.difference(figures)
        if winner == links.in_use:
            links.won_s = min(links.won_s, figures[winner])
        elif winner:
            again, confirmed = await self._compare(peer, links, list(figures))
            if confirmed == winner:
                self._switch(peer, links, winner)
                links.won_s = max(figures[winner], again[winner])
        ranked = self._in_use(peer), *sorted(figures, key=figures.__getitem__)
        self.node.members.rank(peer, ranked, links.lost if figures else frozenset())

    async def _compare(
        self, peer: str, links: _Links, addresses: list[str]
    ) -> tuple[dict[str, float], str]:
        """Return the figures of the addresses that answer, and the clearly best one, if any."""
        figures, to_beat_s = dict[str, float](), math.inf
        for address in addresses:
            if (seconds := await self._measure(peer, address, to_beat_s)) < math.inf:
                figures[address] = seconds
                if address == links.in_use:
                    to_beat_s = max(min(seconds, links.won_s), seconds / _LOAD_MAX) / _MARGIN
        log.debug("seconds per probe of %s: %s", peer[:8], figures)
        rival = min(figures.keys() - {links.in_use}, key=figures.__getitem__, default="")
        if not rival or figures[rival] < to_beat_s:
            return figures, rival
        return figures, links.in_use if _MARGIN * figures[links.in_use] < figures[rival] else ""

    def _switch(self, peer: str, links: _Links, address: str) -> None:
        now = self.node.clock()
        is_unsteady = now - links.switched_at < 2 * _LONGEST_HOLD_S
        links.hold_s = min(2 * links.hold_s, _LONGEST_HOLD_S) if is_unsteady else _POLL_S
        links.in_use, links.switched_at = address, now
        self.node.members.prefer(peer, address)
        log.info("%s is reached at %s now, over its best link", peer[:8], address)

    async def _measure(self, peer: str, address: str, to_beat_s: float) -> float:
        """Return the seconds that a padded probe takes; infinity if the member does not answer."""
        probe = self._probe(peer, address)
        if await self._round_trip_s(address, probe) == math.inf:  # this one opens the connection
            return math.inf
        probe = replace(probe, rumours=(), statuses=(), revocations=())
        padding = bytes(max(_PADDING_BYTES - sum(map(len, probe.extensions.values())), 0))
        probe = replace(probe, extensions={**probe.extensions, _PADDING: padding})
        times: list[float] = []
        while len(times) < _ROUNDS and sum(times) < _TRAIN_S:
            count = max(int(_QUEUE_S / max(min(times), _QUEUE_S / _AT_ONCE)), 1) if times else 1
            await self._wait_for_rate(peer, count)
            trips = [self._round_trip_s(address, probe) for _ in range(count)]
            times.append(max(await asyncio.gather(*trips)) / count)
            if len(times) > 1 and min(times) > _AT_ONCE * to_beat_s:  # no wider round could win
                break
        # A shaper lets the first ones pass as a burst, and busy processors delay some others.
        later = sorted(times[len(times) // 2 :])
        return later[(len(later) - 1) // 2]

    async def _wait_for_rate(self, peer: str, probes: int) -> None:
        while probes:
            if self._rate.allows(peer, self.node.clock()):
                probes -= 1
            else:
                await asyncio.sleep(1 / self._per_s)

    def _probe(self, peer: str, address: str) -> Packet:
        """Build a probe; on a spare link it names our address on the link in use.

        A member would otherwise take the source of the probe for our new address, and turn to it.
        On the link in use the source must count, since a NAT may have changed it.
        """
        probe = self.node.rpc.packet(Probe(), to=peer)
        host, port = parse(probe.address)
        is_unspecified = (ip := numeric_host(host)) is not None and ip.is_unspecified
        in_use = self._in_use(peer)
        source = is_unspecified and address != in_use and source_address(in_use)
        return replace(probe, address=join(source, port)) if source else probe

    async def _round_trip_s(self, address: str, probe: Packet) -> float:
        """Time a probe. It bypasses `Rpc.send`, since a silent spare link is nobody's fault."""
        node, began = self.node, self.timer()
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                reply = await node.transport.request(address, probe, reject_payload, None)
        except PeerError, TimeoutError:
            return math.inf
        seconds = self.timer() - began
        if not isinstance(reply.body, Ack) or reply.sender != probe.recipient:
            return math.inf
        node.rpc.on_message(reply, ())
        return seconds


def candidates(addresses: Sequence[str], found: Sequence[Interface]) -> list[str]:
    """Return the addresses that stand for a member's links; the first given is that in use.

    Only that one may lie behind a router, and none on an interface that was not chosen. IPv6 adds
    no link to an interface that has one already, and an address of this device leads nowhere.
    """
    own = {address.ip for interface in found for address in interface.addresses}
    kept, versions = [], dict[Interface | None, int]()
    for address in [*addresses[:1], *sorted(addresses[1:])]:
        if (ip := numeric_host(parse(address)[0])) is None or ip in own:
            if address == addresses[0]:
                return []  # the member is behind a proxy, or on this device
            continue
        link = link_to(ip, found)
        verdict = link.verdict if link else None
        is_usable = verdict in (Verdict.USED, Verdict.DOWN)
        is_kept = address == addresses[0] and verdict is not Verdict.NOT_CHOSEN
        if is_kept or (is_usable and (link not in versions or versions[link] == ip.version == 4)):
            versions[link] = ip.version
            kept.append(address)
    return kept
