"""Keeps a node's models, and hands out the one that users get.

These are all the models that a node holds; only gossip has `shared` and `teacher`:

    latest     its own weights, which train and mix (`gossip/rules/exchange/replica.py`)
    mean       its estimate of the mean of all members' weights (the same file)
    shared     the mean from when all members last trained together (`absence/shared_model.py`)
    teacher    a mean from before a member left, and two copies for the next (`absence/teachers.py`)
    sealed     the last model that all sites have signed (`node/result_store.py`)
    proposed   those that the sites are about to sign (`results/seals/copies.py`)
    best       the best on test data, on the disk (`best_model.py`)
    offered    the swarm's best, which takes that name while it is served (`swarm_best.py`)
    history    earlier ones, and the result of each run, on the disk
    replaced   those that a restore or a peer's model has replaced, on the disk (`replacements.py`)
    good       the last sound weights, in case training diverges (`gossip/training/rollback.py`)

Cycles, exchanges and the update rule also have working vectors, which `node/memory.py` counts.

A running node *serves* the model of `choose(sealed=False)`: `node.model()` predicts with it, and
its scores are shown. That is `mean`, unless an earlier model is known to be better, as `choose` in
`core/results/provenance.py` says. Exports take `sealed` first while that is current, so they may be
older than what is served. The teacher is never served.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from itertools import dropwhile
from typing import TYPE_CHECKING, Protocol

from p2pfl.core.generations import generation_of
from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.core.results.listing import Listing, Unsealed, model_id
from p2pfl.core.results.node_state import NodeState
from p2pfl.core.results.provenance import (
    BEST,
    HISTORY,
    LATEST,
    MEAN,
    SEALED,
    SHARED,
    Provenance,
    is_negligible,
)
from p2pfl.core.wire import Value
from p2pfl.node.result import Result
from p2pfl.node.result_store import ModelWriter, ResultStore
from p2pfl.ports import Checkpoint, Evaluation, Executor, ModelStore
from p2pfl.results.best_model import BestModel
from p2pfl.results.swarm_best import SwarmBest
from p2pfl.runtime.work import frozen_copy

if TYPE_CHECKING:
    from p2pfl.node.components import Components

_HISTORY_PER_UPTIME = 4
_HISTORY_PAUSE_MAX_S = 3600.0
_DIGEST_DIGITS = 8


class Shared(Protocol):
    """What gossip tells the keeper of the model from when all last trained together.

    `absence/shared_model.py` explains each member.
    """

    model: Checkpoint | None
    outdated: Provenance | None
    keeps_absent: bool

    @property
    def provenance(self) -> Provenance | None:
        """That of `model`, whose weights may cost a download."""

    def leave_device(self) -> None:
        """Download the weights of `model`, if they lie on a device."""

    def company(self) -> tuple[Mapping[str, str], int]:
        """Return who last trained the node's weights together, and the steps taken since."""

    def is_current(self) -> bool:
        """Return whether the swarm has taken no steps apart since `model`."""

    def on_evaluation(self, model: Checkpoint, found: Evaluation) -> None:
        """Take an evaluation of what was `model`."""

    async def copy_if_shared(self) -> None:
        """Copy the mean if the swarm has trained together since the last copy."""

    async def write_due(self) -> None:
        """Write the model if the swarm has parted, and the disk's wear allows it."""

    async def flush(self) -> None:
        """Write the teacher."""


