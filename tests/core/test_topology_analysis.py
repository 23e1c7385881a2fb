import math

import networkx as nx
import numpy as np
import pytest

from p2pfl.core.topology import RULES, parse_rule
from p2pfl.core.topology_analysis import (
    adjacency,
    diameter,
    exchange_contraction,
    ids,
    lambda2,
    metropolis_hastings,
    shape,
    steps,
)
from p2pfl.errors import ConfigError


def mixing(text: str, n: int) -> np.ndarray:
    return metropolis_hastings(adjacency(parse_rule(text), ids(n)))


# --- matrices -----------------------------------------------------------------------------------


@pytest.mark.parametrize("text", RULES)
def test_mixing_matrices_are_symmetric_doubly_stochastic_and_follow_the_graph(text):
    for n in (1, 2, 5, 16, 23):
        links, weights = adjacency(parse_rule(text), ids(n)), mixing(text, n)
        assert np.array_equal(links, links.T)
        assert not links.diagonal().any()
        assert np.array_equal(weights, weights.T)
        assert np.allclose(weights.sum(axis=0), 1, atol=1e-12)
        assert weights.min() >= -1e-12
        assert np.array_equal((weights > 1e-12) & ~np.eye(n, dtype=bool), links)


@pytest.mark.parametrize(
    ("text", "n", "expected"),
    [("ring", 16, 0.949253), ("ring", 32, 0.987190), ("torus", 16, 0.6)],
)
def test_lambda2_is_as_in_section_7_invariant_3(text, n, expected):
    assert lambda2(mixing(text, n)) == pytest.approx(expected, abs=5e-7)


@pytest.mark.parametrize(("text", "n"), [("ring", 16), ("ring", 32), ("torus", 16), ("star", 9)])
def test_synchronous_mixing_shrinks_the_squared_distance_by_lambda2_squared_a_step(text, n):
    """PROTOCOL section 7, invariant 3, as a simulation: 20 values on each of n nodes."""
    weights, x = mixing(text, n), np.random.default_rng(0).normal(size=(n, 20))
    mean = x.mean(axis=0)
    steps = math.ceil(shape(parse_rule(text), ids(n)).mixing_steps * 12)
    distances = []
    for _ in range(steps):
        x = weights @ x
        distances.append(((x - mean) ** 2).sum(axis=1).mean())
    assert np.allclose(x.mean(axis=0), mean, atol=1e-12)
    assert distances[-1] / distances[-2] == pytest.approx(lambda2(weights) ** 2, rel=1e-4)
    lazy = (weights + np.eye(n)) / 2
    assert distances[-1] / distances[-2] != pytest.approx(lambda2(lazy) ** 2, abs=2e-3)


def test_lambda2_counts_negative_eigenvalues_by_their_modulus():
    swap = np.array([[0.0, 1.0], [1.0, 0.0]])
    assert lambda2(swap) == pytest.approx(1.0)


# --- shapes -------------------------------------------------------------------------------------


def test_the_shape_of_a_ring_is_its_closed_form():
    ring = shape(parse_rule("ring"), ids(16))
    assert (ring.nodes, ring.links, ring.diameter) == (16, 16, 8)
    assert (ring.degree_min, ring.degree_mean, ring.degree_max) == (2, 2.0, 2)
    closed = (1 + 2 * math.cos(2 * math.pi / 16)) / 3
    assert ring.lambda2 == pytest.approx(closed)
    assert ring.gap == pytest.approx(1 - closed)
    assert ring.mixing_steps == pytest.approx(-1 / math.log(closed))


def test_a_full_graph_mixes_in_one_step_and_a_lone_node_has_nothing_to_mix():
    full, lone = shape(parse_rule("full"), ids(8)), shape(parse_rule("full"), ids(1))
    assert (full.diameter, full.gap, full.mixing_steps) == (1, 1.0, 0.0)
    assert (lone.links, lone.diameter, lone.gap) == (0, 0, 1.0)


def test_better_connected_rules_have_larger_gaps_at_64_nodes():
    texts = ("ring", "small-world-4", "torus", "random-regular-4", "exponential", "full")
    gaps = {text: shape(parse_rule(text), ids(64)).gap for text in texts}
    assert gaps["ring"] < gaps["small-world-4"] < gaps["exponential"] < gaps["full"]
    assert gaps["ring"] < gaps["torus"] < gaps["random-regular-4"] < gaps["exponential"]


def test_a_rule_that_lists_nobody_needs_members_for_its_shape():
    with pytest.raises(ConfigError, match="'ring' has 0 members"):
        shape(parse_rule("ring"))


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("density", [0.02, 0.06, 0.4, 1.0])
def test_the_diameter_is_that_of_networkx_and_infinite_in_a_graph_of_parts(seed, density):
    graph = nx.gnp_random_graph(70, density, seed=seed)
    expected = nx.diameter(graph) if nx.is_connected(graph) else math.inf
    assert diameter(nx.to_numpy_array(graph) > 0) == expected


# --- steps --------------------------------------------------------------------------------------


def test_steps_shrink_a_distance_to_what_was_asked_for():
    assert 0.6 ** steps(0.6) == pytest.approx(1 / math.e)
    assert 0.6 ** steps(0.6, 0.01) == pytest.approx(0.01)
    assert (steps(0.0), steps(1.0), steps(1.0, 0.01)) == (0.0, math.inf, math.inf)


def test_one_random_exchange_contracts_as_in_section_7_invariant_2():
    """E[Ξ²⁺/Ξ²] = 1 - 4c(1 - c)/(n - 1), over all pairs of one state of 16 nodes."""
    assert exchange_contraction(16) == pytest.approx(0.93333, abs=5e-6)
    x, weight = np.random.default_rng(0).normal(size=(16, 5)), 0.3
    ratios = []
    for i, j in zip(*np.triu_indices(16, 1), strict=True):
        after = x.copy()
        after[[i, j]] += weight * (x[[j, i]] - x[[i, j]])
        ratios.append(((after - x.mean(axis=0)) ** 2).sum() / ((x - x.mean(axis=0)) ** 2).sum())
    assert np.mean(ratios) == pytest.approx(exchange_contraction(16, weight), rel=1e-12)
    assert np.mean(ratios) != pytest.approx(exchange_contraction(16, 0.5), rel=1e-3)
    assert min(range(5, 100, 5), key=lambda c: exchange_contraction(16, c / 100)) == 50
    assert exchange_contraction(2) == 0


@pytest.mark.extended
def test_a_cycle_of_draws_contracts_a_little_more_than_that_many_random_exchanges():
    """Each of 16 nodes asks 2 others, drawn anew: 32 exchanges, and nobody is left out."""
    rng, n, draws = np.random.default_rng(1), 16, 2
    ratios = []
    for _ in range(400):
        x = rng.normal(size=(n, 50))
        before = x.var(axis=0).sum()
        asks = [(i, j) for i in range(n) for j in rng.choice(n - 1, draws, replace=False)]
        for i, j in rng.permutation(asks):
            pair = [i, j + (j >= i)]
            x[pair] = x[pair].mean(axis=0)
        ratios.append(x.var(axis=0).sum() / before)
    promised = n * draws * math.log(exchange_contraction(n))
    assert 1.0 < math.log(np.mean(ratios)) / promised < 1.25
