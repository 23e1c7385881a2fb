"""The learner whose local steps are those of somebody else's training loop.

In every mode it knows the loop's learning rate and loss, and captures what a checkpoint needs.

In gossip, the loop trains its own copy of the weights (`working_copy.py`), and awaits no exchange.
After each step it looks at the node's cues: it hands its steps over if the cycle is up or a peer
calls, and otherwise takes in what exchanges have mixed.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from concurrent.futures import CancelledError
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from queue import Empty
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.cycle.cues import Cues
from p2pfl.core.limits import smoothed
from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.arrays import Arrays
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.core.parameters.settings import CLASSES, Kind, Setting, brief
from p2pfl.core.update.base import Movement
from p2pfl.core.update.norm_control import NormControl
from p2pfl.core.update.schedule import SharedSchedule
from p2pfl.errors import LearnerError
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.loop.background.timing import Channel, Timing
from p2pfl.loop.background.working_copy import Weights, WorkingCopy
from p2pfl.ports import Evaluation, Learner, State, Update

if TYPE_CHECKING:
    from p2pfl.learning.pytorch.weights import ModuleWeights
    from p2pfl.loop.watching.contract import Contract
    from p2pfl.loop.watching.opacus import OpacusWatch
    from p2pfl.loop.watching.optimizers import LoopOptimizers

log = logging.getLogger(__name__)

_LAG = 2
"""A node that lags behind its loop by more than so many times its age would catch up with a model
that has learnt less."""


class LoopLearner(Learner):
    """Connects a training loop to a node; `advance`, `flush` and `load` run in the loop's thread.

    Args:
        weights: the loop's model.
        optimizer: its torch optimizer or a list of them, for the learning rate and to save their
            moments; or None.
        samples: size of its data; 0 if it is not known.
        timing: None is that of a device.

    Attributes:
        has_peers, has_met_peers: kept up to date by the node's thread.
        followed_norms: the `norm_control` while gossip is in charge of the layers.
        notes: further entries of its `state`.
        first_weights: what `initial` has read once already, for its next call.
        describe: returns the `notes` that say how the model is built, in a run with an end.
    """

    is_loop = True
    evaluation_steps = None

    def __init__(
        self, weights: Weights, optimizer: Any, samples: int, timing: Timing | None = None
    ) -> None:
        timing = timing or Timing()
        self.layout, self.summary, self.samples = weights.layout, weights.summary, samples
        self.is_lean, self.lends_model = False, weights.is_viewable
        self.has_peers = self.has_met_peers = False
        self.followed_norms: NormControl | None = None
        self.notes: dict[str, NDArray[Any]] = {}
        self.first_weights: Vector | None = None
        self.describe: Callable[[], State] = dict
        self.weights = weights
        self.cpu_clock = timing.cpu_clock
        self._clock = timing.clock
        self._queued_s = timing.queued_s
        self.cues: Cues | None
        self.cues = self._cues = Cues(self.layout.size, timing.cpu_clock)
        self._requests: Channel[Vector | None] = timing.channel()
        self._updates: Channel[Update | Exception] = timing.channel()
        self._is_asked = self._has_warned = False
        self._descend: Callable[[float], None] | None = None
        self._steps = self._steps_max = 0
        self._usual_steps = self._steps_pushed = self._pushed = 0.0
        self.schedule: SharedSchedule = SharedSchedule()
        self._handed_at = self._clock()
        self._queued_before = 0.0
        self._loss: Any = math.nan
        self._rate: Callable[[], float] = lambda: 1.0
        self._captured: State = {}
        self._classes: tuple[Setting, ...] = ()
        self._run: tuple[Setting, ...] = ()
        self._buffers: tuple[Setting, ...] | None = None
        self._optimizers: LoopOptimizers | None = None
        self.contract: Contract | None = None
        self.opacus: OpacusWatch | None = None
        if not isinstance(weights, ArrayWeights):
            self._watch_module(weights, as_list(optimizer))
        self._copy = WorkingCopy(weights, timing, self._accept, self._send, is_lean=self.is_lean)
        self._capture()

    def _watch_module(self, weights: ModuleWeights, optimizers: list[Any]) -> None:
        from p2pfl.learning.pytorch.optimizer import training_bytes
        from p2pfl.learning.pytorch.second_moments import shared_moments
        from p2pfl.loop.watching.contract import Contract
        from p2pfl.loop.watching.optimizers import LoopOptimizers

        weights.wait()  # the node's thread reads them first, and not on the script's stream
        self.is_lean, self.norm_layers = self.layout.size > PART_VALUES, weights.norm_layers
        if self.norm_layers is not None:
            self.norm_control = NormControl(self.norm_layers)
        self.contract = Contract(weights, optimizers, self.schedule, lambda: not self.has_met_peers)
        if optimizers:
            self._optimizers = LoopOptimizers(self.contract.optimizers)
            self.training_bytes = sum(map(training_bytes, optimizers))
            self._rate = self.contract.learning_rate
            self.moments = shared_moments(self.contract.optimizers, weights)

    # --- called by the node -----------------------------------------------------------------------

    def initial(self) -> Vector:
        """The weights with which the loop joined: (d,) float32, new."""
        first, self.first_weights = self.first_weights, None
        return self.weights.read() if first is None else first

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Wait for the loop's next hand-over, for which `steps` is only a limit.

        Raises:
            LearnerError: its weights were not finite.
        """
        self._steps_max = steps
        self._requests.put(momentum)
        update = self._updates.get()
        if isinstance(update, Exception):
            raise update
        return update

    def arrays(self) -> Arrays:
        """See `Learner`."""
        return self._copy.arrays()

    def evaluate(self, weights: Vector) -> Evaluation:
        """Never called: the test data are the loop's."""
        raise LearnerError("a training loop evaluates by itself")

    def state(self) -> State:
        """Private values and the optimizer's moments, as of the latest hand-over."""
        moments = self._optimizers.read() if self._optimizers else {}
        return {**self.state_without_moments(), **moments}

    def state_without_moments(self) -> State:
        """Private values, as of the latest hand-over."""
        return {**self._captured, **self.notes}

    def restore(self, state: State) -> None:
        """Put a saved `state` into the loop's model and optimizer, while the loop is joining."""
        self.weights.restore(state)
        if self._optimizers:
            self._optimizers.restore(state)
        self.weights.wait()  # the script may go on in another stream than this thread's
        self._capture()

    def frozen(self) -> State:
        """The model's frozen parameters."""
        return self.weights.frozen()

    def close(self) -> None:
        """Release the threads that wait in `step` and in a hand-over."""
        self._copy.close()
        self._updates.put(CancelledError())
        self.weights.release()

    # --- called by the loop -----------------------------------------------------------------------

    def load(self, mixed: GossipState) -> None:
        """Set the loop's model to the node's weights; requires that the node has all its steps."""
        with self._writing():
            self._copy.load(mixed)
        self.weights.hold()

    def _writing(self) -> AbstractContextManager[None]:
        """Give a block in which the node may write the model's running statistics."""
        return nullcontext() if self.followed_norms is None else self.followed_norms.suspended()

    def accept_step(self, *, may_be_partial: bool) -> bool:
        """Return whether a call of `Swarm.step` counts; Opacus may split a batch over several."""
        if (opacus := self.opacus) is not None:
            if not opacus.has_stepped:
                if not may_be_partial:
                    return False
                opacus.check_whole_batch()
            opacus.has_stepped = False
        return True

    def loss_to_share(self, loss: Any) -> Any:
        """Return a step's loss, or None with Opacus, whose noise does not cover it."""
        return loss if self.opacus is None else None

    def count(self, steps: int, loss: Any) -> float:
        """Note the loop's steps, and return their rate."""
        self._steps += steps
        rate = self._rate()
        self.schedule.on_steps(steps, rate)
        if loss is not None:  # a tensor is copied, since a CUDA graph overwrites it
            self._loss = loss.detach().clone() if hasattr(loss, "detach") else loss
        return rate

    def advance(
        self, mixed: GossipState, steps: int, loss: Any, *, ends_cycle: bool = False
    ) -> None:
        """Count the loop's steps, apply the swarm's momentum, and hand over if due or asked to."""
        rate = self.count(steps, loss)
        if not self._is_asked and not self._requests.empty():
            self.await_request(0)
        if not self._is_asked:
            return
        if self._descend is not None and self.has_peers:
            due = min(self._steps, self._usual_steps)
            # it was learnt at rates up to the peak, and may be far too long at a higher one
            push = (due - self._steps_pushed) * min(rate, self.schedule.peak)
            self._descend(push)
            self._steps_pushed, self._pushed = due, self._pushed + push
            if due == self._usual_steps:
                self._descend = None
        if ends_cycle or self._is_due(mixed):
            self._hand_over(mixed)
        elif has_changed := self._cues.take_flows():
            self.weights.wait()  # before the cost is timed
            with self._cues.work, nullcontext() if self.weights.is_exact else self._writing():
                self._copy.refresh(mixed, has_changed)

    def _is_due(self, mixed: GossipState) -> bool:
        plan, seconds = self._cues.plan, self._clock() - self._handed_at
        age = mixed.own_steps if mixed.is_giving_way else mixed.age
        if self._cues.is_called or not age or not self._copy.stems_from(mixed):
            return True
        if seconds < plan.least_s:
            if self._steps >= self._steps_max or plan.training_s < plan.least_s:
                self._warn_of_longer_cycles(plan.least_s)
            return False
        if self._steps >= self._steps_max or self._steps > _LAG * age:
            return True
        left_s = (plan.training_s if self.has_peers else plan.alone_s) - seconds
        # a wait for the processor is no training; reading it is too slow for every step
        return left_s <= 0 and self._queued_s() - self._queued_before <= -left_s

    def _warn_of_longer_cycles(self, least_s: float) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "cycles are longer than train.steps_max or train.cycle_target_s asks, since a loop "
                "trains on until train.cycle_min_s = %g has passed; lower that too",
                least_s,
            )

    def flush(self, mixed: GossipState, timeout_s: float) -> bool:
        """Hand over now, and wait until the node has added the update; False on a timeout."""
        if self._steps:
            if not self.await_request(timeout_s):
                return False
            # a loop with arrays gets new ones only from `Swarm.mix`, so it goes on from its own
            self._hand_over(mixed, keeps_own=isinstance(self.weights, ArrayWeights))
        self._capture(is_thorough=True)
        return self.await_request(timeout_s)

    def _after_joint_steps(self) -> None:
        """A run with an end promises one model, so its members compare their local buffers too."""
        self.weights.after_training()
        if self._buffers is None:
            self._buffers = self.weights.local_buffers()

    def compare_classes(self, names: tuple[Any, ...]) -> None:
        """Have peers compare a loader's classes, unless `join` got some or the head is local."""
        if names and not self.weights.has_private_head and "classes" not in self.layout.facts:
            # a name is numbered by its place in the list, while a number is the label itself
            kind = Kind.NAMES if any(isinstance(one, str) for one in names) else Kind.LABELS
            self._classes = (Setting(kind, CLASSES, brief(", ".join(map(str, names)))),)
            self._capture()

    def compare_option(self, name: str, value: str) -> None:
        """Have peers compare an option of the run with the model's settings."""
        option = Setting(Kind.OPTION, name, brief(value))
        self._run += (option,)
        self.settings = replace(self.settings, items=(option, *self.settings.items))

    def stop_mixing(self) -> None:
        """Hand over nothing from now on, and give up the copies and the momentum."""
        self._copy.release()
        self._descend = None
        while not self._requests.empty():
            self._requests.get()

    def end_cycle(
        self, *, is_thorough: bool = False, with_moments: bool = True
    ) -> tuple[int, float]:
        """Note the private values and moments in such a run; return the new steps and the loss.

        Args:
            with_moments: a thorough one copies those of an accelerator, as for a last checkpoint.

        Raises:
            LearnerError: a private value has become NaN.
        """
        steps, self._steps = self._steps, 0
        if steps:
            self.schedule.on_update()
            self._after_joint_steps()
        if not self._capture(is_thorough=is_thorough, with_moments=with_moments):
            raise LearnerError("the weights are not finite")
        return steps, float(self._loss)

    def restore_local(self) -> None:
        """Set the private values back to those of the latest hand-over."""
        self.weights.restore(self.state_without_moments())

    def undo(self) -> None:
        """Mend the private values and the moments, after steps that have diverged."""
        self.weights.restore(self._captured)
        if self._optimizers:
            self._optimizers.clear_non_finite()

    @property
    def has_steps(self) -> bool:
        """Whether the loop's model has steps that the node lacks."""
        return self._steps > 0

    def edits(self) -> dict[str, Any]:
        """What the program has written into shared parameters, if no step will hand that over."""
        return {} if self._steps else self._copy.edits()

    def is_loaded(self, mixed: GossipState) -> bool:
        """Whether nothing was mixed into the node's weights since the loop last took them."""
        return self._copy.is_current(mixed)

    def await_request(self, timeout_s: float) -> bool:
        """Wait until the node asks for a cycle of gossip; False if it does not in time."""
        if not self._is_asked:
            with suppress(Empty):
                momentum = self._requests.get(timeout=timeout_s)
                self._is_asked = True
                self._descend = None if momentum is None else self.weights.descent(momentum)
        return self._is_asked

    def _hand_over(self, mixed: GossipState, *, keeps_own: bool = False) -> None:
        self.weights.wait()  # before the cost is timed
        self._loss = float(self._loss)
        self._cues.take_flows()  # it goes on from the node's weights, which have them
        # frozen statistics are the node's, even if the loop is alone and has written others
        is_frozen = self.followed_norms is not None and self.followed_norms.plan.is_frozen
        with self._cues.work, self._writing():
            self._copy.hand_over(
                mixed, is_alone=not (self.has_peers or is_frozen), keeps_own=keeps_own
            )
        self._handed_at, self._queued_before = self._clock(), self._queued_s()

    def _accept(self, is_finite: bool) -> bool:
        """Note what the steps have changed besides z; or undo that, if they have diverged."""
        if is_finite:
            self.weights.after_training()
            if self.moments is not None:
                with self._cues.work:
                    self.moments.merge()
            if self._capture():
                return True
        self.undo()
        return False

    def _send(self, moved: Vector | Movement | None) -> None:
        # Momentum is measured and applied per usual cycle. Cycles vary widely in their steps, and
        # movement divided by a short one and multiplied by a long one would grow without bound.
        self._usual_steps = smoothed(self._usual_steps, self._steps) if self.has_peers else 0.0
        self.schedule.on_update()
        self.is_game = self.contract is not None and self.contract.games.is_game
        if self.contract is not None:
            self.headroom = self.contract.headroom()
        rate = self.schedule.rate * self._usual_steps / self._steps
        update: Update | Exception
        if moved is None:
            update = LearnerError("the loop's weights are not finite")
        elif isinstance(moved, Movement):
            update = Update(
                np.empty(0, np.float32), self._steps, self._loss, rate, moved, self._pushed
            )
        else:
            update = Update(moved, self._steps, self._loss, rate, pushed=self._pushed)
        self._steps_pushed = self._pushed = 0.0
        self._is_asked, self._descend, self._steps = False, None, 0
        self._updates.put(update)

    def _capture(self, *, is_thorough: bool = False, with_moments: bool = True) -> bool:
        """Note the private values and the moments; False if a private value has become NaN."""
        private = self.weights.state(is_thorough=is_thorough)
        if any(
            _has_nan(private[n]) and not _has_nan(a)
            for n, a in self._captured.items()
            if n in private
        ):
            return False
        self._captured = private
        self.settings = self.weights.settings
        if of_script := self._run + self._classes:
            self.settings = replace(self.settings, items=of_script + self.settings.items)
        if self._buffers:
            self.settings = replace(self.settings, items=self.settings.items + self._buffers)
        if self._optimizers:
            self._optimizers.capture(must_copy=is_thorough and with_moments)
        return True


def as_list(optimizer: Any) -> list[Any]:
    """The optimizers that were given as one, several or None."""
    if isinstance(optimizer, list | tuple):
        return list(optimizer)
    return [] if optimizer is None else [optimizer]


def _has_nan(array: NDArray[Any]) -> bool:
    return array.dtype.kind == "f" and bool(np.isnan(array).any())
