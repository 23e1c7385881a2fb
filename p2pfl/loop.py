"""`p2pfl.join`: a node in a background thread, for a training loop that exists already.

The node is the same as that of `p2pfl node`; `learning/loop_learner.py` connects the loop to it.
Once `join` has returned, only the loop's own thread touches the model.
"""

from __future__ import annotations

import logging
import math
import os
import sys
import threading
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from p2pfl.build import (
    TASK_OPTIONS,
    Prepared,
    config_from_options,
    prepare,
    state_path,
)
from p2pfl.errors import ConfigError
from p2pfl.learning.data import Schema, as_data
from p2pfl.learning.loop_learner import ArrayWeights, LoopLearner
from p2pfl.learning.private import Mechanism
from p2pfl.learning.private_data import revealing_values
from p2pfl.learning.task import is_module
from p2pfl.loop_thread import SYNC_TIMEOUT_S, WATCH_S, NodeThread
from p2pfl.ports import Evaluation

if TYPE_CHECKING:
    from p2pfl.learning.pytorch.private import PrivateLoop

log = logging.getLogger(__name__)

_DEFAULTS = {"task": "a training loop", "train": {"cycle_min_s": 0.04}}
_FOR_TASKS = (*TASK_OPTIONS, "step_s", "nice")

_joined: dict[Hashable, Swarm] = {}
"""The running nodes of this process by state directory, so that a notebook cell can run again."""


def join(
    swarm: str | None = None,
    model: Any = None,
    optimizer: Any = None,
    *,
    shared: Callable[[str], bool] | None = None,
    classes: Iterable[Any] = (),
    preprocessing: Any = None,
    samples: int = 0,
    data: Any = None,
    loss: Callable[[Any, Any], Any] | None = None,
    key: str | None = None,
    join: str | None = None,
    quiet: bool = False,
    **options: Any,
) -> Swarm:
    """Start a node in the background, which trains `model` together with the others of a swarm.

        swarm = p2pfl.join("kitchen", model, optimizer)
        for x, y in loader:
            ...
            optimizer.step()
            swarm.step()

    If this device was in the swarm before, model and optimizer continue from its checkpoint. The
    node saves and leaves when the program ends, or on `Swarm.close`. A second call with the same
    swarm and name replaces the first node.

    Args:
        swarm: nodes of one swarm find each other and mix; "default" if None.
        model: a torch module, on any device; or the initial arrays for `Swarm.mix`. If None, the
            node starts with the first call of `Swarm.mix`.
        optimizer: the module's torch optimizer; its moments are saved, and never sent.
        shared: (name) -> whether that parameter travels; by default all trained ones do.
        classes, preprocessing: names and a description that must be equal on all nodes.
        samples: size of the training data, for weighting by data; 0 applies updates in full.
        data, loss: with `privacy={"epsilon": 3}` only: the records and their loss, as in a task
            file; see `Swarm.private_backward`.
        key, join, options: as for `start_node`, without those that concern a task file.
        quiet: do not print the node's address and what it shares.

    Raises:
        ConfigError: an option or the model cannot be used.
        StateError: the state directory is of another model, or another process runs in it.
        NetworkError: the port is taken.
    """
    if unused := [name for name in _FOR_TASKS if name in options]:
        raise ConfigError(f"join: {unused[0]} is for task files; a loop decides that itself")
    if not isinstance(samples, int) or not 0 <= samples < 2**53:
        raise ConfigError(f"join: samples is {samples!r}, expected a count >= 0")
    if optimizer is not None and not (is_module(model) and hasattr(optimizer, "param_groups")):
        kind = type(optimizer).__name__
        raise ConfigError(f"join: optimizer is {kind}, expected that of a torch module, or None")
    config = config_from_options({"swarm": swarm, **options}, _DEFAULTS, where="join")
    if config.throttle.needs_monitor:
        raise ConfigError("join: a node cannot pause your loop; of throttle, only the rate applies")
    schema = Schema(tuple(map(str, classes)))
    facts = schema.facts(preprocessing)

    if config.privacy.is_on and (data is None or not is_module(model)):
        raise ConfigError(
            "join: nothing can be promised of gradients that a loop computes itself; with privacy "
            "give a torch module and data=, and call swarm.private_backward() for loss.backward()"
        )
    if not config.privacy.is_on and (data is not None or loss is not None or "privacy" in options):
        raise ConfigError('join: data, loss and privacy need an epsilon: privacy={"epsilon": 3}')

    if config.privacy.is_on and config.privacy.data is None:
        raise ConfigError(
            'join: name the records\' budget: privacy={"epsilon": 3, "data": "ward-3"}'
        )

    if config.privacy.is_on and (why := revealing_values(classes, preprocessing)):
        raise ConfigError(f"join: {why}")

    def make_learner(given: Any, mechanism: Mechanism | None) -> LoopLearner:
        if not is_module(given):
            return LoopLearner(ArrayWeights(given, shared, facts), optimizer, samples)
        from p2pfl.learning.pytorch.private import PrivateLoop
        from p2pfl.learning.pytorch.weights import ModuleWeights

        weights = ModuleWeights(given, shared, facts, keeps_modes=mechanism is not None)
        if mechanism is None:
            return LoopLearner(weights, optimizer, samples)
        train = as_data(data, tuple, schema, "join: data")
        return PrivateLoop(weights, optimizer, given, train, loss, mechanism)

    def connect(given: Any) -> Prepared:
        return prepare(config, key, join=join, make_learner=partial(make_learner, given))

    return Swarm(connect, model, (state_path(config).absolute(), join), quiet=quiet)


