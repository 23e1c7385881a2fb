"""Owns the swarm's model from before members left, which is served while they are away.

Members that train on without the others forget what only those knew, and so does their mean.

The *shared* model is the mean from when all last trained together (`contributors.py`). It
reaches the disk when the swarm parts; until then the checkpoints hold a shared mean themselves.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.absence.contributors import Contributors
from p2pfl.absence.likeness import Likeness
from p2pfl.absence.teachers import Teachers
from p2pfl.core.generations import generation_of, is_behind
from p2pfl.core.parameters.arrays import HOST, Array, Arrays
from p2pfl.core.results.provenance import (
    DAY_S,
    HISTORY,
    MEAN,
    SHARED,
    Provenance,
    is_negligible,
)
from p2pfl.node.members.record import is_quorum
from p2pfl.node.members.roll_call import News
from p2pfl.node.mode_parts import TICK_S
from p2pfl.node.result_store import in_scratch
from p2pfl.ports import Checkpoint, Evaluation
from p2pfl.results.keeper import Keeper
from p2pfl.runtime.work import frozen_copy
from p2pfl.support.pages import page_out
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

_SCAN_GAP_S = 0.01
"""For each member, between two scans of all members before updates; up to a tick. A scan takes
about a thousandth of that."""
_IDLE_CYCLES = 3
_CATCH_UP_SHARE = 0.1
_YOUNG_MODELS, _SEASONED_MODELS = 1, 50
"""In models that the estimate has seen. One that stayed young, as under a trickle of data, would
lean towards the node's own data."""


