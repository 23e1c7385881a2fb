"""Test metrics, accumulated batch by batch in bounded memory.

The targets decide what is reported besides the loss:

    classes (n,)          accuracy
    tokens (n, T)         accuracy, and perplexity if the loss is the cross entropy
    pixels (n, H, W...)   accuracy, and `mean_iou`: intersection over union, mean over the classes
    floating 0 and 1      accuracy, if the task has a loss of its own; of masks also `iou`
    other numbers         `rmse`, and `r2`: the share of their variance that is explained

Labels that are no class of the model, such as -100 or 255, count nowhere. If the task has a loss of
its own, `loss_probe.py` tells whether these figures apply, and which targets are padding.

The deciding figure and the accuracy are also taken on blocks of rows (`core/results/blocks.py`).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.results.blocks import BLOCKS, slices
from p2pfl.errors import TaskError
from p2pfl.learning.user_code import user_errors
from p2pfl.learning.validation import IGNORED, checked_metrics
from p2pfl.ports import Evaluation
from p2pfl.support.units import list_text

if TYPE_CHECKING:
    from p2pfl.learning.loss_probe import Gradient, LossProbe
    from p2pfl.learning.task_type import Task

BLOCK_BYTES = 64 << 20
"""Outputs that a task's `metrics` gets at once; the results of several blocks are averaged."""
_FAIR_SHARE = 0.5
"""Of an equal share, that the rarest class needs for the accuracy to show its loss."""


