"""Robust aggregation: one new model from our own and several others, of which some may lie.

Each rule is one function, its paper in the docstring, registered under the name that
`robust.rule` gives:

    @rule("median", min_models=lambda f: 2 * f + 1)         sees the values: (n, k) -> (k,)
    @rule("krum", min_models=..., by_distance=True)         sees n points: (n, n) -> weights (n,)

A rule by distance does not change when all models are turned or moved together. So it gets the
models in a frame of their own: n numbers each however many weights a model has, with the same
distances. One pass over the models makes the frame and one applies the weights; iterations in
between cost nothing that grows with the models.

Rules of the file: row 0 is our own model and honest, f of the others may be anything finite;
float64 throughout; models are handled in blocks of columns, so that an aggregation needs its answer
and a few megabytes, never a second stack.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pfl.config import NodeConfig, RobustConfig
from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.registry import Registry
from p2pfl.errors import ConfigError

Floats: TypeAlias = NDArray[np.float64]
Aggregate: TypeAlias = Callable[[Floats, int, float], Floats]
"""(values (n, k) or points (n, n), f, clip radius or 0) -> values (k,) or weights (n,)."""

CENTRINGS = 3
"""Times that centred clipping moves its centre; the paper shows that few suffice from a good one,
and our own model, which is honest, is good."""

_BLOCK_PRODUCTS = 1 << 18
"""Multiplications in a block's product of all models with all: too few for a linear algebra library
to start threads, which would wait for each other on a busy device far longer than they compute. A
block is then small enough for a processor's cache, too."""
_TIE = 1e-9
"""Scores whose relative difference is smaller are equal: rounding must not choose a model."""
_SMOOTHING, _SETTLED, _WEISZFELD_STEPS = 1e-6, 1e-8, 500


@dataclass(frozen=True, slots=True)
class Rule:
    """An aggregation rule, as `rule` registers it.

    Attributes:
        min_models: f -> models that it needs, our own included. With fewer, f Byzantine ones could
            move the answer wherever they like (the breakdown point).
        by_distance: it gets points and gives weights that are not negative and add up to one.
        from_own: it starts from our own model, which nearest-neighbour mixing then leaves as it is:
            otherwise a step could be longer than the clip radius allows.
    """

    aggregate: Aggregate
    min_models: Callable[[int], int]
    by_distance: bool = False
    from_own: bool = False


RULES: Registry[Rule] = Registry("aggregation rule")

CLIP = "clip"
"""No rule of this file: each model is mixed alone, inside the exchange (`byzantine.py`)."""


def rule(name: str, **attributes: Any) -> Callable[[Aggregate], Aggregate]:
    """Register a function as the aggregation rule `name`; `attributes` are the attributes of `Rule`."""

    def register(function: Aggregate) -> Aggregate:
        RULES.add(name, Rule(function, **attributes))
        return function

    return register


def aggregate(
    name: str,
    own: Vector,
    others: NDArray[np.float32],
    *,
    f: int,
    clip: float = 0.0,
    nnm: bool = False,
) -> Vector:
    """The new model by the rule of that name.

    Args:
        name: one of `RULES`.
        own: (d,) float32, our own weights.
        others: (m, d) float32, fresh models of m distinct peers, finite.
        f: how many of `others` may be Byzantine.
        clip: l2 radius of the rules that clip, which 0 leaves to `adaptive_clip`; no other rule
            looks at it.
        nnm: mix each model with its nearest neighbours first.

    Returns:
        (d,) float32, new; the inputs are unchanged.

    Raises:
        ConfigError: there is no such rule.
        ValueError: shapes do not fit, `clip` is negative, or there are too few models for f.
    """
    chosen = RULES.find(name)
    if others.ndim != 2 or own.ndim != 1 or others.shape[1:] != own.shape or not own.size:
        raise ValueError(f"models have shape {others.shape}, expected (m, {own.size}), not empty")
    if f < 0 or not clip >= 0:
        raise ValueError(f"f is {f} and clip {clip:g}, both must be at least 0")
    if 1 + len(others) < (least := models_needed(name, f, nnm=nnm)):
        raise ValueError(
            f"{name} got {1 + len(others)} models, our own included, and needs at least {least} "
            f"where {f} may be Byzantine: gather more models or expect fewer Byzantine ones"
        )
    mixing: Floats | None = None
    if nnm or chosen.by_distance:
        points = frame(block for _, block in _blocks(own, others))
        itself = np.eye(len(points))
        mixing = nearest_neighbour_mixing(points, f) if nnm else itself
        if chosen.from_own:
            mixing[0] = itself[0]
        if chosen.by_distance:
            mixing = chosen.aggregate(mixing @ points, f, clip) @ mixing
    result = np.empty_like(own)
    for at, block in _blocks(own, others):
        mixed = block if mixing is None else mixing @ block
        result[at] = mixed if chosen.by_distance else chosen.aggregate(mixed, f, clip)
    return result


