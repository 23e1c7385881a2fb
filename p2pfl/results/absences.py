"""Has the learner keep the classes of absent members, and names those whom it cannot protect.

Cross entropy pushes down every class but the label, so a class is soon lost once those who have
its rows stop training. Members therefore state roughly how many rows of each class they have. While
nearly all rows of a class are away, the learner gets a `Teacher`: the swarm's mean from before.
There is none while all members train.

The extension `classes` has one byte that says whether its sender is paused, and then two lists with
a byte for each class: the bit length of its own count, and of the absent members' that it knows.
The second list serves members that have joined since.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.generations import is_behind
from p2pfl.core.limits import put_bounded
from p2pfl.core.parameters import Vector
from p2pfl.core.results.provenance import DAY_S, KnownMember, Provenance
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Packet
from p2pfl.node.work import frozen_copy
from p2pfl.ports import Teacher

if TYPE_CHECKING:
    from p2pfl.node.components import Components
    from p2pfl.results.shared_model import SharedModel

GIVEN_UP_S = 7 * DAY_S
"""A day, as for the shared model, would not outlast a weekend."""
ABSENT_SHARE = 0.75
"""A class is kept while more than this share of its rows is away."""
_OUTNUMBERED = 2
"""And only if another has kept so many times its share. Classes that shrink alike do not push each
other down, and a teacher of them all would replace every label, so that nothing is learnt."""
_EXTENSION = "classes"
_CLASSES_MAX = 1024
_NEWCOMER_AGE = 0.1
_REPEAT_S = 5.0
_STALLED_S = 30.0
"""A member that cannot say that it is paused is away after so long without a step."""


@dataclass(slots=True)
class _Member:
    """A peer that has trained; `steps_in_copy` was its count when the mean was last copied."""

    name: str
    trained_at: float
    joined_at: float = -math.inf
    steps: int = 0
    steps_in_copy: int = 0


class Absences:
    """Follows the members of one node's gossip; it is a `Rider`.

    Args:
        saved: describes the checkpoint that the node starts from.
    """

    def __init__(self, node: Components, shared: SharedModel, saved: Provenance) -> None:
        self._node, self._shared = node, shared
        config, now = node.config, node.clock()
        self._tells = config.tells_of_absences and config.tells_samples
        self._may_teach = node.keeps_models and config.may_keep_classes
        self._members = {one.node: _Member(one.name, now - one.away_s) for one in saved.members}
        fitting = (one for one in saved.members if one.layout == node.layout.digest)
        self._stated = {one.node: bytes.fromhex(one.stated) for one in fitting}
        self._sent: dict[str, tuple[bytes, float]] = {}
        self._paused_in: dict[str, int] = {}  # by peer, the incarnation that has said so
        self._run, self._called_at = saved.run, now
        self._levels = b""
        self._copy: Vector | None = None
        self._next_copy: Vector | None = None
        self._copied_at = -math.inf
        self._teacher: Teacher | None = None
        self._unprotected: set[str] = set()
        self._age = node.state.age

    def extensions_for(self, peer: str) -> Mapping[str, bytes]:
        """State the classes when they have changed, and now and then in case that was lost."""
        if not (self._tells and self._levels):
            return {}
        node = self._node
        data, now = bytes([node.throttle.is_paused]) + self._levels, node.clock()
        sent, due = self._sent.get(peer, (b"", -math.inf))
        if (data == sent and now < due) or not node.peers.supports(peer, Capability.ABSENCES):
            return {}
        put_bounded(self._sent, peer, (data, now + _REPEAT_S), node.config.limits.max_peers)
        return {_EXTENSION: data}

    def on_packet(self, packet: Packet) -> None:
        """Keep what a member states."""
        peer, paused_in = packet.sender, self._paused_in
        if 0 < len(data := packet.extensions.get(_EXTENSION, b"")) <= 1 + 2 * _CLASSES_MAX:
            put_bounded(self._stated, peer, data, self._node.config.limits.max_peers)
            if data[0]:
                put_bounded(paused_in, peer, packet.incarnation, self._node.config.limits.max_peers)
            elif peer in paused_in:
                del paused_in[peer]
        elif peer in paused_in and paused_in[peer] != packet.incarnation:
            del paused_in[peer]  # its new process may state nothing

    async def before_update(self) -> None:
        """Choose the teacher of the next cycles; the learner must be between two."""
        node, away = self._node, self._call_roll()
        own = node.learner.class_rows
        self._unprotected = away
        if own is None or not self._may_teach:
            return
        node.state.staleness.keeps_classes = True
        here = self._members.keys() - away
        of_here, of_away = self._rows(here, own.size), self._rows(away, own.size)
        present, absent = own + of_here[:, 0].sum(axis=0), of_away[:, 0].sum(axis=0)
        if own.size <= _CLASSES_MAX:
            self._levels = np.frexp(np.append(own, absent))[1].astype(np.uint8).tobytes()
        absent = np.maximum(absent, of_here[:, 1].max(axis=0, initial=0))
        classes = absent > ABSENT_SHARE * (absent + present)
        remaining = present / np.maximum(absent + present, 1)
        classes &= _OUTNUMBERED * remaining <= remaining.max()
        if len(of_away) < len(away):  # such a member may have any class that is not known here
            classes |= present == 0
        elif len(of_here) == len(here) or not classes.any():
            self._unprotected = set()
        await self._teach(classes)
        if (own <= (1 - ABSENT_SHARE) * (absent + present)).any():
            await self._renew_copy(here, is_whole=not away)
        else:  # no departure would call for a teacher
            self._copy = self._next_copy = None

    def _call_roll(self) -> set[str]:
        """Return the members that do not train at present, and are not given up."""
        node, members, now = self._node, self._members, self._node.clock()
        reached, training = node.peers.unsuspected(), self._shared.contributors.training
        if self._run != self._shared.run_number:  # whoever has withdrawn is no member of the next
            self._run = self._shared.run_number
            members.clear()
        # after a rest, a peer has until this node's second cycle to take a step
        stalled_before, self._called_at = self._called_at - _STALLED_S, now
        for peer in self._shared.observed:
            known = members.get(peer.node)
            if known is None and peer.node in training:
                known = _Member(peer.name, now, joined_at=now)
                put_bounded(members, peer.node, known, node.config.limits.max_peers)
            if known is not None and peer.node in reached and peer.steps != known.steps:
                known.name, known.steps, known.trained_at = peer.name, peer.steps, now
        away = members.keys() - reached
        for one in members.keys() & reached:
            is_stalled = one not in training and members[one].trained_at < stalled_before
            if one in self._paused_in or (is_stalled and not self._stated.get(one)):
                away.add(one)
        if not away:
            return away
        joined_at = {known.name: known.joined_at for known in members.values()}
        for one in away:
            known = members[one]
            # a device that has lost its state returns under its name
            is_replaced = one not in reached and joined_at[known.name] > known.trained_at
            if is_replaced or now - known.trained_at > GIVEN_UP_S or node.trust.is_banned(one):
                del members[one]
        return away & members.keys()

    def _rows(self, members: Iterable[str], classes: int) -> NDArray[np.float64]:
        """Return both lists of those members that have stated them, as (n, 2, classes) rows."""
        stated = (self._stated.get(one, b"")[1:] for one in sorted(members))
        levels = np.frombuffer(b"".join(one for one in stated if len(one) == 2 * classes), np.uint8)
        return np.floor(0.75 * 2.0 ** levels.astype(float)).reshape(-1, 2, classes)

    async def _teach(self, classes: NDArray[np.bool_]) -> None:
        before, teacher = self._teacher, None
        age_before, self._age = self._age, self._node.state.age
        if is_replaced := is_behind(age_before, self._age, _NEWCOMER_AGE):
            self._copy = self._next_copy = None
        if before and classes.any() and not (is_replaced or (classes & ~before.classes).any()):
            teacher = Teacher(before.weights, classes)
        elif classes.any():  # an earlier teacher may not know the further classes
            teacher = Teacher(await self._mean() if self._copy is None else self._copy, classes)
        if teacher is not before:
            self._teacher = teacher
            self._node.learner.keep_classes(teacher)

    async def _renew_copy(self, here: set[str], *, is_whole: bool) -> None:
        """Keep a mean from before any of these has left, which is noticed only seconds later.

        A copy is known to be that once each has trained on, and has itself been heard since.
        """
        members, shared, now = self._members, self._shared, self._node.clock()
        for one in here:
            if members[one].steps == members[one].steps_in_copy:
                return
        if any(self._node.peers.heard_at(one, now) <= self._copied_at for one in here):
            return
        for one in here:
            members[one].steps_in_copy = members[one].steps
        self._copy, self._next_copy, self._copied_at = self._next_copy, None, now
        if shared.model is not None and is_whole and shared.latest().is_shared:
            self._next_copy = shared.model.weights
        elif here:
            self._next_copy = await self._mean()

    async def _mean(self) -> Vector:
        return await frozen_copy(self._shared.present(), self._node.scratch)

    def at_risk(self, model: Provenance) -> list[str]:
        """Return the names of the absent members whose data this model may have forgotten."""
        members, peers = self._members, self._node.peers
        names = {
            members[one].name
            for one in self._unprotected
            if peers.is_alive(one) or not peers.is_member(one)  # a suspect may yet refute
            if model.has_drifted or one not in model.contributors
        }
        # a device that has lost its state returns under its name
        return sorted(names - {members[one].name for one in members.keys() - self._unprotected})

    def saved(self) -> tuple[KnownMember, ...]:
        """Return what a restart must know; the saved mean is its teacher."""
        now, layout, stated = self._node.clock(), self._node.layout.digest, self._stated
        return tuple(
            KnownMember(one, known.name, now - known.trained_at, layout, stated.get(one, b"").hex())
            for one, known in self._members.items()
            if self._run == self._shared.run_number
        )
