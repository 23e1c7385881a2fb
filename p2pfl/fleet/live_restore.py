"""Carries out an operator's restore at a running node.

The present model is written first, so a restore that cannot keep it changes nothing. The peers need
no message: they take the model over by its generation, as after a restore at a stopped node.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from p2pfl.core.generations import GENERATION_MAX, generation_of, leading_steps, next_generation
from p2pfl.core.results.provenance import BEST, MEAN, Provenance
from p2pfl.core.weights import Cause
from p2pfl.errors import ConfigError, StateError, TaskError
from p2pfl.fleet import local_layers
from p2pfl.fleet.restore_rules import INITIAL, private_choice, restored_age
from p2pfl.fleet.restoring import Restoring
from p2pfl.node.members.reach import Reach, reach
from p2pfl.ports import Checkpoint, StoredModel
from p2pfl.runtime.work import frozen_copy

if TYPE_CHECKING:
    from p2pfl.node.components import Components


class Restored(NamedTuple):
    """The model that a restore has chosen, and the one that it has replaced."""

    chosen: Provenance
    replaced: Provenance


class LiveRestore:
    """One restore, from the choice of its model until the members have followed.

    Args:
        convert: carries a model of another layout over, if it can.
    """

    def __init__(
        self,
        node: Components,
        restoring: Restoring,
        convert: Callable[[StoredModel], Checkpoint | None] | None,
    ) -> None:
        self._convert = convert
        self._node = node
        self._state = node.state
        self._restoring = restoring
        self._keeper = restoring.keeper
        self._store = restoring.store

    async def restore(self, choice: str) -> Restored:
        """Continue from a stored model of this name or id, or from the `INITIAL` weights.

        Raises:
            ConfigError: it cannot be restored, or the present model cannot be kept.
        """
        node, state = self._node, self._state
        is_anew = choice.lower() == INITIAL
        if self._highest_generation() >= GENERATION_MAX:
            raise ConfigError(
                "this swarm's count of restores is used up, so no member would follow; stop all "
                "nodes, and restore on each"
            )
        chosen = await (self._initial() if is_anew else self._stored(choice))
        weights, present = self._restoring.present()
        replaced = self._keeper.results.model(await frozen_copy(weights, node.scratch), present)
        if fault := await self._restoring.replacements.write(replaced):
            raise ConfigError(
                f"nothing is restored, since the present model could not be kept: {fault}; mend "
                "that, or run the command at another member"
            )
        if node.learner.has_private and not is_anew:
            if not node.learner.is_loop:  # a loop's module is its own thread's to change
                await self._restoring.serial(
                    partial(local_layers.take, node.learner), chosen.learner
                )
            local_layers.tell(node.recorder, has_match=not node.learner.is_loop)
        origins = self._restoring.origins
        age = restored_age(chosen.age, next_generation(self._highest_generation()))
        origins.own = origins.own.restored(node.id, self._node.today(), is_anew=is_anew)
        state.weights.replace(chosen.weights.copy(), age, Cause.RESTORE)
        if node.current_run is not None:
            of_chosen = chosen.provenance
            node.current_run.on_restored({*of_chosen.contributors, *of_chosen.trained_by})
        self._share_restored(chosen)
        if is_anew:
            self._keeper.best.begin_anew()
        self._restoring.replacements.tell(replaced.provenance, f"model '{choice}'")
        return Restored(chosen.provenance, replaced.provenance)

    def _share_restored(self, chosen: Checkpoint) -> None:
        """Serve the restored model until the members have trained on it, as after a restart."""
        shared, results = self._restoring.shared, self._keeper.results
        if not chosen.provenance.contributors:
            shared.model = None
            shared.contributors.regroup()
            return
        provenance = replace(
            self._keeper.latest().of_model(MEAN),
            contributors=chosen.provenance.contributors,
            steps_apart=0,
            score=chosen.provenance.score,
        )
        self._restoring.share(results.model(chosen.weights, provenance))

    def _highest_generation(self) -> int:
        """A stored seal may be ahead of a node that has yet to catch up."""
        sealed = self._keeper.sealed
        return generation_of(max(self._state.age, sealed.age if sealed else 0))

    async def _initial(self) -> Checkpoint:
        learner = self._node.learner
        if learner.is_loop or not learner.has_data:
            raise ConfigError(
                "only a node that trains a task or a table knows the initial weights; run the "
                "command at one, or restart one loop from new weights with resume=False, "
                f"age={leading_steps(self._state.age)}, for one start"
            )
        try:
            weights = await self._restoring.serial(learner.initial)
        except TaskError as error:
            raise ConfigError(f"the initial weights cannot be made: {error}") from None
        if getattr(learner, "has_lost_initial", False):
            raise ConfigError(
                "the task's model() returns layers that this node has trained, so their initial "
                "weights are lost; let it build new ones, and restart this node"
            )
        provenance = Provenance(self._store.now(), 0, clock_at=self._node.today())
        return Checkpoint(weights, None, None, 0, 0, 0, provenance=provenance)

    async def _stored(self, choice: str) -> Checkpoint:
        try:
            found, listed = await self._restoring.executor(self._store.find, choice)
        except (OSError, StateError) as error:
            raise ConfigError(f"model '{choice}' cannot be read: {error}") from None
        model = found.saved if found.about["layout"] == self._node.layout.digest else None
        if model is None and self._convert is not None:  # as from before a denial changed the spec
            model = await self._restoring.serial(self._convert, found)
        if listed is None or model is None or model.age != found.saved.age:
            raise ConfigError(
                f"model '{choice}' has other shapes than this node now trains; it can be exported, "
                "but not restored"
            )
        score = model.provenance.score
        if listed.reason == BEST and score is not None and score.is_private:
            raise private_choice(choice)
        return model

    def reach(self) -> Reach:
        """Sort the present members by whether they are known to have this node's generation."""
        known, own = self._restoring.origins.generations, generation_of(self._state.age)
        return reach(self._node, lambda member: known.get(member) == own, None)