class Swarm:
    """A training loop's handle to its node; `join` makes it, and a `with` block closes it.

    When the node has stopped (`minutes=`, `close`), the loop goes on by itself.
    """

    def __init__(
        self,
        connect: Callable[[Any], Prepared],
        model: Any,
        identity: Hashable,
        *,
        quiet: bool,
    ) -> None:
        self._connect, self._model, self._quiet = connect, model, quiet
        self._identity = identity
        self._thread: NodeThread | None = None
        self._is_closed = self._has_unseen_weights = False
        if model is not None:
            self._start(model)

    @property
    def is_running(self) -> bool:
        """False once the node was closed, has met a stop condition, or has failed."""
        return not self._is_closed and (self._thread is None or self._thread.is_running)

    @property
    def address(self) -> str:
        """The node's listening address, as `host:port`."""
        return self._started().running.address

    def step(self, loss: Any = None) -> None:
        """Call after `optimizer.step()`: shares what was learnt, and takes in what others learnt.

        It never waits for the network.

        Args:
            loss: a number or a scalar tensor, which the page then shows.

        Raises:
            ConfigError: the swarm was not joined with a torch module.
        """
        if self._thread is None or isinstance(self._weights, ArrayWeights):
            raise ConfigError(
                "swarm.step() needs join(name, torch_module); arrays go to swarm.mix()"
            )
        if self._thread.is_running:
            self._advance(1, loss)

    def private_backward(self) -> bool:
        """Wait until a private step is due and set the model's gradients; False once all is spent.

            while swarm.private_backward():
                optimizer.step()
                swarm.step()

        The guarantee holds if nothing else that depends on the records changes the model, the
        optimizer or the loop's course. An ordinary `backward()` raises; the rest is not checked.

        Raises:
            ConfigError: the swarm was joined without privacy.
            LearnerError: the budget could not be saved.
        """
        thread = self._started()
        spending, told = thread.running.node.trainer.spending, ""
        if spending is None:
            raise ConfigError('swarm.private_backward() needs join(..., privacy={"epsilon": 3})')
        while thread.is_running and not (spending.is_over or thread.is_finished):
            if cast("PrivateLoop", self._learner).backward(self._state, WATCH_S):
                return True
            if not (self._quiet or spending.is_stepping) and told != spending.activity:
                sys.stderr.write(f"privacy: {(told := spending.activity)}\n")
        return False

    def mix(self, weights: Any, steps: int = 1, loss: Any = None) -> Any:
        """Share what was learnt, and return the weights to go on with; never waits for the network.

        Args:
            weights: an array, dicts, lists and tuples of arrays, or a pytree; they are not changed.
            steps: local steps since the previous call, >= 1.
            loss: a number, which the page then shows.

        Returns:
            numpy arrays in the same structure. After a restart, the first call returns those of
            the checkpoint.

        Raises:
            ConfigError: names or shapes have changed, or the swarm was joined with a torch module.
        """
        if steps < 1:
            raise ConfigError(f"swarm.mix: steps is {steps}, must be >= 1")
        if self._thread is None:
            if self._is_closed:
                return weights
            self._start(weights)
        if not isinstance(self._weights, ArrayWeights):
            raise ConfigError("swarm.mix() is for arrays; a torch module needs swarm.step()")
        if not self.is_running:
            self._weights.take(weights)
        elif not self._has_unseen_weights:
            self._weights.take(weights)
            self._advance(int(steps), loss)
        self._has_unseen_weights = False
        return self._weights.tree()

    def sync(self) -> Any:
        """Wait for a few exchanges, and put the mixed weights into the model.

        A loop's model leans towards its own data, so call this before evaluating or saving it.

        Returns:
            The torch module, which goes on from there; or the mixed arrays, to evaluate or save,
            while training goes on from what `mix` returned.
        """
        thread = self._started()
        if thread.is_running and self._learner.flush(self._state, SYNC_TIMEOUT_S):
            thread.call(thread.exchange)
            if isinstance(self._weights, ArrayWeights) and not self._is_closed:
                return self._weights.tree(self._state.x)
            if not self._learner.is_current(self._state):
                self._learner.load(self._state)
        return self._weights.tree() if isinstance(self._weights, ArrayWeights) else self._model

    @contextmanager
    def mixed(self) -> Iterator[Any]:
        """A block in which to evaluate or save the mixed model; see `sync`."""
        yield self.sync()

    def report(self, accuracy: Any = None, loss: Any = math.nan, **metrics: Any) -> None:
        """Show the results of the loop's own evaluation on the page, and keep them in the journal.

        Raises:
            ConfigError: the accuracy is not from 0 to 1.
        """
        share = None if accuracy is None else float(accuracy)
        if share is not None and not 0 <= share <= 1:
            raise ConfigError(f"swarm.report: accuracy is {share:g}, expected a share from 0 to 1")
        figures = {name: float(value) for name, value in metrics.items() if math.isfinite(value)}
        thread, found = self._started(), Evaluation(float(loss), share, 0, figures)

        async def record() -> None:
            thread.running.node.trainer.record_evaluation(found, self._state.age)

        thread.call(record)

    def status(self) -> dict[str, Any]:
        """The content of the node's `/v1/status`."""
        thread = self._started()

        async def describe() -> dict[str, Any]:
            return thread.running.status()

        return thread.call(describe) or thread.running.status()

    def close(self, *, sync: bool = True) -> None:
        """Save a checkpoint and leave the swarm; `sync` first, unless that is False."""
        was_closed, self._is_closed = self._is_closed, True
        if was_closed or self._thread is None or self._thread.pid != os.getpid():
            return  # a forked DataLoader worker has no node
        try:
            if sync:
                self._learner.flush(self._state, SYNC_TIMEOUT_S * self._thread.is_running)
                node = self._thread.running.node
                self._thread.call(node.initiator.mix_whole, node.config.gossip.last_mix_s)
                self.sync()
        finally:
            del _joined[self._identity]
            self._thread.stop()

    def __enter__(self) -> Swarm:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _advance(self, steps: int, loss: Any) -> None:
        self._learner.advance(self._state, steps, loss)
        if self._started().is_finished:
            self.close()

    def _started(self) -> NodeThread:
        if self._thread is None:
            raise ConfigError("the node has no model yet; give one to join(), or call swarm.mix()")
        return self._thread

    def _start(self, model: Any) -> None:
        if self._identity in _joined:
            _joined[self._identity].close()
        ready = self._connect(model)
        self._learner = cast(LoopLearner, ready.learner)
        self._weights = self._learner.weights
        thread = NodeThread(ready, self._learner)
        self._thread, self._state, _joined[self._identity] = thread, thread.running.node.state, self
        # unlike atexit, this runs while threads can still write the checkpoint
        threading._register_atexit(_close_all)  # type: ignore[attr-defined]
        self._learner.load(self._state)
        self._has_unseen_weights = self._state.age > 0
        if not self._quiet:
            sys.stderr.write(f"{thread.banner}\n")


def _close_all() -> None:
    for swarm in list(_joined.values()):
        try:
            swarm.close()
        except Exception:  # the loop may have died of a broken accelerator
            log.exception("the last steps could not be saved")
