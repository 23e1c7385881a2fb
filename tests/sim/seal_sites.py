"""Cheap sites and hosts for the search of sealing, whose weights show who has trained them.

Each site has a value of its own among the first `MARKS` weights, which only its steps change. So
that value is not zero exactly in the models that the site has had a part in. In the second
run it changes another value, among the next `MARKS`.
"""

import asyncio
from dataclasses import replace

import numpy as np

from p2pfl.core.parameters import Layout
from p2pfl.core.wire.introduction import NO_MODEL
from p2pfl.learning.no_data import NoData, opaque_layout
from p2pfl.learning.simulated.quadratic import Quadratic
from p2pfl.ports import Checkpoint, Evaluation, Examination, Update

SIZE = 3000
MARKS = 16
SPEC = "test-spec"


def layout_of(spec):
    return Layout(Quadratic(np.zeros(SIZE), np.zeros(SIZE), 0).layout.entries, {SPEC: str(spec)})


SPECS = {layout_of(spec).digest: spec for spec in range(8)}


def marks_in(weights, run=1):
    marks = weights[(run - 1) * MARKS : run * MARKS]
    return set(np.flatnonzero(marks).tolist()) if weights.size == SIZE else set()


class Site(Quadratic):
    """Takes a cycle's steps at once, and wants the last value of the model to be its own."""

    samples = rows = 100

    def __init__(self, target, mark, spec, has_drafts, run):
        super().__init__(target, np.zeros(SIZE, np.float32), 0.1)
        self.mark = mark
        self.run = run
        self.layout = layout_of(spec)
        self.examiner = self if has_drafts else None

    def step(self, weights, steps, momentum):
        delta = (self.target - weights) / 4
        delta[: 2 * MARKS] = 0
        delta[(self.run() - 1) * MARKS + self.mark] = 0.1
        return Update(delta, steps, 1.0, 1 / steps)

    def evaluate(self, weights):
        """The models differ, but by too little for a gain."""
        return Evaluation(1 + 1e-3 * float(weights[2 * MARKS] * 1000 % 1), None, 10)

    def tally(self, weights):
        return (self.target[-1:] - weights[-1:]).tobytes()

    def shift(self, tallies):
        return SIZE - 1, np.frombuffer(b"".join(tallies), np.float32).mean(keepdims=True)

    def examine(self, weights, *, in_detail):
        return Examination(self.evaluate(weights))


def host_learner(spec):
    is_blank = spec is None
    return NoData(opaque_layout(*((NO_MODEL, 1) if is_blank else (layout_of(spec).digest, SIZE))))


class Follower:
    """Stands in for the agreement on a spec: specs are numbers, and the highest wins.

    Args:
        learner: returns the learner for a spec, or for None that of a host without a model.
        wanted: returns the spec that this site's table calls for now; None for a host.
    """

    def __init__(self, learner, wanted):
        self._learner = learner
        self._wanted = wanted

    async def next_learner(self, node):
        spec = SPECS.get(node.layout.digest)
        while True:
            if node.is_vacating:
                return self._learner(None)
            if self._wanted is not None:
                node.documents.publish(SPEC, bytes([max(spec, self._wanted())]), node.clock())
            await asyncio.sleep(0.5)
            offers = [one.data[0] for one in node.documents_of_run() if one.name == SPEC]
            if offers and (spec is None or max(offers) > spec):
                return self._learner(max(offers))

    def convert(self, found, learner):
        if found.saved.weights.size == learner.layout.size:
            return replace(found.saved)
        return Checkpoint(learner.initial(), None, None, 0, 0, 0)
