"""Compares each node's model with training alone, on the test rows that its device would have.

The common test set has the rows of all nodes. A node that knows only its own always loses there,
whether or not the swarm has helped it with its own.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from p2pfl.learning.comparison.device import finished
from p2pfl.learning.comparison.local_run import LocalRun
from p2pfl.learning.comparison.own_test import NO_TEST_OWNERS, lacks_test_owners, own_test
from p2pfl.learning.comparison.paired import LOSS, Difference
from p2pfl.learning.comparison.scoring import Candidate, Scorer
from p2pfl.learning.data.data import is_empty
from p2pfl.ports import MODEL, Learner, State
from p2pfl.scenario.sim_engine.learners import Learners
from p2pfl.scenario.trace import Trace

_COMPARED = 32
"""Of more nodes, so many are compared, evenly spread; each costs a hundred evaluations."""


class OwnGains:
    """The scorers of the nodes that have a final model, and test rows of their own.

    Attributes:
        scorers: by the nodes' indices.
        notes: say why there are none.

    Raises:
        TaskError: the task cannot be used.
    """

    def __init__(self, trace: Trace, learners: Learners, nodes: list[int]) -> None:
        self._trace = trace
        self.scorers: dict[int, Scorer] = {}
        self.notes: list[str] = []
        self._learner: Learner | None = None
        nodes = [index for index in nodes if trace.names[index] in trace.models]
        places = np.linspace(0, len(nodes) - 1, min(len(nodes), _COMPARED)).round()
        for index in (nodes[int(place)] for place in places):
            if (data := learners.device_data(index)) is None:
                return
            if lacks_test_owners(data.parts.task, data.shard):
                self.notes.append(f"alone: {NO_TEST_OWNERS}")
                return
            test = own_test(data.parts.task, data.parts.test, data.train, data.shard)
            if not is_empty(test):
                self._learner = self._learner or data.learner()
                self.scorers[index] = Scorer(data.parts, test, self._learner, data.train)

    def against(self, alone: Mapping[int, LocalRun | State]) -> dict[str, list[Difference]]:
        """Compare with the nodes' runs alone, or with the arrays of the models that those gave.

        Returns:
            By the nodes' names, the differences; first the loss of a language model, or accuracy.
        """
        gains = {}
        for index, scorer in self.scorers.items():
            if (own := alone.get(index)) is None:
                continue
            name = self._trace.names[index]
            work = own.score(scorer) if isinstance(own, LocalRun) else scorer.score(self._of(own))
            swarm = finished(scorer.score(self._of(self._trace.models[name])))
            found = swarm.against(finished(work))
            if "perplexity" in swarm.figures:
                found.sort(key=lambda one: one.figure != LOSS)
            if found:
                gains[name] = found
        return gains

    def _of(self, arrays: State) -> Candidate:
        assert self._learner is not None
        layout = self._learner.layout
        shared = {entry.name for entry in layout.entries}
        local = {MODEL + name: one for name, one in arrays.items() if name not in shared}
        return Candidate(layout.flatten(arrays), local)
