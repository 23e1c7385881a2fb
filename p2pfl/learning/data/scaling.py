"""Standardises the columns of a task that says `swarm_scaling = True`.

Sites that standardise each by itself give the same number different meanings. Real nodes agree on
one scaling (`products/tables/task/scaled_task.py`); a simulation takes that of all the task's data.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import TaskError
from p2pfl.learning.data.data import Data, as_arrays
from p2pfl.learning.validation import Arrays

SCALING = "scaling"
"""The name of a `Scaling` among the facts of a layout, and in an export's metadata."""


@dataclass(frozen=True)
class Scaling:
    """The model sees (x - mean) / deviation; each has one value per column."""

    mean: tuple[float, ...]
    deviation: tuple[float, ...]

    @classmethod
    def of(cls, data: Data, where: str) -> Scaling:
        """The scaling of these data; raises as `columns_of`."""
        x = columns_of(data, where)
        deviation = x.std(axis=0, dtype=float)
        deviation[deviation == 0] = 1
        return cls(tuple(x.mean(axis=0, dtype=float).tolist()), tuple(deviation.tolist()))

    @classmethod
    def of_model(cls, about: Mapping[str, str]) -> Scaling | None:
        """The scaling in the metadata of a saved model, if it has one."""
        if SCALING not in about:
            return None
        return cls(**{key: tuple(values) for key, values in json.loads(about[SCALING]).items()})

    def facts(self) -> dict[str, str]:
        """The scaling as a fact of a `Layout`."""
        return {SCALING: json.dumps(asdict(self))}

    def apply(self, data: Data, where: str) -> Arrays:
        """Standardise x.

        Raises:
            TaskError: as `columns_of`, or it has another number of columns.
        """
        x = columns_of(data, where)
        if x.shape[1] != len(self.mean):
            raise TaskError(f"{where}: x has {x.shape[1]} columns, expected {len(self.mean)}")
        scaled = (x - np.array(self.mean)) / np.array(self.deviation)
        return scaled.astype(np.float32), as_arrays(data, "swarm_scaling")[1]


def columns_of(data: Data, where: str) -> NDArray[Any]:
    """The x of some data, (n, columns).

    Raises:
        TaskError: they are no table.
    """
    x = as_arrays(data, "swarm_scaling")[0]
    if x.ndim != 2:
        raise TaskError(f"{where}: x has shape {x.shape}, swarm_scaling needs (rows, columns)")
    return x
