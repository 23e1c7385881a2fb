"""The learner whose local steps are those of somebody else's training loop.

The loop trains its own copy z of the weights, while the node mixes x. In a *hand-over*,

    delta = z - start        goes to the node, which adds it to x
    z = start = x + delta    so the loop goes on from all that was mixed in meanwhile

The loop waits for no peer. It hands over only when the node has asked for an update, and so rarely
that copying takes a bounded share of its time. It reads x while exchanges change it, which does no
harm, because each value of x is valid by itself and z is set anew every time. Between the rare
hand-overs of a large model, a *refresh* moves z and start by what was mixed.

A lean model on the CPU has no `start` and no delta of its own. It starts from the node's base
(`core/update/base.py`), and stands still while the node reads z - base from it.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Mapping
from concurrent.futures import CancelledError
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, TypeVar, cast

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.exchange import GossipState
from p2pfl.core.limits import smoothed
from p2pfl.core.parameters import LARGE_VALUES, Entry, Layout, Vector, chunks, is_finite
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.core.parameters.settings import Settings
from p2pfl.core.update.base import Base, Movement
from p2pfl.core.update.schedule import SharedSchedule
from p2pfl.errors import LearnerError, TaskError
from p2pfl.learning.user_code import user_errors
from p2pfl.loop.hand_over_pace import HandOverPace
from p2pfl.ports import MODEL, Clock, Evaluation, Learner, State, Update, with_prefix

if TYPE_CHECKING:
    from p2pfl.learning.pytorch.weights import ModuleWeights
    from p2pfl.loop.optimizers import LoopOptimizers

Weights: TypeAlias = "ModuleWeights | ArrayWeights"

T = TypeVar("T")

_LENDING_COST = 2
"""Lending a model takes the loop half the passes of giving a delta, and counts so many times, so
that both have one pace. Counting the wait instead made it six times rarer on a busy machine."""


class Channel(Protocol[T]):
    """What is used of a `queue.SimpleQueue`."""

    def put(self, item: T) -> None:
        """Add an item."""
        ...

    def empty(self) -> bool:
        """Whether there is no item."""
        ...

    def get(self, *, timeout: float | None = None) -> T:
        """Wait for the oldest item; raises `queue.Empty` after `timeout` seconds."""
        ...


@dataclass(frozen=True, slots=True)
class Timing:
    """How a loop tells the time, and waits for its node; the defaults are those of a device.

    Attributes:
        cpu_clock: seconds for which the calling thread has computed.
    """

    clock: Clock = time.perf_counter  # `monotonic` counts in ticks of 1/64 s on Windows
    cpu_clock: Clock = time.thread_time
    channel: Callable[[], Channel[Any]] = SimpleQueue


class LoopLearner(Learner):
    """Connects a training loop to a node; `advance`, `flush` and `load` run in the loop's thread.

    Args:
        weights: the loop's model.
        optimizer: its torch optimizer or a list of them, for the learning rate and to save their
            moments; or None.
        samples: size of its data; 0 if it is not known.
        timing: None is that of a device.

    Attributes:
        has_peers: kept up to date by the node's thread.
        notes: further entries of its `state`.
        describe: returns the `notes` that say how the model is built; a lockstep calls it.
    """

    is_loop = True
    evaluation_steps = None

    def __init__(
        self, weights: Weights, optimizer: Any, samples: int, timing: Timing | None = None
    ) -> None:
        timing = timing or Timing()
        self.layout, self.summary, self.samples = weights.layout, weights.summary, samples
        self.is_lean = self.layout.size > PART_VALUES and not isinstance(weights, ArrayWeights)
        self.has_peers = False
        self.notes: State = {}
        self.describe: Callable[[], State] = dict
        self.weights = weights
        self._clock = timing.clock
        self._cpu_clock = timing.cpu_clock
        self._requests: Channel[Vector | None] = timing.channel()
        self._updates: Channel[Update | Exception] = timing.channel()
        self._channel = timing.channel
        self._is_read: Channel[bool] = timing.channel()
        self._is_asked = self._is_closed = False
        self._descend: Callable[[float], None] | None = None
        self._start = Base()
        self._shares_base = self.is_lean
        self._x: Vector | None = None
        self._mixes = self._steps = 0
        self._usual_steps = self._steps_pushed = 0.0
        self.schedule: SharedSchedule = SharedSchedule()
        self._pace = HandOverPace(self.layout.size)
        self._delta: Vector | None = None
        self._loss: Any = math.nan
        self._rate: Callable[[], float] = lambda: 1.0
        self._captured: State = {}
        self._optimizers: LoopOptimizers | None = None
        if optimizers := as_list(optimizer):
            from p2pfl.learning.pytorch.optimizer import training_bytes
            from p2pfl.learning.pytorch.second_moments import shared_moments
            from p2pfl.loop.optimizers import LoopOptimizers

            self._optimizers = LoopOptimizers(optimizers)
            self.training_bytes = sum(map(training_bytes, optimizers))
            self._rate = self._optimizers.learning_rate
            if not isinstance(weights, ArrayWeights):
                self.moments = shared_moments(lambda: optimizers, weights)
        self._capture()

    # --- called by the node -----------------------------------------------------------------------

    def initial(self) -> Vector:
        """The weights with which the loop joined: (d,) float32, new."""
        return self.weights.read()

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        """Wait for the loop's next hand-over, however many steps that has.

        Raises:
            LearnerError: its weights were not finite.
        """
        self._requests.put(momentum)
        update = self._updates.get()
        if isinstance(update, Exception):
            raise update
        return update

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
        self._capture()

    def frozen(self) -> State:
        """The model's frozen parameters."""
        return self.weights.frozen()

    def close(self) -> None:
        """Release the threads that wait in `step` and in a hand-over."""
        self._is_closed = True
        self._is_read.put(False)
        self._updates.put(CancelledError())
        self.weights.release()

    # --- called by the loop -----------------------------------------------------------------------

    def load(self, mixed: GossipState) -> None:
        """Set the loop's model to the node's weights; requires that the node has all its steps."""
        x, self._x, self._mixes = mixed.x, None, mixed.mixes
        is_own = not (mixed.age or mixed.mixes)  # x is the model itself, rounded to float32
        if self._shares_base:
            self._start = mixed.rule.base
        self._leave_base_if_moved()
        for _ in self._start.restart(x):
            pass
        if is_own:
            self.weights.read(self._start.weights)
        else:
            self.weights.load(self._start.weights, in_place=True)
        self._x = x
        self.weights.hold()

    def advance(self, mixed: GossipState, steps: int, loss: Any) -> None:
        """Count the loop's steps, apply the swarm's momentum, and hand over if that is due."""
        self._steps += steps
        rate = self._rate()
        self.schedule.on_steps(steps, rate)
        if loss is not None:
            self._loss = loss.detach() if hasattr(loss, "detach") else loss
        if not self._is_asked and not self._requests.empty():
            self._await_request(0)
        if self._descend is not None and self.has_peers:
            began = self._cpu_clock()
            # a large model gets it all at once, which is a single pass
            is_small = self.layout.size <= LARGE_VALUES
            due = min(self._steps, self._usual_steps) if is_small else self._usual_steps
            # it was learnt at rates up to the peak, and may be far too long at a higher one
            self._descend((due - self._steps_pushed) * min(rate, self.schedule.peak))
            self._steps_pushed = due
            if due == self._usual_steps:
                self._descend = None
                self._pace.on_descent(self._cpu_clock() - began)
        if not self._is_asked:
            return
        now = self._clock()
        self._pace.on_step(mixed.mixes, now)
        if self._pace.is_due(self._steps, mixed.age, now, has_peers=self.has_peers):
            self._hand_over(mixed)
        elif self._pace.take_refresh(now):
            self._refresh(mixed.x)

    def flush(self, mixed: GossipState, timeout_s: float) -> bool:
        """Hand over now, and wait until the node has added the update; False on a timeout."""
        if self._steps:
            if not self._await_request(timeout_s):
                return False
            # a loop with arrays gets new ones only from `Swarm.mix`, so it goes on from its own
            self._hand_over(mixed, keeps_own=isinstance(self.weights, ArrayWeights))
        self._capture(is_thorough=True)
        return self._await_request(timeout_s)

    def after_round(self) -> None:
        """Note the private values, in a lockstep.

        Raises:
            LearnerError: one has become NaN.
        """
        self.weights.after_training()
        if not self._capture():
            raise LearnerError("the loop's weights are not finite")

    @property
    def has_steps(self) -> bool:
        """Whether the loop's model has steps that the node lacks."""
        return self._steps > 0

    def edits(self) -> dict[str, Any]:
        """What the program has written into shared parameters, if no step will hand that over."""
        if self._steps or self._x is None or isinstance(self.weights, ArrayWeights):
            return {}
        return self.weights.edits(self._start.weights)

    def is_current(self, mixed: GossipState) -> bool:
        """Whether nothing was mixed into the node's weights since the loop last took them."""
        return mixed.x is self._x and mixed.mixes == self._mixes and not self.has_peers

    def _await_request(self, timeout_s: float) -> bool:
        if not self._is_asked:
            with suppress(Empty):
                momentum = self._requests.get(timeout=timeout_s)
                self._is_asked = True
                self._descend = None if momentum is None else self.weights.descent(momentum)
        return self._is_asked

    def _hand_over(self, mixed: GossipState, *, keeps_own: bool = False) -> None:
        self.weights.wait()  # before the cost is timed
        loss = float(self._loss)
        began_at, began = self._clock(), self._cpu_clock()
        steps_in_company = self._steps if self.has_peers else 0
        self._leave_base_if_moved()
        waited_s, factor = 0.0, 1
        if self._shares_base:
            waited_s, factor = self._lend_model(mixed, loss), _LENDING_COST
        else:
            self._give_delta(mixed, loss, keeps_own=keeps_own)
        cpu_s, now = factor * (self._cpu_clock() - began), self._clock()
        wall_s = factor * (now - began_at - waited_s)
        self._pace.on_hand_over(steps_in_company, now - wall_s, now, cpu_s)

    def _leave_base_if_moved(self) -> None:
        """A model on an accelerator, or in 16 bits, needs a start of its own."""
        if self._shares_base and not self.weights.is_viewable:
            own = Base()
            own.weights = self._start.weights.copy()
            self._start, self._shares_base = own, False

    def _give_delta(self, mixed: GossipState, loss: float, *, keeps_own: bool) -> None:
        x, is_current, start = mixed.x, self.is_current(mixed), self._start.weights
        # the node has asked again, so it is done with the previous delta
        delta = self._delta = self.weights.read(self._delta)
        # None until the end, so that after an interrupt the loop starts again from x
        origin, self._x, mixes = self._x, None, mixed.mixes
        if not (is_valid := self._accept([delta])):
            origin = None
        if origin is x:  # a catch-up replaces the array
            self._subtract_start(delta, None if is_current or keeps_own else x)
        else:
            delta[:], start[:], is_current = 0, x, False
        self._send(delta, loss, is_valid=is_valid)
        if keeps_own:
            self._x = origin
        else:
            if not is_current:
                self.weights.write(start, read_back=True)
            self._x, self._mixes = x, mixes

    def _lend_model(self, mixed: GossipState, loss: float) -> float:
        """Return the seconds for which the loop has waited."""
        weights, base = cast("ModuleWeights", self.weights), self._start
        is_valid = self._accept(weights.flat_views())
        if not is_valid or self._x is not mixed.x:
            self.load(mixed)
        self._is_read = self._channel()  # an interrupted wait leaves its answer in the old one
        movement = Movement(weights.flat_views(), base.weights, partial(self._is_read.put, True))
        x, mixes, is_current = self._x, mixed.mixes, self.is_current(mixed)
        self._x = None if is_valid else x
        self._send(np.empty(0, np.float32), loss, movement, is_valid=is_valid)
        since = self._clock()
        if not is_valid or self._is_closed or not self._is_read.get():
            return 0.0
        waited_s = self._clock() - since
        if base.keeps_flows:  # the node has moved it
            weights.write(base.weights)
        elif is_current:
            weights.read(base.weights)
        else:
            self.load(mixed)
            return waited_s
        self._x, self._mixes = x, mixes
        return waited_s

    def _accept(self, z: list[Vector]) -> bool:
        """Note what the steps have changed besides z; or undo that, if they have diverged."""
        if all(map(is_finite, z)):
            self.weights.after_training()
            if self.moments is not None:
                self.moments.merge()
                self.moments.publish()
            if self._capture():
                return True
        self.weights.restore(self._captured)
        if self._optimizers:
            self._optimizers.clear_non_finite()
        return False

    def _send(
        self, delta: Vector, loss: float, movement: Movement | None = None, *, is_valid: bool
    ) -> None:
        # Momentum is measured and applied per usual cycle. Cycles vary widely in their steps, and
        # movement divided by a short one and multiplied by a long one would grow without bound.
        self._usual_steps = smoothed(self._usual_steps, self._steps) if self.has_peers else 0.0
        self.schedule.on_update()
        rate = self.schedule.rate * self._usual_steps / self._steps
        update = Update(delta, self._steps, loss, rate, movement)
        self._steps_pushed = 0.0
        self._is_asked, self._descend, self._steps = False, None, 0
        self._updates.put(update if is_valid else LearnerError("the loop's weights are not finite"))

    def _refresh(self, x: Vector) -> None:
        """Move z and `start` by what was mixed into x; the delta stays as it is."""
        if x is self._x and self.weights.is_exact:
            self._x = None  # as in a hand-over
            cast("ModuleWeights", self.weights).move(partial(self._start.follow, x))
            self._x = x

    def _subtract_start(self, z: Vector, x: Vector | None) -> None:
        """Turn z into the delta, and `start` into x + delta (z if x is None), in one pass."""
        for at in chunks(z.size):
            start = self._start.weights[at]
            if x is None:
                delta = z[at] - start
                start[:] = z[at]
                z[at] = delta
            else:
                z[at] -= start
                np.add(x[at], z[at], out=start)

    def _capture(self, *, is_thorough: bool = False) -> bool:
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
        if self._optimizers:
            self._optimizers.capture(must_copy=is_thorough)
        return True


