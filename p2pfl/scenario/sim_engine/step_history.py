"""When a run's nodes took their local steps, from the ends of their cycles and their uptimes.

No step falls into an absence, and nothing here depends on the run's samples.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfl.scenario.trace import Floats, Trace

_UNFINISHED_CYCLES = 2.0
"""A node whose last cycle ended longer ago than so many usual ones has stopped training."""


class StepHistory:
    """The steps of some nodes over time; those of a cycle are spread over its time up.

    Args:
        nodes: the indices of nodes that have taken steps.

    Attributes:
        seconds: when the last of them stopped, at the latest the end of the run.
        steps_per_s: of the fastest, while it was up.
    """

    def __init__(self, trace: Trace, nodes: Sequence[int]) -> None:
        cycles = _by_node(trace.cycle_ends, 1, len(trace.names))
        uptimes = _by_node(trace.uptimes, 2, len(trace.names))
        self._nodes = [_Node(cycles[at][:, 0], cycles[at][:, 2], uptimes[at]) for at in nodes]
        self.seconds = max(node.until_s for node in self._nodes)
        self.steps_per_s = max(node.steps_per_s for node in self._nodes)

    def steps_by(self, times: Floats) -> NDArray[np.int64]:
        """(len(times), len(nodes)) the steps that each node had taken by then."""
        steps = np.stack([node.steps_by(times) for node in self._nodes], axis=1)
        return np.rint(steps).astype(np.int64)


class _Node:
    """One node's steps, on a clock that runs only while the node is up."""

    def __init__(self, ends: Floats, steps: Floats, uptimes: Floats) -> None:
        self._edges = np.concatenate([[0.0], uptimes[:, :2].ravel()])
        periods = np.diff(self._edges, prepend=0.0)
        periods[1::2] = 0  # the absences
        self._up_s = np.cumsum(periods)
        self._ends = np.concatenate([[0.0], self._clock(ends)])
        self._steps = np.concatenate([[0.0], np.cumsum(steps)])
        # The end of the run cuts off a cycle, whose steps are not counted. The others fill its
        # time, or the last rounds of FedAvg would lack most nodes.
        usual_s = float(np.median(np.diff(self._ends)))
        trained_s = min(self._up_s[-1], self._ends[-1] + _UNFINISHED_CYCLES * usual_s)
        if self._ends[-1]:
            self._ends = self._ends / self._ends[-1] * trained_s
        self.until_s = float(self._edges[-1])
        self.steps_per_s = float(self._steps[-1] / trained_s) if trained_s else 0.0

    def steps_by(self, times: Floats) -> Floats:
        return np.asarray(np.interp(self._clock(times), self._ends, self._steps))

    def _clock(self, times: Floats) -> Floats:
        return np.asarray(np.interp(times, self._edges, self._up_s))


def _by_node(rows: Floats, column: int, nodes: int) -> list[Floats]:
    """Split rows by the index of a node in one column, and keep their order."""
    ordered = rows[np.argsort(rows[:, column], kind="stable")]
    return np.split(ordered, np.searchsorted(ordered[:, column], np.arange(1, nodes)))
