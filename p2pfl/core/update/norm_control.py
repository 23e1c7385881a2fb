"""Corrects or freezes a learner's norm layers in gossip, as `batch_norm.py` has planned it.

The node's thread only sets the plan. All else runs in the thread that trains, between two steps.
Until a plan asks for something, the layers are neither read nor changed.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.core.update.norm_layers import BatchNorms, NormLayers, correction_towards
from p2pfl.core.update.optimizer_watch import OptimizerWatch

MOMENTUM_MIN = 0.3
"""Of corrected layers. The flows show a member's batches only as fast as its running statistics
follow them, and with a momentum of None those come to a halt. Even at torch's 0.1 they lag behind
weights that the swarm's momentum moves, which shows where the inputs have large means."""
_SCALE_MAX = 4
"""Keeps the swarm's deviation positive, whatever the flows were."""
_FIRST_GRADIENTS = 20
"""A newcomer has no gradients from before the freezing. A single one may be near zero."""


class NormPlan(NamedTuple):
    """What the layers do in one cycle.

    Attributes:
        offsets: d, (2, channels); with None the layers are not corrected.
        steps: of the previous cycle.
        deviations: where the mean of the own batches' deviations begins. It begins anew whenever
            this is another array.
    """

    offsets: Vector | None = None
    steps: int = 1
    deviations: Vector | None = None
    will_freeze: bool = False
    is_frozen: bool = False


class NormControl:
    """Follows the latest `plan`.

    Attributes:
        watch: centres and clips the gradients while the layers are frozen.
    """

    def __init__(self, layers: NormLayers, watch: OptimizerWatch | None = None) -> None:
        self.layers = layers
        self.watch = watch
        self.plan = self._followed = NormPlan()
        self._deviations: Vector | None = None
        self._corrected: BatchNorms | None = None
        self._is_frozen = self._is_closed = False

    def follow(self) -> None:
        """Prepare the layers for the next steps."""
        plan = self.plan
        if self._is_closed:
            return
        if plan.will_freeze:
            self._set_frozen(plan.is_frozen)
        elif plan.offsets is not None and (norms := self.layers.batch_norms) is not None:
            if plan is not self._followed:
                self._correct(norms, plan, plan.offsets)
            self._corrected = norms
            norms.apply()

    def suspend(self) -> None:
        """Have the layers run plainly until `follow`; call it before writing their statistics."""
        if self._corrected is not None:
            self._corrected.suspend()
        if self._is_frozen:
            self._set_frozen(False)

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Give a block between `suspend` and `follow`."""
        self.suspend()
        yield
        self.follow()

    def close(self) -> None:
        """Leave the layers and the gradients alone for good."""
        self.suspend()
        if self._corrected is not None:
            self._corrected.remove()
        if self.watch is not None:
            self.watch.measures_gradients = False
        self._corrected, self._is_closed = None, True

    def deviations_after(self, first: Vector) -> Vector:
        """Return the own deviations, (channels,), as begun at these; any thread may ask."""
        found = self._deviations
        return first if found is None or self._followed.deviations is not first else found

    def _set_frozen(self, is_frozen: bool) -> None:
        if is_frozen:
            self.layers.freeze()
        elif self._is_frozen:
            self.layers.release()
        self._is_frozen = is_frozen
        if (watch := self.watch) is not None:
            watch.measures_gradients, watch.clips_gradients = True, is_frozen
            watch.first_gradients = _FIRST_GRADIENTS

    def _correct(self, norms: BatchNorms, plan: NormPlan, offsets: Vector) -> None:
        found = norms.take_statistics()[1]
        own = found if plan.deviations is None else self.deviations_after(plan.deviations)
        # at the pace of the running statistics, which forget all but e^-3 in their warm-up
        rate = -math.expm1(-plan.steps * max(3 / self.layers.warm_up_batches, MOMENTUM_MIN))
        own = np.where(np.isfinite(own), own, found)
        with np.errstate(all="ignore"):  # the training may have diverged
            own = np.where(np.isfinite(found), own + rate * (found - own), own)
        self._deviations, self._followed = own, plan
        norms.momentum_min = MOMENTUM_MIN
        norms.correct_by(correction_by(offsets, own))


def correction_by(offsets: Vector, own: Vector) -> Vector:
    """Return the rows of `BatchNorms.correct_by` for d, and the own deviations, (channels,).

    A member's distance from the swarm's mean counts towards its deviation, so that the members'
    mean is about that of all data. A layer that has seen no batch, as in eval mode, is left plain.
    """
    with np.errstate(all="ignore"):
        mean, deviation = offsets.astype(float) / own
        pooled = np.maximum(np.hypot(1, mean) + deviation, 1 / _SCALE_MAX)
        is_known = np.isfinite(mean + pooled + own)
    own = np.where(is_known, own, 0)
    return correction_towards(np.where(is_known, mean, 0), np.where(is_known, pooled**2, 1), own)
