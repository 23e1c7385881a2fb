"""Answers `p2pfl pair` and `p2pfl lock-out` at a running node."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from p2pfl.access.codes import VALID_S, GivenCodes, key_of
from p2pfl.access.holder import KeyHolder
from p2pfl.access.ring import KEYS_MAX, MEMBERS_MAX, Member
from p2pfl.access.spreading import Spreading
from p2pfl.core.membership.naming import find_member
from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.code_text import new_code
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.support.text import printable

if TYPE_CHECKING:
    from p2pfl.node import Node

_CONFIRMATION_S = 10.0
"""How long the command waits for the members that are here."""
_POLL_S = 0.05


async def pair(codes: GivenCodes, invitation: Invitation) -> dict[str, Any]:
    """Give out a code for the swarm of an invitation."""
    code = new_code()
    codes.add(await asyncio.to_thread(key_of, code))
    about = {"swarm": invitation.swarm, "addresses": invitation.addresses}
    return {"code": code, "valid_s": VALID_S, **about}


class LockingOut:
    """One lock-out at a node; without any name, it only changes the key.

    Args:
        keep: the names or ids of members that stay, although they would go with a lost device.
    """

    def __init__(
        self, node: Node, holder: KeyHolder, spreading: Spreading, keep: Sequence[str]
    ) -> None:
        self._node, self._holder, self._spreading, self._keep = node, holder, spreading, keep

    async def foresee(self, words: Sequence[str]) -> dict[str, Any]:
        """Say who would be locked out, and who would get the new key.

        Args:
            words: names or ids.

        Raises:
            ConfigError: a word fits no member or several, or names this node, or one that
                cannot be kept.
        """
        await self._list_all()
        return self._describe(*self._sort(words))

    async def carry_out(
        self, words: Sequence[str], shown: Collection[str] | None
    ) -> dict[str, Any]:
        """Change the key, wait for the members that are here, and say who has it.

        Args:
            shown: the ids that the operator has approved; one that has come since gets no key.

        Raises:
            as `foresee`.
        """
        node, holder = self._node, self._holder
        await self._list_all()
        lost, kept = self._sort(words)
        kept = [one for one in kept if shown is None or one in shown]
        answer, names = self._describe(lost, kept), self._names()
        here = set(node.peers.present())
        holder.change_key(kept, {one: names[one] for one in lost})
        gives_up_at = node.clock() + _CONFIRMATION_S
        while node.clock() < gives_up_at:
            if here.isdisjoint(set(self._spreading.awaited()) - self._spreading.unable):
                break
            await asyncio.sleep(_POLL_S)
        desks = holder.ring.desks()
        nodes = [one for one in kept if one not in desks]
        confirmed = [one for one in nodes if holder.ring.members.get(one, _UNLISTED).has_key]
        return answer | {
            "tag": holder.ring.key.tag,
            "confirmed": self._rows(confirmed),
            "unconfirmed": self._rows(one for one in nodes if one not in confirmed),
            "desks": self._rows(one for one in kept if one in desks),
        }

    async def _list_all(self) -> None:
        """A swarm of release 0.17 has no list, so its first change of key goes by the record."""
        node = self._node
        await self._spreading.list_members()
        node.roll_call.observe()
        self._holder.make_room(node.member_record.known)
        if len(self._holder.ring.made) == 1:
            record = node.member_record
            awaited = sorted(record.here | record.present | record.away)
            names = self._names()
            self._holder.add({one: Member(name=names[one]) for one in awaited if one in names})

    def _names(self) -> dict[str, str]:
        ring, known = self._holder.ring, self._node.member_record.known
        names = {node: one.name or node[:8] for node, one in known.items()}
        names |= {node: one.name for node, one in ring.members.items()}
        names |= {node: one.name for node, one in ring.locked_out.items()}
        return {node: printable(name)[:64] for node, name in names.items()}

    def _sort(self, words: Sequence[str]) -> tuple[list[str], list[str]]:
        """Return the ids to lock out, and the other members that get the key."""
        holder, ring = self._holder, self._holder.ring
        names = self._names()
        named = {find_member(word, names, state_of=self._state_of) for word in words}
        keep = {find_member(word, names, ring.members, self._state_of): word for word in self._keep}
        if holder.me in named:
            raise ConfigError("a node cannot lock itself out; run the command at another member")
        # the nodes of this device could read the new key anyway
        own = {node for node, one in ring.members.items() if one.device == holder.own.device}
        lost = ring.lost_with(named, own | keep.keys())
        is_full = len(ring.members) >= MEMBERS_MAX or len(ring.locked_out) + len(lost) > MEMBERS_MAX
        if is_full or ring.is_full:
            raise ConfigError(
                f"a swarm can have {KEYS_MAX:,} keys, and list {MEMBERS_MAX:,} members and as many "
                "lock-outs; start each node with a key from `p2pfl key new`, and once with "
                "--change-protection"
            )
        is_excluded = self._node.member_record.is_excluded
        others = (one for one in ring.members if one != holder.me and one not in lost)
        kept = [one for one in others if not is_excluded(one)]
        if unkept := sorted(keep.keys() - {holder.me, *kept}):
            raise ConfigError(
                f"--keep {printable(keep[unkept[0]])} names a member that gets no key, since it is "
                "locked out, denied, retired or not on the list; leave that option out"
            )
        return sorted(lost), kept

    def _describe(self, lost: Sequence[str], kept: Sequence[str]) -> dict[str, Any]:
        holder, run = self._holder, self._node.current_run
        left = {*holder.ring.members, *self._node.peers.present()} - {holder.me, *lost, *kept}
        left -= holder.ring.locked_out.keys()
        has_node = not holder.ring.desks().keys() >= {*lost} or not lost
        on_this_device = (
            one
            for one in lost
            if holder.ring.members.get(one, _UNLISTED).device == holder.own.device
        )
        admitted = (
            one for one in lost if holder.ring.members.get(one, _UNLISTED).admitted_by in lost
        )
        return {
            "locked_out": self._rows(lost),
            "admitted": self._rows(admitted),
            "members": self._rows(kept),
            "left_out": self._rows(left),
            "unable": self._rows(self._spreading.unable.intersection(kept)),
            "on_this_device": self._rows(on_this_device),
            "run_members": run.members_needed if run and has_node else 0,
        }

    def _rows(self, nodes: Iterable[str]) -> list[dict[str, str]]:
        names = self._names()
        rows = [{"node": n, "name": names.get(n, n[:8]), "state": self._state_of(n)} for n in nodes]
        return sorted(rows, key=lambda row: (row["name"], row["node"]))

    def _state_of(self, member: str) -> str:
        record, out = self._node.member_record, self._holder.ring.locked_out
        states = {
            "this node": member == self._holder.me,
            "locked-out desk": member in out and out[member].is_desk,
            "locked out": member in out,
            "desk": self._holder.ring.members.get(member, _UNLISTED).is_desk,
            "denied": self._node.trust.is_banned(member),
            "live": member in record.here,
            "retired": member in record.retired(),
        }
        return next((state for state, holds in states.items() if holds), "away")


_UNLISTED = Member(name="")
