"""The local steps of one simulated node, as a stack of models takes them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector

STACK_MIN, STACK_MAX = 8, 256
"""Models of a batch: fewer do not pay for the calls, more only wait for each other."""


@dataclass(slots=True, eq=False)
class Job:
    """Local steps of one model.

    Attributes:
        weights: (d,) float32 to start from.
        momentum: (d,) float32 that each step subtracts besides the gradient.
        rows: (K, b) training samples of each step.
        flows: (d,) float32 moves of the weights, by the number of steps before them, 0 .. K - 1.
        ended: (d,) float32 weights, once it is done.
        losses: (K,) float32, once it is done.
    """

    weights: Vector
    momentum: Vector
    rows: NDArray[np.int64]
    flows: Mapping[int, Vector] = field(default_factory=dict)
    ended: Vector = field(init=False)
    losses: NDArray[np.float32] = field(init=False)


def step_ranges(jobs: Sequence[Job]) -> Iterator[tuple[int, int, int]]:
    """Yield (begin, end, n): ranges of steps during which the first n jobs run, and take no flow.

    Args:
        jobs: those with most steps first.
    """
    steps = [len(job.rows) for job in jobs]
    bounds = {0, *steps}.union(*(job.flows for job in jobs))
    for begin, end in pairwise(sorted(bounds)):
        yield begin, end, sum(own >= end for own in steps)


def add_flows(jobs: Sequence[Job], weights: NDArray[np.float32], steps: int) -> None:
    """Add the flows that follow so many steps to the jobs' (n, d) weights."""
    for at, job in enumerate(jobs):
        if steps in job.flows:
            weights[at] += job.flows[steps]
