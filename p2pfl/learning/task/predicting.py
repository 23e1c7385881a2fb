"""Prepares the inputs of a prediction as those of training were: by column, and scaled."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from p2pfl.errors import TaskError
from p2pfl.learning.data.data import Schema
from p2pfl.learning.task_type import Task
from p2pfl.ports import Predictor, State


def with_preparation(
    task: Task, schema: Schema, make: Callable[[State], Predictor], arrays: State
) -> Predictor:
    """Make a predictor that orders named columns, and applies `swarm_scaling`."""
    inner, scaling = make(arrays), task.scaling_in_use
    if scaling is None and not schema.columns:
        return inner

    def predict(x: Any) -> Any:
        given = x if isinstance(x, Mapping) else getattr(x, "columns", ())
        names = {str(name): name for name in given}
        if not names.keys().isdisjoint(schema.columns):
            if missing := [name for name in schema.columns if name not in names]:
                raise TaskError(f"the rows lack the column '{missing[0]}', which the model reads")
            columns = np.column_stack([x[names[name]] for name in schema.columns])
            x = columns.tolist() if isinstance(x, Mapping) else columns  # JSON has no types
        if scaling is None:
            return inner.predict(x)
        x = np.asarray(x)
        if x.shape[-1:] != (len(scaling.mean),):
            raise TaskError(f"x has shape {x.shape}, expected (rows, {len(scaling.mean)})")
        return inner.predict((x - np.array(scaling.mean)) / np.array(scaling.deviation))

    return Predictor(inner.module, predict)
