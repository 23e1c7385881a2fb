"""Carries the messages of `rules/network/gossip.py`: one conversation with each neighbour.

A node calls when it has news, and its request carries them. A neighbour that cannot call back, such
as a host, is asked often, and its replies carry its news. Calls to a far neighbour overlap, or an
update would wait for the previous reply as long as it then travels.

Congestion control has three parts. Calls take turns (`call_slots.py`). Their size follows the
measured rate, here for a backlog and in `rules/network/pace.py` for new updates. And a call is
given up only when its bytes have stopped moving (`inactivity_timeout`).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from p2pfl.core.codecs import BYTES, Encoded
from p2pfl.core.limits import RateLimiter
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import (
    Busy,
    Reason,
    Refused,
    SharedUpdates,
    ShareUpdates,
)
from p2pfl.epochs.replication.admission import Admission
from p2pfl.epochs.replication.call_slots import CallSlots
from p2pfl.epochs.rules.model.records import pack
from p2pfl.epochs.rules.model.update import unpack_update
from p2pfl.epochs.rules.network.gossip import UpdateSpreader
from p2pfl.epochs.rules.network.link import FADING, IDLE_S, Link, Message, unpack_message
from p2pfl.epochs.rules.network.pace import crowding
from p2pfl.epochs.rules.network.window import OVERLAP, Window
from p2pfl.errors import WireError
from p2pfl.node.components import Components
from p2pfl.runtime.work import Signal, Spawn

RETRY_S = 0.25
_POLL_MIN_S = 0.02
_RATE_SHARE = 0.8
"""Of the requests that a peer allows."""
_FIRST_BYTES, _MOST_BYTES = 1 << 14, 1 << 22
"""The first size of a small run's messages, and the largest; each carries at least one update."""
_CALL_S, _CALL_ROUND_TRIPS = 0.25, 3
"""A message should take both together; if it took less, a long line would mostly stand idle."""
_TIMEOUT_CALLS, _TIMEOUT_MAX_S = 8, 300.0


@dataclass(slots=True)
class _Calls:
    """Those to one neighbour.

    Attributes:
        are_through: the latest was answered.
        have_told_settings: one that could carry the model's settings was answered.
        patience_s: how long the next may go without progress.
        backoff_s: takes its place after a timeout, until a call is answered. Were it kept for
            longer, it would grow without end on a line that loses messages.
        under_way: the number of overlapping ones.
        latest: is set when the latest of those has ended.
    """

    most_bytes: int
    due: Signal = field(default_factory=Signal)
    are_through: bool = False
    have_told_settings: bool = False
    patience_s: float = 4 * IDLE_S
    backoff_s: float = 0.0
    window: Window = field(default_factory=Window)
    under_way: int = 0
    latest: asyncio.Event | None = None

    def resize(self, nbytes: int, seconds: float) -> None:
        """Set `most_bytes` by the rate of an answered call; they at most double what it carried."""
        allowed_s = _CALL_S + _CALL_ROUND_TRIPS * self.window.round_trip_s
        fitting = math.ceil(nbytes * allowed_s / max(seconds, allowed_s / 2))
        least = self.most_bytes if seconds < allowed_s else 0
        self.most_bytes = min(max(fitting, least), _MOST_BYTES)


