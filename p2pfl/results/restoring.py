"""Replaces the model of a running node: by an operator's restore, or by a peer's model.

`origins.py` decides whose model wins, and `replacements.py` keeps the one that loses. A catch-up
after an absence gives up nothing, since the peer's model continues the node's; that one is kept
only if it has trained alone for long, or has so few steps that the node counts as a newcomer.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pfl.core.exchange.catch_up import DOWNLOAD_FROM_AGE
from p2pfl.core.generations import GENERATION_MAX, age_of, generation_of, is_behind, steps_of
from p2pfl.core.parameters import Vector
from p2pfl.core.results.origin import Origin
from p2pfl.core.results.provenance import BEST, LATEST, MEAN, SETTLING_STEPS, SHARED, Provenance
from p2pfl.core.results.restoring import INITIAL, private_choice, restored_age, with_last_score
from p2pfl.core.wire.capabilities import Capability
from p2pfl.errors import ConfigError, StateError, TaskError
from p2pfl.node.work import Spawn, frozen_copy
from p2pfl.ports import MODEL, Checkpoint, Executor, ModelStore, State
from p2pfl.results.keeper import Keeper
from p2pfl.results.origins import Origins
from p2pfl.results.replacements import Replacements

if TYPE_CHECKING:
    from p2pfl.node.components import Components

_SPREAD_S, _POLL_S = 10.0, 0.1
_UNMIXED_CYCLES = 2
"""A node in company mixes about once in each cycle."""


class Restored(NamedTuple):
    """The model that a restore has chosen, and the one that it has replaced."""

    chosen: Provenance
    replaced: Provenance


class Restoring:
    """Sees every replacement of the model of a node in gossip.

    Args:
        saved: the checkpoint that the node starts from.
        executor: reads and writes models.
        serial: runs the learner between its steps.

    Attributes:
        capabilities: the bits that the node announces for it.
    """

    def __init__(
        self,
        node: Components,
        *,
        keeper: Keeper,
        store: ModelStore,
        saved: Checkpoint,
        executor: Executor,
        serial: Executor,
        spawn: Spawn,
    ) -> None:
        self._node = node
        self._state = node.state
        self._keeper = keeper
        self._store = store
        self._executor = executor
        self._serial = serial
        self._spawn = spawn
        self._has_resumed = saved.age > 0
        self._replacements = Replacements(node, store, executor)
        self.origins = Origins(
            node,
            saved.provenance,
            is_gossiping=lambda: not keeper.shared.has_common_end,
            is_trained=self._is_trained,
            raise_generation=self._raise_generation,
            on_anew=keeper.best.begin_anew,
        )
        # a robust node takes no peer's word, and the sites of a study have approved what is sent
        tells_origin = node.config.fault_model != "byzantine" and not node.config.study
        self.capabilities: int = Capability.ORIGINS.value if tells_origin else 0

    @property
    def origin(self) -> Origin:
        """That of the node's model."""
        return self.origins.own

    def replaced(self) -> dict[str, Any] | None:
        """Describe the last replaced model, with the command that brings it back."""
        return self._replacements.describe()

    async def flush(self) -> None:
        """Write the replaced models; a checkpoint must wait for that."""
        await self._replacements.flush()

    def provenance(self, of_model: Provenance) -> Provenance:
        """Add to a checkpoint's description what a later restore must know."""
        if not self.capabilities:  # this node has not followed it, so it would be out of date
            return of_model
        with_origin = replace(of_model, origin=self.origin)
        return with_origin.with_node_state(old_peers=tuple(self.origins.old_peers))

    # --- by a peer's model ------------------------------------------------------------------------

    def before_take_over(self, age: int) -> None:
        """Look at the model a last time, before weights of this age replace it."""
        state = self._state
        # a rollback keeps the age, and a run by epochs keeps its own models
        if age == state.age or self._keeper.shared.has_common_end:
            return
        is_restored = generation_of(age) > generation_of(state.age)
        is_outgrown = is_behind(state.age, age, state.staleness.catch_up_ratio)
        has_own_training = self._unmixed_steps() >= SETTLING_STEPS
        if (
            (is_outgrown and self._is_trained())
            or (is_restored and state.mixes)
            or has_own_training
        ):
            # nothing is copied, since the node goes on with other arrays
            model = self._keeper.results.model(*self._present())
            cause = "a restored model" if is_restored else "a peer's model"
            self._replacements.add(model, f"{cause} of age {steps_of(age):,}")
            self._spawn(self.flush(), name="replaced model")
        if is_restored:
            self._node.rest.wake(self._node.clock())
        self.origins.on_replaced(age)

    def _is_trained(self) -> bool:
        """Whether the model is more than the steps that a newcomer takes while it finds a peer."""
        node, age = self._node, self._state.age
        # less than a checkpoint's interval is what any crash may cost
        has_run = node.clock() - node.started_at >= node.config.checkpoint_every_s
        return (self._has_resumed or has_run) and age >= DOWNLOAD_FROM_AGE

    def _unmixed_steps(self) -> int:
        """Return the steps that the model has taken since it last mixed; 0 if it never has."""
        state = self._state
        return 0 if state.mean.weights is None else steps_of(state.age) - steps_of(state.mean.age)

    def _present(self) -> tuple[Vector, Provenance]:
        """Return the weights that have all of the node's training, which may still change."""
        keeper, state = self._keeper, self._state
        present = keeper.latest().with_node_state(baseline=keeper.best.baseline())
        # the estimate of the mean stands still while a node is alone
        if present.has_mean and self._unmixed_steps() > _UNMIXED_CYCLES * state.cycle_steps:
            return state.x, present.of_model(LATEST)
        return keeper.present(), with_last_score(present.of_model(MEAN))

    def _raise_generation(self, generation: int) -> None:
        """Go on with the same model under a higher generation."""
        state, shared = self._state, self._keeper.shared
        before = generation_of(state.age)
        state.raise_generation(generation)
        self._node.puller.on_own_generation()
        # or it would count as replaced, and a node that misses a member would stop serving it
        if (model := shared.model) is not None and generation_of(model.age) == before:
            age = age_of(generation, steps_of(model.age))
            provenance = replace(model.provenance, at=model.provenance.at + 1e-3, age=age)
            self._share(replace(model, age=age, provenance=provenance))

    def _share(self, model: Checkpoint) -> None:
        """Make this the model that is served while members are away."""
        self._keeper.shared.model = model
        if self._store.is_enabled:
            writing = self._keeper.results.keep(model.weights, model.provenance, SHARED)
            self._spawn(writing, name="shared model")

    # --- by an operator ---------------------------------------------------------------------------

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
        weights, present = self._present()
        replaced = self._keeper.results.model(await frozen_copy(weights, node.scratch), present)
        if fault := await self._replacements.write(replaced):
            raise ConfigError(
                f"nothing is restored, since the present model could not be kept: {fault}; mend "
                "that, or run the command at another member"
            )
        if node.learner.has_private and not node.learner.is_loop:
            await self._serial(self._restore_private, chosen.learner)
        has_old_peers = bool(self.origins.old_peers)
        age = restored_age(chosen.age, self._highest_generation(), has_old_peers=has_old_peers)
        self.origins.own = self.origin.restored(
            node.id, self._keeper.results.today(), is_anew=is_anew
        )
        state.start_lineage(chosen.weights.copy(), age)
        self._share_restored(chosen)
        if node.current_run is not None:
            node.current_run.on_restored(chosen.provenance.contributors)
        if is_anew:
            self._keeper.best.begin_anew()
        node.puller.on_own_generation()
        node.rest.wake(node.clock())
        self._replacements.tell(replaced.provenance, f"model '{choice}'")
        return Restored(chosen.provenance, replaced.provenance)

    def _share_restored(self, chosen: Checkpoint) -> None:
        """Serve the restored model until the members have trained on it, as after a restart."""
        shared, results = self._keeper.shared, self._keeper.results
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
        self._share(results.model(chosen.weights, provenance))

    def _highest_generation(self) -> int:
        """A stored seal may be ahead of a node that has yet to catch up."""
        sealed = self._keeper.sealed
        return generation_of(max(self._state.age, sealed.age if sealed else 0))

    async def _initial(self) -> Checkpoint:
        learner = self._node.learner
        if learner.is_loop or not learner.has_data:
            raise ConfigError(
                "only a node that trains a task or a table knows the initial weights; run the "
                "command at one, or stop all loops and start each with resume=False"
            )
        try:
            weights = await self._serial(learner.initial)
        except TaskError as error:
            raise ConfigError(f"the initial weights cannot be made: {error}") from None
        provenance = Provenance(self._store.now(), 0, clock_at=self._keeper.results.today())
        return Checkpoint(weights, None, None, 0, 0, 0, provenance=provenance)

    async def _stored(self, choice: str) -> Checkpoint:
        try:
            listing = await self._executor(self._store.listing)
            model = await self._executor(self._store.load, choice)
        except (OSError, StateError) as error:
            raise ConfigError(f"model '{choice}' cannot be read: {error}") from None
        listed = listing.find(choice)
        if listed is None or model.weights.size != self._state.x.size:
            raise ConfigError(
                f"model '{choice}' has other shapes than this node now trains; stop the node, "
                "which can then convert a table's model, and repeat the command"
            )
        score = model.provenance.score
        if listed.reason == BEST and score is not None and score.is_private:
            raise private_choice(choice)
        return model

    def _restore_private(self, kept: State) -> None:
        """Take the layers that a model does not share; the schedule goes on, as at the peers."""
        learner = self._node.learner
        private = {name: array for name, array in kept.items() if name.startswith(MODEL)}
        learner.restore({**learner.state_without_moments(), **private})

    async def wait_for_peers(self) -> dict[str, list[str]]:
        """Wait a while for the members to take the model over; return `reach`."""
        for _ in range(round(_SPREAD_S / _POLL_S)):
            if not self.reach()["pending"]:
                break
            await asyncio.sleep(_POLL_S)
        return self.reach()

    def reach(self) -> dict[str, list[str]]:
        """Sort the names of the present members by what is known here of their models.

        Returns:
            "told" have this node's generation, and "pending" not yet. "indirect" ones cannot be
            asked from here.
        """
        peers, own = self._node.peers, generation_of(self._state.age)
        found: dict[str, list[str]] = {"told": [], "pending": [], "indirect": []}
        for member in sorted(set(peers.present()) - {self._node.id}):
            if member in peers.reachability.indirect:
                kind = "indirect"
            else:
                kind = "told" if self.origins.generations.get(member) == own else "pending"
            found[kind].append(peers.peer(member).name)
        return found