def as_list(optimizer: Any) -> list[Any]:
    """The optimizers that were given as one, several or None."""
    if isinstance(optimizer, list | tuple):
        return list(optimizer)
    return [] if optimizer is None else [optimizer]


def _has_nan(array: NDArray[Any]) -> bool:
    return array.dtype.kind == "f" and bool(np.isnan(array).any())


class ArrayWeights:
    """`Weights` that are an array, nested dicts, lists and tuples of arrays, or a pytree of JAX.

    Arrays are named by their path, as in `layer.0.bias`. The caller's are never changed.

    Args:
        tree: the initial weights.
        shared, facts: as for `ModuleWeights`; integer arrays are always private, and so are
            variables of Keras that are not trainable.

    Raises:
        TaskError: something in it is no array of numbers, or nothing is shared.
    """

    is_exact = is_viewable = False
    """As for `ModuleWeights`; arrays may be of any type."""

    def __init__(
        self, tree: Any, shared: Callable[[str], bool] | None, facts: Mapping[str, str]
    ) -> None:
        self._tree, self._arrays = tree, _arrays(tree)
        self.settings = Settings()
        trained = [n for n, leaf in _leaves(tree).items() if getattr(leaf, "trainable", True)]
        names = [n for n in trained if self._arrays[n].dtype.kind not in "biu"]
        entries = [Entry(n, self._arrays[n].shape) for n in names if shared is None or shared(n)]
        if not entries:
            raise TaskError("the weights have no floating array to share")
        self.layout = Layout(tuple(entries), facts)
        self._private = sorted(self._arrays.keys() - {entry.name for entry in entries})
        self.summary = f"{self.layout.size:,} values travel"
        if self._private:
            self.summary += f"; local: {', '.join(self._private)}"

    def take(self, tree: Any) -> None:
        """Take the loop's present weights.

        Raises:
            TaskError: they have other names or shapes than at first.
        """
        arrays = _arrays(tree)
        for name in self._arrays | arrays:
            now, first = (a[name].shape if name in a else None for a in (arrays, self._arrays))
            if now != first:
                raise TaskError(f"weights: '{name}' has shape {now}, expected {first} as at first")
        self._tree, self._arrays = tree, arrays

    def tree(self, vector: Vector | None = None) -> Any:
        """The weights, or those of `vector`, as numpy arrays in the given structure and types."""
        arrays = self._arrays | ({} if vector is None else self._typed(self.layout.views(vector)))
        return _map_leaves(lambda name, _: arrays[name], self._tree)

    def read(self, out: Vector | None = None) -> Vector:
        """Copy the shared values into `out` or a new vector, (d,) float32."""
        return self.layout.flatten(self._arrays, out)

    def write(self, vector: Vector, *, read_back: bool = False) -> None:
        """Set the shared values from (d,) float32."""
        self._replace(self.layout.views(vector))
        if read_back:
            self.read(vector)

    def load(self, vector: Vector, *, in_place: bool = False) -> Vector:
        """Set the shared values, and return them as their types have rounded them."""
        self.write(vector)
        return self.read(vector if in_place else None)

    def descent(self, direction: Vector) -> Callable[[float], None]:
        """Return a function that subtracts rate x `direction`, (d,), from the shared values."""
        parts = self.layout.views(direction).items()
        return lambda rate: self._replace({n: self._arrays[n] - rate * part for n, part in parts})

    def wait(self) -> None:
        """Nothing is queued."""

    def hold(self) -> None:
        """Arrays have no modes."""

    def release(self) -> None:
        """Arrays have no modes."""

    def after_training(self) -> None:
        """Arrays have no settings."""

    def state(self, *, is_thorough: bool = False) -> State:
        """A copy of the private values."""
        return {MODEL + name: self._arrays[name].copy() for name in self._private}

    def restore(self, state: State) -> None:
        """Set the private values that still fit."""
        saved = with_prefix(state, MODEL).items()
        self._replace(
            {n: a for n, a in saved if n in self._private and a.shape == self._arrays[n].shape}
        )

    def frozen(self) -> State:
        """Nothing: what is constant is not passed."""
        return {}

    def _replace(self, arrays: State) -> None:
        self._arrays |= self._typed(arrays)

    def _typed(self, arrays: State) -> dict[str, NDArray[Any]]:
        return {n: np.array(a, self._arrays[n].dtype) for n, a in arrays.items()}


