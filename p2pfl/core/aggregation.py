"""Byzantine-robust aggregation rules, which combine the local model with those of peers.

Each rule is one function, its paper in the docstring, registered under the name that
`robust.rule` gives:

    @rule("median", min_models=lambda f: 2 * f + 1)         sees the values: (n, k) -> (k,)
    @rule("krum", min_models=..., by_distance=True)         sees n points: (n, n) -> weights (n,)

A distance-based rule is invariant under rotation and translation. It therefore gets the n models as
n-dimensional points with the same pairwise distances (`frame`). One pass over the models computes
the points and one applies the weights, so iterating costs nothing that grows with the model size.

Row 0 is the local model and is honest; f of the others may hold any finite values. Arithmetic is
float64. Models are processed in blocks of columns, so an aggregation allocates only its result and
a few megabytes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.config import NodeConfig, RobustConfig
from p2pfl.config.sections import CLIP
from p2pfl.core.parameters import Vector, chunks
from p2pfl.errors import ConfigError
from p2pfl.support.registry import Registry, ResultError, guarded

Floats = NDArray[np.float64]
type Aggregate = Callable[[Floats, int, float], Floats]
"""(values (n, k) or points (n, n), f, clip radius or 0) -> values (k,) or weights (n,)."""

CENTRINGS = 3
"""Iterations of centered clipping. The paper shows that a few suffice from a good starting point,
such as the honest local model."""

_BLOCK_PRODUCTS = 1 << 18
"""Multiplications in one block's Gram matrix. This fits the CPU cache and keeps BLAS from starting
threads, which on a busy device would spend longer waiting than computing."""
_TIE = 1e-9
"""Scores whose relative difference is smaller are equal: rounding must not choose a model."""
_SMOOTHING, _SETTLED, _WEISZFELD_STEPS = 1e-6, 1e-8, 500


@dataclass(frozen=True, slots=True)
class AggregationRule:
    """The registry entry of an aggregation rule.

    Attributes:
        min_models: f -> number of models required, including the local one. With fewer, f Byzantine
            models could move the result arbitrarily (the breakdown point).
        by_distance: the rule maps points to non-negative weights that sum to one.
        from_own: the rule starts from the local model. Nearest-neighbour mixing then skips that
            model, because a step could otherwise exceed the clip radius.
    """

    aggregate: Aggregate
    min_models: Callable[[int], int]
    by_distance: bool = False
    from_own: bool = False


RULES: Registry[AggregationRule] = Registry("aggregation rule", "aggregate")


def rule(name: str, **attributes: Any) -> Callable[[Aggregate], Aggregate]:
    """Register a function as the rule `name`; see `AggregationRule` for the attributes."""

    def register(function: Aggregate) -> Aggregate:
        RULES.add(name, AggregationRule(function, **attributes))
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
    """Aggregate models with the rule `name`.

    Args:
        name: one of `RULES`.
        own: (d,) float32, our own weights.
        others: (m, d) float32, fresh models of m distinct peers, finite.
        f: how many of `others` may be Byzantine.
        clip: l2 radius for the clipping rules; 0 selects `adaptive_clip`.
        nnm: mix each model with its nearest neighbours first.

    Returns:
        (d,) float32, new; the inputs are unchanged.

    Raises:
        ConfigError: there is no such rule.
        ValueError: there are too few models for f.
    """
    chosen = RULES.find(name)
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
            mixing = _apply(name, mixing @ points, f, clip) @ mixing
    result = np.empty_like(own)
    for at, block in _blocks(own, others):
        mixed = block if mixing is None else mixing @ block
        result[at] = mixed if chosen.by_distance else _apply(name, mixed, f, clip)
    return result


def _apply(name: str, values: Floats, f: int, clip: float) -> Floats:
    def checked(result: Floats) -> Floats:
        if np.size(result) != values.shape[1]:  # numpy would spread one number over the model
            raise ResultError(f"returned the shape {np.shape(result)}, expected {values.shape[1:]}")
        return result

    return guarded(f"aggregation rule '{name}'", RULES[name].aggregate, checked)(values, f, clip)


def models_needed(name: str, f: int, *, nnm: bool = False) -> int:
    """Return how many models a rule needs, including the local one, if f may be Byzantine.

    Raises:
        ConfigError: there is no such rule.
    """
    needed = max(guarded(f"aggregation rule '{name}'", RULES.find(name).min_models)(f), 2)
    return max(needed, 2 * f + 1) if nnm else needed


def is_enough(config: RobustConfig, others: int) -> bool:
    """Whether `others` peer models suffice for the configured rule and Byzantine fraction."""
    return 1 + others >= _needed(config, others)


def check(config: NodeConfig) -> None:
    """Validate the aggregation settings before a node starts.

    Raises:
        ConfigError: `robust.rule` is unknown, or `robust.window` is too small for it.
    """
    robust, others = config.robust, config.robust.window - 1
    if robust.rule == CLIP:
        return
    RULES.find(robust.rule, written=[CLIP, *RULES])
    if config.fault_model == "byzantine" and not is_enough(robust, others):
        raise ConfigError(
            f"robust.window is {robust.window}; {robust.rule} with {_byzantine(robust, others)} of "
            f"{others} others Byzantine needs at least {_needed(robust, others)}: raise it, "
            "or lower robust.byzantine_fraction"
        )


def _byzantine(config: RobustConfig, others: int) -> int:
    return math.ceil(config.byzantine_fraction * others)


def _needed(config: RobustConfig, others: int) -> int:
    return models_needed(config.rule, _byzantine(config, others), nnm=config.nnm)


# --- coordinate-wise rules ----------------------------------------------------------------------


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


# --- distance-based rules -----------------------------------------------------------------------


@rule("krum", min_models=lambda f: 2 * f + 3, by_distance=True)
def krum(points: Floats, f: int, clip: float) -> Floats:
    """Select the model with the least sum of squared distances to its n - f - 2 nearest others.

    The first model wins a tie, so a tie keeps the local model.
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
    one. nu is a millionth of the median distance: the result scales with the models.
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
    """Repeatedly move a centre by the mean of the clipped differences to it.

    v <- v + 1/n sum_i (x_i - v) min(1, clip / |x_i - v|),    v = our own model at first
    Karimireddy, He, Jaggi, ICML 2021, arXiv:2012.10333.
    """
    return _clipped(points, f, clip, CENTRINGS)


