"""Decides with whom a node exchanges its key ring, so that all members end under one key.

    an address that answers under another key   this node may have slept, or that one
    a member that is not on the list            it lists itself
    a member that has not confirmed the key     until it has
    any member, now and then                    while members come, or some have not confirmed
    some members, once each                     when a desk is new on the list
    any member, at once                         for one that is unlisted and cannot be called

So a swarm in which nothing changes makes no call. Each address is retried with a growing pause.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.access.calls import NoRouteError
from p2pfl.access.holder import KeyHolder, RefusedError
from p2pfl.access.ring import Member, Refusal, Ring
from p2pfl.core.limits import put_bounded
from p2pfl.errors import PeerError, PeerForeign
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.runtime.work import wait_at_most
from p2pfl.support.text import one_line, printable
from p2pfl.support.units import list_text

if TYPE_CHECKING:
    from p2pfl.node import Node

log = logging.getLogger(__name__)

type Call = Callable[[str, SwarmKey, Ring, Callable[[str], bool]], Awaitable[tuple[str, Ring]]]
"""Takes an address, the key to show, our ring, and who is barred; see `calls.exchange_rings`."""

_TICK_S = 0.5
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 1.0, 60.0
_CALLS_MAX, _KEYS_TRIED, _ADDRESSES_KEPT, _NAMES_SHOWN = 8, 4, 1024, 8
_ANYBODY = ""
"""Stands for the routine call among the addresses."""
_REFUSALS = {
    "locked out": "this node was locked out of its swarm, says the member at {address}, and trains "
    "apart; to take part again, delete identity.json in its state directory, and {pair}",
    "unlisted": "the swarm's key was changed without this node, says the member at {address}, so "
    "it trains apart; to take part again, {pair}",
}
_PAIR = "start it with `--join CODE` from `p2pfl pair` at a member, in place of any key"


class Spreading:
    """Makes a node's calls, and says in its status who lacks the key.

    Attributes:
        unable: the ids that take no ring, since they trust no other member.
    """

    def __init__(self, holder: KeyHolder, node: Node, call: Call, rng: np.random.Generator) -> None:
        self.unable: set[str] = set()
        self._holder, self._node, self._call, self._rng = holder, node, call, rng
        self._foreign: dict[str, None] = {}
        self._backoff: dict[str, tuple[float, float]] = {}
        """Address -> (pause after the next call, time of that call)."""
        self._calling: set[str] = set()
        self._company: set[str] = set()
        self._unreachable: set[str] = set()
        """Unlisted members that only others reach, as behind a NAT."""
        self._desks = set(holder.ring.desks())
        self._untold: set[str] = set()
        """Members that are yet to hear of a new desk, which their lock-outs would leave out."""
        self._has_news = False
        self._wake = asyncio.Event()
        if holder.refusal is not None and holder.is_refused:
            self._warn_of_refusal(holder.refusal)

    def on_foreign(self, address: str) -> None:
        """Note an address at which a node answers under another key."""
        put_bounded(self._foreign, address, None, _ADDRESSES_KEPT)
        if self._is_due(address):
            self._wake.set()

    def on_new_key(self) -> None:
        """Call everybody again, at once."""
        self._backoff.clear()
        self._has_news = True
        self._node.recorder.warnings.pop("refused", None)
        self._wake.set()

    async def run(self) -> None:
        """Make the calls that are due, until cancelled."""
        async with asyncio.TaskGroup() as calls:
            while True:
                self._wake.clear()
                for address in self._due():
                    self._calling.add(address)
                    calls.create_task(self._call_in_turn(address), name=f"keys {address}")
                self._warn_of_unconfirmed()
                await wait_at_most(self._wake, _TICK_S)

    async def list_members(self) -> None:
        """Call all members that are here and not on the list yet, or those that reach them."""
        company = self._node.peers.alive_first_hand()
        asked = self._unlisted(company)
        reachability = self._node.peers.reachability
        if self._unlisted(reachability.indirect):
            asked += company[:_CALLS_MAX]
        # those that cannot call this node have not told it of a new desk
        asked += [one for one in company if one in reachability.hosts][:_CALLS_MAX]
        asked = list(dict.fromkeys(asked))
        addresses = [at for one in asked for at in self._addresses_of(one)[:1]]
        await asyncio.gather(*map(self._exchange, addresses))

    def awaited(self) -> list[str]:
        """Return the members that have not confirmed the key, and are not retired or denied."""
        is_excluded = self._node.member_record.is_excluded
        return [one for one in self._holder.ring.unconfirmed() if not is_excluded(one)]

    def _due(self) -> Iterator[str]:
        node, awaited = self._node, self.awaited()
        company = node.peers.alive_first_hand()
        self._has_news |= not self._company.issuperset(company)
        self._company = set(company)
        unreachable = set(self._unlisted(node.peers.reachability.indirect))
        if not unreachable <= self._unreachable:
            self._backoff.pop(_ANYBODY, None)
        self._unreachable = unreachable
        self._rng.shuffle(awaited)
        unlisted = [at for one in self._unlisted(company) for at in self._addresses_of(one)[:1]]
        self._rng.shuffle(unlisted)
        # anybody can announce an address, and must not hold up the calls to members with it
        room = max(_CALLS_MAX // 2 - len(self._calling & self._foreign.keys()), 0)
        wanted = list(filter(self._is_due, self._foreign))[:room]
        # one unlisted member at a time, since its ring may list all the others
        wanted += [at for at in unlisted if self._is_due(at)][:1]
        wanted += [address for one in awaited for address in self._addresses_of(one)]
        wanted += [at for one in self._to_tell(company) for at in self._addresses_of(one)[:1]]
        if company and (self._has_news or awaited or unreachable):
            wanted.append(_ANYBODY)
        for address in wanted:
            if len(self._calling) < _CALLS_MAX and self._is_due(address):
                is_retry = address in self._backoff
                if not is_retry or node.throttle.may_contact("keys"):
                    yield address

    def _to_tell(self, company: Sequence[str]) -> list[str]:
        """Return who is to hear of new desks from here; each tells as many others in turn."""
        desks, before = set(self._holder.ring.desks()), self._desks
        self._desks = desks
        if not desks <= before:
            uncalled = self._node.peers.reachability.outbound_only
            able = [one for one in company if one not in self.unable and one not in uncalled]
            self._rng.shuffle(able)
            self._untold = set(able[:_CALLS_MAX])
            for address in (at for one in self._untold for at in self._addresses_of(one)):
                self._backoff.pop(address, None)
        return [one for one in company if one in self._untold and one not in self.unable]

    def _is_due(self, address: str) -> bool:
        _, due = self._backoff.get(address, (0.0, -math.inf))
        return address not in self._calling and due <= self._node.clock()

    def _unlisted(self, nodes: Iterable[str]) -> list[str]:
        ring = self._holder.ring
        return [one for one in nodes if one not in ring.members and one not in ring.locked_out]

    def _addresses_of(self, member: str) -> list[str]:
        last = self._node.peers.last_addresses.get(member)
        return list(self._node.members.addresses(member)[:2]) or ([last] if last else [])

    async def _call_in_turn(self, turn: str) -> None:
        pause_s, _ = self._backoff.get(turn, (_FIRST_PAUSE_S, 0.0))
        secret = self._holder.ring.secret
        try:
            if turn != _ANYBODY:
                await self._exchange(turn)
            elif able := sorted(self._company - self.unable):
                self._has_news = False
                addresses = self._addresses_of(able[self._rng.integers(len(able))])
                if not (addresses and await self._exchange(addresses[0])):
                    self._has_news = True  # never `|=`, which would lose news from during the call
        finally:
            self._calling.discard(turn)
        if self._holder.ring.secret == secret:  # else it is called again, to hear that we have it
            self._foreign.pop(turn, None)
            after = min(2 * pause_s, _LONGEST_PAUSE_S), self._node.clock() + pause_s
            put_bounded(self._backoff, turn, after, _ADDRESSES_KEPT)
        self._wake.set()

    async def _exchange(self, address: str) -> bool:
        """Exchange rings under the first key that both nodes have; return whether it worked."""
        told_desks = set(self._holder.ring.desks())
        for key in self._holder.ring.all_keys()[:_KEYS_TRIED]:
            try:
                peer, theirs = await self._call_under(key, address)
            except PeerForeign:
                continue
            except RefusedError as refusal:
                self._on_refusal(address, key, refusal)
            except NoRouteError as error:
                self._on_unable(error.node, key)
            except PeerError as error:
                log.debug("no key ring from %s: %s", address, error)
            else:
                self.unable.discard(peer)
                if self._desks == told_desks:
                    self._untold.discard(peer)
                with suppress(PeerError):
                    self._holder.merge(peer, key, theirs)
                    return True
            break
        return False

    async def _call_under(self, key: SwarmKey, address: str) -> tuple[str, Ring]:
        sent = self._holder.ring

        def is_barred(peer: str) -> bool:
            rings = sent, self._holder.ring  # the key may change during the handshake
            is_entitled = all(ring.admits(peer, key) for ring in rings)
            return not is_entitled or self._node.trust.is_banned(peer)

        return await self._call(address, key, sent, is_barred)

    def _on_unable(self, peer: str, key: SwarmKey) -> None:
        """List a node that has the current key, so that it gets a later one if it can."""
        if key == self._holder.ring.key:
            name = printable(self._node.peers.peer(peer).name)[:64]
            self._holder.confirm(peer, Member(name=name))
        if peer in self._holder.ring.members:
            self.unable.add(peer)

    def _on_refusal(self, address: str, key: SwarmKey, error: RefusedError) -> None:
        holder = self._holder
        if error.why == "locked out" or error.why == "unlisted":
            refusal = Refusal(why=error.why, key=key.tag, node=holder.me, address=address)
            if key == holder.ring.key and not holder.is_refused:
                holder.refusal = refusal
            self._warn_of_refusal(refusal)

    def _warn_of_refusal(self, refusal: Refusal) -> None:
        if "refused" not in (warnings := self._node.recorder.warnings):
            warnings["refused"] = _REFUSALS[refusal.why].format(address=refusal.address, pair=_PAIR)
            log.warning("%s", warnings["refused"])

    def _warn_of_unconfirmed(self) -> None:
        warnings, members = self._node.recorder.warnings, self._holder.ring.members
        names = sorted(f"{members[one].name} ({one[:8]})" for one in self.awaited())
        if not names:
            warnings.pop("unconfirmed", None)
            return
        warnings["unconfirmed"] = one_line(
            f"the swarm's new key is not confirmed by {list_text(names, _NAMES_SHOWN)}; a member "
            "gets it when it returns, and until then may mix with a device that is locked out"
        )
