"""Graph metrics of a topology rule: degrees, diameter and spectral gap.

Mixing is judged by the Metropolis-Hastings matrix of the graph (the Metropolis weights of Xiao,
Boyd & Lall, "A scheme for robust distributed sensor fusion", IPSN 2005):

    W_ij = 1 / (1 + max(d_i, d_j))  for neighbours,    W_ii = 1 - sum_j W_ij,    0 elsewhere

W is symmetric and doubly stochastic, so x(t+1) = W x(t) preserves the mean. The squared consensus
distance shrinks asymptotically by λ2² per step, where λ2 is the second largest eigenvalue modulus.
For partners sampled per exchange, see `exchange_contraction`.

A running node does not import this module.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from operator import or_

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.topology import Rule
from p2pfl.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Shape:
    """Metrics of a graph.

    Attributes:
        nodes, links: their counts.
        degree_min, degree_mean, degree_max: neighbours of a node.
        diameter: longest shortest path in hops; inf if the graph is disconnected.
        lambda2: second largest modulus of an eigenvalue of the Metropolis-Hastings matrix.
        gap: 1 - lambda2, the spectral gap.
        mixing_steps: synchronous steps until the consensus distance is down to 1/e of itself, as
            `steps` counts them: -1 / ln(lambda2); 0 if one step is enough, inf if it never is.
    """

    nodes: int
    links: int
    degree_min: int
    degree_mean: float
    degree_max: int
    diameter: float
    lambda2: float
    gap: float
    mixing_steps: float


def ids(count: int) -> tuple[str, ...]:
    """Return `count` sorted placeholder ids."""
    return tuple(f"{number:08x}" for number in range(count))


def adjacency(topology: Rule, members: Sequence[str]) -> NDArray[np.bool_]:
    """Return the adjacency matrix: (n, n) bool, symmetric, False on the diagonal.

    Args:
        topology: the rule.
        members: n ids, sorted.
    """
    place = {member: i for i, member in enumerate(members)}
    links = np.zeros((len(members), len(members)), np.bool_)
    for member, i in place.items():
        links[i, [place[other] for other in topology.neighbours(member, members)]] = True
    return links


def metropolis_hastings(links: NDArray[np.bool_]) -> NDArray[np.float64]:
    """The mixing matrix W of a graph: (n, n) float64, symmetric, rows and columns sum to 1.

    Args:
        links: (n, n) bool, symmetric, False on the diagonal.
    """
    degree = links.sum(axis=1)
    weights = np.where(links, 1.0 / (1.0 + np.maximum.outer(degree, degree)), 0.0)
    np.fill_diagonal(weights, 1.0 - weights.sum(axis=1))
    return weights


def lambda2(mixing: NDArray[np.float64]) -> float:
    """Second largest modulus among the eigenvalues of a symmetric stochastic matrix, in [0, 1].

    Args:
        mixing: (n, n) float64; for n = 1 the answer is 0.
    """
    values = np.linalg.eigvalsh(mixing)
    return float(np.clip(np.abs(values[:-1]).max(initial=0.0), 0.0, 1.0))


def shape(topology: Rule, members: Sequence[str] | None = None) -> Shape:
    """Compute a rule's metrics on `members`, by default those that an edge list names.

    Args:
        topology: the rule.
        members: n >= 1 ids, sorted.

    Raises:
        ConfigError: no members were given for a rule that lists none.
    """
    if members is None:
        members = sorted({vertex for link in topology.links for vertex in link})
    if not members:
        raise ConfigError(f"'{topology.text}' has 0 members, at least 1 is needed")
    links = adjacency(topology, members)
    degree, slowest = links.sum(axis=1), lambda2(metropolis_hastings(links))
    # rounding leaves 1e-16 where the mathematics says 0 or 1
    slowest = 0.0 if slowest < 1e-12 else 1.0 if slowest > 1 - 1e-12 else slowest
    return Shape(
        nodes=len(members),
        links=int(degree.sum()) // 2,
        degree_min=int(degree.min()),
        degree_mean=float(degree.mean()),
        degree_max=int(degree.max()),
        diameter=diameter(links),
        lambda2=slowest,
        gap=1.0 - slowest,
        mixing_steps=steps(slowest),
    )


def diameter(links: NDArray[np.bool_]) -> float:
    """Return the longest shortest path in hops; inf if the graph is disconnected.

    This is a breadth-first search from all nodes at once, with one integer bitset per node.

    Args:
        links: (n, n) bool, symmetric.
    """
    near = [np.flatnonzero(row).tolist() for row in links]
    reached, everybody = [1 << node for node in range(len(links))], (1 << len(links)) - 1
    hops = 0
    while any(bits != everybody for bits in reached):
        wider = [reduce(or_, map(reached.__getitem__, near[i]), h) for i, h in enumerate(reached)]
        if wider == reached:
            return math.inf
        reached, hops = wider, hops + 1
    return float(hops)


def steps(contraction: float, to: float = 1 / math.e) -> float:
    """Return the number of steps that scale a distance by `to`: ln(to) / ln(contraction).

    Args:
        contraction: what one step multiplies the distance by, in [0, 1].
        to: the remaining fraction, in (0, 1).

    Returns:
        A real number; 0 if one step leaves nothing, inf if steps do nothing.
    """
    if contraction in (0.0, 1.0):
        return math.inf if contraction else 0.0
    return math.log(to) / math.log(contraction)


def exchange_contraction(nodes: int, weight: float = 0.5) -> float:
    """Return the factor by which one random exchange scales the *squared* consensus distance.

    This is the expectation on the complete graph: 1 - 4c(1 - c) / (n - 1). A cycle in which every
    node initiates contracts slightly more than n random exchanges, because no node is left out: its
    logarithm is 1.1 to 1.2 times as large.

    Args:
        nodes: n >= 2.
        weight: the mixing weight c, in (0, 1).
    """
    return 1.0 - 4.0 * weight * (1.0 - weight) / (nodes - 1)