class Links:
    """Both ends of `ShareUpdates`; call `tick` regularly, and `announce` after every change.

    Args:
        before_message, after_message: are called around each message that arrives; the second
            must lead to an `announce`.
    """

    def __init__(
        self,
        node: Components,
        gossip: UpdateSpreader,
        spawn: Spawn,
        after_message: Callable[[Message], None],
        before_message: Callable[[str, Message], None],
    ) -> None:
        self._node = node
        self._gossip = gossip
        self._admission = Admission(node, gossip)
        self._spawn = spawn
        self._before_message = before_message
        self._after_message = after_message
        self._calls: dict[str, _Calls] = {}
        self._slots = CallSlots()
        self._news_at = node.clock()
        limits = node.config.limits
        self._rate = RateLimiter(_RATE_SHARE * limits.requests_per_peer_per_s, limits.max_peers)

    @property
    def round_trip_s(self) -> float:
        """That of the farthest neighbour."""
        through = (one for one in self._calls.values() if one.are_through)
        return max((one.window.round_trip_s for one in through), default=0.0)

    @property
    def awaited_round_trip_s(self) -> float:
        """That of the farthest neighbour without a window."""
        links = self._gossip.links
        near = (
            one for peer, one in self._calls.items() if peer in links and not links[peer].window
        )
        trips = [one.window.round_trip_s for one in near if one.are_through]
        callers = (one for one in links.values() if one.is_one_way and one.said.calls)
        trips += [one.reply_trip_s for one in callers if not one.window]
        return max(filter(math.isfinite, trips), default=0.0)

    def tick(self) -> None:
        """Follow the membership and the topology."""
        node, links, now = self._node, self._gossip.links, self._node.clock()
        neighbours = dict.fromkeys(node.initiator.neighbours())
        crowd = crowding(len(self._gossip.roster.seats))
        for peer, link in list(links.items()):
            link.is_neighbour, link.idle_s = peer in neighbours, crowd * IDLE_S
            if not node.peers.is_member(peer) or (not link.is_neighbour and link.is_silent(now)):
                del links[peer]
        for peer in neighbours:
            if peer not in self._calls and self._may_call(peer):
                self._calls[peer] = _Calls(math.ceil(_FIRST_BYTES / crowd**2))
                self._spawn(self._converse(peer), name=f"updates {peer[:8]}")

    def expect_news(self) -> None:
        """Ask the neighbours that cannot call as often as just after an update."""
        self._news_at = self._node.clock()

    def announce(self) -> None:
        """Wake the conversations that have something to say."""
        now = self._node.clock()
        for peer, calls in self._calls.items():
            link = self._gossip.links.get(peer)
            if link is not None and not link.is_queued and self._gossip.has_news_for(peer, now):
                calls.due.notify()
                if link.own_window:  # updates may have grown
                    self._size_window(link, calls)

    # --- requests --------------------------------------------------------------------------------

    def _may_call(self, peer: str) -> bool:
        node = self._node
        if not (self._gossip.run and node.peers.can_call(peer, Capability.UPDATES)):
            return False
        return peer in node.initiator.neighbours() and self._may_share(peer)

    def _may_share(self, peer: str) -> bool:
        return self._admission.admits(peer) and not self._node.rpc.has_other_settings(peer)

    async def _converse(self, peer: str) -> None:
        calls = self._calls[peer]
        try:
            while self._may_call(peer):
                can_overlap = self._can_overlap(peer, calls)
                if calls.under_way and not can_overlap:
                    await calls.due.wait(RETRY_S)
                elif not self._rate.allows(peer, self._node.clock()):
                    await asyncio.sleep(_POLL_MIN_S)
                elif can_overlap:
                    calls.under_way += 1
                    self._spawn(self._overlap(peer, calls), name=f"updates {peer[:8]}")
                    await asyncio.sleep(calls.window.round_trip_s / OVERLAP)
                elif await self._call_in_turn(peer, calls):
                    await self._pause(peer, calls)
                else:
                    await asyncio.sleep(RETRY_S)
        finally:
            del self._calls[peer]

    def _can_overlap(self, peer: str, calls: _Calls) -> bool:
        """Only updates are known to be under way; snapshots and replies would come twice."""
        gossip, link = self._gossip, self._gossip.links.get(peer)
        if link is None or not (link.own_window and link.said.calls) or calls.under_way >= OVERLAP:
            return False
        return link.said.wanted is None and not gossip.is_catching_up and bool(gossip.unsent(peer))

    async def _overlap(self, peer: str, calls: _Calls) -> None:
        ended = asyncio.Event()
        previous, calls.latest = calls.latest, ended
        try:
            await self._call(peer, calls, previous)
        finally:
            ended.set()
            calls.under_way -= 1
            calls.due.notify()

    async def _pause(self, peer: str, calls: _Calls) -> None:
        """Wait until there is something to say, or it is time to ask."""
        gossip, clock = self._gossip, self._node.clock
        called_at = clock()
        while peer in gossip.links and not gossip.has_news_for(peer, clock()):
            pause_s = gossip.links[peer].idle_s
            if not gossip.links[peer].said.calls:
                pause_s = min(max((called_at - self._news_at) / 4, _POLL_MIN_S), IDLE_S)
            if (left_s := called_at + pause_s - clock()) >= _POLL_MIN_S / 2:
                await calls.due.wait(left_s)
            elif self._node.throttle.may_contact(f"updates {peer}"):
                return
            else:
                called_at = clock()

    async def _call_in_turn(self, peer: str, calls: _Calls) -> bool:
        queued_at = self._node.clock()
        link = self._gossip.link_to(peer, queued_at)
        link.is_queued = True
        async with self._slots.slot():
            link.is_queued, now = False, self._node.clock()
            if link.owed_since is not None:  # the wait for a slot was no silence of the peer
                link.owed_since = min(link.owed_since + now - queued_at, now)
            return self._may_call(peer) and await self._call(peer, calls)

    async def _call(self, peer: str, calls: _Calls, previous: asyncio.Event | None = None) -> bool:
        """Make one request; False if the next one should wait."""
        node, gossip = self._node, self._gossip
        # The first call is empty. With a backlog in it, a thin line would be taken for a long one.
        is_first = calls.window.round_trip_s == math.inf
        most_bytes = calls.most_bytes if node.throttle.can_afford(0) and not is_first else 0
        message = gossip.message_for(peer, node.clock(), most_bytes, calls=calls.are_through)
        request, link = ShareUpdates(most_bytes, _encoded(message)), gossip.links[peer]
        rows, nbytes = link.rows, request.payload.size + most_bytes * (not link.said.calls)
        transfer_s = node.throttle.transfer_s(nbytes)
        entries = (unpack_update(one).entry for one in message.updates if link.own_window)
        carried = {entry.stream: entry.number for entry in entries}
        link.sent |= carried
        tells_settings = not calls.have_told_settings and node.peers.was_heard(peer)
        settings = node.rpc.settings.for_first_updates() if tells_settings else None
        timeout_s = max(calls.patience_s, calls.backoff_s) + transfer_s
        result = await node.rpc.call(peer, request, timeout_s, extensions=settings)
        reply = result.body
        if result.failure is not None or not isinstance(reply, SharedUpdates):
            link.has_failed, link.told, calls.are_through = True, None, False
            link.own_window, link.sent, link.is_failing = None, {}, True
            link.lost_calls += bool(message.updates) and result.failure is not None
            calls.most_bytes = math.ceil(calls.most_bytes / 2)
            if result.failure is not None:
                calls.backoff_s = min(max(calls.backoff_s, 2 * result.seconds), _TIMEOUT_MAX_S)
            self._after_message(link.said)
            return False
        calls.are_through, link.is_failing = True, False
        calls.have_told_settings |= tells_settings
        if message.updates:
            link.lost_calls, self._news_at = 0, node.clock()  # the others' are about to follow
        calls.window.on_call(result.seconds, sum(map(len, message.updates)))
        running_s = result.seconds - result.stalled_s
        self._slots.on_transfer(running_s - (0 if is_first else calls.window.round_trip_s))
        self._size_window(link, calls)
        calls.backoff_s = 0.0
        calls.patience_s = max(_TIMEOUT_CALLS * result.seconds, FADING * calls.patience_s, IDLE_S)
        calls.resize(max(request.payload.size, reply.payload.size), running_s)
        fault = self._take(peer, reply.payload)
        if previous is not None and not link.holds(carried):
            await previous.wait()  # this call has overtaken it; see `Link.early`
        if not link.holds(carried) or calls.under_way <= 1:
            link.sent = {}
        # a peer that does not keep what it is given is not called again at once
        return not fault and not (message.updates and link.rows == rows)

    def _size_window(self, link: Link, calls: _Calls) -> None:
        log = self._gossip.replica.log
        link.own_window = 0
        if calls.window.is_far:
            link.own_window = min(calls.window.updates(log.update_bytes), log.room // 2)

    # --- replies ---------------------------------------------------------------------------------

    def refusal(self, sender: str, request: ShareUpdates) -> Busy | None:
        """Check a request before its payload is read."""
        node, nbytes = self._node, request.payload.size
        has_room = node.state.reply_cache.has_room(nbytes) and node.throttle.can_afford(nbytes)
        return None if has_room and self._may_share(sender) else Busy(RETRY_S)

    def on_request(
        self, sender: str, request: ShareUpdates
    ) -> tuple[SharedUpdates | Refused, None]:
        """Take the caller's message, and reply with one."""
        if fault := self._take(sender, request.payload):
            return Refused(Reason.MALFORMED, fault[:200]), None
        calls = sender in self._calls and self._calls[sender].are_through
        most_bytes = 0 if calls or not self._node.throttle.can_afford(0) else request.most_bytes
        reply = self._gossip.message_for(sender, self._node.clock(), most_bytes, calls=calls)
        link, now = self._gossip.links[sender], self._node.clock()
        link.reply_trip_s = min(link.reply_trip_s, now - link.replied_at)
        link.replied_at = -math.inf if calls else now  # calls overlap only on a two-way link
        return SharedUpdates(_encoded(reply)), None

    def _take(self, sender: str, payload: Encoded) -> str:
        """Take a message; say what is wrong with it, if anything is."""
        node = self._node
        try:
            message = self._gossip.screened(sender, unpack_message(payload.data.data))
            self._before_message(sender, message)
            link = self._gossip.link_to(sender, node.clock())
            link.is_recovering = node.state.times.of(sender).is_recovering
            authors = self._gossip.on_message(sender, message, node.clock())
        except WireError as error:
            node.trust.record_fault(sender, Reason.MALFORMED)
            node.recorder.counters.count_peer_fault(sender, str(error)[:120])
            return str(error)
        self._admission.on_updates(sender, authors)
        # A neighbour that cannot call waits for the call that confirms them. With a window it does
        # not, and an early call would cost this node's next update a whole round trip.
        is_waiting = authors and node.peers.has_data(sender)  # a host has no update to make
        if is_waiting and not (message.calls or (link := self._gossip.links[sender]).window):
            link.told = None
        if message.updates and node.status is not None:  # the page draws a link for it
            node.status.on_exchange(sender, SharedUpdates(payload))
        if message.updates or message.seats or message.wanted:
            self._news_at = node.clock()
        self._after_message(message)
        return ""


def _encoded(message: Message) -> Encoded:
    data = np.frombuffer(pack(message), np.uint8)
    return Encoded(BYTES, data.size, data)
