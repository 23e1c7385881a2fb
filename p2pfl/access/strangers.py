"""Warns when two swarms of one name train side by side, because their keys differ."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from p2pfl.access.holder import KeyHolder
from p2pfl.core.membership.naming import name_tag
from p2pfl.node.peers.incompatible import named
from p2pfl.ports import PeerAnnouncement
from p2pfl.support import shell
from p2pfl.support.text import one_line

if TYPE_CHECKING:
    from p2pfl.node import Node

log = logging.getLogger(__name__)

_TICK_S = 0.5
_PATIENCE_S = 3.0
"""A member that has slept through a change of key gets the new one within this time."""
_LOGGED_MAX = 8
"""Anybody can announce a node, and must not be able to flood the log."""


class Strangers:
    """Watches what mDNS announces.

    Args:
        announced: returns the present announcements.
        holder: None unless the swarm is keyed.
        on_foreign: is given the addresses at which a later key of this swarm may be had.
        at: the word with which a command names this node.
    """

    def __init__(
        self,
        node: Node,
        announced: Callable[[], Collection[PeerAnnouncement]],
        holder: KeyHolder | None,
        on_foreign: Callable[[str], None],
        at: str,
    ) -> None:
        self._node, self._announced, self._holder = node, announced, holder
        self._on_foreign = on_foreign
        self._at = at
        self._name_tag = name_tag(node.config.swarm)
        self._since: dict[str | None, float] = {}
        self._logged: set[str | None] = set()

    async def run(self) -> None:
        """Keep the node's warning current, until cancelled."""
        while True:
            await asyncio.sleep(_TICK_S)
            self._look()

    def _look(self) -> None:
        now, warnings = self._node.clock(), self._node.recorder.warnings
        strangers = list(filter(self._is_stranger, self._announced()))
        self._since = {peer.node: self._since.get(peer.node, now) for peer in strangers}
        for peer in strangers:
            for address in peer.addresses[:2] if peer.is_keyed else ():
                self._on_foreign(address)
        lasting = [peer for peer in strangers if now - self._since[peer.node] >= _PATIENCE_S]
        if self._holder is not None:  # a sleeper needs no code, and has a warning of its own
            sleepers = set(self._holder.ring.unconfirmed())
            lasting = [peer for peer in lasting if peer.node not in sleepers]
        if not lasting or "refused" in warnings:
            warnings.pop("strangers", None)
            return
        lasting.sort(key=lambda peer: not self._is_member(peer))
        more = f" (and {len(lasting) - 1} more)" if len(lasting) > 1 else ""
        warnings["strangers"] = self._describe(lasting[0], more)
        for peer in lasting:
            if peer.node not in self._logged and len(self._logged) < _LOGGED_MAX:
                self._logged.add(peer.node)
                log.warning("%s", self._describe(peer))

    def _is_stranger(self, peer: PeerAnnouncement) -> bool:
        node = self._node
        is_locked_out = self._holder is not None and peer.node in self._holder.ring.locked_out
        if peer.swarm is None or peer.node == node.id or is_locked_out:
            return False
        if node.peers.is_alive(peer.node or "") or node.trust.is_banned(peer.node or ""):
            return False
        if not peer.is_keyed:
            return node.transport.authenticates and peer.swarm == node.config.swarm
        return peer.name_tag == self._name_tag

    def _is_member(self, peer: PeerAnnouncement) -> bool:
        is_listed = self._holder is not None and peer.node in self._holder.ring.members
        return is_listed or peer.node in self._node.member_record.known

    def _describe(self, peer: PeerAnnouncement, more: str = "") -> str:
        who, swarm = named(peer.name or "", peer.addresses[0]) + more, self._node.config.swarm
        if self._has_replaced_key(peer):
            return one_line(
                f"{who} has a key that this swarm has replaced, as a lost device does, and so "
                f"trains apart; only if it is in your hands, {self._pairing()}"
            )
        has = "another key" if self._node.transport.authenticates else "a key"
        has = has if peer.is_keyed else "no key"
        if self._is_member(peer):
            what = f"member {who} has {has}, so it trains apart from this node"
        else:
            what = f"{who} has {has}, so two swarms named '{swarm}' train apart"
        if not self._node.transport.authenticates:
            fix = (
                "run `p2pfl pair` there, and start this node with `--join CODE` in place of --open"
            )
        elif self._holder is None:
            fix = "start it with a certificate of this swarm, from `p2pfl cert issue`"
        elif peer.is_keyed and self._is_member(peer):  # this node may be the one with a lost key
            fix = "run `p2pfl pair` at the one with the newer key, and give the other `--join CODE`"
        else:
            fix = self._pairing()
        return one_line(f"{what}; if they belong together, {fix}")

    def _has_replaced_key(self, peer: PeerAnnouncement) -> bool:
        from p2pfl.lan.discovery.announcement import keyed_name  # only for mDNS

        earlier = self._holder.ring.all_keys()[1:] if self._holder else []
        return any(peer.swarm == keyed_name(key.tag) for key in earlier)

    def _pairing(self) -> str:
        pair = f"p2pfl pair --at {shell.quote(self._at)}"
        return f"run `{pair}` here, and start that node with `--join CODE`"
