"""Hands the models of a running node to its program: whole, and as copies that never change."""

from __future__ import annotations

import time
from collections.abc import Hashable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

from numpy.typing import NDArray

from p2pfl.core.durations import CostPause
from p2pfl.core.generations import steps_of
from p2pfl.core.limits import put_bounded
from p2pfl.core.parameters.sparse import densified
from p2pfl.core.results.provenance import LATEST, MEAN
from p2pfl.errors import ConfigError
from p2pfl.gossip.training.between_cycles import GUEST_SHARE
from p2pfl.node import Node
from p2pfl.node.result import Result
from p2pfl.ports import (
    MODEL,
    TIED,
    Checkpoint,
    Predictor,
    State,
    own_prefixes,
    renamed,
    unpack_json,
    with_prefix,
)
from p2pfl.product_loader import SPEC_FACT

_BY_NAME = "it was asked for by name"
_COPIES_KEPT = 3


@dataclass(frozen=True)
class Model:
    """A model that is ready to predict. Training does not change it, and any thread may use it.

    Attributes:
        name: which of the node's models it is, such as "mean" or "shared".
        reason: why the node gives this one.
        age: the training steps in it.
        taken_at: when it was last the node's current model, in Unix seconds.
    """

    name: str
    reason: str
    age: int
    taken_at: float
    _predictor: Predictor = field(repr=False)

    @property
    def module(self) -> Any:
        """The torch module, in eval mode on the CPU, or the estimator; do not write into it."""
        return self._predictor.module

    def predict(self, x: Any = None, *more: Any, **named: Any) -> Any:
        """Return the outputs for a batch as numpy arrays; an estimator gives its `predict(x)`.

        A torch model takes several inputs as arguments, as keywords, or as one tuple or dict.
        """
        return self._predictor.predict(*(more if x is None else (x, *more)), **named)


class _Copy(NamedTuple):
    version: Hashable
    fresh_until: float
    model: Model


class Serving:
    """Copies a model when it has changed, but spends only `GUEST_SHARE` of the time on that."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self._copies: dict[str, _Copy] = {}
        self._pause = CostPause(1 / GUEST_SHARE - 1)

    def model(self, name: str | None, *, has_stopped: bool) -> Model:
        """See `RunningNode.model`."""
        node, state = self.node, self.node.state
        if node.learner.predictor is None:
            raise ConfigError(
                "node.model() needs a task with a torch, scikit-learn or numpy model; use "
                "node.weights(), or p2pfl.load(state_dir) for a table"
            )
        result = self.result(has_stopped)
        reason = result.reason if name is None else _BY_NAME
        name = result.name if name is None else name
        kept_at = node.keeper.kept_at(name) if node.keeper else None
        version = kept_at or (state.weights.version, state.age, has_stopped)
        known, began = self._copies.get(name), time.monotonic()
        if known and known.version == version:
            taken_at = known.model.taken_at if kept_at else time.time()
            return replace(known.model, reason=reason, taken_at=taken_at)
        if known and began < known.fresh_until and not has_stopped:
            return replace(known.model, reason=reason)
        model = self.copy(name, reason, self._find(name))
        now = time.monotonic()
        copy = _Copy(version, now + self._pause.record(now - began), model)
        put_bounded(self._copies, name, copy, _COPIES_KEPT)
        return model

    def weights(self, name: str | None, *, has_stopped: bool) -> dict[str, NDArray[Any]]:
        """See `RunningNode.weights`."""
        return self.whole(self.served(has_stopped)[1] if name is None else self._find(name))

    def result(self, has_stopped: bool) -> Result:
        """Say which model the node chooses for its program."""
        return self.node.result(sealed=has_stopped)

    def served(self, has_stopped: bool) -> tuple[str, Checkpoint]:
        """Return the model that the node chooses, with its name; it is no copy."""
        name = self.result(has_stopped).name
        return name, self._find(name)

    def copy(self, name: str, reason: str, found: Checkpoint) -> Model:
        """Make a model that is ready to predict."""
        assert self.node.learner.predictor is not None
        predictor = self.node.learner.predictor(self._arrays(found))
        taken_at = found.provenance.date or time.time()
        return Model(name, reason, steps_of(found.age), taken_at, predictor)

    def whole(self, found: Checkpoint) -> dict[str, NDArray[Any]]:
        """Copy the shared, local and frozen arrays of a model."""
        arrays = self._arrays(found)
        arrays |= {key: one.copy() for key, one in self._frozen.items() if key not in arrays}
        tied = unpack_json(found.learner[TIED]) if TIED in found.learner else {}
        arrays |= {key: arrays[first] for key, first in tied.items() if first in arrays}
        return renamed(arrays, own_prefixes(found.learner))

    @cached_property
    def _frozen(self) -> State:
        return densified(self.node.learner.frozen())

    def _find(self, name: str) -> Checkpoint:
        node = self.node
        if node.keeper is None and name not in (MEAN, LATEST):
            raise ConfigError(f"there is no model '{name}', since this node keeps none")
        if node.keeper is not None and (kept := node.keeper.model(name)) is not None:
            if kept.weights.size != node.layout.size:
                raise ConfigError(f"the model '{name}' has another shape; use `p2pfl export`")
            return kept
        own = node.learner.state_without_moments()
        return Checkpoint(node.state.weights.read(), None, None, node.state.age, 0, 0, learner=own)

    def _arrays(self, model: Checkpoint) -> dict[str, NDArray[Any]]:
        """Copy the shared and the local values."""
        layout = self.node.layout
        is_table = SPEC_FACT in layout.facts  # its local entries are descriptions
        local = {} if is_table else densified(with_prefix(model.learner, MODEL))
        return layout.arrays(model.weights.copy()) | {key: one.copy() for key, one in local.items()}


def describe_served(result: Result) -> dict[str, Any]:
    """Return the entry `served` of a program's status."""
    taken_at = result.provenance.date or time.time()
    return {
        "model": result.name,
        "reason": result.reason,
        "age": steps_of(result.age),
        "taken_at": taken_at,
    }
