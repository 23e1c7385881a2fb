"""Turns a node's journal into the public events of `p2pfl.events`, for any number of readers.

Each reader has a bounded queue of its own, so the node never waits for one. Readers are held
weakly, so a loop that is left with `break` needs no cleanup.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from weakref import WeakSet

from p2pfl.core import events as journal
from p2pfl.events import (
    Event,
    Exchanged,
    MayHaveForgotten,
    Missed,
    ModelChanged,
    Peer,
    PeerJoined,
    PeerLeft,
    Scored,
    Stopped,
)
from p2pfl.node import Node

_PEERS_POLL_S = 0.5
"""The journal has no entry for the first contact with a member that was known from a rumour."""


class EventStream:
    """One reader's events. Unlike an async generator, it survives a timeout around `anext`."""

    def __init__(self, size: int, refresh: Callable[[], None]) -> None:
        self._queue: deque[Event] = deque(maxlen=size)
        self._refresh = refresh
        self._missed: Counter[type[Event]] = Counter()
        self._has_news = asyncio.Event()
        self._has_ended = False
        self._after_notice: Event | None = None

    def put(self, event: Event) -> None:
        """Queue an event, and drop the oldest if the queue is full."""
        if len(self._queue) == self._queue.maxlen:
            self._missed[type(self._queue[0])] += 1
        self._queue.append(event)
        self._has_ended = isinstance(event, Stopped)
        self._has_news.set()

    def __aiter__(self) -> EventStream:
        return self

    async def __anext__(self) -> Event:
        if (event := self._after_notice) is not None:
            self._after_notice = None
            return event
        while not self._queue:
            if self._has_ended:
                raise StopAsyncIteration
            self._has_news.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_PEERS_POLL_S):
                    await self._has_news.wait()
            self._refresh()
        if self._missed:
            # set the next event aside, or a reader that stays slow would get nothing but notices
            self._after_notice = self._queue.popleft()
            missed, self._missed = self._missed, Counter()
            return Missed(missed)
        return self._queue.popleft()


class EventFeed:
    """Publishes the events of a node, and of each node that replaces it."""

    def __init__(self, node: Node) -> None:
        self._readers: WeakSet[EventStream] = WeakSet()
        self._peers: dict[str, Peer] = {}
        self._end: Stopped | None = None
        self._model = node.result(sealed=False).name
        self._at_risk: tuple[str, ...] = ()
        self.follow(node)

    def follow(self, node: Node) -> None:
        """Listen to this node from now on."""
        self._node = node
        self._journal = node.recorder.redirect(self)

    def peers(self) -> list[Peer]:
        """Return the other members, sorted by name."""
        self._refresh()
        return sorted(map(self._peer, self._peers), key=lambda peer: (peer.name, peer.id))

    def subscribe(self, size: int) -> EventStream:
        """Add a reader, whose first events name the present members."""
        stream = EventStream(size, self._refresh)
        for peer in self.peers():
            stream.put(PeerJoined(peer))
        if self._at_risk and self._end is None:
            stream.put(MayHaveForgotten(self._at_risk))
        if self._end is not None:
            stream.put(self._end)
        self._readers.add(stream)
        return stream

    def end(self, reason: str, error: BaseException | None) -> None:
        """Publish the last event."""
        self._end, self._peers = Stopped(reason, error), {}
        self._publish(self._end)

    def record(self, event: journal.Event) -> None:
        """Pass an entry on to the node's journal, and publish what it means to the readers."""
        self._journal.record(event)
        if not self._readers or self._end is not None:
            return
        match event:
            case journal.MemberChanged():
                # later, since the node has not yet read the rest of the packet that caused this
                asyncio.get_running_loop().call_soon(self._refresh)
            case journal.Exchanged() if event.outcome in journal.ACCEPTED:
                self._refresh()
                peer = self._peer(event.peer)
                self._publish(Exchanged(peer, event.staleness, event.weight, event.outcome))
            case journal.Evaluated():
                self._refresh()
                self._publish(Scored(event.accuracy, event.loss, dict(event.metrics), event.cycle))

    def _refresh(self) -> None:
        """Publish changes of the members and of the model. A mere rumour makes no member."""
        if self._end is not None:
            return
        node = self._node
        present = {*node.members.verified(), *node.peers.reachability.indirect} - {node.id}
        for gone in sorted(self._peers.keys() - present):
            self._publish(PeerLeft(self._peers.pop(gone), node.peers.has_left(gone)))
        for new in sorted(present - self._peers.keys()):
            self._peers[new] = self._peer(new)
            self._publish(PeerJoined(self._peers[new]))
        result = node.result(sealed=False)
        if result.name != self._model:
            self._model = result.name
            self._publish(ModelChanged(result.name, result.reason))
        absences = node.mode.absences
        at_risk = tuple(absences.at_risk(result.provenance)) if absences else ()
        if at_risk != self._at_risk:
            self._at_risk = at_risk
            self._publish(MayHaveForgotten(at_risk))

    def _peer(self, peer: str) -> Peer:
        table = self._node.peers
        is_relayed = peer in table.reachability.indirect
        address = None if is_relayed else next(iter(self._node.members.addresses(peer)), None)
        return Peer(peer, table.peer(peer).name, address, table.has_data(peer))

    def _publish(self, event: Event) -> None:
        for reader in self._readers:
            reader.put(event)
