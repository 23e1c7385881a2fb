"""Gradient inversion: reads training records out of the change of a model's first dense layer.

A neuron's weight change divided by its bias change is a weighted mean of the records that
activated it, and the record itself if only one did (Phong et al., IEEE TIFS 13(5), 2018). *Trap
weights* make neighbouring neurons differ by single records, and convolutions pass the image through
(Fowl et al., arXiv:2110.13057; Boenisch et al., arXiv:2112.02918).

The true records serve only to score what was read.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Layout, Vector

_PIXELS_MIN = 49


@dataclass(frozen=True, slots=True)
class Target:
    """The dense layer that is attacked.

    Attributes:
        weight, bias: names of its arrays.
        shape: of a record as it arrives there: behind convolutions, the pooled image.
        is_transposed: the weight is (inputs, neurons).
    """

    layout: Layout
    weight: str
    bias: str
    shape: tuple[int, ...]
    is_transposed: bool

    @classmethod
    def find(cls, layout: Layout, shape: tuple[int, ...]) -> Target | None:
        """The first dense layer, if it has a bias and records of this shape can reach it."""
        channels = 0
        for entry, after in pairwise(layout.entries):
            if len(entry.shape) == 4:
                channels = entry.shape[0]
            if len(entry.shape) != 2:
                continue
            bias = next((e for e in layout.entries if e.name == "intercepts_.0"), after)
            is_square = entry.shape[0] == entry.shape[1]
            is_transposed = entry.name[-1].isdigit() if is_square else bias.size == entry.shape[1]
            neurons, inputs = entry.shape[:: -1 if is_transposed else 1]
            if channels and len(shape) == 3:
                pool = max(math.isqrt(shape[1] * shape[2] * channels // inputs), 1)
                shape = shape[0], shape[1] // pool, shape[2] // pool
                fits = inputs == channels * shape[1] * shape[2] >= channels * _PIXELS_MIN
            else:
                fits = inputs == math.prod(shape)
            is_found = fits and bias.shape == (neurons,) and math.prod(shape) <= inputs
            return cls(layout, entry.name, bias.name, shape, is_transposed) if is_found else None
        return None

    def arriving(self, records: NDArray[Any]) -> NDArray[np.float64]:
        """(n, ...) records as (n, features) inputs of the layer."""
        if records.shape[1:] != self.shape:
            (channels, high, wide), pool = self.shape, records.shape[2] // self.shape[1]
            cut = records[..., : high * pool, : wide * pool]
            records = cut.reshape(-1, channels, high, pool, wide, pool).max(axis=(3, 5))
        return records.reshape(len(records), -1).astype(np.float64)

    def candidates(self, delta: Vector) -> NDArray[np.float64]:
        """The (m, features) records that a (d,) change of the model suggests."""
        weight, bias = (part.astype(np.float64) for part in self._layer(delta))
        weight, bias = (np.concatenate([part, np.diff(part, axis=0)]) for part in (weight, bias))
        has_moved = np.abs(bias) > 1e-9
        return weight[has_moved] / bias[has_moved, None]

    def trap(self, public: NDArray[Any]) -> Vector:
        """(d,) weights whose neurons all measure a record's mean, each with its own threshold.

        Args:
            public: (n, ...) records like the victim's, which place the thresholds.
        """
        vector = np.zeros(self.layout.size, np.float32)
        for name, view in self.layout.views(vector).items():
            if view.ndim == 4:
                view[..., view.shape[2] // 2, view.shape[3] // 2] = np.eye(*view.shape[:2])
            elif view.ndim == 2 and name != self.weight:
                rows = view.T if self.is_transposed else view
                rows[:] = np.linspace(0.1, 1, len(rows))[:, None] / rows.shape[1]
            elif view.ndim == 1 and (name.endswith("weight") or "running_var" in name):
                view[:] = 1
        weight, bias = self._layer(vector)
        weight[:] = 1 / weight.shape[1]
        bias[:] = -np.quantile(self.arriving(public).mean(1), np.arange(len(bias)) / len(bias))
        return vector

    def _layer(self, vector: Vector) -> tuple[Vector, Vector]:
        views = self.layout.views(vector)
        weight = views[self.weight].T if self.is_transposed else views[self.weight]
        return weight[:, : math.prod(self.shape)], views[self.bias]


class Reading:
    """The closest candidate to each of a victim's records.

    Attributes:
        records, closest: (n, features) each.
        errors: (n,) their distance, relative to the record's distance from the mean record.
    """

    def __init__(self, records: NDArray[np.float64]) -> None:
        self.records, self.closest = records, np.zeros_like(records)
        self.errors = np.full(len(records), np.inf)
        self._squares = np.square(records).sum(1)
        self._scales = np.linalg.norm(records - records.mean(0), axis=1) + 1e-12

    @property
    def read(self) -> int:
        """Records with an error below 0.1; below less if few features could match by chance."""
        return int((self.errors < 0.1 ** min(max(16 / self.records.shape[1], 1), 4)).sum())

    def compare(self, candidates: NDArray[np.float64]) -> None:
        """Keep those of (m, features) candidates that are closer than any before."""
        if len(candidates):
            squared = np.square(candidates).sum(1) - 2 * (self.records @ candidates.T)
            errors = np.sqrt(np.maximum(squared.min(1) + self._squares, 0)) / self._scales
            is_closer = errors < self.errors
            self.closest[is_closer] = candidates[squared.argmin(1)[is_closer]]
            self.errors[is_closer] = errors[is_closer]
