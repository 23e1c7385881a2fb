"""Says in an export which of its arrays the seal covers, so that their digest can be recomputed.

An export has no order of arrays, also holds private and frozen ones, and has variances where the
sealed weights have their square roots.
"""

from __future__ import annotations

import json

import numpy as np
from numpy.typing import NDArray
from pydantic import NonNegativeInt, TypeAdapter, ValidationError

from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.parameters import SQRT
from p2pfl.errors import StateError
from p2pfl.ports import State, own_prefixes, renamed
from p2pfl.storage.checkpoint_file import CheckpointFile

KEY = "sealed_arrays"
"""JSON: the layout's entries in order, each with the roots that squaring loses, by their place."""

_ADAPTER = TypeAdapter(dict[str, dict[NonNegativeInt, float]])


def entries(found: CheckpointFile) -> dict[str, str]:
    """Return the metadata of a model; none unless it is sealed."""
    if found.saved.provenance.sealed is None:
        return {}
    listed: dict[str, dict[int, float]] = {}
    for name, view in found.layout.views(found.saved.weights).items():
        roots = view.ravel()
        lost = np.flatnonzero(_bits_differ(roots)) if name.endswith(SQRT) else ()
        listed[name] = {int(at): float(roots[at]) for at in lost}
    return {KEY: json.dumps(renamed(listed, own_prefixes(found.saved.learner)))}


def decode(text: str, arrays: State) -> dict[str, Vector]:
    """The parts of the sealed weights, in order, by the names of their arrays in the export.

    Raises:
        StateError: the text is damaged, or does not fit the arrays.
    """
    try:
        listed = _ADAPTER.validate_json(text)
    except ValidationError:
        raise StateError("its list of sealed arrays is damaged") from None
    parts = {}
    for entry, lost in listed.items():
        name = entry.removesuffix(SQRT)
        if name not in arrays or arrays[name].dtype != np.float32:
            raise StateError(f"it lacks the array '{name[:80]}' of float32")
        values = arrays[name].ravel()
        parts[name] = _roots(values, lost) if entry.endswith(SQRT) else values
    return parts


def _bits_differ(roots: Vector) -> NDArray[np.bool_]:
    with np.errstate(all="ignore"):
        return np.not_equal(np.sqrt(np.square(roots)).view(np.uint32), roots.view(np.uint32))


def _roots(squares: Vector, lost: dict[int, float]) -> Vector:
    with np.errstate(all="ignore"):
        roots = np.sqrt(squares)
        for at, root in lost.items():
            if at < len(roots):
                roots[at] = root
        if not np.array_equal(np.square(roots), squares):
            raise StateError("its variances are not the squares of sealed values")
    return roots
