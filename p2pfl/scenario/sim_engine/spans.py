"""Tells from the bases of low-rank requests whether a node has trained on a record.

A dense layer's update is a sum of outer products with its inputs, so its basis along the inputs
lies in the span of the latest records. Every second request has that side.

A record is *recognised* if some basis holds more of it than any basis holds of any held-out record.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.config import NodeConfig
from p2pfl.core.parameters import Vector
from p2pfl.gossip.rules.links.budget import RANK, budget_of
from p2pfl.gossip.rules.low_rank import basis
from p2pfl.gossip.rules.low_rank.directions import Directions
from p2pfl.gossip.rules.low_rank.shapes import Shapes
from p2pfl.learning.comparison.device import finished
from p2pfl.learning.private.inversion import Target
from p2pfl.ports import Learner


class Recognition(NamedTuple):
    """How many records were recognised in the bases of so many steps, and how many by chance."""

    recognised: int
    by_chance: int
    records: int
    steps: int


def bases_along_records(learner: Learner, target: Target) -> Iterator[Vector] | None:
    """Train, and yield after each step the target's basis as it is sent, (rank, features).

    That is the worst case, in which the node sends one request for each side after every step.

    Returns:
        None if no node would send one.
    """
    layout, start = learner.layout, 0
    if (budget := budget_of(NodeConfig(), layout)) is None:
        return None
    for entry in layout.entries:
        if entry.name == target.weight or len(entry.shape) > 2:  # a convolution changes the records
            break
        start += entry.size
    shapes = budget.ranks[RANK]
    for number, matrix in enumerate(shapes.matrices):
        if matrix.start == start and entry.name == target.weight:
            return _sent_bases(learner, shapes, number, target)
    return None


def recognised(
    bases: Iterable[Vector], records: NDArray[np.float64], held_out: NDArray[np.float64]
) -> Recognition:
    """Compare (n, features) records with (m, features) ones that were not trained on."""
    both = np.concatenate([records, held_out])
    squares = np.square(both).sum(axis=1) + 1e-30
    held, steps = np.zeros(len(both)), 0
    for one in bases:
        held, steps = np.maximum(held, np.square(both @ one.T).sum(axis=1) / squares), steps + 1
    count = int((held[: len(records)] > held[len(records) :].max()).sum())
    return Recognition(count, round(len(records) / (len(held_out) + 1)), len(records), steps)


def _sent_bases(learner: Learner, shapes: Shapes, number: int, target: Target) -> Iterator[Vector]:
    weights, directions = learner.initial(), Directions(shapes, np.random.default_rng(0))
    while True:
        delta = learner.step(weights, 1, None).delta
        weights = weights + delta
        list(directions.follow(delta))
        for side in (directions.take_turn(), directions.take_turn()):
            if side.shapes.matrices[number].has_basis_over_rows == target.is_transposed:
                codes = np.empty(side.shapes.basis_at.stop, np.uint8)
                basis.encode(side.shapes, side.bases, codes)
                yield finished(basis.decoded(side.shapes, codes))[number]
