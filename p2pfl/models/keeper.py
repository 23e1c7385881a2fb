"""Keeps a node's models, and hands out the one that users get.

These are all the models that a node holds in gossip:

    latest     its own weights, which train and mix (`core/exchange/replica.py`)
    mean       its estimate of the mean of all members' weights (the same file)
    shared     the mean from when all members last trained together (`absence/shared_model.py`)
    teacher    a mean from before a member left, and two copies for the next (`absence/teachers.py`)
    sealed     the last model that all sites have signed (`node/result_store.py`)
    proposed   those that the sites are about to sign (`results/copies.py`)
    best       the best on its test data, on the disk (`best_model.py`)
    history    earlier ones, and the result of each run, on the disk
    replaced   those that a restore or a peer's model has replaced, on the disk (`replacements.py`)
    good       the last sound weights, in case training diverges (`node/training/rollback.py`)

Cycles, exchanges and the update rule also have working vectors, which `node/memory.py` counts.

A running node *serves* the model of `choose(sealed=False)`: `node.model()` predicts with it, and
its scores are shown. That is `mean` while all train, and always if the node keeps no models. While
a tenth of the members or more are away (`absence/members.py`), and so for any one of up to ten, it
is `shared`, until one of these returns it to `mean`:

- all have trained together again;
- a member has trained on new data, unless the test data show that `mean` has forgotten more;
- `mean` scores plainly better; if `best` does and `mean` has not kept up, `best` is served;
- the node stops waiting: after a day, if the member is denied, revoked or retired, if it has hardly
  trained, or if some devices always sleep while others return (`absence/contributors.py`).

`choose` in `core/results/provenance.py` compares the scores. Exports take `sealed` first while that
is current, so they may be older than what is served. The teacher is never served. It keeps the
member's classes in `mean` for up to a week, and the status names the member if that does not cover
all of them (`absence/absences.py`).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import dropwhile
from typing import TYPE_CHECKING, Any

from p2pfl.absence.absences import Absences
from p2pfl.absence.shared_model import SharedModel
from p2pfl.core.generations import generation_of
from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.core.results.listing import Listing, Unsealed, model_id
from p2pfl.core.results.node_state import Denial, KnownMember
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
from p2pfl.models.best_model import BestModel
from p2pfl.node import features
from p2pfl.node.result import Result
from p2pfl.node.result_store import ModelWriter, ResultStore
from p2pfl.node.work import Spawn, frozen_copy
from p2pfl.ports import Checkpoint, Evaluation, Executor, ModelStore, State
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

_HISTORY_PER_UPTIME = 4
_HISTORY_PAUSE_MAX_S = 3600.0


class Keeper:
    """Decides which models of a node are kept, and watches its score.

    Args:
        saved: the checkpoint that the node starts from.

    Attributes:
        best: has the best model, and warns of a fall of the score.
        decisions: has what operators have decided about members.
        results: stores sealed models.
        shared: has the mean from the time when the swarm last trained together.
    """

    def __init__(
        self, node: Components, store: ModelStore, executor: Executor, saved: Checkpoint
    ) -> None:
        self._node = node
        self._store = store
        self._state = node.state
        self._executor = executor
        self._writer = ModelWriter(node, store, executor)
        shared, best = store.earlier(saved)
        self.results = ResultStore(node, store, self._writer)
        self.shared = SharedModel(
            node,
            store=store,
            results=self.results,
            writer=self._writer,
            saved=saved,
            model=shared,
            on_new_company=self._make_history_due,
        )
        self.decisions = features.Decisions(node, self.shared)
        self.best = BestModel(
            node,
            store=store,
            executor=executor,
            results=self.results,
            writer=self._writer,
            shared=self.shared,
            provenance=best,
            saved=saved.provenance,
        )
        self._shared_evaluated: tuple[float, Evaluation] | None = None
        self._listed: tuple[Provenance, Listing] | None = None
        self._absences: Absences | None = None
        self._told_idle: set[str] = set()
        self._history_age = node.state.age
        self._started_at = node.clock()
        self._history_due = node.clock() + node.config.checkpoint_every_s

    # --- the result -------------------------------------------------------------------------------

    @property
    def sealed(self) -> Checkpoint | None:
        """The model of the highest seal that this node has stored."""
        return self.results.sealed

    def latest(self) -> Provenance:
        """Describe the model as it is now."""
        return self.shared.latest()

    def present(self) -> Vector:
        """Return the swarm's mean, or the own weights of a node that is alone; both may change."""
        return self.shared.present()

    def has_outgrown_seal(self) -> bool:
        """Whether the sealed model is from before most of the learning."""
        return self.sealed is not None and is_negligible(self.sealed.provenance, self.latest())

    def choose(self, *, sealed: bool = True) -> Result:
        """Return the node's result; see `Node.result`."""
        has_own_end = self.shared.has_common_end
        shared = self.shared.described() if self._store.is_enabled and not has_own_end else None
        stored = self._stored_seals() if sealed else Listing([])
        choice = stored.choose(Unsealed(self.latest(), shared, self.best.provenance))
        return Result(*choice, partial(self._weights, choice.name))

    def to_seal(self, mean_has_all: bool) -> Result:
        """Return the model of the next seal, which is as a rule the present one.

        A site that is starved, or whose rate is near zero, still signs. So seals would follow the
        others as they forget its data. They take the shared model then, but robust sites sign only
        one near their own.

        Args:
            mean_has_all: all who have trained the node's own model are in its estimate of the mean.
        """
        if (self.shared.idle() or self.shared.record.lagging) and self._state.robust is None:
            result = self.choose(sealed=False)
            if result.name == SHARED and result.provenance.run == self.shared.record.run:
                return result
        latest = self.latest() if mean_has_all else self.latest().of_model(LATEST)
        choice = Listing([]).choose(Unsealed(latest))
        return Result(*choice, partial(self._weights, choice.name))

    def _weights(self, name: str) -> Vector:
        if name in (MEAN, LATEST):
            return self.present() if name == MEAN else self._state.x
        return (self._in_memory(name) or self._store.load(name)).weights

    def _in_memory(self, name: str) -> Checkpoint | None:
        shared = self.shared.model if self._store.is_enabled else None
        return {SEALED: self.sealed, SHARED: shared, BEST: self._writer.pending.get(BEST)}.get(name)

    def _stored_seals(self) -> Listing:
        """Those up to `sealed`; none if it has another layout, whose weights the node cannot use.

        The disk is listed once for each seal, since every status asks for the result.
        """
        if self.sealed is None:
            return Listing([])
        seal = self.sealed.provenance
        if self._listed is None or self._listed[0] is not seal:
            models = self._store.listing().models
            self._listed = seal, Listing([*dropwhile(lambda m: m.id != model_id(seal), models)])
        return self._listed[1]

    def has(self, choice: str | None) -> bool:
        """Whether there is a model of this name yet."""
        kept = {SHARED: self._in_memory(SHARED), BEST: self.best.provenance}
        return kept.get(choice or "", True) is not None

    def model(self, name: str) -> Checkpoint | None:
        """Return the model of this name or id, uncopied; None stands for the node's own.

        Raises:
            ConfigError: there is no such model.
        """
        if not self._is_present(name):
            return self._in_memory(name) or self._store.load(name)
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
        return self._in_memory(name) or await self._executor(self._store.load, name)

    def kept_at(self, name: str) -> float | None:
        """Return what changes when this name passes to another model; None if its model trains."""
        if self._is_present(name):
            return None
        sealed = self.sealed.provenance if self.sealed else None
        kept = {SHARED: self.shared.described(), BEST: self.best.provenance}.get(name, sealed)
        return kept.at if kept else math.inf

    def _is_present(self, name: str) -> bool:
        return name in (MEAN, LATEST) or (name == SHARED and self.latest().is_shared)

    def name_of(self, model: Checkpoint | None) -> str:
        """Return the name of what `model` has returned, or else its id."""
        if model is None or model.provenance.has_mean:
            return LATEST if model is None else MEAN
        kept = {SHARED: self.shared.described(), BEST: self.best.provenance}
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
        self.shared.scores[name] = replace(score, is_exact=False, age=age)
        if weights is None:
            return
        self.shared.observe()
        self.best.on_evaluation(score, found, age, weights)

    def forget_scores(self) -> None:
        """Note that a restored model replaces the one that was scored."""
        self.shared.scores = dict.fromkeys(self.shared.scores)
        self.best.forget_present()

    def on_new_data(self) -> None:
        """Note that this node has got training data which earlier models have not seen."""
        self.shared.has_untrained_data = True

    def on_new_test_data(self) -> None:
        """Have the shared and the best model scored again."""
        self._shared_evaluated = None
        self.best.on_new_test_data()

    async def score_best(
        self, present: Evaluation, evaluate: Callable[[Vector, State], Awaitable[Evaluation | None]]
    ) -> None:
        """Score the best model again if the rows of this evaluation may be new to it."""
        await self.best.score_again(present, evaluate)

    async def score_kept(
        self, evaluate: Callable[[Vector], Awaitable[Evaluation | None]]
    ) -> tuple[Evaluation, int, str] | None:
        """Return the evaluation, age and name of a kept model that is the result, but for seals."""
        if not self.has(SHARED) or self._node.learner.has_private or self.latest().is_shared:
            return None
        shared = self.shared.model  # the choice may depend on its score
        if shared is not None and self._evaluation_of(SHARED, shared.provenance) is None:
            if (found := await evaluate(shared.weights)) is None:
                return None
            self._shared_evaluated = shared.provenance.at, found
            self.shared.on_evaluation(shared, found)
        result = self.choose(sealed=False)
        found = self._evaluation_of(result.name, result.provenance)
        return None if found is None else (found, result.age, result.name)

    def _evaluation_of(self, name: str, model: Provenance) -> Evaluation | None:
        if name == BEST:
            return self.best.evaluation
        at, found = self._shared_evaluated or (None, None)
        return found if name == SHARED and at == model.at else None

    def _tell_of_idle(self) -> None:
        """Say once why the result stands still, although a member is here and takes steps."""
        untold = self._state.rule.schedule.out_of_step(self._node.id) - self._told_idle
        if not (untold and self.latest().has_drifted and self.choose(sealed=False).name == SHARED):
            return
        self._told_idle |= untold
        names = {peer.node: peer.name for peer in self._node.peers.peers()} | {
            self._node.id: "this node"
        }
        log.warning(
            "the learning rate of %s has fallen far below the others', so the result stays the "
            "model from before; start the schedules together, and give them the same duration",
            one_line(list_text(sorted(names.get(node, node) for node in untold))),
        )

    def public_warnings(self) -> dict[str, str]:
        """Return the warnings about the score by kind; none if the test data are private."""
        return {} if self._node.config.hides_test_results else dict(self.best.warnings)

    # --- writing ----------------------------------------------------------------------------------

    async def run(self) -> None:
        """Write what is to be kept, as far as the disk's wear allows, until cancelled."""
        while True:
            await self.shared.tick()
            await self.decisions.save_news()
            if self._store.is_enabled:
                self._tell_of_idle()
                await self._write_due()

    async def before_update(self) -> None:
        """Look at the model before the node adds an update of its own."""
        if await self.shared.before_update() and (absences := self.absences_in_gossip()):
            await absences.before_update()

    def follow_absences(self, spawn: Spawn) -> Absences:
        """Begin to keep the classes of absent members, as a node does in gossip."""
        self._absences = Absences(self._node, self.shared, spawn)
        return self._absences

    def at_risk(self, model: Provenance) -> list[str]:
        """Return the names of the absent members whose data this model may have forgotten."""
        return absences.at_risk(model) if (absences := self.absences_in_gossip()) else []

    def kept_classes(self) -> list[dict[str, Any]]:
        """Say whose classes are kept, and since when."""
        return absences.kept_classes() if (absences := self.absences_in_gossip()) else []

    def teacher_for(self, request: bytes) -> Checkpoint | None:
        """Return the teacher that a peer asks for, if this node may give it."""
        return absences.teacher_for(request) if (absences := self.absences_in_gossip()) else None

    def retired(self) -> dict[str, str]:
        """Return the names by id of the members that an operator has retired."""
        return self.shared.record.retired()

    def denials(self) -> dict[str, Denial]:
        """Return what operators have denied for the whole swarm, by id."""
        return self.shared.record.denied()

    def known_members(self) -> tuple[KnownMember, ...]:
        """Return the peers that have trained in this run or are denied, also the absent ones."""
        return self.shared.record.saved("", self._node.clock())

    def today(self) -> float:
        """Return the Unix seconds that their dates compare with."""
        return self.results.today()

    def absences_in_gossip(self) -> Absences | None:
        """Return what follows absent members; None in a run by epochs or a lockstep."""
        return None if self.shared.has_common_end else self._absences

    async def before_checkpoint(self) -> Provenance:
        """Write the shared model if a checkpoint no longer is one; describe that checkpoint."""
        with suppress(MemoryError):  # the checkpoint matters more, and needs no copy
            await self.shared.copy_if_shared()
        latest = self.latest().with_node_state(baseline=self.best.baseline())
        if not latest.is_shared:
            await self.shared.write()
        return await self.shared.with_absences(latest) if self.absences_in_gossip() else latest

    @property
    def failure(self) -> str:
        """Why a model that waits in memory is not written; empty if no write of one has failed."""
        waiting = self._writer.pending
        failed = (error for reason, error in self._writer.errors.items() if reason in waiting)
        return next((error.strerror or str(error) for error in failed), "")

    async def flush(self) -> None:
        """Write all that waits in memory."""
        await self.shared.teachers.write()
        await self._writer.write_pending(at_once=True)

    async def _write_due(self) -> None:
        now = self._node.clock()
        if self._writer.may_write(SHARED) and not self.latest().is_shared:
            await self.shared.write()
        is_due = now >= self._history_due and self._state.age != self._history_age
        if is_due and self._writer.may_write(HISTORY):
            await self._take_history(now)
        await self._writer.write_pending()

    def _make_history_due(self) -> None:
        self._history_due = self._node.clock()

    async def _take_history(self, now: float) -> None:
        pause_s = max(
            (now - self._started_at) / _HISTORY_PER_UPTIME, self._node.config.checkpoint_every_s
        )
        self._history_due = now + min(pause_s, _HISTORY_PAUSE_MAX_S)
        self._history_age = self._state.age
        latest = self.latest()
        if self.shared.model is not None and latest.is_shared:
            self.shared.add_to_history()
        else:
            x = self.present()  # a large model is written as it changes, like a checkpoint
            await self._writer.write(
                self.results.model(x if x.size > PART_VALUES else x.copy(), latest), HISTORY
            )