class Scores:
    """Accumulates one evaluation of a task.

    Args:
        probe: of the task's own loss, if it has one.
        ignored: the label that the loss is known to leave out.
        may_be_one_hot: False if the same data have shown `has_mixed_targets`.
    """

    def __init__(
        self,
        task: Task,
        probe: LossProbe | None = None,
        ignored: int = IGNORED,
        *,
        may_be_one_hot: bool = True,
    ) -> None:
        self._task, self._probe, self._ignored = task, probe, ignored
        if probe is not None:
            probe.begin()
        self._has_own_loss = bool(task.loss or task.step or probe)
        self._may_be_one_hot = may_be_one_hot and self._has_own_loss
        self._sums: defaultdict[str, Any] = defaultdict(float)
        self._target_dimensions = 0
        self._block: list[tuple[NDArray[Any], NDArray[Any]]] = []
        self._block_bytes = 0
        self._custom: defaultdict[str, list[tuple[float, int]]] = defaultdict(list)
        self._fault = ""
        self._blocks: list[tuple[int, float]] = []
        self._accuracy_blocks: list[tuple[int, float]] = []
        self._right_by_row: NDArray[Any] | None = None

    def add(
        self,
        loss: float,
        rows: int,
        outputs: NDArray[Any] | None = None,
        targets: NDArray[Any] | None = None,
        class_axis: int = 1,
        gradient: Gradient | None = None,
        loss_of: Callable[[slice], float] | None = None,
        is_apart: bool = False,
    ) -> None:
        """Add a batch, and its blocks.

        Args:
            loss, rows, outputs, targets, class_axis, gradient: see `_add_whole`.
            loss_of: returns the loss of some of its rows; without it, the batch is one block.
            is_apart: the loss was not computed from these outputs, so only `metrics` gets them.
        """
        self._add_whole(loss, rows, outputs, targets, class_axis, gradient, is_apart)
        self._count(batches=1)
        parts = slices(rows, BLOCKS // int(self._sums["batches"]))  # later batches add fewer
        right, self._right_by_row = self._right_by_row, None
        if right is not None and len(right) == rows:
            self._accuracy_blocks += [(at.stop - at.start, right[at].mean()) for at in parts]
        name = self._task.monitor[0] if self._task.monitor else "loss"
        values = [loss] if name == "loss" else []
        if name == "loss" and loss_of is not None and len(parts) > 1:
            values = _in_units_of(loss, [loss_of(at) for at in parts])
        elif name != "loss" and outputs is not None and targets is not None:
            values = [
                self._figure_of(name, loss, outputs[at], targets[at], class_axis, is_apart)
                for at in parts
            ]
        parts = slices(rows, len(values))
        self._blocks += zip((at.stop - at.start for at in parts), values, strict=False)

    def _figure_of(
        self,
        name: str,
        loss: float,
        outputs: NDArray[Any],
        targets: NDArray[Any],
        class_axis: int,
        is_apart: bool,
    ) -> float:
        """Return a figure of one block; NaN if so few rows do not define it."""
        block = Scores(self._task, None, self._ignored, may_be_one_hot=self._may_be_one_hot)
        with np.errstate(all="ignore"):
            block._add_whole(loss, len(targets), outputs, targets, class_axis, None, is_apart)
            return block.result().figure(name)

    def _add_whole(
        self,
        loss: float,
        rows: int,
        outputs: NDArray[Any] | None,
        targets: NDArray[Any] | None,
        class_axis: int,
        gradient: Gradient | None,
        is_apart: bool,
    ) -> None:
        """Add a batch to the sums.

        Args:
            loss: its mean loss.
            rows: n, its samples.
            outputs, targets: (n, ...) each; None where only the loss is known.
            class_axis: of the outputs, if they are scores of classes.
            gradient: of its loss, while the probe needs it.
        """
        weight = rows
        if outputs is not None and targets is not None and self._task.metrics is not None:
            self._keep(outputs, targets)
        if outputs is not None and targets is not None and not is_apart:
            if outputs.shape == targets.shape and self._is_one_hot(targets):
                self._add_classes(outputs, targets.argmax(1), 1, gradient)
            elif outputs.size == targets.size:
                counted = self._add_numbers(outputs.reshape(targets.shape), targets, gradient)
                weight = rows if counted or not math.isnan(loss) else 0
            elif _has_a_label_each(outputs, targets, class_axis):
                weight = self._add_classes(outputs, targets, class_axis, gradient)
        self._count(rows=rows, weight=weight, loss=loss * weight if weight else 0.0)
        if weight or not math.isnan(loss):  # the mean over no label is NaN
            self._count(rows_with_loss=rows, loss_by_rows=loss * rows)

    @property
    def has_mixed_targets(self) -> bool:
        """Whether only some batches looked one-hot, as those of a multi-label task may."""
        return self._may_be_one_hot and bool(self._sums["labels"] and self._sums["values"])

    def result(self) -> Evaluation:
        """Return the figures of all batches; a failure of the task's `metrics` is its `fault`."""
        self._call_metrics()
        sums = self._sums
        loss = sums["loss"] / sums["weight"] if sums["weight"] else math.nan
        figures = self._figures(loss)
        shares = self._class_shares() if figures else None
        if self._probe is not None and self._target_dimensions:
            if not figures and sums["rows_with_loss"]:  # the labels say nothing of its weights
                loss = sums["loss_by_rows"] / sums["rows_with_loss"]
            if math.isfinite(loss):
                self._probe.end(has_scores=bool(figures), has_metrics=bool(self._task.metrics))
        for name, blocks in () if self._fault else self._custom.items():
            rows = sum(count for _, count in blocks)
            figures[name] = sum(value * (count / rows) for value, count in blocks)
        finite = {name: float(value) for name, value in figures.items() if math.isfinite(value)}
        accuracy = finite.pop("accuracy", None)
        monitor = self._task.monitor
        found = Evaluation(
            loss,
            accuracy,
            int(sums["rows"]),
            finite,
            self._fault,
            monitor=monitor,
            blocks=self._blocks,
            accuracy_blocks=self._accuracy_blocks,
        )
        if monitor and not self._fault and monitor[0] not in ("loss", *figures):
            known = list_text(["loss", *figures], 10)
            fault = f"{self._task.name}: monitor names '{monitor[0]}', but there are only {known}"
            found = replace(found, fault=fault)
        if accuracy is None or shares is None:
            return found
        is_fair = bool(shares.min() >= _FAIR_SHARE / len(shares))
        chance = float(shares.max()) if not monitor or monitor[0] == "accuracy" else None
        return replace(found, chance=chance, has_all_classes=is_fair, classes=len(shares))

    def _figures(self, loss: float) -> dict[str, Any]:
        """The usual figures that apply to these outputs and targets."""
        sums, probe = self._sums, self._probe
        figures: dict[str, Any] = {}
        has_classes = probe is None or probe.trains_classes
        if has_classes and sums["labels"] and not sums["values"]:
            figures["accuracy"] = sums["right"] / sums["labels"]
            if self._target_dimensions > 2:
                seen = sums["union"] > 0
                figures["mean_iou"] = np.mean(sums["intersection"][seen] / sums["union"][seen])
            elif self._target_dimensions == 2 and not self._has_own_loss:
                figures["perplexity"] = math.exp(min(loss, 700))
        elif has_classes and sums["values"] and self._has_own_loss and not sums["not_binary"]:
            are_logits = sums["not_probable"] and not (probe and probe.rules_out_logits)
            wrong, both = sums["as_logits" if are_logits else "as_probabilities"]
            figures["accuracy"] = 1 - wrong / sums["answers"]
            if self._target_dimensions > 2 and wrong + both:
                figures["iou"] = both / (wrong + both)
        elif sums["values"] and (probe is None or probe.trains_estimates):
            figures["rmse"] = math.sqrt(sums["error"] / sums["values"])
            spread = sums["squares"] - np.sum(sums["total"] ** 2 / np.maximum(sums["totalled"], 1))
            if spread > 0:
                figures["r2"] = 1 - sums["error"] / spread
        return figures

    def _class_shares(self) -> NDArray[Any] | None:
        """The share of each class in the test data, if a sample has one label."""
        sums = self._sums
        if np.any(sums["by_class"]):
            return np.asarray(sums["by_class"] / sums["labels"])
        if sums["values"] == sums["rows"] > 0 and not sums["not_binary"]:
            positive = float(np.sum(sums["total"])) / sums["values"]
            return np.array([1 - positive, positive])
        return None

    def _count(self, **amounts: Any) -> None:
        for name, amount in amounts.items():
            self._sums[name] += amount

    def _is_one_hot(self, targets: NDArray[Any]) -> bool:
        has_columns = self._may_be_one_hot and targets.ndim > 1 and targets.shape[1] > 1
        return has_columns and targets.min() >= 0 and np.allclose(targets.sum(1), 1)

    def _add_classes(
        self, outputs: NDArray[Any], targets: NDArray[Any], axis: int, gradient: Gradient | None
    ) -> int:
        """Count the right answers; return the number of labels."""
        self._target_dimensions = targets.ndim
        found, classes, ignored = outputs.argmax(axis), outputs.shape[axis], self._ignored
        is_label = (targets >= 0) & (targets < classes) & (targets != ignored)
        if self._probe and gradient:
            is_label &= self._probe.counted_labels(gradient, outputs.shape, axis, targets, ignored)
        self._right_by_row = _by_row(found == targets, is_label)
        found, labels = found[is_label], targets[is_label]
        right = labels[found == labels]
        self._count(labels=len(labels), right=len(right))
        if targets.ndim == 1:
            self._count(by_class=np.bincount(labels, minlength=classes))
        if targets.ndim > 2:
            both, said, true = (np.bincount(a, minlength=classes) for a in (right, found, labels))
            self._count(intersection=both, union=said + true - both)
        return len(labels)

    def _add_numbers(
        self, outputs: NDArray[Any], targets: NDArray[Any], gradient: Gradient | None
    ) -> int:
        """Sum up outputs and targets of one shape; return how many of them count."""
        is_counted = np.ones(targets.shape, bool)
        if self._probe and gradient and targets.size:
            is_counted = self._probe.counted_numbers(gradient, outputs, targets)
        self._add_binary(outputs, targets, is_counted)
        if not is_counted.all():  # a pair of zeros adds nothing to any sum
            outputs, targets = np.where(is_counted, outputs, 0), np.where(is_counted, targets, 0)
        y, values = targets.astype(np.float64), int(is_counted.sum())
        columns = y if targets.ndim == 2 else y.ravel()  # each output has a mean of its own
        if np.shape(self._sums["total"]) not in ((), columns.shape[1:]):
            # sequences of varying length have no r2
            self._sums["total"] = self._sums["totalled"] = math.nan
        self._count(
            values=values,
            error=np.square(outputs - y).sum(),
            total=columns.sum(axis=0),
            totalled=is_counted.reshape(columns.shape).sum(axis=0),
            squares=np.square(y).sum(),
            not_binary=((y != 0) & (y != 1)).sum(),
        )
        self._target_dimensions = targets.ndim
        return values

    def _add_binary(
        self, outputs: NDArray[Any], targets: NDArray[Any], is_counted: NDArray[np.bool_]
    ) -> None:
        """Count the wrong answers and the true positives, in case all targets are 0 or 1."""
        # A Dice loss is flat on an image or a batch without a 1, which is no padding.
        within = tuple(range(1 if targets.ndim > 2 else 0, targets.ndim))
        is_counted = is_counted | ((targets == 0) & ~is_counted.any(within, keepdims=True))
        threshold = 0.0 if ((outputs < 0) | (outputs > 1)).any() else 0.5
        self._right_by_row = _by_row((outputs > threshold) == targets, is_counted)
        outputs, y = outputs[is_counted], targets[is_counted] == 1
        self._count(answers=len(y), not_probable=((outputs < 0) | (outputs > 1)).sum())
        for kind, said in (("as_logits", outputs > 0), ("as_probabilities", outputs > 0.5)):
            self._sums[kind] += np.array([(said != y).sum(), (said * y).sum()])

    def _keep(self, outputs: NDArray[Any], targets: NDArray[Any]) -> None:
        is_full = self._block_bytes + outputs.nbytes > BLOCK_BYTES
        if self._block and (is_full or self._block[0][0].shape[1:] != outputs.shape[1:]):
            self._call_metrics()
        self._block.append((outputs, targets))
        self._block_bytes += outputs.nbytes

    def _call_metrics(self) -> None:
        block, self._block, self._block_bytes = self._block, [], 0
        if not block or self._task.metrics is None:
            return
        try:
            with user_errors("metrics()", self._task.path):
                outputs, targets = map(np.concatenate, zip(*block, strict=True))
                for name, value in checked_metrics(self._task.metrics, outputs, targets).items():
                    self._custom[name].append((value, len(targets)))
        except TaskError as error:
            self._fault = str(error)


def _by_row(is_right: NDArray[np.bool_], is_counted: NDArray[np.bool_]) -> NDArray[Any]:
    """Return each row's right answers, (n,), scaled so that their mean is the accuracy."""
    right = (is_right & is_counted).sum(axis=tuple(range(1, is_right.ndim)))
    return np.asarray(right * (len(right) / max(int(is_counted.sum()), 1)))


def _in_units_of(loss: float, of_blocks: list[float]) -> list[float]:
    """Scale the losses of a batch's blocks to its own, which may be a sum over the rows."""
    total = sum(of_blocks)
    is_sum = abs(loss - total) < abs(loss - total / len(of_blocks))
    return [one * len(of_blocks) for one in of_blocks] if is_sum else of_blocks


def _has_a_label_each(outputs: NDArray[Any], targets: NDArray[Any], class_axis: int) -> bool:
    """Whether type and shapes allow that these are scores of classes, and their labels."""
    if targets.dtype.kind not in "iu" or outputs.ndim < 2:
        return False
    return bool(np.moveaxis(outputs, class_axis, 0).shape[1:] == targets.shape)
