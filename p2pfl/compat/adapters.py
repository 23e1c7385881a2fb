"""Calls of 0.1 that need more than a new name. Each does its work through today's code.

Only the tables in `names` refer to this module, so it may import from any layer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pfl.compat.names import NODE_STATE
from p2pfl.config.old_keys import VALUES
from p2pfl.core import aggregation
from p2pfl.core.parameters import Vector
from p2pfl.core.results.node_state import NodeState
from p2pfl.core.wire import fields
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.partition import Shard, shards
from p2pfl.learning.task import Task, prepare
from p2pfl.ports import Evaluation, Learner, Update

if TYPE_CHECKING:
    from p2pfl.scenario.checks import Verdict
    from p2pfl.scenario.trace import Trace

Arguments: TypeAlias = tuple[tuple[Any, ...], dict[str, Any]]

# --- core ----------------------------------------------------------------------------------------

age = fields.count_to(53)


GAIN = 1.5
"""By which releases up to 0.7 lengthened the updates of large loops."""


def beside_gain(beta: float) -> float:
    """The beta that went with `GAIN`."""
    return max(2 * beta - 1, 0.0)


def mixing_weight(tau: float, *, weight: float, fresh_cycles: float, exponent: float) -> float:
    """The weight that releases up to 0.8 gave a model that came `tau` cycles late."""
    return weight if tau <= fresh_cycles else float(weight * (tau / fresh_cycles) ** -exponent)


def can_mix_midway(_: object) -> bool:
    """`GossipState.can_mix_midway`: no cycle is taken in halves."""
    return False


def no_delay(config: object) -> None:
    """`Delay` and `GossipState.delay`: momentum does not depend on round trips."""


def no_peer(_: object) -> None:
    """`Fault.peer`: every fault is the node's own; what concerns a peer is a `Notice`."""


def no_spending(_: object) -> None:
    """`Node.trainer.spending` in a lockstep, which is never private."""


def final_weights(keeper: Any) -> Callable[[], Vector]:
    """`Keeper.final_weights`."""
    return lambda: keeper.choose().weights


def default_name(keeper: Any) -> Callable[[], str]:
    """`Keeper.default`."""
    return lambda: keeper.choose().name


def kept_result(keeper: Any) -> Callable[[str | None], Any]:
    """`Keeper.result`."""
    return lambda choice: keeper.frozen_model(choice or keeper.choose().name)


def provenance_arguments(*args: Any, **given: Any) -> Arguments:
    """The arguments of `Provenance`, with those about its node gathered in `node_state`."""
    moved = {name: given.pop(name) for name in NODE_STATE.split() if name in given}
    return args, given | {"node_state": replace(given.get("node_state", NodeState()), **moved)}


def round_links(node: Any) -> Any:
    """`Node.rounds`: the handler of a lockstep's requests, if the node has one."""
    from p2pfl.core.wire.messages import RoundSync

    handler = node.mode.handlers.get(RoundSync)
    return getattr(handler, "links", handler)  # a host loads them on demand


def aggregate(
    name: str,
    own: Vector,
    others: NDArray[np.float32],
    *,
    hostile: int,
    clip: float = 0.0,
    nearest: bool = False,
) -> Vector:
    """`robust.judged`: the new model by the rule of that name."""
    rule = str(VALUES["robust", "rule"].get(name, name))
    return aggregation.aggregate(rule, own, others, f=hostile, clip=clip, nnm=nearest)


def median(values: NDArray[Any], hostile: int) -> Any:
    """The middle value of each column."""
    return aggregation.median(values, hostile, 0.0)


def trimmed_mean(values: NDArray[Any], hostile: int) -> Any:
    """The mean of each column without its `hostile` largest and smallest values."""
    return aggregation.trimmed_mean(values, hostile, 0.0)


def nearest_neighbour_mixing(stack: NDArray[Any], hostile: int) -> NDArray[Any]:
    """Replace each model of (n, d) by the mean of the n - `hostile` nearest to it."""
    points = aggregation.frame(iter([stack.astype(np.float64)]))
    mixed: NDArray[Any] = aggregation.nearest_neighbour_mixing(points, hostile) @ stack
    return mixed.astype(stack.dtype)


