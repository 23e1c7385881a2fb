"""Follows what replaces the model of a running node: a peer's, or a restore (`live_restore.py`).

`origins.py` decides whose model wins, and `results/replacements.py` keeps the one that loses. A
catch-up after an absence gives up nothing, since the peer's model continues the node's; that one is
kept only if it has trained alone for long, or has so few steps that the node counts as a newcomer.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from p2pfl.absence.shared_model import SharedModel
from p2pfl.core.generations import age_of, generation_of, is_behind, steps_of
from p2pfl.core.parameters import Vector
from p2pfl.core.results.provenance import (
    LATEST,
    MEAN,
    REPLACED,
    SETTLING_STEPS,
    SHARED,
    Provenance,
)
from p2pfl.core.weights import Cause
from p2pfl.core.wire.capabilities import Capability
from p2pfl.fleet import local_layers
from p2pfl.fleet.origins import Origins
from p2pfl.gossip.rules.exchange.catch_up import DOWNLOAD_FROM_AGE
from p2pfl.gossip.rules.exchange.replica import KEPT
from p2pfl.ports import Checkpoint
from p2pfl.results.keeper import Keeper
from p2pfl.results.replacements import Replacements
from p2pfl.runtime.work import frozen_copy

if TYPE_CHECKING:
    from p2pfl.node.components import Components
    from p2pfl.node.mode import ModeInputs

_UNMIXED_CYCLES = 2
"""A node in company mixes about once in each cycle."""


class Restoring:
    """Sees every replacement of the model of a node in gossip.

    Attributes:
        capabilities: the bits that the node announces for it.
        replacements: keeps the models that are replaced.
        executor, serial: see `ModeInputs`.
    """

    def __init__(
        self, node: Components, inputs: ModeInputs, keeper: Keeper, shared: SharedModel
    ) -> None:
        saved, store = inputs.saved, keeper.store
        self._node = node
        self._state = node.state
        self.keeper = keeper
        self.shared = shared
        self.store = store
        self.executor = inputs.executor
        self.serial = inputs.serial
        self._spawn = inputs.spawn
        self._has_resumed = saved.age > 0
        self._caught_up_to = 0
        kept = (one.provenance for one in store.listing().models if one.reason == REPLACED)
        self.replacements = Replacements(node, store, self.executor, next(kept, None))
        self.origins = Origins(
            node,
            saved.provenance,
            is_trained=self._is_trained,
            raise_generation=self._raise_generation,
            on_anew=keeper.best.begin_anew,
        )
        self.capabilities: int = Capability.ORIGINS.value if node.config.shares_decisions else 0
        node.state.weights.before_replacement.append(self.before_replacement)
        node.state.is_stranger = self.origins.is_stranger
        if self.capabilities:
            node.rpc.weights_riders.append(self.origins)
            node.rpc.shuns, node.rpc.puts_off = self.origins.shuns, self.origins.puts_off

    def end(self) -> None:
        """Leave gossip, since a script goes on to a run by epochs, which keeps its own models."""
        self.origins.is_gossiping = False
        self.shared.end()

    def replaced(self) -> dict[str, Any] | None:
        """Describe the last replaced model, with the command that brings it back."""
        return self.replacements.describe()

    async def flush(self) -> None:
        """Write the replaced models; a checkpoint must wait for that."""
        await self.replacements.flush()

    def provenance(self, of_model: Provenance) -> Provenance:
        """Add to a checkpoint's description what a later restore must know."""
        if not self.capabilities:  # this node has not followed it, so it would be out of date
            return of_model
        return replace(of_model, origin=self.origins.own)

    def before_replacement(self, age: int, cause: Cause) -> None:
        """Look at the model a last time, before weights of this age replace it."""
        if not self.origins.is_gossiping:
            return
        is_given_up = cause is Cause.RESTORE and not age and self._is_trained()  # by a relay
        in_memory: list[Checkpoint] = []
        if is_given_up or (cause.is_peers_model and self._loses_training(age, cause)):
            # nothing is copied, since the node goes on with other arrays
            model = self.keeper.results.model(*self.present())
            whose = "a restored model" if cause is Cause.PEERS_RESTORE else "a peer's model"
            whose = "another experiment's model" if is_given_up else whose
            self.replacements.add(model, f"{whose} of age {steps_of(age):,}")
            self._spawn(self.flush(), name="replaced model")
            in_memory = [model, *self.keeper.writer.pending.values()]
        if not KEPT[cause].scores:
            self.keeper.forget_scores()
            self._node.rest.wake(self._node.clock())
        if cause is Cause.PEERS_RESTORE:
            self._spawn(self._after_peers_restore(in_memory), name="checkpoint")
        if cause.is_peers_model:
            self.origins.on_replaced(age)
        self._caught_up_to = steps_of(age) if KEPT[cause].mean else 0

    async def _after_peers_restore(self, in_memory: list[Checkpoint]) -> None:
        """Fit the local layers, and save, or a power cut would bring the discarded model back.

        Args:
            in_memory: the replaced model and the unwritten ones; none if no training was lost.
        """
        node, learner, origin = self._node, self._node.learner, self.origins.own
        is_anew = origin.is_dated and 0 < origin.version == origin.anew_version
        if learner.has_private and in_memory and not is_anew:
            # a choice by private test data would show in the updates that follow
            has_test = learner.evaluation_steps is not None and not node.config.hides_test_results
            fit = partial(local_layers.fit, learner, may_score=has_test and not learner.is_loop)
            async with self.serial.turn() as run:  # so that no step is taken with spoilt layers
                weights = await frozen_copy(self._state.weights.read(), node.scratch)
                kept = local_layers.kept_models(self.store, in_memory)
                steps = steps_of(self._state.age) + _UNMIXED_CYCLES * self._state.cycle_steps
                has_match = await run(fit, weights, steps, kept)
            self._state.weights.on_written()  # a program's copy of the model is out of date
            local_layers.tell(node.recorder, has_match=has_match)
        await node.checkpointer.save_soon()

    def _loses_training(self, age: int, cause: Cause) -> bool:
        """Whether the model has training that a peer's model of this age may lack."""
        state = self._state
        if self._unmixed_steps() >= SETTLING_STEPS:
            return True
        has_swarms_training = state.mixes > 0 or state.lineage > 0
        if cause is Cause.PEERS_RESTORE and has_swarms_training:
            return True
        return is_behind(state.age, age, state.staleness.catch_up_ratio) and self._is_trained()

    def _is_trained(self) -> bool:
        """Whether the model is more than the steps that a newcomer takes while it finds a peer."""
        node, age = self._node, self._state.age
        # less than a checkpoint's interval is what any crash may cost
        has_run = node.clock() - node.started_at >= node.config.checkpoint_every_s
        return (self._has_resumed or has_run) and age >= DOWNLOAD_FROM_AGE

    def _unmixed_steps(self) -> int:
        """Return the steps that the model has taken without the swarm; 0 if it never has mixed."""
        state = self._state
        if not state.mean.exists:
            return 0
        return steps_of(state.age) - max(steps_of(state.mean.age), self._caught_up_to)

    def present(self) -> tuple[Vector, Provenance]:
        """Return the weights that have all of the node's training, which may still change."""
        keeper, state = self.keeper, self._state
        present = keeper.latest_with_baseline()
        # the estimate of the mean stands still while a node is alone, and through a catch-up
        unestimated = steps_of(state.age) - steps_of(state.mean.age)
        usual = _UNMIXED_CYCLES * state.cycle_steps
        has_missed = state.mean.missed_steps > max(usual, SETTLING_STEPS)
        if present.has_mean and (unestimated > usual or has_missed):
            return state.weights.read(), present.of_model(LATEST)
        return keeper.present(), present.of_model(MEAN).with_last_score()

    def _raise_generation(self, generation: int) -> None:
        """Go on with the same model under a higher generation."""
        state, shared = self._state, self.shared
        before = generation_of(state.age)
        state.raise_generation(generation)
        # or it would count as replaced, and a node that misses a member would stop serving it
        if (model := shared.model) is not None and generation_of(model.age) == before:
            age = age_of(generation, steps_of(model.age))
            provenance = replace(model.provenance, at=model.provenance.at + 1e-3, age=age)
            self.share(replace(model, age=age, provenance=provenance))

    def share(self, model: Checkpoint) -> None:
        """Make this the model that is served while members are away."""
        self.shared.model = model
        if self.store.is_enabled:
            writing = self.keeper.results.keep(model.weights, model.provenance, SHARED)
            self._spawn(writing, name="shared model")
