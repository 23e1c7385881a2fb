"""Carries a trained model over to another spec, so that a new spec does not restart training.

Each old input of a column is expressed, by least squares, as a linear function of that column's new
inputs. Multiplying the first layer by that map gives nearly the same predictions. Outputs follow
their classes, or the label's new scale.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.products.tables.columns.table import level_key
from p2pfl.products.tables.model.encoding import blocks, bucket_blocks
from p2pfl.products.tables.model.network import BUCKETS, LINEAR, Network
from p2pfl.products.tables.spec.spec import NumberLabel, Spec

_NEW_CLASS_LOGIT = -4.0


def carry_over(old: Network, weights: Vector, new: Network, initial: Vector) -> Vector | None:
    """The weights of `new` that predict as `old` does with `weights`.

    Args:
        initial: of the new model; they stay where the old one has nothing to say.

    Returns:
        (d,) float32; None if the two have other hidden layers, or no column or nothing to
        predict in common.
    """
    outputs = _output_map(old.spec, new.spec)
    columns = old.spec.features
    shared = {
        key
        for key, one in new.spec.features.items()
        if key in columns and one.is_like(columns[key])
    }
    if outputs is None or old.spec.hidden != new.spec.hidden or not shared:
        return None
    arrays = {name: view.astype(float) for name, view in old.layout.views(weights).items()}
    matrix, shift = outputs
    for name in old.output_weights:
        arrays[name] = arrays[name] @ matrix
    output_bias = old.output_weights[-1]
    arrays[output_bias] += shift
    fresh = new.layout.views(initial)
    carried = {name: np.zeros(fresh[name].shape) for name in old.input_weights}
    places = dict(zip(old.spec.features, blocks(old.spec), strict=True))
    for (key, column), block in zip(new.spec.features.items(), blocks(new.spec), strict=True):
        if key not in shared:
            continue
        inputs = column.input_map(columns[key])
        for name in old.input_weights:
            mapped = inputs @ arrays[name][places[key]]
            carried[name][block] = mapped[:-1]
            arrays[output_bias if name == LINEAR else name.replace("weight", "bias")] += mapped[-1]
    before = arrays.pop(BUCKETS, np.empty(0))
    if BUCKETS in fresh:
        carried[BUCKETS] = _carried_buckets(old.spec, before, new.spec)
    with np.errstate(over="ignore"):
        result = new.layout.flatten(
            {n: a.astype(np.float32) for n, a in (arrays | carried).items()}
        )
    return result if np.isfinite(result).all() else None


def _carried_buckets(old: Spec, weights: NDArray[np.float64], new: Spec) -> NDArray[np.float64]:
    """The weights of all new buckets; zero for a column that had none."""
    places = bucket_blocks(old)
    columns = old.features
    carried = []
    for key, column in new.features.items():
        if column.bucket_count and key in places and columns[key].kind == column.kind:
            carried.append(column.carried_buckets(columns[key], weights[places[key]]))
        else:
            carried.append(np.zeros((column.bucket_count, new.outputs)))
    return np.concatenate(carried)


def _output_map(old: Spec, new: Spec) -> tuple[NDArray[np.float64], NDArray[np.float64]] | None:
    """The matrix and the shift that turn the old outputs into the new ones."""
    if isinstance(old.label, NumberLabel) and isinstance(new.label, NumberLabel):
        scale = old.label.deviation / new.label.deviation
        shift = (old.label.mean - new.label.mean) / new.label.deviation
        return np.array([[scale]]), np.array([shift])
    same = np.array([[level_key(a) == level_key(b) for b in new.classes] for a in old.classes])
    if same.sum() < 2:
        return None
    matrix = same.astype(float)
    shifts = np.where(same.any(axis=0), 0.0, _NEW_CLASS_LOGIT)
    if len(old.classes) == 2:  # one logit, of the second class against the first
        matrix = (matrix[1:] - matrix[:1]) / 2
    if len(new.classes) == 2:
        return matrix[:, 1:] - matrix[:, :1], shifts[1:]
    return matrix, shifts
