"""Guesses when the swarm last trained together, and keeps a copy of the model of that moment.

A model that trains on after other members have stopped forgets what only they knew. Where nothing
is sealed, as among loops that gossip, this copy is therefore the result.

The model is copied in memory right after an exchange, before this node adds its next update. The
copy reaches the disk when the swarm parts; until then the checkpoints are shared models themselves.
Nothing here changes the model or what is sent.

Loops with long cycles update at nearly the same time. Between the first and the last of those
updates the model leans to some members' data, so a loop that follows its peers takes the copy only
once its own update has been mixed too.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator
from dataclasses import replace

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.exchange import GossipState
from p2pfl.core.generations import is_behind
from p2pfl.core.limits import smoothed
from p2pfl.core.membership.peer_table import Peer, PeerTable
from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.results.provenance import (
    DAY_S,
    HISTORY,
    SHARED,
    Provenance,
    is_negligible,
)
from p2pfl.node.work import drive
from p2pfl.ports import Checkpoint, Clock, Evaluation, Learner, ModelStore
from p2pfl.results.model_writer import ModelWriter
from p2pfl.results.result_store import ResultStore
from p2pfl.results.rules.contributors import Contributors

TICK_S = 0.5
_SCAN_GAP_S = 0.01
"""For each member, between two scans of all members before updates; up to a tick. A scan takes
about a thousandth of that."""
_USUAL_GAPS = 3
"""The swarm has parted when it is so many times overdue to have trained together."""
_LONG_CYCLE_S = 3 * TICK_S
"""Leaves room for a tick without exchanges."""
_CATCH_UP_SHARE = 0.1


class SharedModel:
    """The last model that the whole swarm trained.

    The copy's buffer is used again for the next copy, unless the model was handed out through
    `lend`.

    Args:
        me: this node's id.
        saved: the checkpoint that the node starts from.
        model: the shared model from before a restart.
        on_new_company: called after a copy if the disk does not know yet of those who trained it.

    Attributes:
        model: None until the swarm has trained together. It has no weights if no models are kept.
        outdated: describes the shared model that this process has given up, if any.
        contributors: follows which members train.
        score: the newest score of the node's present model.
        run_number: goes into the provenance of the node's models.
    """

    def __init__(
        self,
        *,
        me: str,
        config: NodeConfig,
        store: ModelStore,
        results: ResultStore,
        writer: ModelWriter,
        state: GossipState,
        learner: Learner,
        peers: PeerTable,
        clock: Clock,
        saved: Checkpoint,
        model: Checkpoint | None,
        on_new_company: Callable[[], None],
    ) -> None:
        self._me = me
        self._config = config
        self._store = store
        self._results = results
        self._writer = writer
        self._state = state
        self._learner = learner
        self._peers = peers
        self._clock = clock
        self._on_new_company = on_new_company
        if not store.is_enabled and saved.provenance.contributors:
            model = _without_weights(saved.provenance)
        self.model = model
        self.outdated: Provenance | None = None
        self.contributors = Contributors(me, model.provenance.contributors if model else {})
        self.score = saved.provenance.score
        self.run_number = saved.provenance.run
        self._is_written = False
        self._is_lent = False
        self._is_together = model is not None and saved.provenance.is_shared
        self._is_copy_put_off = False
        self._has_ended = False
        self._late_updates = 0
        self._usual_gap = 0.0
        self._age_with_all_present = -1
        self._changes_at_update = self._changes_at_copy = self._changes()
        self._observed_age = state.age
        self._updated_at = clock()
        self._scan_due = -math.inf
        self._was_mixed_at_scan = False

    def on_run(self, number: int) -> None:
        """Take the number of the run that the node is in."""
        self.run_number = number

    def lend(self) -> Checkpoint | None:
        """Hand out the shared model; its weights will not be overwritten."""
        self._is_lent = True
        return self.model

    def add_to_history(self) -> None:
        """Have the shared model written as one of the history."""
        if (model := self.lend()) is not None:
            self._writer.pending.setdefault(HISTORY, model)

    async def tick(self) -> None:
        """Wait for a moment, and then take a copy that no update of this node will prompt."""
        changes, scan_due = self._changes(), self._scan_due
        await asyncio.sleep(TICK_S)
        is_lull = changes == self._changes() and not self._is_exchanging()
        if self._is_copy_put_off and is_lull and changes > self._changes_at_update:
            self._is_copy_put_off = False
            await self.copy_if_shared()
        elif not self._state.own_steps:  # a member without data has no updates
            await self.copy_if_shared()
        elif self._learner.is_loop or self._scan_due == scan_due:  # else an update has observed
            self.observe()

    async def before_update(self, *, is_second_half: bool = False) -> None:
        """Call before the node adds an update of its own; a cycle has one copy at most."""
        self._is_copy_put_off = self._follows_peer() and not self._is_copy_put_off
        self._has_ended = False
        self._updated_at = now = self._clock()
        await self._give_up_if_outdated()
        # Only a cycle with an exchange gives a copy, so a scan without one is made up for.
        is_mixed = self._changes() > self._changes_at_update
        is_scan_due = now >= self._scan_due or (is_mixed and not self._was_mixed_at_scan)
        is_due = self._learner.is_loop or (is_scan_due and not is_second_half)
        if is_due and not self._is_copy_put_off:
            self._was_mixed_at_scan = is_mixed
            self._scan_due = now + min(_SCAN_GAP_S * self.contributors.known, TICK_S)
            await self.copy_if_shared()
        self._changes_at_update = self._changes()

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

    def after_last_update(self) -> None:
        """Call when a loop with a large model has ended; a further update undoes this."""
        self._has_ended = True
        self.observe()  # peers that have waited for this update may leave before the next tick

    def _ends_apart(self) -> bool:
        """Whether this loop has ended, and its last update lies far in time from the peers' last.

        The latest model then has one side's update without the other's, and is not a shared one.
        """
        apart_s = abs(self.contributors.peer_updated_at - self._updated_at)
        return self._has_ended and 2 * apart_s > max(self._state.cycle_s, _LONG_CYCLE_S)

    def _follows_peer(self) -> bool:
        """Whether the update that this loop is about to add comes shortly after one of a peer.

        The two then belong together, and a copy between them would lean to the peer's data.
        """
        now = self._clock()
        if not self._learner.is_loop or now - self._updated_at < _LONG_CYCLE_S:
            return False
        self.observe()
        return self.contributors.peer_updated_at > (self._updated_at + now) / 2

    def latest(self) -> Provenance:
        """Describe the model as it is now."""
        return replace(self._latest(), run=self.run_number)

    def _latest(self) -> Provenance:
        age = self._state.age
        score = self.score
        if score is not None:
            score = replace(score, is_exact=False)
        if self.model is None:
            return Provenance(self._store.now(), age, self.contributors.last, 0, score)
        shared = self.model.provenance
        gap = abs(age - shared.age)
        # members that leave after they have mixed the last update have missed nothing
        was_mixed = age == self._age_with_all_present and self._changes() > self._changes_at_update
        has_missed_nobody = self.contributors.are_present or was_mixed
        is_usual = (
            has_missed_nobody and gap <= _USUAL_GAPS * self._usual_gap and not self._ends_apart()
        )
        apart = 0 if self._is_together and (gap == 0 or is_usual) else max(gap, 1)
        return Provenance(self._store.now(), age, shared.contributors, apart, score)

    def _changes(self) -> int:
        """Grows whenever something of another node enters the model."""
        return self._state.mixes + self._state.lineage

    def _is_exchanging(self) -> bool:
        state = self._state
        return bool(state.open_exchanges.in_flight or state.reply_cache.arriving_bytes)

    def observe(self) -> None:
        """Note who is here and who has trained, and give up waiting for those who stay away."""
        now = self._clock()
        age = self._state.age
        own = Peer(self._me, self._config.name, self._state.own_steps, is_member=True)
        has_joined = self.contributors.observe([own, *self._peers.peers()], now)
        if self.contributors.are_present:
            self._age_with_all_present = age
        shared = self.model
        if shared is not None and has_joined and self._is_unwritten():
            self.add_to_history()  # the newcomer may spoil the model
        if shared is not None and self.contributors.last:
            is_replaced = is_behind(self._observed_age, age, _CATCH_UP_SHARE)
            is_overdue = self._is_overdue(shared)
            if is_replaced or is_overdue or is_negligible(shared.provenance, self.latest()):
                self.contributors.regroup()
        self._observed_age = age

    async def copy_if_shared(self) -> None:
        """Copy the model if the swarm has trained together since the last copy."""
        self.observe()
        if self._clock() - self._updated_at > _USUAL_GAPS * self._state.cycle_s + TICK_S:
            self.contributors.on_idle()
        is_mixed = self._changes() > max(self._changes_at_update, self._changes_at_copy)
        if not (is_mixed and self.contributors.have_trained):
            return
        self.contributors.advance()
        self._changes_at_copy = self._changes()
        state = self._state
        before = self.model
        if before is not None and self._is_together and self._usual_gap:
            gap = min(state.age - before.age, 2 * _USUAL_GAPS * self._usual_gap)
            self._usual_gap = smoothed(self._usual_gap, gap)
        self._usual_gap = max(self._usual_gap, state.cycle_steps)
        provenance = replace(self.latest(), contributors=self.contributors.last, steps_apart=0)
        if self._store.is_enabled:
            reusable = None if self._is_lent else before
            weights = np.empty_like(state.x) if reusable is None else reusable.weights
            await drive(_copy(state.x, weights))
            self.model = self._results.model(weights, provenance)
        else:
            self.model = _without_weights(provenance)
        self._is_lent = False
        self._is_together = True
        if before is None or self._is_written:  # no model of these contributors is on the disk
            self._on_new_company()
        self._is_written = False

    def unscored(self) -> Checkpoint | None:
        """Return the shared model if the swarm has parted and it has not been evaluated yet."""
        shared = self.model
        if shared is None or self._learner.has_private or self.latest().is_shared:
            return None
        is_scored = shared.provenance.score is not None and shared.provenance.score.is_exact
        if is_scored or not self._store.is_enabled:
            return None
        return self.lend()

    def on_evaluation(self, model: Checkpoint, found: Evaluation) -> None:
        """Take an evaluation of what `unscored` or `lend` returned."""
        if model is self.model and (score := self._results.score_of(found)):
            self.model = replace(model, provenance=replace(model.provenance, score=score))
            self._is_written = False

    def _is_unwritten(self) -> bool:
        return self._store.is_enabled and not self._is_written

    async def write(self) -> None:
        """Write the shared model, unless it is on the disk already."""
        shared = self.model
        if shared is not None and self._is_unwritten():
            self._is_lent = True
            if await self._writer.write(shared, SHARED) and shared is self.model:
                self._is_written = True


def _without_weights(provenance: Provenance) -> Checkpoint:
    """Where no models are kept, this stands for the shared one behind a model of this origin."""
    together = replace(provenance, age=provenance.age - provenance.steps_apart, steps_apart=0)
    return Checkpoint(np.empty(0, np.float32), None, None, together.age, 0, 0, provenance=together)


def _copy(source: Vector, target: Vector) -> Iterator[None]:
    for at in chunks(source.size):
        target[at] = source[at]
        yield