def _arrays(tree: Any) -> dict[str, NDArray[Any]]:
    arrays = {}
    for name, leaf in _leaves(tree).items():
        with user_errors(f"weights: '{name}'"):
            arrays[name] = np.asarray(leaf)
        if arrays[name].dtype.kind in "OSUc":
            raise TaskError(
                f"'{name}' is {type(leaf).__name__}, expected a torch module, an array of real "
                "numbers, or dicts, lists and tuples of such arrays, like model.weights in Keras"
            )
    return arrays


def _leaves(tree: Any) -> dict[str, Any]:
    """The leaves of a tree, sorted by name, because JAX reorders dicts."""
    found: dict[str, Any] = {}

    def add(name: str, leaf: Any) -> None:
        if found.setdefault(name, leaf) is not leaf:
            raise TaskError(f"weights: two arrays are called '{name}'; rename one")

    _map_leaves(add, tree)
    return dict(sorted(found.items()))


def _map_leaves(function: Callable[[str, Any], Any], tree: Any, path: str = "") -> Any:
    jax = sys.modules.get("jax.tree_util")
    is_plain = type(tree) is dict or isinstance(tree, list | tuple)
    if jax and not is_plain and not jax.all_leaves([tree]):  # only JAX can rebuild this container

        def child(keys: Any, item: Any) -> Any:
            return _map_leaves(function, item, path + str(keys[0]).strip(".[]'") + ".")

        return jax.tree_map_with_path(child, tree, is_leaf=lambda item: item is not tree)
    if isinstance(tree, Mapping):
        return {key: _map_leaves(function, item, f"{path}{key}.") for key, item in tree.items()}
    if isinstance(tree, list | tuple):
        items = [_map_leaves(function, item, f"{path}{at}.") for at, item in enumerate(tree)]
        return getattr(tree, "_make", type(tree))(items)
    return None if tree is None else function(path[:-1] or "weights", tree)