# --- learning ------------------------------------------------------------------------------------


class SoftmaxRegression(MLP):
    """The linear classifier as a class."""

    def __init__(self, inputs: int, classes: int) -> None:
        super().__init__(inputs, classes)


def mlp_arguments(inputs: int, hidden: int, classes: int) -> Arguments:
    """The widths of `MLP(inputs, hidden, classes)`."""
    return (inputs, hidden, classes), {}


def mlp_inputs(model: MLP) -> int:
    """The width of the first layer."""
    return model.widths[0]


def mlp_hidden(model: MLP) -> int:
    """The width of the only hidden layer.

    Raises:
        AttributeError: the model has none, or several.
    """
    if len(model.widths) != 3:
        raise AttributeError(f"{model} has no single hidden layer; see its widths")
    return model.widths[1]


def mlp_classes(model: MLP) -> int:
    """The width of the last layer."""
    return model.widths[-1]


def take(y: NDArray[Any], shard: Shard) -> Any:
    """The sorted indices of one shard."""
    return shards(y, shard.count, shard.partition, shard.seed)[shard.index]


def _task(model: object, train: Any, test: Any, **settings: Any) -> Task:
    return Task(
        name="model",
        model=lambda: model,
        train_data=lambda: train,
        test_data=lambda: test,
        **settings,
    )


def numpy_arguments(
    model: object, train: Any, test: Any, *, run_seed: int, seed: int, **settings: Any
) -> Arguments:
    """The arguments of `NumpyLearner`."""
    task = _task(model, train, test, **settings)
    parts = replace(prepare(task, "default"), swarm_seed=run_seed)
    return (parts, parts.train, seed), {}


def torch_arguments(
    model: Callable[[], object],
    train: Any,
    test: Any,
    *,
    run_seed: int,
    seed: int,
    buffers: Any = "local",
    threads: int | None = None,
    module: object = None,
    **settings: Any,
) -> Arguments:
    """The arguments of `TorchLearner`."""
    import torch

    if module is None:
        with torch.random.fork_rng(devices=()):
            torch.manual_seed(run_seed)
            module = model()
    task = _task(module, train, test, buffers=buffers, **settings)
    parts = replace(prepare(task, "default", threads), swarm_seed=run_seed)
    return (parts, parts.train, seed, module), {}


# --- the node ------------------------------------------------------------------------------------


def node_arguments(**given: Any) -> Arguments:
    """The arguments of `Node`, with ports of 0.1 completed to today's."""
    if not hasattr(given.get("learner"), "restore"):
        given["learner"] = _OldLearner(given.get("learner"))
    if hasattr(type(given.get("conditions")), "look"):
        given["conditions"] = _Renamed(given["conditions"], sample=given["conditions"].look)
    if hasattr(notary := given.get("notary"), "is_admissions"):
        given["notary"] = _Renamed(
            notary,
            is_signed_by_admission_key=given["notary"].is_admissions,
            is_strict=getattr(notary, "is_strict", False),
        )
    return (), given


class _OldLearner(Learner):
    """A learner with only the four members that 0.1 asked for."""

    def __init__(self, inner: Any) -> None:
        self._inner: Learner = inner
        self.layout = inner.layout

    def initial(self) -> Vector:
        return self._inner.initial()

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        return self._inner.step(weights, steps, momentum)

    def evaluate(self, weights: Vector) -> Evaluation:
        return self._inner.evaluate(weights)


class _Renamed:
    """An object with some members added."""

    def __init__(self, inner: object, **members: object) -> None:
        vars(self).update(members, _inner=inner)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self)["_inner"], name)


# --- scenarios -----------------------------------------------------------------------------------


def passed(verdicts: Sequence[Verdict], trace: Trace) -> bool:
    """Whether these expectations held and no node died, unless one of them bounds the deaths."""
    bounds_deaths = any(verdict.name == "deaths" for verdict in verdicts)
    return all(verdict.held for verdict in verdicts) and (bounds_deaths or not trace.deaths)
