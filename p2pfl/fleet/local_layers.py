"""Gives a member the local layers that fit a model which another member has restored.

Only shared weights travel, and what spoilt those has as a rule spoilt the local layers too. Each
kept model has the local layers of its time, so the member tries them on its test data. If it cannot
try any from about the time of the restored model, it says so.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

import numpy as np

from p2pfl.core.generations import steps_of
from p2pfl.core.parameters import Vector
from p2pfl.errors import ConfigError, LearnerError
from p2pfl.ports import MODEL, Checkpoint, Learner, ModelStore, State
from p2pfl.runtime.recorder import Recorder

_NO_MATCH = (
    "this node has no local layers that are known to fit the restored model, so it may predict "
    "badly until it has trained them again"
)


def kept_models(store: ModelStore, in_memory: Sequence[Checkpoint]) -> Iterator[Checkpoint]:
    """Yield those in memory, and then all that the disk can give, one at a time."""
    yield from in_memory
    for listed in store.listing().models:
        with suppress(OSError, ConfigError):
            yield store.load(listed.id)


def fit(
    learner: Learner, weights: Vector, steps: int, kept: Iterable[Checkpoint], *, may_score: bool
) -> bool:
    """Give the learner the local layers with which these weights score best on its test data.

    Args:
        steps: the most that a model of their time can have.
        may_score: if not, the learner keeps its layers.

    Returns:
        Whether those of a model with at least half as many were among them. The chosen ones then
        fit at least as well.
    """

    def merit_with(state: State) -> float:
        with suppress(ConfigError, LearnerError):
            if may_score and math.isfinite(merit := learner.evaluate_kept(weights, state).merit):
                return merit
        return -math.inf

    best = own = learner.state_without_moments()
    highest, has_match = merit_with(own), False
    for model in kept:
        layers = _layers(model.learner)
        is_own = all(
            np.array_equal(one, layers.get(name, ())) for name, one in _layers(own).items()
        )
        merit = -math.inf if is_own or not layers else merit_with(model.learner)
        if merit > highest:
            best, highest = model.learner, merit
        # layers that have not changed since an earlier model are those of all times in between
        earliest = 0 if is_own else steps / 2 if math.isfinite(merit) else math.inf
        has_match |= earliest <= steps_of(model.age) <= steps
    if best is not own:
        take(learner, best)
    return has_match


def take(learner: Learner, kept: State) -> None:
    """Take the layers that a model does not share; the schedule goes on, as at the peers."""
    learner.restore({**learner.state_without_moments(), **_layers(kept)})


def tell(recorder: Recorder, *, has_match: bool) -> None:
    """Warn in the log and the status if a restore has left the node without fitting layers."""
    recorder.warn("local layers", "" if has_match else _NO_MATCH)


def _layers(state: State) -> State:
    return {name: array for name, array in state.items() if name.startswith(MODEL)}