class Keeper:
    """Decides which models of a node are kept, and watches its score.

    Args:
        saved: the checkpoint that the node starts from.
        best: describes the best model on the disk.

    Attributes:
        best: has the best model, and warns of a fall of the score.
        swarm_best: None unless the node takes part in the choice of the swarm's best model.
        results: stores sealed models.
        store, writer: hold all models on the disk, and write them.
        shared: is set by gossip's mode, for as long as the node gossips.
        has_untrained_data: this node has got new data, and has taken no step on them yet.
    """

    def __init__(
        self,
        node: Components,
        store: ModelStore,
        executor: Executor,
        saved: Checkpoint,
        best: Provenance | None,
    ) -> None:
        self._node = node
        self.store = store
        self._state = node.state
        self._executor = executor
        self.writer = ModelWriter(node, store, executor)
        self.results = ResultStore(node, store, self.writer)
        self.shared: Shared | None = None
        before = saved.provenance
        score = before.score and replace(before.score, is_exact=False)
        self._scores = {LATEST: before.own_score, before.present: score}
        node.state.new_data_age = min(before.new_data_age, node.state.age)
        self.has_untrained_data = before.node_state.data_mark not in ("", self._data_mark())
        self.best = BestModel(
            node,
            store=store,
            executor=executor,
            results=self.results,
            writer=self.writer,
            latest=self.latest,
            provenance=best,
            saved=saved.provenance,
        )
        self.swarm_best: SwarmBest | None = None
        self._shared_evaluated: tuple[float, Evaluation] | None = None
        self._listed: tuple[Provenance, Listing] | None = None
        self._history_age = node.state.age
        self._started_at = node.clock()
        self._history_due = node.clock() + node.config.checkpoint_every_s

    def compare_with_peers(self, serial: Executor, saved: Provenance) -> None:
        """Take part in the choice of the swarm's best, if this node may trust and tell scores."""
        node, config, learner = self._node, self._node.config, self._node.learner
        is_guarded = config.is_private or config.fault_model == "byzantine"
        can_agree = config.seal and config.status.enabled and node.keeps_models
        # local layers fit only the shared ones that they were trained with
        is_apart = learner.is_loop or learner.has_private or config.stop.members
        if can_agree and not (is_guarded or is_apart):
            baseline = saved.node_state.baseline
            is_current = baseline is None or baseline.is_current
            self.best.is_current = is_current and not self.has_untrained_data
            self.best.resume_serving(saved)
            self.swarm_best = SwarmBest(node, self.best, self.results, serial)

    # --- the result -------------------------------------------------------------------------------

    @property
    def sealed(self) -> Checkpoint | None:
        """The model of the highest seal that this node has stored."""
        return self.results.sealed

    @property
    def shared_model(self) -> Checkpoint | None:
        """The mean from when all last trained together, if the node gossips and keeps models."""
        return self.shared.model if self.shared and self.store.is_enabled else None

    def latest(self) -> Provenance:
        """Describe the `present` weights."""
        node, shared, has_mean = self._node, self.shared, self._has_mean()
        record, run = node.member_record, node.current_run
        names, steps_apart = shared.company() if shared else ({}, 0)
        # a denied member soon is no contributor, but its steps stay in the model
        names_trainers = shared and (record.denials or record.excluded)
        return Provenance(
            self.store.now(),
            self._state.age,
            names,
            steps_apart,
            self._scores.get(MEAN if has_mean else LATEST),
            clock_at=node.today(),
            run=record.run,
            trained_by=run.trained_by() if run and names_trainers else {},
            has_mean=has_mean,
            new_data_age=self._state.new_data_age,
            own_score=self._scores[LATEST] if has_mean else None,
            is_of_gossip_loop=node.learner.is_loop and shared is not None,
            keeps_absent=shared is not None and shared.keeps_absent,
            beaten_by=self.best.served.provenance.at if self.best.served else None,
            node_state=NodeState(
                data_mark=self._data_mark(),
                retirements=tuple(record.retirements.values()),
                denials=tuple(record.denials.values()),
                excluded=record.excluded,
            ),
        )

    def latest_with_baseline(self) -> Provenance:
        """As `latest`, with what a restart needs to go on watching the score."""
        return self.latest().with_node_state(baseline=self.best.baseline())

    def present(self) -> Vector:
        """Return the swarm's mean, or the own weights of a node that is alone; both may change."""
        return self._state.swarm_model() if self._has_mean() else self._state.weights.read()

    def _has_mean(self) -> bool:
        is_shared = self.shared is not None and self.shared.is_current()
        is_in_company = is_shared or self._node.member_record.has_company
        return is_in_company and self._state.mean.is_current(self._state.age)

    def _data_mark(self) -> str:
        learner = self._node.learner
        if learner.budget is not None or learner.is_loop:
            return ""
        return f"{learner.samples} {learner.data_digest[:_DIGEST_DIGITS]}"

    def _described_shared(self) -> Provenance | None:
        return self.shared.provenance if self.shared and self.store.is_enabled else None

    def has_outgrown_seal(self) -> bool:
        """Whether the sealed model is from before most of the learning."""
        return self.sealed is not None and is_negligible(self.sealed.provenance, self.latest())

    def choose(self, *, sealed: bool = True) -> Result:
        """Return the node's result; see `Node.result`."""
        shared = self._described_shared()
        stored = self._stored_seals() if sealed else Listing([])
        choice = stored.choose(Unsealed(self.latest(), shared, self.best.provenance))
        return Result(*choice, partial(self._weights, choice.name))

    def to_seal(self, mean_has_all: bool) -> Result:
        """Return the model of the next seal, which is as a rule the one that is served.

        A site that is starved, or whose rate is near zero, still signs. So seals would follow the
        others as they forget its data. They take the shared model then, but robust sites sign only
        one near their own.

        Args:
            mean_has_all: all who have trained the node's own model are in its estimate of the mean.
        """
        record, served = self._node.member_record, self.choose(sealed=False)
        if served.name == BEST:
            return served
        if (self._node.roll_call.idle() or record.lagging) and self._state.robust is None:
            unkept = replace(self.latest(), keeps_absent=False)  # a seal claims to be of all
            choice = Listing([]).choose(Unsealed(unkept, self._described_shared()))
            if choice.name == SHARED and choice.provenance.run == record.run:
                return Result(*choice, partial(self._weights, SHARED))
        latest = self.latest() if mean_has_all else self.latest().of_model(LATEST)
        choice = Listing([]).choose(Unsealed(latest))
        return Result(*choice, partial(self._weights, choice.name))

    def _weights(self, name: str) -> Vector:
        if name in (MEAN, LATEST):
            return self.present() if name == MEAN else self._state.weights.read()
        return (self._in_memory(name) or self.store.load(name)).weights

    def _in_memory(self, name: str) -> Checkpoint | None:
        best = self.best.served or self.writer.pending.get(BEST)
        return self.shared_model if name == SHARED else {SEALED: self.sealed, BEST: best}.get(name)

    def _stored_seals(self) -> Listing:
        """Those up to `sealed`; none if it has another layout, whose weights the node cannot use.

        The disk is listed once for each seal, since every status asks for the result.
        """
        if self.sealed is None:
            return Listing([])
        seal = self.sealed.provenance
        if self._listed is None or self._listed[0] is not seal:
            models = self.store.listing().models
            self._listed = seal, Listing([*dropwhile(lambda m: m.id != model_id(seal), models)])
        return self._listed[1]

    def has(self, choice: str | None) -> bool:
        """Whether there is a model of this name yet."""
        kept = {SHARED: self._described_shared(), BEST: self.best.provenance}
        return kept.get(choice or "", True) is not None

    def model(self, name: str) -> Checkpoint | None:
        """Return the model of this name or id, uncopied; None stands for the node's own.

        Raises:
            ConfigError: there is no such model.
        """
        if not self._is_present(name):
            return self._in_memory(name) or self.store.load(name)
        latest = self.latest()
        is_mean = name != LATEST and latest.has_mean
        return self.results.model(self.present(), latest) if is_mean else None

    async def frozen_model(self, name: str) -> Checkpoint | None:
        """As `model`, for a node that runs: the weights stay as they are, and nothing blocks."""
        if self._is_present(name):
            mean = self.model(name)
            return mean and replace(
                mean, weights=await frozen_copy(mean.weights, self._node.scratch)
            )
        return self._in_memory(name) or await self._executor(self.store.load, name)

    def kept_at(self, name: str) -> float | None:
        """Return what changes when this name passes to another model; None if its model trains."""
        if self._is_present(name):
            return None
        sealed = self.sealed.provenance if self.sealed else None
        kept = {SHARED: self._described_shared(), BEST: self.best.provenance}.get(name, sealed)
        return kept.at if kept else math.inf

    def _is_present(self, name: str) -> bool:
        return name in (MEAN, LATEST) or (name == SHARED and self.latest().is_shared)

    def name_of(self, model: Checkpoint | None) -> str:
        """Return the name of what `model` has returned, or else its id."""
        if model is None or model.provenance.has_mean:
            return LATEST if model is None else MEAN
        kept = {SHARED: self._described_shared(), BEST: self.best.provenance}
        names = (name for name, one in kept.items() if one and one.at == model.provenance.at)
        return next(names, model_id(model.provenance))

    # --- scores -----------------------------------------------------------------------------------

    def on_evaluation(
        self, name: str, found: Evaluation, age: int, weights: Callable[[], Vector] | None = None
    ) -> None:
        """Take a score of the mean or of the latest model, as it was at this age.

        Args:
            weights: returns what was measured, to keep it if it is the best; None for a score that
                is only shown.
        """
        score = self.results.score_of(found)
        if score is None:
            return
        if generation_of(age) < generation_of(self._state.age):  # a restore has come meanwhile
            return
        self._scores[name] = replace(score, is_exact=False, age=age)
        if weights is None:
            return
        self._node.roll_call.observe()
        self.best.on_evaluation(score, found, age, weights, is_gossip=self.shared is not None)

    def forget_scores(self) -> None:
        """Note that a restored model replaces the one that was scored."""
        self._scores = dict.fromkeys(self._scores)
        self.best.forget_present()

    def on_new_data(self) -> None:
        """Note that this node has got training data which earlier models have not seen."""
        self.has_untrained_data = True
        if self.swarm_best is not None:
            self.swarm_best.on_new_data()

    def on_new_test_data(self) -> None:
        """Have the shared and the best model scored again."""
        self._shared_evaluated = None
        self.best.on_new_test_data()
        if self.swarm_best is not None:
            self.swarm_best.on_new_test_data()

    async def score_best(
        self, present: Evaluation, evaluate: Callable[..., Awaitable[Evaluation | None]]
    ) -> None:
        """Score the best model again if the rows of this evaluation may be new to it."""
        await self.best.score_again(present, evaluate)
        if self.swarm_best is not None:
            await self.swarm_best.score(present, evaluate)

    async def score_kept(
        self, evaluate: Callable[[Vector], Awaitable[Evaluation | None]]
    ) -> tuple[Evaluation, int, str] | None:
        """Return the evaluation, age and name of a kept model that is the result, but for seals."""
        is_apart = not (self._node.learner.has_private or self.latest().is_shared)
        # the choice may depend on its score
        gossip, shared = self.shared, self.shared_model if is_apart else None
        if gossip and shared and not self._evaluation_of(SHARED, shared.provenance):
            if (found := await evaluate(shared.weights)) is None:
                return None
            self._shared_evaluated = shared.provenance.at, found
            gossip.on_evaluation(shared, found)
        result = self.choose(sealed=False)
        found = self._evaluation_of(result.name, result.provenance)
        return None if found is None else (found, result.age, result.name)

    def _evaluation_of(self, name: str, model: Provenance) -> Evaluation | None:
        if name == BEST:
            return self.best.evaluation
        at, found = self._shared_evaluated or (None, None)
        return found if name == SHARED and at == model.at else None

    def stated_fields(self) -> dict[str, Value]:
        """Return the status fields by which members pool their scores."""
        return self.swarm_best.stated_fields() if self.swarm_best else {}

    def public_warnings(self) -> dict[str, str]:
        """Return the warnings about the score by kind; none if the test data are private."""
        return {} if self._node.config.hides_test_results else dict(self.best.warnings)

    # --- writing ----------------------------------------------------------------------------------

    @property
    def failure(self) -> str:
        """Why a model that waits in memory is not written; empty if no write of one has failed."""
        waiting = self.writer.pending
        failed = (error for reason, error in self.writer.errors.items() if reason in waiting)
        return next((error.strerror or str(error) for error in failed), "")

    async def flush(self) -> None:
        """Write all that waits in memory."""
        if self.shared is not None:
            await self.shared.flush()
        await self.writer.write_pending(at_once=True)

    async def write_due(self) -> None:
        """Write what is to be kept, as far as the disk's wear allows."""
        if not self.store.is_enabled:
            return
        now = self._node.clock()
        if self.shared is not None:
            await self.shared.write_due()
        is_due = now >= self._history_due and self._state.age != self._history_age
        if is_due and self.writer.may_write(HISTORY):
            await self._take_history(now)
        await self.writer.write_pending()

    def make_history_due(self) -> None:
        """Have the next model of the history taken at once."""
        self._history_due = self._node.clock()

    async def _take_history(self, now: float) -> None:
        pause_s = max(
            (now - self._started_at) / _HISTORY_PER_UPTIME, self._node.config.checkpoint_every_s
        )
        self._history_due = now + min(pause_s, _HISTORY_PAUSE_MAX_S)
        self._history_age = self._state.age
        latest = self.latest()
        if (shared := self.shared_model) is not None and latest.is_shared:
            self.writer.pending.setdefault(HISTORY, shared)
        else:
            x = self.present()  # a large model is written as it changes, like a checkpoint
            await self.writer.write(
                self.results.model(x if x.size > PART_VALUES else x.copy(), latest), HISTORY
            )
