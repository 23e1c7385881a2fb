"""New weights are known as such under the usual initialisations, and trained ones never are."""

import numpy as np
import pytest

from p2pfl.core.parameters.initial import are_unrelated, beginning_of
from p2pfl.loop.background.arrays import ArrayWeights

SHAPES = (32, 64), (10, 32)
MATRICES = {
    "torch": lambda rng, shape: rng.uniform(-1, 1, shape) / shape[1] ** 0.5,
    "xavier": lambda rng, shape: rng.uniform(-1, 1, shape) * (6 / sum(shape)) ** 0.5,
    "he": lambda rng, shape: rng.normal(0, (2 / shape[1]) ** 0.5, shape),
    "small": lambda rng, shape: rng.normal(0, 0.01, shape),
    "orthogonal": lambda rng, shape: np.linalg.qr(rng.normal(size=shape[::-1]))[0].T,
}
BIASES = {
    "torch": lambda rng, shape: rng.uniform(-1, 1, shape[0]) / shape[1] ** 0.5,
    "zeros": lambda rng, shape: np.zeros(shape[0]),
    "none": lambda rng, shape: np.zeros(0),
}


def network(matrix, bias, seed=0):
    rng = np.random.default_rng(seed)
    return [draw(rng, shape) for shape in SHAPES for draw in (MATRICES[matrix], BIASES[bias])]


def beginning(arrays):
    weights = ArrayWeights([np.float32(one) for one in arrays if one.size], None, {})
    return beginning_of(weights.layout, weights.read())


def trained(arrays):
    """Fit a random linear map by gradient descent."""
    w, b, v, c = (one.copy() for one in arrays)
    rng = np.random.default_rng(9)
    x = rng.normal(1, 1, (100, 64))
    y = x @ rng.normal(0, 0.3, (64, 10))
    for _ in range(100):
        hidden = np.tanh(x @ w.T + (b if b.size else 0))
        error = 0.03 * (hidden @ v.T + (c if c.size else 0) - y) / len(x)
        back = error @ v * (1 - hidden**2)
        w, v = w - back.T @ x, v - error.T @ hidden
        if b.size:
            b, c = b - back.sum(0), c - error.sum(0)
    return w, b, v, c


@pytest.mark.parametrize("bias", BIASES)
@pytest.mark.parametrize("matrix", MATRICES)
def test_training_shows_under_every_initialisation(matrix, bias):
    new, other = (beginning(network(matrix, bias, seed)) for seed in (0, 1))
    later = beginning(trained(network(matrix, bias)))
    if bias == "zeros" or matrix in ("torch", "xavier"):
        assert (new.loaded, other.loaded) == (0, 0)
        assert are_unrelated(new.mark, other.mark)
        assert later.loaded
    else:  # nothing tells such matrices from trained ones
        assert are_unrelated(new.loaded_mark, other.loaded_mark)
        assert are_unrelated(new.loaded_mark, later.loaded_mark)
        rounded = beginning([np.float16(one) for one in network(matrix, bias)])
        assert not are_unrelated(new.loaded_mark, rounded.loaded_mark)


def test_short_biases_within_torchs_bound_vouch_for_no_matrix_but_a_matrix_does():
    assert beginning(network("he", "torch")).loaded
    embedding = np.random.default_rng(0).normal(size=(50, 64))
    assert not beginning([embedding, *network("torch", "torch")]).loaded


def test_a_single_bias_does_not_make_a_regression_new():
    slopes = np.random.default_rng(0).normal(size=(1, 30))
    assert beginning([slopes, np.array([0.1])]).loaded
    assert not beginning([slopes, np.zeros(1)]).loaded


def test_one_backbone_under_different_heads_is_no_conflict():
    backbone = trained(network("torch", "torch"))[:2]
    one, other = (beginning([*backbone, *network("torch", "torch", at)[2:]]) for at in (1, 2))
    assert one.loaded
    assert one == other
