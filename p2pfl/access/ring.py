"""A swarm's key ring: its key, the earlier ones, and the ids for which the key is meant.

Whoever holds the current key is a member, unless its id is locked out. An earlier key is good for
one thing only: an id on the list gets the ring for it. That serves a device that has slept.

Two rings merge by the keys that operators have made. The ring that has all of the other's is the
later one, and wins with its list, since the other may list devices that a thief has added. If each
has a key that the other lacks, neither is good, and a third is made for those on both lists.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import lru_cache
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from p2pfl.errors import WireError
from p2pfl.lan.credentials.keys import SwarmKey

MEMBERS_MAX = 2048
"""Of the listed ids, and also of those that are locked out."""
KEYS_MAX = 1000
RING_BYTES_MAX = 9 << 18

_Hex = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]
_Name = Annotated[str, Field(max_length=64)]
Mark = Annotated[str, Field(pattern=r"^([0-9a-f]{16})?$")]
Admitter = Annotated[str, Field(pattern=r"^([0-9a-f]{32})?$")]
"""The id of the node whose pairing code has brought a device the key; empty if none is known."""


class _Stored(BaseModel):
    model_config = ConfigDict(frozen=True, strict=True, hide_input_in_errors=True)


class Member(_Stored):
    """A node or a desk for which the key is meant.

    Attributes:
        device: is equal for one user's nodes on one machine; empty if it is not known.
        has_key: it is known to hold the current key.
        is_desk: it runs no node, so nobody calls it or waits for it. Release 0.18 drops this.
        admitted_by: as the member itself states it. Release 0.19 drops this.
    """

    name: _Name
    device: Mark = ""
    has_key: bool = False
    is_desk: bool = False
    admitted_by: Admitter = ""


class LockOut(_Stored):
    """An id that gets no key again.

    Attributes:
        by: the id of the node at which that was decided.
        is_settled: that node was locked out in return, and a user has chosen to go on without both.
        is_desk: it has run no node. Release 0.19 drops this.
    """

    name: _Name
    by: _Hex
    is_settled: bool = False
    is_desk: bool = False


class Refusal(_Stored):
    """A member has refused the id `node` the successor of the key with the tag `key`."""

    why: Literal["locked out", "unlisted"]
    key: Mark
    node: _Hex
    address: str

    def holds_for(self, node: str, key: SwarmKey) -> bool:
        """An id that is locked out may have shown the current key, which is good for another."""
        return key.tag == self.key and (self.why == "unlisted" or node == self.node)


class Ring(_Stored):
    """The content of keyring.json, which also travels between members.

    Attributes:
        secret: of the current key, in hex.
        made: the secrets of all keys that operators have made, oldest first. A key that a merge has
            made is not among them until an operator replaces it, so that merges cannot cause
            further merges.
        members, locked_out: by id.
    """

    format: Literal[1] = 1
    secret: _Hex = Field(repr=False)
    made: tuple[_Hex, ...] = Field(min_length=1, max_length=KEYS_MAX, repr=False)
    members: dict[_Hex, Member] = Field({}, max_length=MEMBERS_MAX)
    locked_out: dict[_Hex, LockOut] = Field({}, max_length=MEMBERS_MAX)

    @classmethod
    def of(cls, key: SwarmKey) -> Ring:
        """Begin a ring with one key."""
        return cls(secret=key.secret.hex(), made=(key.secret.hex(),))

    @classmethod
    def parse(cls, data: bytes) -> Ring:
        """Read untrusted JSON.

        Raises:
            WireError: it is not a ring; the message never quotes it.
        """
        try:
            return cls.model_validate_json(data)
        except ValidationError:
            raise WireError("a key ring is malformed, or of a later release") from None

    def encode(self) -> bytes:
        """Return the JSON that `parse` reads."""
        return self.model_dump_json().encode()

    @property
    def key(self) -> SwarmKey:
        """The current key."""
        return _key(self.secret)

    @property
    def has_changed(self) -> bool:
        """Whether it knows a key that was replaced."""
        return self.made != (self.secret,)

    def all_keys(self) -> list[SwarmKey]:
        """Return all keys, those first that another member most likely has."""
        return list(map(_key, dict.fromkeys((self.secret, self.made[0], *reversed(self.made)))))

    def knows(self, key: SwarmKey) -> bool:
        """Return whether a key is the current one, or one that an operator has made."""
        return key.secret.hex() in (self.secret, *self.made)

    def covers(self, other: Ring) -> bool:
        """Return whether this ring knows of every change of key that the other knows of."""
        return {*other.made} <= {self.secret, *self.made}

    def is_related_to(self, other: Ring) -> bool:
        """Return whether both rings have a key in common."""
        return not {self.secret, *self.made}.isdisjoint({other.secret, *other.made})

    def follows(self, other: Ring) -> bool:
        """Return whether this ring's key has replaced the other's."""
        return self.covers(other) and not other.covers(self) and self.secret != other.secret

    def admits(self, node: str, key: SwarmKey) -> bool:
        """Return whether an id that has shown a key may have this ring."""
        if node in self.locked_out:
            return False
        return key == self.key or (node in self.members and self.knows(key))

    @property
    def is_full(self) -> bool:
        """Whether it has no room for a further change of key."""
        return len({*self.made, self.secret}) >= KEYS_MAX

    def unconfirmed(self) -> list[str]:
        """Return the nodes that are not known to hold the current key."""
        return [node for node, one in self.members.items() if not (one.has_key or one.is_desk)]

    def desks(self) -> dict[str, str]:
        """Return the names of the listed desks, by id."""
        return {node: one.name for node, one in self.members.items() if one.is_desk}

    def lost_with(self, named: Collection[str], spared: Collection[str]) -> set[str]:
        """Return the named ids, the others of their devices, and whomever those admitted, in turn.

        Whoever has a device has all of its user's nodes. A `spared` id is not taken unless it is
        named. It saves those that it has admitted, and its device unless a named id is on that.
        """
        lost, marks = {*named}, {node: one.device for node, one in self.members.items()}
        safe = {marks.get(one, "") for one in spared} - {marks.get(one) for one in named} - {""}
        while True:
            devices = {marks.get(one, "") for one in lost} - {""}
            # those that are listed although their admitter is locked out were kept on purpose
            admitters = lost - self.locked_out.keys()
            further = {
                node
                for node, one in self.members.items()
                if one.device in devices or one.admitted_by in admitters
                if node not in lost and node not in spared and one.device not in safe
            }
            if not further:
                return lost
            lost |= further

    def dispute(self) -> tuple[str, str] | None:
        """Return two ids that have locked each other out, if no user has settled that yet."""
        for node, one in self.locked_out.items():
            other = self.locked_out.get(one.by)
            if other and other.by == node and not (one.is_settled or other.is_settled):
                return node, one.by
        return None

    def settled(self) -> Ring:
        """Return the ring after a user has chosen to go on without those in a `dispute`."""
        ring = self
        while (pair := ring.dispute()) is not None:
            both = {node: _settled(ring.locked_out[node]) for node in pair}
            ring = ring.model_copy(update={"locked_out": ring.locked_out | both})
        return ring

    def with_members(self, members: Mapping[str, Member]) -> Ring:
        """Return the ring with these entries added or replaced, as far as there is room."""
        listed = [
            one for one in {**self.members, **members}.items() if one[0] not in self.locked_out
        ]
        return self.model_copy(update={"members": dict(listed[:MEMBERS_MAX])})

    def changed(self, key: SwarmKey, keep: Collection[str], out: Mapping[str, LockOut]) -> Ring:
        """Return the ring after an operator has made a key for the members in `keep`."""
        members = {node: one for node, one in self.members.items() if node in keep}
        # the replaced key is kept even if a merge has made it, since an invitation may hold it
        made = tuple(dict.fromkeys((*self.made, self.secret, key.secret.hex())))
        return _built(key.secret.hex(), made, _unconfirmed(members), {**out, **self.locked_out})

    def merged(self, other: Ring, sender: str, new_key: Callable[[], SwarmKey]) -> Ring:
        """Return what follows from this ring and a member's; see the module's text.

        Raises:
            WireError: together they exceed a limit.
        """
        if other.secret == self.secret:
            secret, members = self.secret, _united(self.members, other.members, sender)
        elif self.follows(other):
            secret, members = self.secret, self.members
        elif other.follows(self):
            secret, members = other.secret, other.members
        elif self.covers(other):  # two merges of the same keys
            winner, loser = sorted((self, other), key=lambda ring: ring.key.tag)
            secret = winner.secret
            members = _united(winner.members, _unconfirmed(loser.members), "")
        else:
            secret = new_key().secret.hex()
            members = _unconfirmed({k: v for k, v in self.members.items() if k in other.members})
        longer, shorter = sorted((self.made, other.made), key=len, reverse=True)
        out = {**other.locked_out, **self.locked_out}
        out |= {node: _settled(out[node]) for node, v in other.locked_out.items() if v.is_settled}
        made = tuple(dict.fromkeys((*longer, *shorter)))
        if len(made) > KEYS_MAX or len(out) > MEMBERS_MAX:
            raise WireError(f"a key ring has over {KEYS_MAX} keys or {MEMBERS_MAX} lock-outs")
        members = _completed(members, self.members)
        members = _completed(members, other.members if other.covers(self) else {})
        return _built(secret, made, members, out)


def _built(
    secret: str, made: tuple[str, ...], members: Mapping[str, Member], out: dict[str, LockOut]
) -> Ring:
    return Ring(secret=secret, made=made, locked_out=out).with_members(members)


def _united(
    ours: Mapping[str, Member], theirs: Mapping[str, Member], sender: str
) -> dict[str, Member]:
    """Join two lists under one key. Only a member itself changes what is known of its device."""
    united = dict(ours)
    for node, their in theirs.items():
        our = ours.get(node, their)
        one = their if node == sender or not our.device else our
        has_key = our.has_key or their.has_key
        united[node] = (
            one if one.has_key == has_key else one.model_copy(update={"has_key": has_key})
        )
    return united


def _completed(members: Mapping[str, Member], known: Mapping[str, Member]) -> dict[str, Member]:
    """Put back what a node of an earlier release has dropped from the entries that it passed on."""
    completed = dict(members)
    for node in members.keys() & known.keys():
        one, other = members[node], known[node]
        is_desk, admitter = one.is_desk or other.is_desk, one.admitted_by or other.admitted_by
        if (is_desk, admitter) != (one.is_desk, one.admitted_by):
            completed[node] = one.model_copy(update={"is_desk": is_desk, "admitted_by": admitter})
    return completed


def _unconfirmed(members: Mapping[str, Member]) -> dict[str, Member]:
    return {node: one.model_copy(update={"has_key": False}) for node, one in members.items()}


def _settled(lock_out: LockOut) -> LockOut:
    return lock_out.model_copy(update={"is_settled": True})


@lru_cache(2 * KEYS_MAX)
def _key(secret: str) -> SwarmKey:
    """Keys are kept, since each derives its authority once."""
    return SwarmKey(bytes.fromhex(secret))
