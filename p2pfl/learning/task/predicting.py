"""Prepares the inputs of a prediction as in training: by column, converted and scaled."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from p2pfl.errors import TaskError
from p2pfl.learning.data.data import Schema
from p2pfl.learning.task_type import Task
from p2pfl.learning.validation import as_numbers
from p2pfl.ports import Predictor, State


def with_preparation(
    task: Task, schema: Schema, make: Callable[[State], Predictor], arrays: State
) -> Predictor:
    """Make a predictor that orders named columns, and applies `swarm_scaling`."""
    inner, scaling = make(arrays), task.scaling_in_use
    if scaling is None and not schema.columns:
        return inner

    def predict(*inputs: Any, **named: Any) -> Any:
        if len(inputs) + bool(named) != 1:
            raise TaskError("predict() of this model takes one table, or its columns by name")
        x = named or inputs[0]
        if isinstance(x, Mapping) and len(x) == 1 and not x.keys() & set(schema.columns):
            (x,) = x.values()  # under the name of the model's argument
        if schema.columns:
            x = _by_name(x, schema.columns)
        if scaling is None:
            return inner.predict(x)
        x = np.asarray(x)
        if x.shape[-1:] != (len(scaling.mean),):
            raise TaskError(f"x has shape {x.shape}, expected (rows, {len(scaling.mean)})")
        return inner.predict((x - np.array(scaling.mean)) / np.array(scaling.deviation))

    return Predictor(inner.module, predict)


def _by_name(x: Any, columns: Sequence[str]) -> Any:
    """Return these columns of a frame, a row or a dict, (rows, columns); all else passes.

    Raises:
        TaskError: a name is missing or ambiguous, or a frame's column would not train.
    """
    if hasattr(x, "iloc") and x.ndim == 1:  # a row of pandas
        x = x.to_frame().T
    given = x if isinstance(x, Mapping) else getattr(x, "columns", None)
    if given is None:
        return x
    keys, names = list(given), list(map(str, given))
    if names != list(columns):
        for name in columns:
            if name not in names:
                raise TaskError(
                    f"the rows lack the column '{name}', which the model reads; name the columns "
                    "as in training, or give an array in that order"
                )
            if names.count(name) > 1:
                raise TaskError(f"the rows have several columns '{name}'; keep one")
        keys = [keys[names.index(name)] for name in columns]
        x = x if isinstance(x, Mapping) else x[keys]
    if isinstance(x, Mapping):
        return np.column_stack([x[key] for key in keys]).tolist()  # JSON has no types
    return as_numbers(x, "predict()", "the rows") if len(x) else np.zeros(x.shape, np.float32)
