"""The figures of a run of two_machines.py, from the snapshots that its runner gives.

Both machines score their own snapshots at once and share the scores, so they take the same turns.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from _machines.work import DATA, MODELS, Run
from numpy.typing import NDArray
from torch import Tensor

SNAPSHOT_EVERY_S = 0.25
_TEST_ROWS = 2500
_BATCH_ROWS = 125
_GLANCE_ROWS = 500
_GLANCE_MARGIN = 0.04
"""A model that is so far below the target on the first rows is scored no further: three sigma."""
_LATE_SCORES = 15
_FINAL_SCORES = 3


class Snapshot(NamedTuple):
    """What a machine shows at one moment; both give the same `seconds`."""

    seconds: float
    steps: int
    weights: dict[str, Tensor]
    cycles: int | None = None
    sent_bytes: int | None = None


class Figures(NamedTuple):
    """Of one machine. The counts are those at the target, or at the end if `seconds` is inf."""

    seconds: float
    final: float
    worst_late: float
    steps: int
    cycles: int | None
    sent_bytes: int | None


class _Judge:
    """Gives one accuracy for a swarm, the mean of its nodes', and two for a reference."""

    def __init__(self, run: Run, *, is_swarm: bool) -> None:
        self._model = MODELS[run.course.model].build()
        self._is_swarm = is_swarm

    def accuracies(self, snapshot: Snapshot, give_up_below: float) -> NDArray[np.float64]:
        self._model.load_state_dict(snapshot.weights, assign=True)
        hits = self._hits(slice(_GLANCE_ROWS))
        if hits.max() < give_up_below * _GLANCE_ROWS:
            return hits / _GLANCE_ROWS
        return (hits + self._hits(slice(_GLANCE_ROWS, _TEST_ROWS))) / _TEST_ROWS

    @torch.no_grad()
    def _hits(self, rows: slice) -> NDArray[np.float64]:
        x, y = (part[rows] for part in DATA["t10k"])
        answers = torch.cat([self._model(batch).argmax(1) for batch in x.split(_BATCH_ROWS)])
        both = torch.zeros(2, dtype=torch.float64)
        both[dist.get_rank()] = (answers == y).sum()
        dist.all_reduce(both)
        return (both.mean(0, keepdim=True) if self._is_swarm else both).numpy()


def figures(snapshots: Iterable[Snapshot], run: Run, *, is_swarm: bool) -> Figures:
    """Take snapshots until the run's time is over and the target is reached, or they end."""
    judge = _Judge(run, is_swarm=is_swarm)
    late_moments = np.linspace(run.seconds / 2, run.seconds, _LATE_SCORES)
    late = []
    arrival_s = math.inf
    before_s = before = 0.0
    for snapshot in snapshots:
        is_late = (late_moments <= snapshot.seconds).any()
        late_moments = late_moments[late_moments > snapshot.seconds]
        if not is_late and arrival_s < math.inf:
            continue
        found = judge.accuracies(snapshot, 0 if is_late else run.target - _GLANCE_MARGIN)
        if is_late:
            late.append(found)
        if arrival_s == math.inf:
            counts = snapshot.steps, snapshot.cycles, snapshot.sent_bytes
            best = found.max()
            if best >= run.target:
                arrival_s = np.interp(run.target, (before, best), (before_s, snapshot.seconds))
            before_s, before = snapshot.seconds, best
        if arrival_s < math.inf and not late_moments.size:
            break
    final = np.mean(late[-_FINAL_SCORES:], axis=0).max()
    return Figures(float(arrival_s), float(final), float(np.min(late, axis=0).max()), *counts)
