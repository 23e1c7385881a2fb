"""The model that a site would have without the swarm; it never leaves the process.

It has the site's own preprocessing and weight decay, no noise, and the same held-out rows.
"""

from __future__ import annotations

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.learning.comparison.local_run import steps_enough
from p2pfl.products.tables.analytics.comparison import Predictions, compare
from p2pfl.products.tables.analytics.findings import Scores
from p2pfl.products.tables.model.carry_over import carry_over
from p2pfl.products.tables.model.learner import BATCH_ROWS, TableLearner
from p2pfl.products.tables.model.site import Examples
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec import Spec

STEPS_MIN = 3000
"""Before it is compared with the swarm, unless fewer are enough for its rows."""


class Alone:
    """A site's own model, for the rows and the label that a learner of the swarm has now.

    Args:
        shared: the site's learner in the swarm.
        before: is continued, if it has the same classes.

    Attributes:
        examples: of `shared`, as they were then.
        steps: taken so far.
        steps_enough: after which it has learnt what its rows can teach.

    Raises:
        TaskError: the table cannot be used by itself.
    """

    def __init__(self, shared: TableLearner, before: Alone | None = None) -> None:
        self.examples = shared.examples
        self._shared = shared
        self._learner = TableLearner(shared.site, _own_spec(shared), swarm="alone", seed=0)
        self._weights: Vector = self._learner.initial()
        self.steps: int = 0
        self.steps_enough = steps_enough(self._learner.samples, BATCH_ROWS)
        if before is not None:
            network = self._learner.network
            kept = carry_over(before._learner.network, before._weights, network, self._weights)
            if kept is not None:
                self._weights = kept
                # it has yet to learn the new rows
                self.steps = min(before.steps, self.steps_enough) // 2

    def train(self, steps: int) -> None:
        """Take local steps; blocks.

        Raises:
            LearnerError: the loss became non-finite.
        """
        self._weights = self._weights + self._learner.step(self._weights, steps, None).delta
        self.steps += steps

    def predict(self, examples: Examples) -> Predictions | None:
        """For the held-out rows of these or of earlier examples; None if one of them is gone."""
        own = self._learner.examples
        hashes = examples.hashes[examples.held_out]
        order = np.argsort(own.hashes)
        rows = order[np.searchsorted(own.hashes, hashes, sorter=order) % len(order)]
        if not np.array_equal(own.hashes[rows], hashes):
            return None
        with np.errstate(all="ignore"):
            predicted = self._learner.network.predict(self._weights, own.encoder, rows)
        return predicted if np.isfinite(predicted).all() else None

    def score(self, swarm: Vector, *, is_interim: bool = False) -> Scores | None:
        """Compare with the swarm's weights; None if the file changed meanwhile, or one diverged."""
        examples = self.examples
        own = self._learner.examples
        if not np.array_equal(examples.hashes[examples.held_out], own.hashes[own.held_out]):
            return None
        with np.errstate(all="ignore"):
            together = self._shared.network.predict(swarm, examples.encoder, examples.held_out)
            alone = self._learner.predict_held_out(self._weights)
            if not (np.isfinite(together).all() and np.isfinite(alone).all()):
                return None
            classes = self._shared.spec.classes
            people = examples.tested
            return compare(examples.truth, together, alone, classes, people, is_interim=is_interim)


def _own_spec(shared: TableLearner) -> Spec:
    """The spec of the site's summary, with the swarm's classes so that predictions compare."""
    own = fit_spec([shared.site.summary])
    if own.label.kind == shared.spec.label.kind == "number":
        return own
    return own.model_copy(update={"label": shared.spec.label})
