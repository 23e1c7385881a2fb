"""Finds out what a task's own loss takes the model's outputs for.

Shapes do not tell: an embedding or a reconstruction looks like scores of classes, and a logarithm
like the number itself. So the loss is given made-up outputs, and its gradient is read:

    classes      from equal scores, it raises that of the label most
    0 and 1      from 0.5, it moves an output towards its target
    estimates    from above and from below, it moves an output towards its target
    padding      it leaves that output alone

The model's own outputs would not do, since a loss also leaves alone what is right by a wide margin.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import TaskError

log = logging.getLogger(__name__)

type Mask = NDArray[np.bool_]
type Gradient = Callable[[NDArray[Any]], NDArray[Any]]
"""Outputs for one batch -> the gradient of its loss by them; it may raise a `TaskError`."""

_KAPPA_MIN = 0.5
"""Halfway from unrelated outputs to a classifier; a distilled one reaches only its teacher's."""
_TOWARDS_MIN = 0.9
"""Unrelated outputs move towards the targets half of the time. A regulariser may turn a few."""


class LossProbe:
    """Collects the evidence of one evaluation, and keeps it if the next would find the same.

    Args:
        source: names the task's function in messages.

    Attributes:
        is_needed: whether the batches of the next evaluation are to be probed.
    """

    def __init__(self, source: str) -> None:
        self.is_needed = True
        self._source = source
        self._has_failed = self._has_explained = self._picks_samples = False
        self.begin()

    def begin(self) -> None:
        """Begin an evaluation."""
        if self.is_needed:
            self._labels: Counter[int] = Counter()
            self._favoured: Counter[int] = Counter()
            self._agreed = self._moved = self._towards = 0
            self._must_repeat = self._has_two_sides = False

    def end(self, *, has_scores: bool, has_metrics: bool) -> None:
        """End an evaluation whose loss was finite, and say once why it has no other figure."""
        self.is_needed &= has_scores and self._must_repeat
        if not (has_scores or has_metrics or self._has_explained):
            self._has_explained = True
            log.warning(
                "models are scored by their test loss alone, since %s does not train the outputs "
                "to match the targets as they are; define metrics(outputs, targets) for more",
                self._source,
            )

    @property
    def trains_classes(self) -> bool:
        """Whether the classes that the loss favours agree with the labels, by Cohen's kappa."""
        total = self._labels.total()
        if self._has_failed or not total:
            return self._has_failed
        by_chance = sum(n * self._favoured[label] for label, n in self._labels.items()) / total
        return self._agreed - by_chance >= _KAPPA_MIN * (total - by_chance)

    @property
    def trains_estimates(self) -> bool:
        """Whether the loss is lowest where the outputs equal the targets."""
        has_minimum = self._has_two_sides or self._picks_samples  # a hinge is flat on one side
        return self._has_failed or (has_minimum and self._towards > _TOWARDS_MIN * self._moved)

    @property
    def rules_out_logits(self) -> bool:
        """Whether no output was pushed beyond its target, as a logit is beyond 0 or 1."""
        return not self._has_failed and self._towards == self._moved > 0

    def counted_labels(
        self, gradient: Gradient, shape: tuple[int, ...], axis: int, labels: NDArray[Any], pad: int
    ) -> Mask:
        """Probe scores of this shape, with classes on `axis`; return the labels that count.

        Args:
            pad: a label that is known to be ignored.
        """
        equal = np.full(shape, 1 / shape[axis], np.float32)  # valid as logits and as probabilities
        slope = self._slope(gradient, equal)
        is_counted = (np.ptp(slope, axis) > 0) & (labels != pad)
        self._compare(slope.argmin(axis)[is_counted], labels[is_counted])
        if (is_counted | (labels == pad)).all():
            return np.ones(labels.shape, bool)
        slope = self._slope(gradient, equal * _jitter(shape))
        return self._unless_picked(is_counted, is_counted & (np.ptp(slope, axis) == 0))

    def counted_numbers(
        self, gradient: Gradient, outputs: NDArray[Any], targets: NDArray[Any]
    ) -> Mask:
        """Probe outputs that have a target each; return the targets that count."""
        y = np.where(np.isfinite(targets), targets, 0).astype(np.float64)
        step = (y.std() or np.abs(y).max() or 1.0) / 4
        # A loss may refuse what its model cannot give, such as a probability above 1.
        margin = min(step, 1) / 100
        low = margin if outputs.min() >= 0 else -np.inf
        high = 1 - margin if low > 0 and outputs.max() <= 1 else np.inf

        def slope_at(wanted: NDArray[Any]) -> NDArray[Any]:
            start = wanted.clip(low, high)
            self._must_repeat |= bool((start != wanted).any())  # other weights may have no bounds
            slope = self._slope(gradient, start)
            self._moved += int(np.count_nonzero(slope))
            self._towards += int(np.count_nonzero(slope * (start - y) > 0))
            return slope

        above, below = slope_at(y + step), slope_at(y - step)
        self._has_two_sides |= bool(np.logical_and(above, below).any())
        is_counted: Mask = np.logical_or(above, below)
        if np.isin(y[is_counted], (0, 1)).all():
            slope = self._slope(gradient, np.full(y.shape, 0.5))
            is_counted |= slope != 0
            if not _only_ranks(slope, above, below):
                self._compare(slope[slope != 0] < 0, y[slope != 0])
        if is_counted.all():
            return is_counted
        is_dropped = (above != 0) & (slope_at(y + step * _jitter(y.shape)) == 0)
        return self._unless_picked(is_counted, is_dropped)

    def _unless_picked(self, is_counted: Mask, is_dropped: Mask) -> Mask:
        """Padding is the same for all outputs; what hard example mining leaves out still counts."""
        self._picks_samples |= bool(is_dropped.any())
        if self._picks_samples or self._has_failed:
            return np.ones_like(is_counted)
        self._must_repeat = True
        return is_counted

    def _compare(self, favoured: NDArray[Any], labels: NDArray[Any]) -> None:
        self._agreed += int(np.count_nonzero(favoured == labels))
        for counter, values in ((self._favoured, favoured), (self._labels, labels)):
            classes, counts = np.unique(values.astype(np.int64), return_counts=True)
            counter.update(dict(zip(classes.tolist(), counts.tolist(), strict=True)))

    def _slope(self, gradient: Gradient, outputs: NDArray[Any]) -> NDArray[Any]:
        """The gradient at these outputs, and 0 where there is none."""
        if not self._has_failed:
            try:
                return np.nan_to_num(gradient(outputs), posinf=0, neginf=0)
            except TaskError as error:
                self._has_failed, self.is_needed = True, False
                log.warning(
                    "the scores assume that the outputs predict the targets, which could not be "
                    "checked: %s",
                    error,
                )
        return np.zeros_like(outputs)


def _only_ranks(*slopes: NDArray[Any]) -> bool:
    """Whether a loss ignores a shift of all outputs, as Cox's does, and so sets no threshold."""
    is_linear = np.array_equal(slopes[0], slopes[1])  # its slopes cancel on any balanced batch
    return not is_linear and all(abs(one.sum()) <= 1e-4 * np.abs(one).sum() for one in slopes)


def _jitter(shape: tuple[int, ...]) -> NDArray[np.float32]:
    """Fixed factors from 0.5 to 1.5."""
    return np.random.default_rng(0).random(shape, np.float32) + np.float32(0.5)
