"""Validation of a task's data, metrics and updates.

Each error is one sentence with the value and the bound.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pfl.core.parameters import Vector, is_finite
from p2pfl.errors import LearnerError, TaskError
from p2pfl.ports import Update

type Arrays = tuple[NDArray[Any], NDArray[Any]]
"""(x, y): samples along the first dimension of both."""

type Metrics = Callable[[NDArray[Any], NDArray[Any]], Mapping[str, float]]
"""(outputs (n, ...), targets (n, ...)) -> figures by name; `accuracy` replaces the usual one."""

IGNORED = -100
"""The label of a sample, token or pixel that has none, as in torch and transformers."""


def checked_data(
    x: ArrayLike, y: ArrayLike, where: str, names: tuple[str, str] = ("x", "y")
) -> Arrays:
    """Validate samples and targets, and convert them to the dtypes that learners use.

    Floating numbers become float32; integer targets become int64 classes; integer samples keep
    their type (token ids, bytes of images that the model scales itself).

    Args:
        x: (n, ...) finite numbers, n >= 1.
        y: (n, ...) classes 0, 1, ... or finite targets.
        where: what the data came from, for the error's text.
        names: what `x` and `y` are called there.

    Returns:
        (x, y); the same memory where nothing had to be converted.

    Raises:
        TaskError: naming which of the two, the value and the bound; rows count from 0.
    """
    checked = tuple(as_numbers(a, where, n) for a, n in zip((x, y), names, strict=True))
    rows = tuple(len(a) for a in checked)
    if rows[0] != rows[1]:
        raise TaskError(
            f"{where}: {names[0]} has {rows[0]} rows but {names[1]} has {rows[1]}, "
            "expected equally many"
        )
    targets = checked[1]
    if np.issubdtype(targets.dtype, np.integer):
        targets = targets.astype(np.int64, copy=False)
        if len(bad := np.argwhere((targets < 0) & (targets != IGNORED))):
            raise TaskError(
                f"{where}: {names[1]} has class {targets[tuple(bad[0])]} in row {bad[0][0]}, "
                f"classes are 0, 1, 2, ... and {IGNORED} for none"
            )
    return checked[0], targets


def labelled(x: NDArray[Any], y: NDArray[Any], where: str, model: str) -> Arrays:
    """The rows that have a class, for a classifier that cannot ignore the others.

    Raises:
        TaskError: y is not one class per row, or no row has one.
    """
    if y.ndim != 1 or y.dtype.kind != "i":
        raise TaskError(
            f"{where}: y has dtype {y.dtype} and shape {y.shape}, "
            f"{model} needs one integer class per row"
        )
    has_label = y != IGNORED
    if not has_label.any():
        raise TaskError(f"{where}: y is {IGNORED} in all {len(y)} rows, expected some classes")
    return (x, y) if has_label.all() else (x[has_label], y[has_label])


def checked_metrics(
    metrics: Metrics, outputs: NDArray[Any], targets: NDArray[Any]
) -> dict[str, float]:
    """Call the user's `metrics` and convert its values to floats.

    Raises:
        TaskError: it did not return a mapping of names to numbers.
    """
    figures = metrics(outputs, targets)
    try:
        return {str(name): float(value) for name, value in figures.items()}
    except AttributeError, TypeError, ValueError:
        raise TaskError(f"metrics() must return a dict of numbers, got {figures!r}") from None


def checked_update(delta: Vector, losses: NDArray[Any], learning_rate: float) -> Update:
    """Build the `Update` of some local steps, after checking that it is finite.

    Args:
        delta: (d,) float32.
        losses: (K,) before each step.
        learning_rate: of the steps.

    Raises:
        LearnerError: loss or weights became non-finite.
    """
    steps, total = len(losses), sum(losses.tolist())
    if not math.isfinite(total):
        at = np.isfinite(losses).argmin()
        raise LearnerError(f"loss is {losses[at]} in local step {at + 1} of {steps}")
    if not is_finite(delta):
        raise LearnerError(f"weights are not finite after {steps} local steps")
    return Update(delta, steps, total / steps, learning_rate)


def describe(value: object) -> str:
    """A value's type, with its shape or length, for error messages."""
    if isinstance(value, type):
        return f"the class {value.__name__} itself"
    if isinstance(shape := getattr(value, "shape", None), tuple):
        return f"{type(value).__name__} of shape {tuple(shape)}"
    return type(value).__name__ + (f" of {len(value)}" if isinstance(value, tuple | list) else "")


def on_host(values: Any) -> Any:
    """Copy a torch tensor from an accelerator, where numpy cannot read it; all else passes."""
    return values.cpu() if getattr(values, "is_cpu", None) is False else values


def _table(table: Any, where: str, name: str) -> NDArray[np.float32]:
    """Convert a pandas table of numbers and booleans, naming the column that is neither."""
    columns = []
    for title, column in table.items():
        what = f"column '{title}' of {name}"
        try:
            if column.dtype.kind in "mM":
                raise TypeError(f"its type is {column.dtype}")
            values = column.astype("Float64").to_numpy(np.float64, na_value=np.nan)
        except (TypeError, ValueError) as error:
            raise TaskError(
                f"{where}: {what} is not numeric ({error}); drop it, or encode it with "
                "pandas.get_dummies (with privacy, also list the result: columns = [...])"
            ) from None
        columns.append(as_numbers(values, where, what))
    return np.array(columns, np.float32).T.copy()


def as_numbers(values: Any, where: str, name: str) -> NDArray[Any]:
    """Convert x or y as `checked_data` says; a pandas table becomes float32."""
    if hasattr(values, "columns") and hasattr(values, "items"):
        is_label_column = name == "y" and len(values.columns) == 1
        values = values.iloc[:, 0] if is_label_column else _table(values, where, name)
    try:
        array = np.asarray(on_host(values))
    except (ValueError, TypeError, RuntimeError) as error:
        raise TaskError(f"{where}: {name} is not an array of numbers: {error}") from None
    if array.dtype.kind not in "biuf":
        raise TaskError(f"{where}: {name} has dtype {array.dtype}, expected numbers")
    if array.ndim == 0 or array.size == 0:
        raise TaskError(f"{where}: {name} has shape {array.shape}, expected at least one row")
    if array.dtype.kind == "b":
        return array.astype(np.int64)
    if array.dtype.kind != "f":
        return array
    with np.errstate(over="ignore"):
        array = array.astype(np.float32, copy=False)
    if not is_finite(array.ravel()):
        bad = np.flatnonzero(~np.isfinite(array).reshape(len(array), -1).all(axis=1))
        kind = "NaN" if np.isnan(array[bad]).any() else "infinity (in float32)"
        raise TaskError(
            f"{where}: {name} has {kind} in {len(bad)} of {len(array)} rows, first row {bad[0]}"
        )
    return array