class SharedModel:
    """The last model that the whole swarm trained.

    Each copy is a new array that nobody changes. That of a large model lies in a scratch file,
    which the next copy usually ends before the system has written it. Where gossip computes on a
    device, the copy stays there until its weights are asked for.

    Args:
        saved: the checkpoint that the node starts from.
        model: the shared model from before a restart.

    Attributes:
        outdated: describes the shared model that this process has given up, if any.
        keeps_absent: the mean is served all the same, since it keeps the classes of those who are
            away (`absences.py`). That holds after their return too, until the next copy.
        contributors: for whom the shared model waits.
        teachers: has the earlier model that keeps the classes of absent members.
    """

    def __init__(
        self, node: Components, keeper: Keeper, saved: Checkpoint, model: Checkpoint | None
    ) -> None:
        state, clock, store = node.state, node.clock, keeper.store
        self._node = node
        self._keeper = keeper
        self._store = store
        self._results = keeper.results
        self._writer = keeper.writer
        self._state = state
        self._learner = node.learner
        self._record = node.member_record
        self._clock = clock
        if not store.is_enabled and saved.provenance.contributors:
            model = _without_weights(saved.provenance)
        self._model = model and in_scratch(model, node.scratch)
        self._on_device: tuple[Arrays, Array] | None = None
        self.outdated: Provenance | None = None
        self.keeps_absent = saved.provenance.keeps_absent
        last = model.provenance.contributors if model else {}
        self.contributors = Contributors(self._record, last)
        self._told_idle: set[str] = set()
        self._unmixed_since: int | None = None
        self._is_written = False
        self._is_together = model is not None and saved.provenance.is_shared
        self._late_updates = 0
        self._mixes_at_copy = state.mixes
        self._whole_at = math.inf
        self._lineage, self._observed_age = state.lineage, state.age
        self._lineage_of_model = state.lineage
        self._age_with_all = -1
        self._data_age = state.new_data_age
        self._updated_at = clock()
        self._scan_due = -math.inf
        self.teachers = Teachers(node, keeper, self._copy_to_teach)
        before = saved.provenance.node_state
        self.teachers.restore(before.teacher, before.kept_classes)
        node.roll_call.on_news = self._on_roll_call
        self._likeness: Likeness | None = None
        if node.learner.is_loop and state.robust is None and not node.config.is_private:
            self._likeness = Likeness(node)
            node.rpc.riders.append(self._likeness)

    @property
    def model(self) -> Checkpoint | None:
        """None until the swarm has trained together. It has no weights if no models are kept."""
        self.leave_device()
        return self._model

    @model.setter
    def model(self, model: Checkpoint | None) -> None:
        self._model, self._on_device = model, None

    def leave_device(self) -> None:
        """Download the model's weights, if they lie on a device."""
        if self._model is not None and self._on_device is not None:
            weights = self._node.scratch(self._state.weights.nbytes).view(np.float32)
            arrays, values = self._on_device
            arrays.get_into(values, weights)
            page_out(weights)
            self.model = replace(self._model, weights=weights)

    @property
    def provenance(self) -> Provenance | None:
        """That of `model`, whose weights may cost a download."""
        return None if self._model is None else self._model.provenance

    def end(self) -> None:
        """Leave the model to the keeper to write, since the node turns to a run by epochs."""
        self._keeper.shared = self._node.roll_call.on_news = None
        if self._is_unwritten() and (model := self.model) is not None:
            self._writer.pending[SHARED] = model
        self.model = None

    async def tick(self) -> None:
        """Wait for a moment, and then take a copy that no update of this node will prompt."""
        scan_due = self._scan_due
        await asyncio.sleep(TICK_S)
        if self._scan_due == scan_due:
            await self.copy_if_shared()

    async def before_update(self) -> bool:
        """Call before the node adds an update of its own; return whether members were observed."""
        self._updated_at = now = self._clock()
        if self._keeper.has_untrained_data or self._unmixed_since is not None:
            self._date_new_data()
        if self._likeness is not None:
            self._likeness.before_update()
        await self._give_up_if_outdated()
        if is_due := self._learner.is_loop or now >= self._scan_due:
            self._scan_due = now + min(_SCAN_GAP_S * len(self._record.known), TICK_S)
            await self.copy_if_shared()
        return is_due

    def _date_new_data(self) -> None:
        """Date new data at their first update, and again once they have reached a peer.

        Until then, the model of a node that was away is much younger than the swarm's.
        """
        state = self._state
        exchanges = state.mixes + state.lineage
        if self._keeper.has_untrained_data or self._unmixed_since != exchanges:
            state.new_data_age = max(state.new_data_age, state.age)
            self._unmixed_since = exchanges if self._keeper.has_untrained_data else None
            self._keeper.has_untrained_data = False

    async def _give_up_if_outdated(self) -> None:
        """Make the latest model the result if a loop trains on a day after the others left.

        Time alone changes no result. It takes two updates, since the first may hold only steps
        that the loop took before it paused. A task or a table trains whenever its node is on, which
        is no sign that its user wants to do without what only the absent sites knew.
        """
        if not self._learner.is_loop:
            return
        shared = self._model
        is_alone = self._clock() - self.contributors.peer_updated_at > DAY_S
        if shared is None or not (is_alone and self._is_overdue(shared)):
            self._late_updates = 0
            return
        self._late_updates += 1
        if self._late_updates > 1:
            await self.write()
            self.outdated, self.model = shared.provenance, None
            self.contributors.regroup()

    def _is_overdue(self, shared: Checkpoint) -> bool:
        return self._store.now() - shared.provenance.at > DAY_S

    def company(self) -> tuple[Mapping[str, str], int]:
        """Return who last trained the node's weights together, and the steps taken since."""
        if self._model is None:
            return self.contributors.last, 0
        if generation_of(self._model.age) < generation_of(self._state.age):
            return {}, 0  # they have trained the model that a restore has replaced
        return self._model.provenance.contributors, self._steps_apart()

    def is_current(self) -> bool:
        """Return whether the swarm has taken no steps apart since `model`."""
        return self._model is not None and not self._steps_apart()

    def _steps_apart(self) -> int:
        if self._model is None:
            return 0
        gap = abs(self._state.age - self._model.age)
        state = self._state
        is_mixing = state.mean.is_current(state.age) or state.robust is not None
        # members that stop after they have mixed the last update have missed nothing
        has_missed_nobody = state.age == state.mean.age == self._age_with_all
        is_usual = has_missed_nobody or (is_mixing and self.contributors.are_training)
        return 0 if self._is_together and (gap == 0 or is_usual) else max(gap, 1)

    def _on_roll_call(self, news: News) -> None:
        """Note who has trained, and give up waiting for those who stay away."""
        age, record, contributors = self._state.age, self._record, self.contributors
        # the last update, its exchange and a peer's goodbye can all fall between two roll calls
        awaited = contributors.awaited
        were_training = is_quorum(len(awaited & news.were_training), len(awaited))
        self._hasten_after_new_data()
        contributors.observe(news.advances, news.now, news.idle)
        if were_training or contributors.are_training:
            self._age_with_all = age
        if record.has_grown and self._is_unwritten() and (shared := self.model) is not None:
            self._writer.pending.setdefault(HISTORY, shared)  # the newcomer may spoil the model
        shared = self._model
        if shared is not None and self.contributors.last:
            is_replaced = self._lineage != self._state.lineage
            was_newcomer = is_replaced and is_behind(self._observed_age, age, _CATCH_UP_SHARE)
            is_outgrown = not contributors.are_training and is_negligible(
                shared.provenance, self._keeper.latest(), contributors.missing
            )
            if was_newcomer or is_outgrown or self._is_overdue(shared):
                contributors.regroup()
        if shared is not None and self._are_excluded(shared.provenance.contributors):
            self.model = None  # a node that is left alone would never replace it
            contributors.regroup()
        self._lineage, self._observed_age = self._state.lineage, age

    def _hasten_after_new_data(self) -> None:
        """Make the estimate of the mean young again, or it would lag behind what they teach."""
        state, mean = self._state, self._state.mean
        has_news, self._data_age = state.new_data_age > self._data_age, state.new_data_age
        if has_news and mean.models_seen >= _SEASONED_MODELS:
            self._whole_at += _YOUNG_MODELS - mean.models_seen
            mean.models_seen = _YOUNG_MODELS

    def _are_excluded(self, members: Collection[str]) -> bool:
        others = (node for node in members if node != self._node.id)
        return len(members) > 1 and all(map(self._record.is_excluded, others))

    async def copy_if_shared(self) -> None:
        """Copy the mean if the swarm has trained together since the last copy.

        A member's count of steps arrives with the first part of its model. So where models travel
        in parts, the copy is taken again once the rest has followed.
        """
        self._node.roll_call.observe()
        if self._clock() - self._updated_at > _IDLE_CYCLES * self._state.cycle_s + TICK_S:
            self.contributors.on_idle()
        state, mean = self._state, self._state.mean
        if state.mixes > self._mixes_at_copy and self.contributors.have_trained:
            self.contributors.advance()
            self._mixes_at_copy = state.mixes
            self._whole_at = mean.models_seen + 1 if mean.is_in_parts else math.inf
            await self._copy()
        elif mean.models_seen >= self._whole_at:
            self._whole_at = math.inf
            if self.contributors.last and state.age == self._age_with_all:
                await self._copy()

    async def _copy(self) -> None:
        state = self._state
        before, lineage = self._model, state.lineage
        provenance = replace(
            self._keeper.latest().of_model(MEAN),
            contributors=self.contributors.last,
            steps_apart=0,
            has_like_data=bool(self._likeness and self._likeness.are_alike(self.contributors.last)),
        )
        if not self._store.is_enabled:
            self.model = _without_weights(provenance)
        elif (arrays := state.arrays) is HOST:
            weights = await frozen_copy(state.swarm_model(), self._node.scratch)
            self.model = self._results.model(weights, provenance)
        else:
            with arrays.working():  # first, or a failure would leave a model without weights
                values = arrays.copy(
                    state.mean.values if state.has_mean else state.weights.writable()
                )
            self.model = self._results.model(HOST.empty(0), provenance)
            self._on_device = arrays, values
        self._is_together, self._lineage_of_model = True, lineage
        self.keeps_absent &= bool(self._record.away)
        if before is None or self._is_written:  # no model of these contributors is on the disk
            self._keeper.make_history_due()
        self._is_written = False

    def on_evaluation(self, model: Checkpoint, found: Evaluation) -> None:
        """Take an evaluation of what was `model`."""
        if model is self._model and (score := self._results.score_of(found)):
            self.model = replace(model, provenance=replace(model.provenance, score=score))
            self._is_written = False

    def _is_unwritten(self) -> bool:
        return self._store.is_enabled and not self._is_written

    async def write(self) -> None:
        """Write the shared model, unless it is on the disk already."""
        if not self._is_unwritten() or (shared := self.model) is None:
            return
        if await self._writer.write(shared, SHARED) and shared is self._model:
            self._is_written = True

    async def write_due(self) -> None:
        """Write the model if the swarm has parted, and the disk's wear allows it."""
        self._tell_of_idle()
        if self._writer.may_write(SHARED) and not self._keeper.latest().is_shared:
            await self.write()

    async def flush(self) -> None:
        """Write the teacher."""
        await self.teachers.write()

    def _tell_of_idle(self) -> None:
        """Say once why the result stands still, although a member is here and takes steps."""
        node, keeper = self._node, self._keeper
        untold = self._state.rule.schedule.out_of_step(node.id) - self._told_idle
        has_drifted = untold and keeper.latest().has_drifted
        if not (has_drifted and keeper.choose(sealed=False).name == SHARED):
            return
        self._told_idle |= untold
        names = {peer.node: peer.name for peer in node.peers.peers()} | {node.id: "this node"}
        log.warning(
            "the learning rate of %s has fallen far below the others', so the result stays the "
            "model from before; start the schedules together, and give them the same duration",
            one_line(list_text(sorted(names.get(one, one) for one in untold))),
        )

    async def _copy_to_teach(self) -> Checkpoint:
        """Return the swarm's mean as it is now; the shared model saves a copy if it is that."""
        latest, shared = self._keeper.latest(), self.model
        is_current = latest.is_shared and self._lineage_of_model == self._state.lineage
        if shared is not None and is_current and not self._record.away:
            return replace(shared, provenance=replace(shared.provenance, at=latest.at))
        weights = await frozen_copy(self._keeper.present(), self._node.scratch)
        return self._results.model(weights, latest.of_model(MEAN))

    async def before_checkpoint(self) -> Provenance:
        """Write the shared model if a checkpoint no longer is one; describe that checkpoint."""
        with suppress(MemoryError):  # the checkpoint matters more, and needs no copy
            await self.copy_if_shared()
        checkpoint = self._keeper.latest_with_baseline()
        if not checkpoint.is_shared:
            await self.write()
        teacher = await self.teachers.save()
        return checkpoint.with_node_state(
            members=self._node.roll_call.known_members(),
            teacher=teacher,
            kept_classes=self.teachers.kept_classes,
        )


def _without_weights(provenance: Provenance) -> Checkpoint:
    """Where no models are kept, this stands for the shared one behind a model of this origin."""
    together = replace(provenance, age=provenance.age - provenance.steps_apart, steps_apart=0)
    return Checkpoint(np.empty(0, np.float32), None, None, together.age, 0, 0, provenance=together)
