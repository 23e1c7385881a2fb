"""A running node's key ring, and who is entitled to it. It does no I/O itself."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Literal

from p2pfl.access.ring import MEMBERS_MAX, LockOut, Member, Refusal, Ring
from p2pfl.errors import PeerError, WireError
from p2pfl.lan.credentials.keys import SwarmKey

Why = Literal["locked out", "unlisted", "used", "expired", "cancelled"]


class RefusedError(PeerError):
    """A node gives no ring for an earlier key, or for a pairing code."""

    def __init__(self, why: Why) -> None:
        super().__init__(why)
        self.why = why


class KeyHolder:
    """Changes a node's ring; it outlasts a node that is replaced for another model.

    Args:
        me, own: the node's id and its entry in the list.
        new_key: makes a random key.

    Attributes:
        on_new_key: is called at once when the key has changed, to save and to use it.
        refusal: see `Origin`.
    """

    def __init__(
        self, me: str, own: Member, ring: Ring, new_key: Callable[[], SwarmKey] = SwarmKey.new
    ) -> None:
        self.me, self.own = me, own
        self.ring = ring.with_members({me: own})
        self.on_new_key: Callable[[], None] = lambda: None
        self.refusal: Refusal | None = None
        self._new_key = new_key

    @property
    def is_refused(self) -> bool:
        """Whether it was refused its key's successor; who is left under that key may be a thief."""
        return self.refusal is not None and self.refusal.holds_for(self.me, self.ring.key)

    def check(self, node: str, key: SwarmKey) -> None:
        """Raise `RefusedError` unless an id that has shown a key may have the ring.

        A member whose key a merge has replaced during its call is not refused, since it would stop
        mixing. It gets a `WireError`, and calls again.
        """
        if node in self.ring.members and not self.ring.knows(key):
            raise WireError("the key of this call is no longer known")
        if not self.ring.admits(node, key):
            raise RefusedError("locked out" if node in self.ring.locked_out else "unlisted")

    def merge(self, node: str, key: SwarmKey, theirs: Ring) -> None:
        """Take the ring of a peer, which has shown a key.

        Raises:
            RefusedError: that peer is no member, or is none under the merged ring's key.
            WireError: its ring cannot be one of this swarm.
        """
        self.check(node, key)
        if not theirs.knows(key) or self.me in theirs.locked_out:
            raise WireError("a key ring lacks the key of its connection, or its recipient")
        self._take(self.ring.merged(theirs, node, self._new_key))
        self.check(node, key if node not in self.ring.members else self.ring.key)

    def follow(self, later: Ring | None) -> None:
        """Take the ring that another node of this user has saved, if its key has replaced ours."""
        if later and later.follows(self.ring) and self.me not in later.locked_out:
            self._take(self.ring.merged(later, "", self._new_key))

    def add(self, members: Mapping[str, Member]) -> None:
        """List members that cannot list themselves; entries that are there stay as they are."""
        self.ring = self.ring.with_members({**members, **self.ring.members})

    def make_room(self, known: Collection[str]) -> None:
        """Cut a full list down to the `known` ids; one member can fill it with made-up ones."""
        if len(members := self.ring.members) >= MEMBERS_MAX:
            kept = {node: one for node, one in members.items() if node in known or node == self.me}
            self.ring = self.ring.model_copy(update={"members": kept})

    def confirm(self, node: str, unlisted: Member) -> None:
        """Note that a node has shown the current key; `unlisted` is its entry if it has none."""
        member = self.ring.members.get(node, unlisted)
        self.ring = self.ring.with_members({node: member.model_copy(update={"has_key": True})})

    def change_key(self, keep: Collection[str], lost: Mapping[str, str]) -> None:
        """Make a key for the members in `keep`, and lock out `lost`, names by id."""
        desks = self.ring.desks()
        out = {
            node: LockOut(name=name, by=self.me, is_desk=node in desks)
            for node, name in lost.items()
        }
        self._take(self.ring.changed(self._new_key(), keep, out))

    def replace_key(self, key: SwarmKey) -> None:
        """Take a key that the operator gives to each device, so that no id gets it from here."""
        self._take(Ring.of(key) if self.ring.is_full else self.ring.changed(key, (), {}))

    def _take(self, ring: Ring) -> None:
        before, self.ring = self.ring, ring.with_members({self.me: self.own})
        if ring.secret != before.secret:
            self.on_new_key()
