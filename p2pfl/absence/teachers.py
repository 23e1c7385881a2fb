"""Owns the earlier model that teaches the classes of absent members (`absences.py`).

The *teacher* is the mean from when all last trained together, unless somebody was already away: it
must then know what the rest have learnt since. Once those are back, the first teacher returns too,
or each stall of another member would cost a little more of the first one's classes.

A silent departure is noticed only seconds later, so a copy may teach only once all who are present
have trained on. The present teacher outlasts a restart.
After a catch-up or a restore, the new weights stand in for it, until a peer gives its own
(`handover.py`).
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.core.results.listing import model_id
from p2pfl.core.results.provenance import TEACHER, Provenance
from p2pfl.errors import ConfigError, StateError
from p2pfl.node.result_store import in_scratch
from p2pfl.ports import Checkpoint, Teacher
from p2pfl.results.keeper import Keeper

if TYPE_CHECKING:
    from p2pfl.node.components import Components


class Teachers:
    """The present teacher, and two copies that are ready for the next departure.

    Args:
        copy_mean: returns the swarm's mean as it is now, in an array that nobody changes.

    Attributes:
        kept_classes: those that the teacher keeps.
        stand_in: the teacher, while it is from after the departure and a peer may have a better.
    """

    def __init__(
        self, node: Components, keeper: Keeper, copy_mean: Callable[[], Awaitable[Checkpoint]]
    ) -> None:
        self.kept_classes: tuple[int, ...] = ()
        self.stand_in: Checkpoint | None = None
        self._node = node
        self._state = node.state
        self._peers = node.peers
        self._clock = node.clock
        self._record = node.member_record
        self._store = keeper.store
        self._results = keeper.results
        self._writer = keeper.writer
        self._copy_mean = copy_mean
        self._lineage = node.state.lineage
        self._copied_at = self._replaced_at = -math.inf
        self._teacher: Checkpoint | None = None
        self._first: tuple[Checkpoint, set[int]] | None = None  # with its classes
        self._confirmed: Checkpoint | None = None
        self._unconfirmed: Checkpoint | None = None
        self._written_id = ""

    async def teacher_of(self, kept: NDArray[np.bool_], *, may_need_one: bool) -> Teacher | None:
        """Return the teacher of these classes, if there are any; call it between two cycles.

        Args:
            may_need_one: a departure could call for a teacher, so copies are to be kept ready.
        """
        if self._lineage != self._state.lineage:
            self._lineage, self._replaced_at = self._state.lineage, self._clock()
            self._teacher = self._first = self._confirmed = self._unconfirmed = None
        before, self.kept_classes = self.kept_classes, tuple(np.flatnonzero(kept).tolist())
        if self._first is not None and not self._first[1] <= set(self.kept_classes):
            self._first = None  # its member has returned, and has trained since
        if not self.kept_classes:
            self._teacher = self.stand_in = None
        elif self._first is not None and self._first[1] == set(self.kept_classes):
            self._teacher, self._first, self.stand_in = self._first[0], None, None
        elif self._teacher is None or set(self.kept_classes) - set(before):
            is_sound = self.stand_in is None and set(before) < set(self.kept_classes)
            if self._teacher is not None and self._first is None and is_sound:
                self._first = self._teacher, set(before)
            self._teacher = self._confirmed or self._unconfirmed or await self._copy()
            left_at = (self._record.known[one].trained_at for one in self._record.away)
            was_there = self._confirmed and any(at > self._replaced_at for at in left_at)
            self.stand_in = None if was_there else self._teacher
        if not may_need_one:
            self._confirmed = self._unconfirmed = None
        elif self._confirmed is self._unconfirmed is None or self._have_trained_on():
            self._confirmed, self._unconfirmed = self._unconfirmed, None  # frees one first
            self._unconfirmed = await self._copy()
        return Teacher(self._teacher.weights, kept) if self._teacher else None

    def teacher_to_give(self, classes: Collection[int]) -> Checkpoint | None:
        """Return the teacher if it keeps all these classes, and is no stand-in."""
        is_sound = self.stand_in is None and self._lineage == self._state.lineage
        return self._teacher if is_sound and set(classes) <= set(self.kept_classes) else None

    def on_handover(self, stand_in: Checkpoint, found: tuple[Vector, int] | None) -> None:
        """Take the weights and the age of a peer's teacher; without one, the stand-in stays."""
        if stand_in is self.stand_in:
            self.stand_in = None
            if found is not None:
                self._teacher = self._results.model(
                    found[0], Provenance(self._store.now(), found[1])
                )

    def _have_trained_on(self) -> bool:
        """Whether all who are present have taken steps since the last copy, and have spoken."""
        known, now = self._record.known, self._clock()
        return bool(self._record.present) and all(
            min(known[one].trained_at, self._peers.heard_at(one, now)) > self._copied_at
            for one in self._record.present
        )

    async def _copy(self) -> Checkpoint:
        self._copied_at = self._clock()
        return await self._copy_mean()

    # --- the disk ---------------------------------------------------------------------------------

    def restore(self, teacher_id: str, kept_classes: tuple[int, ...]) -> None:
        """Continue with the kept model that a checkpoint names, if it names one."""
        self.kept_classes = kept_classes
        self._written_id = teacher_id
        if not (teacher_id and self._store.is_enabled and self._node.config.may_keep_classes):
            return
        with suppress(OSError, ConfigError, StateError):  # the saved mean teaches instead
            if self._store.listing().find(teacher_id) is None:  # as when it has another layout
                return
            model = in_scratch(self._store.load(teacher_id), self._node.scratch)
            self._teacher, self._confirmed = (model, None) if kept_classes else (None, model)
            self._copied_at = self._clock()

    async def write(self) -> None:
        """Write the teacher, or the copy that would be it, unless that is on the disk already."""
        model = self._teacher or self._confirmed
        if model is None or model_id(model.provenance) == self._written_id:
            return
        if await self._writer.write(model, TEACHER):
            self._written_id = model_id(model.provenance)

    async def save(self) -> str:
        """Write a teacher if the disk's wear allows it; return the id for a checkpoint, if any."""
        if self._lineage != self._state.lineage:  # it is as spoilt as the model that was replaced
            return ""
        if self._teacher is not None and self._writer.may_write(TEACHER):
            await self.write()
        model = self._teacher or self._confirmed
        return model_id(model.provenance) if model else ""
