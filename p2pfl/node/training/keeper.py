"""Keeps models besides the latest: sealed ones, the last shared, the best, and a history.

The shared model is copied in memory whenever the swarm has trained together, right after an
exchange and before this node adds its next update. It reaches the disk when the swarm parts; until
then the checkpoints are shared models themselves. Nothing here changes the model or what is sent.

Loops with long cycles update at nearly the same time. Between the first and the last of those
updates the model leans to some members' data, so a loop that follows its peers takes the copy only
once its own update has been mixed too.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.exchange import GossipState
from p2pfl.core.generations import is_behind
from p2pfl.core.limits import smoothed
from p2pfl.core.membership.peer_table import Peer, PeerTable
from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.core.results.contributors import Contributors
from p2pfl.core.results.provenance import (
    BEST,
    DAY_S,
    HISTORY,
    LATEST,
    SEALED,
    SHARED,
    Provenance,
    Score,
    Sealed,
    default_choice,
    is_negligible,
)
from p2pfl.core.results.score_watch import ScoreWatch
from p2pfl.core.results.seal import Seal, model_digest
from p2pfl.errors import ConfigError
from p2pfl.node.recorder import Recorder
from p2pfl.node.training.model_writer import ModelWriter
from p2pfl.node.work import drive
from p2pfl.ports import Checkpoint, Clock, Evaluation, Executor, Learner, ModelStore

log = logging.getLogger(__name__)

_TICK_S = 0.5
_SCAN_GAP_S = 0.001
"""For each member, between two scans of all members before updates; up to a tick. A scan takes
about a four-hundredth of that."""
_USUAL_GAPS = 3
"""The swarm has parted when it is so many times overdue to have trained together."""
_LONG_CYCLE_S = 3 * _TICK_S
"""Leaves room for a tick without exchanges."""
_CATCH_UP_SHARE = 0.1
_HISTORY_PER_UPTIME = 4
_HISTORY_PAUSE_MAX_S = 3600.0


class Keeper:
    """Decides which models of a node are kept, and watches its score.

    Args:
        me: this node's id.
        saved: the checkpoint that the node starts from.

    Attributes:
        watch: warns of a fall of the score.
        run_number: goes into the provenance of its models.
        sealed: the model of the highest seal that this node has stored; maybe of another layout.
    """

    def __init__(
        self,
        *,
        me: str,
        config: NodeConfig,
        store: ModelStore,
        state: GossipState,
        learner: Learner,
        peers: PeerTable,
        recorder: Recorder,
        clock: Clock,
        executor: Executor,
        saved: Checkpoint,
    ) -> None:
        self.watch = ScoreWatch()
        self._config = config
        self._store = store
        self._state = state
        self._learner = learner
        self._me = me
        self._peers = peers
        self._recorder = recorder
        self._clock = clock
        self._executor = executor
        self._shared, self._best = store.earlier(saved)
        self.run_number = saved.provenance.run
        self.sealed: Checkpoint | None = None
        with suppress(ConfigError):
            self.sealed = store.load(SEALED) if store.is_enabled else None
        if not store.is_enabled and saved.provenance.contributors:
            self._shared = _without_weights(saved.provenance)
        self._contributors = Contributors(
            me, self._shared.provenance.contributors if self._shared else {}
        )
        self._is_shared_written = False
        self._is_shared_lent = False
        self._is_together = self._shared is not None and saved.provenance.is_shared
        self._is_copy_put_off = False
        self._has_ended = False
        self._usual_gap = 0.0
        self._age_in_company = -1
        self._score = saved.provenance.score
        self._writer = ModelWriter(
            config=config,
            store=store,
            model_bytes=state.x.nbytes,
            recorder=recorder,
            clock=clock,
            executor=executor,
        )
        self._changes_at_update = self._changes_at_copy = self._changes()
        self._observed_age = self._history_age = state.age
        self._started_at = self._updated_at = clock()
        self._scan_due = -math.inf
        self._history_due = clock() + config.checkpoint_every_s

    def today(self) -> float:
        """Return Unix seconds."""
        return self._store.now()

    async def keep_sealed(self, weights: Vector, seal: Seal, found: Evaluation | None) -> bool:
        """Write a seal's model, with this node's evaluation of it; False if that failed."""
        candidate = seal.candidate
        score = None if found is None else self._score_of(found)
        provenance = Provenance(
            self.today(), candidate.age, candidate.roster, 0, score, Sealed.of(seal), candidate.run
        )
        model = self._model(weights, provenance)
        is_written = await self._writer.write(model, SEALED)
        if is_written:
            self.sealed = model
        return is_written

    async def keep(self, weights: Vector, provenance: Provenance, reason: str) -> None:
        """Write a model that was not made by gossip; a failure is recorded."""
        await self._writer.write(self._model(weights, provenance), reason)

    # --- the shared model -------------------------------------------------------------------------

    async def before_update(self, *, is_second_half: bool = False) -> None:
        """Call before the node adds an update of its own; a cycle has one copy at most."""
        self._is_copy_put_off = self._follows_peer() and not self._is_copy_put_off
        self._has_ended = False
        self._updated_at = now = self._clock()
        is_due = self._learner.is_loop or (now >= self._scan_due and not is_second_half)
        if is_due and not self._is_copy_put_off:
            self._scan_due = now + min(_SCAN_GAP_S * self._contributors.known, _TICK_S)
            await self._copy_if_shared()
        self._changes_at_update = self._changes()

    def after_last_update(self) -> None:
        """Call when a loop with a large model has ended; a further update undoes this."""
        self._has_ended = True
        self._observe()  # peers that have waited for this update may leave before the next tick

    def _ends_apart(self) -> bool:
        """Whether the model has over half a long cycle more of one side than of the other."""
        apart_s = abs(self._contributors.peer_updated_at - self._updated_at)
        return self._has_ended and 2 * apart_s > max(self._state.cycle_s, _LONG_CYCLE_S)

    def _follows_peer(self) -> bool:
        """Whether a peer's latest update is nearer to this loop's next one than to its last."""
        now = self._clock()
        if not self._learner.is_loop or now - self._updated_at < _LONG_CYCLE_S:
            return False
        self._observe()
        return self._contributors.peer_updated_at > (self._updated_at + now) / 2

    def latest(self) -> Provenance:
        """Describe the model as it is now."""
        return replace(self._latest(), run=self.run_number)

    def has_outgrown_seal(self) -> bool:
        """Whether the sealed model is from before most of the learning."""
        return self.sealed is not None and is_negligible(self.sealed.provenance, self.latest())

    def _latest(self) -> Provenance:
        age = self._state.age
        score = self._score
        if score is not None:
            score = replace(score, is_exact=False)
        if self._shared is None:
            return Provenance(self._store.now(), age, self._contributors.last, 0, score)
        shared = self._shared.provenance
        gap = abs(age - shared.age)
        # members that leave after they have mixed the last update have missed nothing
        was_mixed = age == self._age_in_company and self._changes() > self._changes_at_update
        is_in_company = self._contributors.are_present or was_mixed
        is_usual = is_in_company and gap <= _USUAL_GAPS * self._usual_gap and not self._ends_apart()
        apart = 0 if self._is_together and (gap == 0 or is_usual) else max(gap, 1)
        return Provenance(self._store.now(), age, shared.contributors, apart, score)

    def default(self) -> str:
        """Name the swarm's result."""
        if not self._store.is_enabled:
            return LATEST
        shared = self._shared.provenance if self._shared else None
        sealed = self._fitting_sealed()
        of_sealed = sealed.provenance if sealed else None
        return default_choice(self.latest(), shared, self._best, of_sealed)

    def _fitting_sealed(self) -> Checkpoint | None:
        """The sealed model, if this node could hand it out as its own; a loop takes none."""
        sealed = self.sealed
        if sealed is None or sealed.provenance.sealed is None or self._learner.is_loop:
            return None
        digest = model_digest(self._learner.layout.digest, sealed.weights)
        return sealed if digest.hex().startswith(sealed.provenance.sealed.model_id) else None

    def has(self, choice: str | None) -> bool:
        """Whether there is a model of this name yet."""
        shared = self._shared if self._store.is_enabled else None
        return {SHARED: shared, BEST: self._best}.get(choice or "", True) is not None

    async def result(self, choice: str | None) -> Checkpoint | None:
        """Return the model of this name or id, by default the swarm's result; None is the latest.

        Raises:
            ConfigError: there is no such model.
        """
        await self._copy_if_shared()
        shared = self._shared
        choice = choice or self.default()
        if choice == LATEST or (choice == SHARED and self.latest().is_shared):
            return None
        if choice == SHARED and self.has(SHARED):
            self._is_shared_lent = True
            return shared
        await self.flush()
        return await self._executor(self._store.load, choice)

    def final_weights(self) -> Vector:
        """Return the weights of the swarm's result, once the node has stopped; may read a file."""
        choice = self.default()
        if model := {SEALED: self.sealed, SHARED: self._shared}.get(choice):
            return model.weights
        return self._store.load(choice).weights if choice == BEST else self._state.x

    def _changes(self) -> int:
        """Grows whenever something of another node enters the model."""
        return self._state.mixes + self._state.lineage

    def _is_exchanging(self) -> bool:
        state = self._state
        return bool(state.open_exchanges.in_flight or state.reply_cache.arriving_bytes)

    def _observe(self) -> None:
        now = self._clock()
        age = self._state.age
        own = Peer(self._me, self._config.name, self._state.own_steps, is_member=True)
        has_joined = self._contributors.observe([own, *self._peers.peers()], now)
        if self._contributors.are_present:
            self._age_in_company = age
        shared = self._shared
        if shared is not None and has_joined and self._is_shared_unwritten():
            self._is_shared_lent = True
            self._writer.pending.setdefault(HISTORY, shared)  # the newcomer may spoil the model
        if shared is not None and self._contributors.last:
            is_replaced = is_behind(self._observed_age, age, _CATCH_UP_SHARE)
            is_overdue = self.today() - shared.provenance.at > DAY_S
            if is_replaced or is_overdue or is_negligible(shared.provenance, self.latest()):
                self._contributors.regroup()
        self._observed_age = age

    async def _copy_if_shared(self) -> None:
        self._observe()
        if self._clock() - self._updated_at > _USUAL_GAPS * self._state.cycle_s + _TICK_S:
            self._contributors.on_idle()
        is_mixed = self._changes() > max(self._changes_at_update, self._changes_at_copy)
        if not (is_mixed and self._contributors.have_trained):
            return
        self._contributors.advance()
        self._changes_at_copy = self._changes()
        state = self._state
        before = self._shared
        if before is not None and self._is_together and self._usual_gap:
            gap = min(state.age - before.age, 2 * _USUAL_GAPS * self._usual_gap)
            self._usual_gap = smoothed(self._usual_gap, gap)
        self._usual_gap = max(self._usual_gap, state.cycle_steps)
        provenance = replace(self.latest(), contributors=self._contributors.last, steps_apart=0)
        if self._store.is_enabled:
            reusable = None if self._is_shared_lent else before
            weights = np.empty_like(state.x) if reusable is None else reusable.weights
            await drive(_copy(state.x, weights))
            self._shared = self._model(weights, provenance)
        else:
            self._shared = _without_weights(provenance)
        self._is_shared_lent = False
        self._is_together = True
        if before is None or self._is_shared_written:  # the disk does not know of this company
            self._history_due = self._clock()
        self._is_shared_written = False

    def _model(self, weights: Vector, provenance: Provenance) -> Checkpoint:
        own = self._learner.state_without_moments()
        steps = self._state.own_steps
        return Checkpoint(
            weights, None, None, provenance.age, steps, 0, learner=own, provenance=provenance
        )

    # --- scores -----------------------------------------------------------------------------------

    def on_evaluation(self, found: Evaluation, age: int, weights: Callable[[], Vector]) -> None:
        """Take an evaluation of the latest model; `weights` returns a copy of what was measured."""
        score = self._score_of(found)
        if score is None:
            return
        self._score = score
        self._observe()
        self._warn(score, found.chance, age)
        if self.is_best(found):
            self._best = replace(self.latest(), age=age, score=score)
            self._writer.pending[BEST] = self._model(weights(), self._best)

    def is_best(self, found: Evaluation) -> bool:
        """Whether a model with this evaluation is to be kept as the best; any thread may ask."""
        score = self._score_of(found)
        best = self._best.score if self._best else None
        if score is None or not self._store.is_enabled:
            return False
        return best is None or not score.is_comparable(best) or score.beats(best)

    def unscored(self) -> Checkpoint | None:
        """Return the shared model if the swarm has parted and it has not been evaluated yet."""
        shared = self._shared
        if shared is None or self._learner.has_private or self.latest().is_shared:
            return None
        is_scored = shared.provenance.score is not None and shared.provenance.score.is_exact
        if is_scored or not self._store.is_enabled:
            return None
        self._is_shared_lent = True
        return shared

    def on_shared_evaluation(self, model: Checkpoint, found: Evaluation) -> None:
        """Take an evaluation of what `unscored` or `result` returned."""
        if model is self._shared and (score := self._score_of(found)):
            self._shared = replace(model, provenance=replace(model.provenance, score=score))
            self._is_shared_written = False

    def _score_of(self, found: Evaluation) -> Score | None:
        accuracy = _finite(found.accuracy)
        loss = _finite(found.loss)
        if accuracy is None and loss is None:
            return None
        return Score(
            accuracy,
            loss,
            int(found.samples),
            has_all_classes=found.has_all_classes,
            is_private=self._config.hides_test_results,
        )

    def _warn(self, score: Score, chance: float | None, age: int) -> None:
        known = set(self.watch.warnings)
        self.watch.record(score, chance, age, self._contributors.changes, self._clock())
        for kind, text in self.watch.warnings.items():
            if kind not in known:
                log.warning("%s", text)
                if not score.is_private:
                    self._recorder.notice(kind, text)

    def public_warnings(self) -> dict[str, str]:
        """Return the warnings about the score by kind; none if the test data are private."""
        return {} if self._config.hides_test_results else dict(self.watch.warnings)

    # --- writing ----------------------------------------------------------------------------------

    async def run(self) -> None:
        """Write what is to be kept, as far as the disk's wear allows, until cancelled."""
        while True:
            changes = self._changes()
            await asyncio.sleep(_TICK_S)
            is_lull = changes == self._changes() and not self._is_exchanging()
            if self._is_copy_put_off and is_lull and changes > self._changes_at_update:
                self._is_copy_put_off = False
                await self._copy_if_shared()
            elif self._state.own_steps:
                self._observe()
            else:  # a member without data has no updates
                await self._copy_if_shared()
            if self._store.is_enabled:
                await self._write_due()

    async def before_checkpoint(self) -> Provenance:
        """Write the shared model if a checkpoint no longer is one; describe that checkpoint."""
        await self._copy_if_shared()
        latest = self.latest()
        if not latest.is_shared:
            await self._write_shared()
        return latest

    async def flush(self) -> None:
        """Write all that waits in memory."""
        await self._writer.write_pending(at_once=True)

    async def _write_due(self) -> None:
        now = self._clock()
        if self._writer.may_write(SHARED) and not self.latest().is_shared:
            await self._write_shared()
        is_due = now >= self._history_due and self._state.age != self._history_age
        if is_due and self._writer.may_write(HISTORY):
            await self._take_history(now)
        await self._writer.write_pending()

    async def _take_history(self, now: float) -> None:
        pause_s = max(
            (now - self._started_at) / _HISTORY_PER_UPTIME, self._config.checkpoint_every_s
        )
        self._history_due = now + min(pause_s, _HISTORY_PAUSE_MAX_S)
        self._history_age = self._state.age
        latest = self.latest()
        if self._shared is not None and latest.is_shared:
            self._is_shared_lent = True
            self._writer.pending.setdefault(HISTORY, self._shared)
        else:
            x = self._state.x  # a large model is written as it changes, like a checkpoint
            await self._writer.write(
                self._model(x if x.size > PART_VALUES else x.copy(), latest), HISTORY
            )

    def _is_shared_unwritten(self) -> bool:
        return self._store.is_enabled and not self._is_shared_written

    async def _write_shared(self) -> None:
        shared = self._shared
        if shared is not None and self._is_shared_unwritten():
            self._is_shared_lent = True
            if await self._writer.write(shared, SHARED) and shared is self._shared:
                self._is_shared_written = True


def _without_weights(provenance: Provenance) -> Checkpoint:
    """Where no models are kept, this stands for the shared one behind a model of this origin."""
    together = replace(provenance, age=provenance.age - provenance.steps_apart, steps_apart=0)
    return Checkpoint(np.empty(0, np.float32), None, None, together.age, 0, 0, provenance=together)


def _finite(figure: float | None) -> float | None:
    """A plain float; a user's learner may give one of numpy."""
    return float(figure) if figure is not None and math.isfinite(figure) else None


def _copy(source: Vector, target: Vector) -> Iterator[None]:
    for at in chunks(source.size):
        target[at] = source[at]
        yield
