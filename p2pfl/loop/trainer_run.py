"""A run by epochs for a trainer, which has a loop of its own and calls hooks.

The trainer's plan is counted in optimizer steps, and its *position* is the number of those that the
swarm's progress stands for. Alone, that is the trainer's own count of steps.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.core.plan import obstacle
from p2pfl.errors import ConfigError
from p2pfl.loop.background.start import IF_JOINT_RUN
from p2pfl.loop.joining import join

if TYPE_CHECKING:
    from p2pfl.learning.pytorch.weights import ModuleWeights
    from p2pfl.loop.run.planned import PlannedLoop


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainerPlan:
    """What the trainer would do alone.

    Attributes:
        steps: all optimizer steps.
        epoch_steps: those of one pass through its loader; 0 for a stream.
        is_by_epochs: `steps` follows from the length of the loader.
        position, own_steps: those of the trainer's checkpoint; 0 without one.
    """

    steps: int
    epoch_steps: int
    is_by_epochs: bool
    position: int
    own_steps: int

    @property
    def epochs(self) -> int:
        """The epochs that peers and the user are told; 1 unless they are whole."""
        is_whole = self.is_by_epochs and not self.steps % self.epoch_steps
        return self.steps // self.epoch_steps if is_whole else 1


class TrainerRun:
    """Joins, waits for the members, and goes through `Swarm.epochs` step by step.

    Args:
        name, model, optimizer, options: as for `join`; the option `at_least` is for `epochs`.

    Attributes:
        is_over: the model is the run's result, and the trainer must stop.

    Raises:
        ConfigError: an option rules such a run out.
        RunError: the members have not come.
    """

    def __init__(
        self,
        name: str | None,
        model: Any,
        optimizer: Any,
        options: dict[str, Any],
        *,
        plan: TrainerPlan,
        wait_for: int,
    ) -> None:
        if options.get("members") is not None:
            raise ConfigError(
                "SwarmCallback: give wait_for= for a run by epochs, or members= for a lockstep, "
                "but not both"
            )
        options = options.copy()
        at_least = options.pop("at_least", 0.0)
        if plan.own_steps:
            options |= {"resume": IF_JOINT_RUN, "age": plan.own_steps}
        self.plan = plan
        self.swarm = join(name, model, optimizer, **options)
        self.is_over = False
        self._weights = cast("ModuleWeights", self.swarm._weights)
        self._shown: Vector | None = None
        try:
            self._steps = self.swarm._trainer_steps = self._begin(wait_for, at_least)
            self._draw()
        except BaseException as error:  # no trainer would close the swarm now
            self.swarm.__exit__(type(error), error, error.__traceback__)
            raise

    def _begin(self, wait_for: int, at_least: float) -> Iterator[int]:
        plan, node = self.plan, self.swarm._started().node
        if why := obstacle(node.config, keeps_models=node.keeps_models, reveals_rows=False):
            raise ConfigError(f"SwarmCallback: wait_for= cannot be used: {why}; leave it out")
        if plan.is_by_epochs and (why := obstacle(node.config, keeps_models=True)):
            raise ConfigError(f"SwarmCallback: {why}; give all trainers the same max_steps")
        steps = range(plan.steps // plan.epochs)
        epochs = self.swarm.epochs(plan.epochs, steps, wait_for=wait_for, at_least=at_least)
        run = cast("PlannedLoop", self.swarm._loop).run
        # a run that neither the node nor its peers know begins where the trainers' checkpoints are
        if not run.is_resumed and self._reached < plan.position:
            run.progress.count(plan.position)
        return (step for epoch in epochs for step in epoch)

    @property
    def _reached(self) -> int:
        return round(self.swarm.progress * self.plan.steps)

    @property
    def position(self) -> int:
        """It never falls, and stays below the plan's steps while the trainer has to take one."""
        return min(max(self._reached, self.plan.position), self.plan.steps - (not self.is_over))

    def step(self, loss: Any) -> None:
        """Call after each step of the optimizer; it waits if the run pauses or ends."""
        self.swarm.step(loss)
        self._draw()

    def _draw(self) -> None:
        self.is_over = self.is_over or next(self._steps, None) is None

    def end(self) -> None:
        """End the run for all, since the trainer stops, and wait for the result."""
        if not self.is_over:
            self.put_back()
            self.swarm.result()
            self.is_over = True

    def show(self) -> None:
        """Put the swarm's present model into the trainer's, to evaluate or save it."""
        if self._shown is None and not self.is_over and self.swarm.is_running:
            with self.swarm._checked() as loop:
                loop.show(None)
            self._shown = self._weights.read()

    def put_back(self) -> None:
        """Undo `show`, but keep what the trainer's hooks have written meanwhile."""
        shown, self._shown = self._shown, None
        if shown is None or not self.swarm.is_running:
            return
        with self.swarm._checked() as loop:
            edits = self._weights.edits(shown)
            edited = self._weights.read(shown) if edits else None
            loop.put_back()
            if edited is not None and not np.array_equal(edited, self._weights.read()):
                self._weights.redo(edits)
