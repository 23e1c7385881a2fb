"""Owns the swarm's model from before members left, which is served while they are away.

Members that train on without the others forget what only those knew, and so does their mean.

The *shared* model is the mean from when all last trained together (`contributors.py`). It
reaches the disk when the swarm parts; until then the checkpoints hold a shared mean themselves.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection
from dataclasses import replace
from hashlib import blake2b
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.absence.contributors import Contributors
from p2pfl.absence.teachers import Teachers
from p2pfl.core.generations import generation_of, is_behind
from p2pfl.core.membership.peer_table import Peer
from p2pfl.core.parameters import Layout, Vector
from p2pfl.core.results.node_state import NodeState
from p2pfl.core.results.provenance import (
    DAY_S,
    HISTORY,
    LATEST,
    MEAN,
    SHARED,
    Provenance,
    is_negligible,
)
from p2pfl.node.members.record import MemberRecord
from p2pfl.node.result_store import ModelWriter, ResultStore, in_scratch
from p2pfl.node.work import frozen_copy
from p2pfl.ports import Checkpoint, Evaluation, ModelStore

if TYPE_CHECKING:
    from p2pfl.node.components import Components

TICK_S = 0.5
_SCAN_GAP_S = 0.01
"""For each member, between two scans of all members before updates; up to a tick. A scan takes
about a thousandth of that."""
_IDLE_CYCLES = 3
_DIGEST_DIGITS = 8
_CATCH_UP_SHARE = 0.1


class SharedModel:
    """The last model that the whole swarm trained.

    Each copy is a new array that nobody changes. That of a large model lies in a scratch file,
    which the next copy usually ends before the system has written it.

    Args:
        saved: the checkpoint that the node starts from.
        model: the shared model from before a restart.
        on_new_company: called after a copy if the disk does not know yet of those who trained it.

    Attributes:
        model: None until the swarm has trained together. It has no weights if no models are kept.
        outdated: describes the shared model that this process has given up, if any.
        record, contributors: who trains or is away, and for whom the shared model waits.
        teachers: has the earlier model that keeps the classes of absent members.
        has_untrained_data: this node has got new data, and has taken no step on them yet.
        scores: the newest of the mean and of the latest model, by those names.
    """

    def __init__(
        self,
        node: Components,
        *,
        store: ModelStore,
        results: ResultStore,
        writer: ModelWriter,
        saved: Checkpoint,
        model: Checkpoint | None,
        on_new_company: Callable[[], None],
    ) -> None:
        state, clock = node.state, node.clock
        self._node = node
        self._store = store
        self._results, self.today = results, results.today
        self._writer = writer
        self._state = state
        self._learner = node.learner
        self.has_common_end = False  # set by a mode in which all members end with one model
        self._peers = node.peers
        self._clock = clock
        self._on_new_company = on_new_company
        if not store.is_enabled and saved.provenance.contributors:
            model = _without_weights(saved.provenance)
        self.model = model and in_scratch(model, node.scratch)
        self.outdated: Provenance | None = None
        last = model.provenance.contributors if model else {}
        limit = node.config.limits.max_peers
        self.record = MemberRecord(node.id, node.peers, node.trust.is_banned, limit, clock())
        # new columns or a new scaling change the layout, but leave the counts of classes valid
        layout = node.layout
        self._classes = _digest(layout.facts.get("classes") or Layout(layout.entries).digest)
        of_earlier_releases = _digest(layout.digest), layout.digest
        self.record.restore(saved.provenance, (self._classes, *of_earlier_releases), clock())
        self.contributors = Contributors(self.record, last)
        before = saved.provenance
        score = before.score and replace(before.score, is_exact=False)
        self.scores = {LATEST: before.own_score, before.present: score}
        state.new_data_age = min(before.new_data_age, state.age)
        self.has_untrained_data = before.node_state.data_mark not in ("", self._data_mark())
        self._unmixed_since: int | None = None
        self._is_written = False
        self._is_together = model is not None and saved.provenance.is_shared
        self._late_updates = 0
        self._mixes_at_copy = state.mixes
        self._whole_at = math.inf
        self._lineage, self._observed_age = state.lineage, state.age
        self._lineage_of_model = state.lineage
        self._age_with_all = -1
        self._updated_at = clock()
        self._scan_due = -math.inf
        self.teachers = Teachers(
            node,
            record=self.record,
            store=store,
            results=results,
            writer=writer,
            copy_mean=self._copy_to_teach,
        )
        self.teachers.restore(before.node_state.teacher, before.node_state.kept_classes)

    def _data_mark(self) -> str:
        learner = self._learner
        if learner.budget is not None or learner.is_loop:
            return ""
        return f"{learner.samples} {learner.data_digest[:_DIGEST_DIGITS]}"

    def described(self) -> Provenance | None:
        """Describe the shared model, if there is one."""
        return self.model.provenance if self.model else None

    def add_to_history(self) -> None:
        """Have the shared model written as one of the history."""
        if self.model is not None:
            self._writer.pending.setdefault(HISTORY, self.model)

    async def tick(self) -> None:
        """Wait for a moment, and then take a copy that no update of this node will prompt."""
        scan_due = self._scan_due
        await asyncio.sleep(TICK_S)
        if self._scan_due == scan_due:
            await self.copy_if_shared()

    async def before_update(self) -> bool:
        """Call before the node adds an update of its own; return whether members were observed."""
        self._updated_at = now = self._clock()
        if self.has_untrained_data or self._unmixed_since is not None:
            self._date_new_data()
        await self._give_up_if_outdated()
        if is_due := self._learner.is_loop or now >= self._scan_due:
            self._scan_due = now + min(_SCAN_GAP_S * len(self.record.known), TICK_S)
            await self.copy_if_shared()
        return is_due

    def _date_new_data(self) -> None:
        """Date new data at their first update, and again once they have reached a peer.

        Until then, the model of a node that was away is much younger than the swarm's.
        """
        state = self._state
        exchanges = state.mixes + state.lineage
        if self.has_untrained_data or self._unmixed_since != exchanges:
            state.new_data_age = max(state.new_data_age, state.age)
            self._unmixed_since = exchanges if self.has_untrained_data else None
            self.has_untrained_data = False

    async def _give_up_if_outdated(self) -> None:
        """Make the latest model the result if a loop trains on a day after the others left.

        Time alone changes no result. It takes two updates, since the first may hold only steps
        that the loop took before it paused. A task or a table trains whenever its node is on, which
        is no sign that its user wants to do without what only the absent sites knew.
        """
        if not self._learner.is_loop:
            return
        shared = self.model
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

    def present(self) -> Vector:
        """Return the swarm's mean, or the own weights of a node that is alone; both may change."""
        return self._state.swarm_model() if self._has_mean() else self._state.x

    def latest(self) -> Provenance:
        """Describe the `present` weights."""
        has_mean = self._has_mean()
        names = self.model.provenance.contributors if self.model else self.contributors.last
        steps_apart = self._steps_apart()
        if self.model and generation_of(self.model.age) < generation_of(self._state.age):
            names, steps_apart = {}, 0  # they have trained the model that a restore has replaced
        return Provenance(
            self._store.now(),
            self._state.age,
            names,
            steps_apart,
            self.scores.get(MEAN if has_mean else LATEST),
            clock_at=self._results.today(),
            run=self.record.run,
            trained_by=self._trainers_after_denial(),
            has_mean=has_mean,
            new_data_age=self._state.new_data_age,
            own_score=self.scores[LATEST] if has_mean else None,
            is_of_gossip_loop=self._learner.is_loop and not self.has_common_end,
            node_state=NodeState(
                data_mark=self._data_mark(),
                retirements=tuple(self.record.retirements.values()),
                denials=tuple(self.record.denials.values()),
                excluded=self.record.excluded,
            ),
        )

    def _trainers_after_denial(self) -> dict[str, str]:
        """A denied member soon is no contributor, but its steps stay in the model."""
        if self.has_common_end or not (self.record.denials or self.record.excluded):
            return {}
        run = self._node.current_run
        return run.trained_by() if run else {}

    def _has_mean(self) -> bool:
        is_shared = self.model is not None and not self._steps_apart()
        is_in_company = is_shared or self.record.has_company
        return is_in_company and self._state.mean.is_current(self._state.age)

    def _steps_apart(self) -> int:
        if self.model is None:
            return 0
        gap = abs(self._state.age - self.model.age)
        state = self._state
        is_mixing = state.mean.is_current(state.age) or state.robust is not None
        # members that stop after they have mixed the last update have missed nothing
        has_missed_nobody = state.age == state.mean.age == self._age_with_all
        is_usual = has_missed_nobody or (is_mixing and self.contributors.are_training)
        return 0 if self._is_together and (gap == 0 or is_usual) else max(gap, 1)

    def idle(self) -> set[str]:
        """Return the members whose learning rate is too low for their steps to count."""
        schedule = self._state.rule.schedule
        return {*schedule.idle_peers, *([self._node.id] if schedule.is_idle else [])}

    def observe(self) -> None:
        """Note who is here and who has trained, and give up waiting for those who stay away."""
        now = self._clock()
        age = self._state.age
        own = Peer(self._node.id, self._node.config.name, self._state.own_steps, is_member=True)
        record, contributors, idle = self.record, self.contributors, self.idle()
        # the last update, its exchange and a peer's goodbye can all fall between two observations
        were_training = contributors.are_training
        members, paces = [own, *self._peers.peers()], self._node.speeds.paces()
        advances = record.observe(members, now, self._results.today(), idle, paces)
        contributors.observe(advances, now, idle)
        if were_training or contributors.are_training:
            self._age_with_all = age
        shared = self.model
        if shared is not None and record.has_grown and self._is_unwritten():
            self.add_to_history()  # the newcomer may spoil the model
        if shared is not None and self.contributors.last:
            is_replaced = self._lineage != self._state.lineage
            was_newcomer = is_replaced and is_behind(self._observed_age, age, _CATCH_UP_SHARE)
            is_outgrown = not contributors.are_training and is_negligible(
                shared.provenance, self.latest(), contributors.missing
            )
            if was_newcomer or is_outgrown or self._is_overdue(shared):
                contributors.regroup()
        if shared is not None and self._are_excluded(shared.provenance.contributors):
            self.model = None  # a node that is left alone would never replace it
            contributors.regroup()
        self._lineage, self._observed_age = self._state.lineage, age

    def _are_excluded(self, members: Collection[str]) -> bool:
        others = (node for node in members if node != self._node.id)
        return len(members) > 1 and all(map(self.record.is_excluded, others))

    async def copy_if_shared(self) -> None:
        """Copy the mean if the swarm has trained together since the last copy.

        A member's count of steps arrives with the first part of its model. So where models travel
        in parts, the copy is taken again once the rest has followed.
        """
        self.observe()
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
        before, lineage = self.model, state.lineage
        provenance = replace(
            self.latest().of_model(MEAN), contributors=self.contributors.last, steps_apart=0
        )
        if self._store.is_enabled:
            weights = await frozen_copy(state.swarm_model(), self._node.scratch)
            self.model = self._results.model(weights, provenance)
        else:
            self.model = _without_weights(provenance)
        self._is_together, self._lineage_of_model = True, lineage
        if before is None or self._is_written:  # no model of these contributors is on the disk
            self._on_new_company()
        self._is_written = False

    def on_evaluation(self, model: Checkpoint, found: Evaluation) -> None:
        """Take an evaluation of what was `model`."""
        if model is self.model and (score := self._results.score_of(found)):
            self.model = replace(model, provenance=replace(model.provenance, score=score))
            self._is_written = False

    def _is_unwritten(self) -> bool:
        return self._store.is_enabled and not self._is_written

    async def write(self) -> None:
        """Write the shared model, unless it is on the disk already."""
        shared = self.model
        if shared is None or not self._is_unwritten():
            return
        if await self._writer.write(shared, SHARED) and shared is self.model:
            self._is_written = True

    async def _copy_to_teach(self) -> Checkpoint:
        """Return the swarm's mean as it is now; the shared model saves a copy if it is that."""
        latest, shared = self.latest(), self.model
        is_current = latest.is_shared and self._lineage_of_model == self._state.lineage
        if shared is not None and is_current and not self.record.away:
            return replace(shared, provenance=replace(shared.provenance, at=latest.at))
        weights = await frozen_copy(self.present(), self._node.scratch)
        return self._results.model(weights, latest.of_model(MEAN))

    async def with_absences(self, checkpoint: Provenance) -> Provenance:
        """Add the record and the teacher to a checkpoint's description."""
        teacher = await self.teachers.save()
        return checkpoint.with_node_state(
            members=self.record.saved(self._classes, self._clock()),
            teacher=teacher,
            kept_classes=self.teachers.kept_classes,
        )


def _digest(text: str) -> str:
    return blake2b(text.encode(), digest_size=8).hexdigest()


def _without_weights(provenance: Provenance) -> Checkpoint:
    """Where no models are kept, this stands for the shared one behind a model of this origin."""
    together = replace(provenance, age=provenance.age - provenance.steps_apart, steps_apart=0)
    return Checkpoint(np.empty(0, np.float32), None, None, together.age, 0, 0, provenance=together)