def models_needed(name: str, f: int, *, nnm: bool = False) -> int:
    """How many models, our own included, a rule needs if f of them may be Byzantine.

    Raises:
        ConfigError: there is no such rule.
    """
    needed = max(RULES.find(name).min_models(f), 2)
    return max(needed, 2 * f + 1) if nnm else needed


def is_enough(config: RobustConfig, others: int) -> bool:
    """Whether a rule holds with the models of so many others, of which the usual share lies."""
    return 1 + others >= _needed(config, others)


def check(config: NodeConfig) -> None:
    """To be called before a node starts.

    Raises:
        ConfigError: `robust.rule` names no rule, or one that is to aggregate too few models.
    """
    robust, others = config.robust, config.robust.window - 1
    if robust.rule == CLIP:
        return
    RULES.find(robust.rule, written=[CLIP, *RULES])
    if config.fault_model == "byzantine" and not is_enough(robust, others):
        raise ConfigError(
            f"robust.window is {robust.window}; {robust.rule} with {_byzantine(robust, others)} of "
            f"{others} others hostile needs at least {_needed(robust, others)}: raise it, or lower "
            "robust.byzantine_fraction"
        )


def _byzantine(config: RobustConfig, others: int) -> int:
    return math.ceil(config.byzantine_fraction * others)


def _needed(config: RobustConfig, others: int) -> int:
    return models_needed(config.rule, _byzantine(config, others), nnm=config.nnm)


# --- rules that see the values ------------------------------------------------------------------


