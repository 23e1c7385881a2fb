"""Copies frozen models between members, by their digest and part by part.

A node fetches what it wants from members that it can call, and offers it to its hosts, which cannot
call it. A host needs to know nothing of the layout. Parts may come from several members; weights
are handed out only once their digest is right. `runtime/transfer.py` sizes the parts.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from p2pfl.core.codecs import Encoded
from p2pfl.core.exchange.mixing import Mixing
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import Layout, Vector, read_only
from p2pfl.core.replication.blobs import Blobs
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import COPY_VALUES_MAX, Busy, Copied, CopyModel, Reason, Refused
from p2pfl.errors import WireError
from p2pfl.node.peers.rpc import Rpc
from p2pfl.ports import Scratch, in_memory
from p2pfl.runtime.throttle import Throttle
from p2pfl.runtime.transfer import Transfer
from p2pfl.runtime.work import Spawn
from p2pfl.support.pages import page_out

_RETRY_S = 0.2
_RETRY_MAX_S = 10.0
_OWN_PAUSE_MAX_S = 4.0
"""The pauses up to this one add up to about ten seconds."""
_BUSY_RETRY_S = 0.5
_HERE = ""
"""Stands for this node as the receiver of a copy."""


@dataclass(kw_only=True)
class Copies:
    """The frozen models that a node holds, and those that it is getting.

    Attributes:
        advanced_at: when a copy, in or out, last got further than before.
        may_have: returns whether a member may give or take models at present.
        is_own_coming: the node is about to `pin` what is probably the model that it lacks.
    """

    layout: Layout
    peers: PeerTable
    rpc: Rpc
    throttle: Throttle
    spawn: Spawn
    scratch: Scratch = in_memory
    advanced_at: float = -math.inf
    may_have: Callable[[str], bool] = field(default_factory=lambda: lambda peer: True)
    is_own_coming: bool = False
    _pinned: bytes = b""
    _blobs: Blobs = field(init=False)
    _wanted: Collection[bytes] = ()
    _sources: dict[bytes, Sequence[str]] = field(default_factory=dict)
    _offered: set[tuple[bytes, str, int]] = field(default_factory=set)
    # by the model and its receiver
    _transfers: dict[tuple[bytes, str], Transfer] = field(default_factory=dict)
    _sent: dict[tuple[bytes, str], int] = field(default_factory=dict)
    _furthest: dict[tuple[bytes, str], int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._blobs = Blobs(self.layout.digest, self.scratch)

    def get(self, digest: bytes) -> Vector | None:
        """The weights with this digest, (d,) float32 read-only, if they are here."""
        data = self._blobs.get(digest)
        if data is None:
            return None
        page_out(data)  # what the previous caller has read
        return read_only(data.view(np.float32))

    def add(self, weights: Vector) -> bytes:
        """Hold weights that nobody changes any more; return their digest."""
        return self._blobs.hold(np.ascontiguousarray(weights).view(np.uint8))

    def pin(self, weights: Vector) -> bytes:
        """As `add`, but they stay until others are pinned."""
        self._pinned = self.add(weights)
        return self._pinned

    def keep_only(self, wanted: Collection[bytes]) -> None:
        """Drop all other models, and take parts of these."""
        self._wanted = wanted
        self._blobs.want(dict.fromkeys(wanted, 4 * self.layout.size), [self._pinned])
        self._offered = {offer for offer in self._offered if offer[0] in wanted}
        self._transfers = {at: one for at, one in self._transfers.items() if at[0] in wanted}
        self._sent = {at: one for at, one in self._sent.items() if at[0] in wanted}
        self._furthest = {at: one for at, one in self._furthest.items() if at[0] in wanted}

    def incoming(self, digest: bytes) -> tuple[float, bool] | None:
        """The share that is here of a wanted model, and whether its copy is unsteady.

        None if the model is whole, or not wanted.
        """
        if digest not in self._blobs.lacking():
            return None
        return self._held(digest) / self.layout.size, self._transfer(digest, _HERE).is_unsteady

    def outgoing(self, digest: bytes) -> dict[str, tuple[float, bool]]:
        """As `incoming`, for the unfinished copies from this node, by the members that get them."""
        return {
            peer: (sent / self.layout.size, self._transfer(digest, peer).is_unsteady)
            for (model, peer), sent in self._sent.items()
            if model == digest and 0 < sent < self.layout.size
        }

    def spread(self, digest: bytes, holders: Sequence[str]) -> None:
        """Fetch a wanted model, first from these members; or offer it to this node's hosts."""
        if self.get(digest) is not None:
            for host in filter(self._copies, self.peers.reachability.hosts):
                offer = digest, host, self.peers.incarnation_of(host)
                if offer not in self._offered:
                    self._offered.add(offer)
                    self.spawn(self._offer(digest, host), name=f"offer to {host[:8]}")
            return
        is_fetching = digest in self._sources
        self._sources[digest] = holders
        if not is_fetching:
            self.spawn(self._fetch(digest), name="fetch a sealed model")

    # --- requests --------------------------------------------------------------------------------

    def _copies(self, peer: str) -> bool:
        return self.peers.is_member(peer) and self.peers.supports(peer, Capability.SEALS)

    async def _fetch(self, digest: bytes) -> None:
        pause_s = _RETRY_S / 2
        sources, fetch_part = partial(self._sources_of, digest), partial(self._fetch_part, digest)
        try:
            while digest in self._blobs.lacking():
                held = self._held(digest)
                if not (self.is_own_coming and pause_s < _OWN_PAUSE_MAX_S):
                    transfer = self._transfer(digest, _HERE)
                    await transfer.fetch(sources, fetch_part, tries=len(sources()))
                if self._held(digest) > held:
                    pause_s = _RETRY_S / 2
                await asyncio.sleep(pause_s)
                pause_s = min(1.5 * pause_s, _RETRY_MAX_S)
        finally:
            del self._sources[digest]

    def _sources_of(self, digest: bytes) -> list[str]:
        """Return the members to ask for a lacking model: its holders, their relays, and ours."""
        if digest not in self._blobs.lacking():
            return []
        reachability, holders = self.peers.reachability, self._sources[digest]
        closed = reachability.cannot_be_called() | reachability.indirect.keys()
        vias = [reachability.indirect[n].via for n in holders if n in reachability.indirect]
        known = dict.fromkeys([*holders, *vias, *reachability.hosts])
        return [peer for peer in known if peer not in closed and self._copies(peer)]

    async def _fetch_part(self, digest: bytes, peer: str) -> bool:
        start, transfer = self._held(digest), self._transfer(digest, _HERE)
        request = CopyModel(digest, start, min(transfer.count, self.layout.size - start), None)
        reply = await self._call(peer, request, transfer)
        if reply is not None and reply.payload is not None:
            self._take(digest, start, reply.payload)
            return True
        if reply is not None and reply.held < self.layout.size:  # a relay is still getting it
            self._on_progress(digest, peer, reply.held)
        return False

    async def _offer(self, digest: bytes, host: str) -> None:
        pause_s, request = _RETRY_S, CopyModel(digest, 0, 0, None)
        while (weights := self.get(digest)) is not None and self._copies(host):
            transfer = self._transfer(digest, host)
            reply = await self._call(host, request, transfer)
            if reply is not None and request.payload is not None and reply.held > request.start:
                self._on_sent(digest, host, reply.held)
                pause_s = _RETRY_S
            if reply is not None and reply.held >= weights.size:
                self._sent[digest, host] = weights.size
                return
            if reply is not None and (request.payload is None or reply.held > request.start):
                part = _encoded(weights[reply.held : reply.held + transfer.count])
                request = CopyModel(digest, reply.held, 0, part)
                continue
            request = CopyModel(digest, 0, 0, None)
            await asyncio.sleep(pause_s)
            pause_s = min(1.5 * pause_s, _RETRY_MAX_S)
        self._offered = {offer for offer in self._offered if offer[:2] != (digest, host)}

    async def _call(self, peer: str, request: CopyModel, transfer: Transfer) -> Copied | None:
        nbytes = 4 * (request.payload.size if request.payload else request.count)
        if not self.throttle.can_afford(nbytes):
            transfer.on_refusal()
            return None
        result = await transfer.call(peer, request, nbytes)
        return result.body if result.failure is None and isinstance(result.body, Copied) else None

    def _transfer(self, digest: bytes, receiver: str) -> Transfer:
        return self._transfers.setdefault((digest, receiver), Transfer(self.rpc, COPY_VALUES_MAX))

    def _on_sent(self, digest: bytes, receiver: str, held: int) -> None:
        self._sent[digest, receiver] = held
        self._on_progress(digest, receiver, held)

    def _on_progress(self, digest: bytes, receiver: str, held: int) -> None:
        """Values that are copied a second time put off no deadline, so every wait has an end."""
        if held > self._furthest.get((digest, receiver), 0):
            self._furthest[digest, receiver], self.advanced_at = held, self.rpc.clock()

    # --- replies ---------------------------------------------------------------------------------

    def refusal(self, sender: str, request: CopyModel) -> Refused | Busy | None:
        """Check a request before its payload is read."""
        if self.rpc.settings.differs(sender) or not self.may_have(sender):
            return Busy(_BUSY_RETRY_S)
        count = request.payload.size if request.payload else request.count
        if request.start + count > self.layout.size:
            detail = f"values end at {request.start + count}, expected at most {self.layout.size}"
            return Refused(Reason.SHAPE, detail)
        is_known = request.model in self._wanted or self.get(request.model) is not None
        return None if is_known and self.throttle.can_afford(4 * count) else Busy(_RETRY_S)

    def on_request(self, sender: str, request: CopyModel) -> tuple[Copied, Mixing | None]:
        """Hand out the values that are asked for, or take those that arrive."""
        digest, start, payload = request.model, request.start, request.payload
        held = self._held(digest)
        if payload is not None and start == held and self.get(digest) is None:

            def finalize(is_whole: bool) -> None:
                if is_whole:
                    self._take(digest, start, payload)

            return Copied(start + payload.size, None), Mixing(payload, None, finalize)
        weights = self.get(digest)
        if weights is None or not request.count:
            return Copied(held, None), None
        # Only the next request shows that a part has arrived, and none follows the last.
        arrived = weights.size if start + request.count == weights.size else start
        self._on_sent(digest, sender, arrived)
        return Copied(held, _encoded(weights[start : start + request.count])), None

    def _held(self, digest: bytes) -> int:
        """Return how many values of a model are here."""
        return self._blobs.held(digest) // 4 if self.get(digest) is None else self.layout.size

    def _take(self, digest: bytes, start: int, part: Encoded) -> None:
        # If a part was spoilt, the whole has another digest and is fetched anew.
        with suppress(WireError):
            if self._blobs.take(digest, 4 * start, part.values().view(np.uint8)):
                self._on_progress(digest, _HERE, start + part.size)


def _encoded(values: Vector) -> Encoded:
    return Encoded("float32", values.size, values.view(np.uint8))
