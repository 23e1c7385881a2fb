"""What a model computes from generated weights and inputs, as a `Setting` that nodes compare.

Equal shapes do not make equal models: Tanh and ReLU give one weight two meanings. Neither rows nor
trained weights enter, and the arithmetic is float32 on the CPU. A model whose outputs are random,
or amplify rounding, gets no such setting, because equal models must never be kept apart.
"""

from __future__ import annotations

import logging
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from hashlib import shake_128
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Layout, Vector
from p2pfl.core.parameters.settings import OUTPUTS_TOLERANCE, Kind, Setting, Settings, other_outputs
from p2pfl.errors import P2pflError, StateError
from p2pfl.learning.user_code import user_errors
from p2pfl.ports import State

log = logging.getLogger(__name__)

type Shape = tuple[int, ...]
Floats = NDArray[np.float32]

SETTINGS = "settings"
"""Entry of a `State`: the encoded settings under which the weights were trained."""
VALUES_MAX = 1 << 25
"""A larger model is not run: that would delay its start by seconds."""
ROWS = 8
SIZES = (8, 28, 32, 64, 1024)
"""Tried in turn for a length, a height or a width, so that the rows' own stay unknown."""
SAMPLED_VALUES = 4096

_INPUT_VALUES_MAX = 1 << 21
_JITTER = 1e-5
"""A hundred times the rounding of float32, by which processors differ."""
_SIGNS = np.frombuffer(shake_128(b"p2pfl settings").digest(3 * SAMPLED_VALUES), np.uint8)
_PROJECTIONS = np.where(_SIGNS & 1, 1.0, -1.0).reshape(3, SAMPLED_VALUES)


def projections(values: NDArray[np.float64]) -> NDArray[np.float64]:
    """(3,) fixed random projections of at most `SAMPLED_VALUES`, divided by their norm."""
    projected: NDArray[np.float64] = _PROJECTIONS[:, : len(values)] @ values
    return projected / float(np.linalg.norm(values) or 1.0)


def generated(name: str, shape: Shape, jitter: float = 0.0) -> Floats:
    """Uniform values in (-1, 1) that follow from a name; `jitter` moves each by that share."""
    raw = np.frombuffer(shake_128(name.encode()).digest(math.prod(shape)), np.uint8)
    levels = (np.arange(256) - 127.5) / 128
    return np.asarray((levels * (1 + jitter * levels)).astype(np.float32)[raw].reshape(shape))


def generated_weights(layout: Layout, jitter: float) -> Vector:
    """(d,) weights at the scale of He's, for a model whose matrices are (inputs, outputs)."""
    arrays = {}
    for entry in layout.entries:
        scale = math.sqrt(6 / max(entry.shape[0], 1)) if len(entry.shape) > 1 else 0.5
        arrays[entry.name] = generated(entry.name, entry.shape, jitter) * scale
    return layout.flatten(arrays)


def outputs_setting(inputs: str, outputs: Any, layers: str = "") -> Setting:
    """The setting for one run of a model.

    Args:
        inputs: describes all that was generated; only runs with one description are compared.
        outputs: an array of any shape.
        layers: names the model's activations, for the user.

    Raises:
        ValueError: the outputs are all zero, or not finite.
    """
    flat = np.ravel(outputs)
    values = flat[:: math.ceil(len(flat) / SAMPLED_VALUES)].astype(np.float64)
    norm = float(np.linalg.norm(values))
    if not 0 < norm < math.inf:
        raise ValueError(f"the norm of the outputs is {norm}")
    sketch = np.append(projections(values), math.log(norm)).round(3)
    name = shake_128(inputs.encode()).hexdigest(4)
    return Setting(Kind.OUTPUTS, name, layers, tuple(sketch.tolist()))


def attempt[T](run: Callable[..., T], *arguments: Any) -> T | None:
    """Run the user's model; None if it cannot compute on what was generated."""
    try:
        with (
            user_errors("the model"),
            warnings.catch_warnings(action="ignore"),
            np.errstate(all="ignore"),
        ):
            return run(*arguments)
    except P2pflError as error:
        log.debug("generated inputs do not suit %s", error)
        return None


def repeatable(run: Callable[[float], Setting]) -> Setting | None:
    """The setting that `run(jitter)` gives, if a second run with some jitter confirms it."""
    first = attempt(run, 0.0)
    second = first and attempt(run, _JITTER)
    if first is None or second is None or first.name != second.name:
        return None
    spread = np.abs(np.subtract(first.sketch, second.sketch)).max()
    return first if spread <= OUTPUTS_TOLERANCE / 4 else None


def with_generic_sizes(
    shapes: Sequence[Shape], run: Callable[[Sequence[Shape], float], Setting]
) -> Setting | None:
    """The `repeatable` setting for inputs of these shapes, with `SIZES` wherever they do too.

    A size of the data remains only if the model accepts none of those. Axes of one size change
    together, as those of tokens and their mask must.
    """
    sizes = [size for shape in shapes for size in shape[1:]]
    chosen = {size: size for size in sizes}

    def resized(by: dict[int, int]) -> list[Shape]:
        return [(ROWS, *(by[size] for size in shape[1:])) if shape else () for shape in shapes]

    def bounded(tried: Sequence[Shape], jitter: float) -> Setting:
        if sum(map(math.prod, tried)) > _INPUT_VALUES_MAX:
            raise ValueError(f"inputs of the shapes {tried} are too large")
        return run(tried, jitter)

    def accepted(size: int) -> Iterator[int]:
        return (n for n in SIZES if attempt(bounded, resized(chosen | {size: n}), 0.0))

    for size in chosen:
        chosen[size] = next(accepted(size), size)
    return repeatable(lambda jitter: bounded(resized(chosen), jitter))


def settings_entry(settings: Settings) -> State:
    """These settings as part of a `State`."""
    return {SETTINGS: np.frombuffer(settings.encoded, np.uint8)} if settings.items else {}


def saved_settings(state: State) -> Settings:
    """The settings in a `State`; none in one of a release that did not save them."""
    return Settings.decode(state[SETTINGS].tobytes()) if SETTINGS in state else Settings()


def check_outputs(settings: Settings, saved: Settings) -> None:
    """Refuse a checkpoint whose weights were trained in a model that computes something else.

    Raises:
        StateError: the two models give other outputs from equal weights.
    """
    for now, before in settings.differences(saved):
        if now.kind is Kind.OUTPUTS:
            raise StateError(
                "the model has changed since the checkpoint: it gives "
                f"{other_outputs(now, before, 'now {}, before {}')}; undo that change to "
                "continue, or give another state directory to begin anew"
            )