@rule("median", min_models=lambda f: 2 * f + 1)
def median(values: Floats, f: int, clip: float) -> Floats:
    """The middle value of each column; of an even number the mean of the two middle ones.

    Yin, Chen, Ramchandran, Bartlett, ICML 2018, arXiv:1803.01498.
    """
    return trimmed_mean(values, (len(values) - 1) // 2, clip)


@rule("trimmed-mean", min_models=lambda f: 2 * f + 1)
def trimmed_mean(values: Floats, f: int, clip: float) -> Floats:
    """The mean of each column without its f largest and its f smallest values.

    Yin, Chen, Ramchandran, Bartlett, ICML 2018, arXiv:1803.01498.
    """
    mean: Floats = np.sort(values, axis=0)[f : len(values) - f].mean(axis=0)
    return mean


# --- rules that see the distances ---------------------------------------------------------------


@rule("krum", min_models=lambda f: 2 * f + 3, by_distance=True)
def krum(points: Floats, f: int, clip: float) -> Floats:
    """The one model whose n - f - 2 nearest others are nearest, by the sum of squares.

    Where scores are equal the first wins, so our own model does: a tie moves nobody.
    Blanchard, El Mhamdi, Guerraoui, Stainer, NeurIPS 2017, arXiv:1703.02757.
    """
    return _mean_of_best(points, f, 1)


@rule("multi-krum", min_models=lambda f: 2 * f + 3, by_distance=True)
def multi_krum(points: Floats, f: int, clip: float) -> Floats:
    """The mean of the n - f models with the best Krum scores; the paper is Krum's."""
    return _mean_of_best(points, f, len(points) - f)


@rule("geometric-median", min_models=lambda f: 2 * f + 1, by_distance=True)
def geometric_median(points: Floats, f: int, clip: float) -> Floats:
    """The model with the least sum of distances, by the smoothed Weiszfeld algorithm (RFA).

        z <- sum_i b_i x_i / sum_i b_i,    b_i = 1 / max(nu, |x_i - z|)

    The start is the coordinate-wise median, so the largest outlier costs no more steps than a small
    one. nu is a millionth of the median distance: the answer scales with the models.
    Pillutla, Kakade, Harchaoui, IEEE TSP 2022, arXiv:1912.13445.
    """
    z = np.median(points, axis=0)
    norms = distances(points, z)
    scale = float(np.median(norms))
    if scale == 0:
        # half of the models or more are one point, and no other has a smaller sum
        return _mean_of(points, np.flatnonzero(norms == 0))
    for _ in range(_WEISZFELD_STEPS):
        pull = 1.0 / np.maximum(norms, _SMOOTHING * scale)
        pull /= pull.sum()
        step = pull @ points - z
        z = z + step
        if np.sqrt(step @ step) <= _SETTLED * scale:
            break
        norms = distances(points, z)
    return pull


@rule("centered-clipping", min_models=lambda f: 2 * f + 1, by_distance=True, from_own=True)
def centered_clipping(points: Floats, f: int, clip: float) -> Floats:
    """Move a centre to the mean of the models as seen from it, each shortened to the clip radius.

    v <- v + 1/n sum_i (x_i - v) min(1, clip / |x_i - v|),    v = our own model at first
    Karimireddy, He, Jaggi, ICML 2021, arXiv:2012.10333.
    """
    return _clipped(points, f, clip, CENTRINGS)


@rule("clipped-gossip", min_models=lambda f: f + 2, by_distance=True, from_own=True)
def clipped_gossip(points: Floats, f: int, clip: float) -> Floats:
    """Average with equal weights after each difference to our own model is shortened.

    x_0 + 1/n sum_j (x_j - x_0) min(1, clip / |x_j - x_0|)
    It needs no majority, since its radius bounds every step; an adaptive one needs an honest peer.
    He, Karimireddy, Jaggi 2022, arXiv:2202.01545.
    """
    return _clipped(points, f, clip, 1)


# --- what the rules share -----------------------------------------------------------------------


def frame(blocks: Iterator[Floats]) -> Floats:
    """The models in an orthonormal frame of the space that they span.

    The Gram matrix of the differences to our own model, scaled to a unit diagonal so that no
    model's size costs another one's digits, has the factor C C^T by its eigenvectors; the rows of
    C, scaled back, are the points.

    Args:
        blocks: (n, k) columns of the models, at least one block; overwritten.

    Returns:
        (n, n), row 0 zero; |points[i] - points[j]| is the distance of the models i and j, but for
        rounding of some 1e-7 of how far they are from ours: what float32 can tell apart.
    """
    gram: Floats | None = None
    for block in blocks:
        block -= block[0].copy()
        product = block @ block.T
        gram = product if gram is None else gram + product
    assert gram is not None
    size = np.sqrt(gram.diagonal())
    scale = np.where(size > 0, size, 1.0)
    values, vectors = np.linalg.eigh(gram / scale[:, None] / scale)
    points: Floats = vectors * np.sqrt(np.maximum(values, 0.0)) * size[:, None]
    return points


def distances(points: Floats, centre: Floats) -> Floats:
    """l2 distance of each of (n, r) points to `centre`, (r,)."""
    norms: Floats = np.sqrt(np.square(points - centre).sum(axis=1))
    return norms


def nearest_neighbour_mixing(points: Floats, f: int) -> Floats:
    """(n, n) weights: row i averages the n - f models nearest to model i, itself included.

    Allouah et al., AISTATS 2023, arXiv:2302.01772.
    """
    nearest = np.argsort(_squared_distances(points), axis=1, kind="stable")
    keep = len(points) - f
    means = np.zeros((len(points), len(points)))
    np.put_along_axis(means, nearest[:, :keep], 1.0 / keep, axis=1)
    return means


def adaptive_clip(norms: Floats, f: int) -> float:
    """A clip radius from the (n,) distances to the centre, n > f, for equal mixing weights 1/n.

        clip^2 = 1/delta sum_{i in S} 1/n |x_i - v|^2,    delta = f/n,    S = the n - f nearest

    The radius for which the bias of clipping the honest and what the Byzantine can do are in
    balance (He, Karimireddy, Jaggi 2022: the radius of their theorem, with the nearest models
    standing in for the honest ones, which nobody knows). Infinite if f is 0.
    """
    nearest = np.sort(norms)[: len(norms) - f]
    return math.sqrt(float(np.square(nearest).sum()) / f) if f else math.inf


def _clipped(points: Floats, f: int, clip: float, centrings: int) -> Floats:
    """Weights after `centrings` steps of clipped averaging that start at our own model."""
    weights = np.zeros(len(points))
    weights[0] = 1.0
    for _ in range(centrings):
        norms = distances(points, weights @ points)
        radius = clip if clip > 0 else adaptive_clip(norms, f)
        kept = np.minimum(1.0, np.divide(radius, norms, where=norms > 0, out=np.ones_like(norms)))
        weights = weights * (1.0 - kept.mean()) + kept / len(points)
    return weights


def _squared_distances(points: Floats) -> Floats:
    """(n, n), between every two of (n, r) points."""
    return np.stack([np.square(points - point).sum(axis=1) for point in points])


def _mean_of_best(points: Floats, f: int, count: int) -> Floats:
    """Equal weights for the `count` models with the best Krum scores; of equal ones the first."""
    between = np.sort(_squared_distances(points), axis=1)
    scores = between[:, 1 : len(points) - f - 1].sum(axis=1)
    limit = np.sort(scores)[count - 1]
    below = np.flatnonzero(scores < limit * (1 - _TIE))
    tied = np.flatnonzero(np.abs(scores - limit) <= limit * _TIE)
    return _mean_of(points, np.concatenate([below, tied[: count - len(below)]]))


def _mean_of(points: Floats, chosen: NDArray[np.intp]) -> Floats:
    """Equal weights for the chosen models, none for the others."""
    weights = np.zeros(len(points))
    weights[chosen] = 1.0 / len(chosen)
    return weights


def _blocks(own: Vector, others: NDArray[np.float32]) -> Iterator[tuple[slice, Floats]]:
    """All models, our own in row 0, block by block: places, and (n, k) values in new memory."""
    for at in chunks(own.size, max(_BLOCK_PRODUCTS // (1 + len(others)) ** 2, 1)):
        block = np.empty((1 + len(others), at.stop - at.start))
        block[0], block[1:] = own[at], others[:, at]
        yield at, block