@rule("clipped-gossip", min_models=lambda f: f + 2, by_distance=True, from_own=True)
def clipped_gossip(points: Floats, f: int, clip: float) -> Floats:
    """Add the mean of the clipped differences to the local model.

    x_0 + 1/n sum_j (x_j - x_0) min(1, clip / |x_j - x_0|)
    It needs no majority, since its radius bounds every step; an adaptive one needs an honest peer.
    He, Karimireddy, Jaggi 2022, arXiv:2202.01545.
    """
    return _clipped(points, f, clip, 1)


# --- shared functions ---------------------------------------------------------------------------


def frame(blocks: Iterator[Floats]) -> Floats:
    """Express the models in an orthonormal basis of the space that they span.

    The Gram matrix of the differences to the local model is scaled to a unit diagonal, so that a
    huge model does not cost the others precision. Its eigendecomposition gives C C^T, and the rows
    of C, scaled back, are the points.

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

    This radius balances the bias from clipping honest models against the influence of Byzantine
    ones. It is the radius of the theorem in He, Karimireddy, Jaggi 2022, with the nearest models in
    place of the unknown honest set. It is infinite if f is 0.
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
    """Return the (n, n) pairwise squared distances of (n, r) points."""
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
    """Yield (column slice, (n, k) copy) of all models, with the local one in row 0."""
    for at in chunks(own.size, max(_BLOCK_PRODUCTS // (1 + len(others)) ** 2, 1)):
        block = np.empty((1 + len(others), at.stop - at.start))
        block[0], block[1:] = own[at], others[:, at]
        yield at, block
