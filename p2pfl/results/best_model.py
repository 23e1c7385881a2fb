"""Keeps the model that scores best on the node's test data, and warns when the score falls."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pfl.core.parameters import Vector
from p2pfl.core.results.provenance import BEST, MEAN, Provenance, Score
from p2pfl.ports import Evaluation, ModelStore
from p2pfl.results.model_writer import ModelWriter
from p2pfl.results.result_store import ResultStore
from p2pfl.results.rules.score_watch import ScoreWatch
from p2pfl.results.shared_model import SharedModel

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)


class BestModel:
    """Compares each evaluation of the present model with the best one so far.

    Attributes:
        provenance: of the best model; None until one is kept.
        evaluation: of that model, if this process has measured it on the present test data.
    """

    def __init__(
        self,
        node: Components,
        *,
        store: ModelStore,
        results: ResultStore,
        writer: ModelWriter,
        shared: SharedModel,
        provenance: Provenance | None,
    ) -> None:
        self.provenance = provenance
        self.evaluation: Evaluation | None = None
        self._node = node
        self._store = store
        self._results = results
        self._writer = writer
        self._shared = shared
        self._watch = ScoreWatch()

    @property
    def warnings(self) -> dict[str, str]:
        """The warnings about the score, by kind."""
        return self._watch.warnings

    def on_new_test_data(self) -> None:
        """Have the best model chosen anew."""
        self.provenance = self.provenance and replace(self.provenance, score=None)
        self.evaluation = None
        self._watch = ScoreWatch()

    def is_beaten_by(self, found: Evaluation) -> bool:
        """Whether a model with this evaluation is to be kept as the best; any thread may ask."""
        score = self._results.score_of(found)
        best = self.provenance.score if self.provenance else None
        if score is None or not self._store.is_enabled:
            return False
        return best is None or not score.is_comparable(best) or score.beats(best)

    def on_evaluation(
        self, score: Score, found: Evaluation, age: int, weights: Callable[[], Vector]
    ) -> None:
        """Take an evaluation of the present model; `weights` returns what was measured."""
        self._warn(score, found, age)
        if self.is_beaten_by(found):
            self.provenance = replace(self._shared.latest().of_model(MEAN), age=age, score=score)
            self._writer.pending[BEST] = self._results.model(weights(), self.provenance)
            self.evaluation = found

    def _warn(self, score: Score, found: Evaluation, age: int) -> None:
        known = set(self.warnings)
        changes = self._shared.record.changes
        self._watch.record(
            score, found.chance, age, changes, self._node.clock(), found.narrow_accuracy
        )
        for kind, text in self.warnings.items():
            if kind not in known:
                log.warning("%s", text)
                if not score.is_private:
                    self._node.recorder.notice(kind, text)
