"""A site's answer to a proposal. All that sealing tells of a site's data is decided here.

with privacy        nothing but a signature; scores only of test data that are public
--no-share-stats    nothing but a signature
otherwise           its rows, tallies, scores and the figures for the report

A task or a loop with `train.weighting = "equal"` leaves out its training rows.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

import p2pfl
from p2pfl.config import NodeConfig
from p2pfl.core.exchange.shares import WeightingRule
from p2pfl.core.parameters import Vector
from p2pfl.core.results.seal import (
    BEGAN,
    ENTRIES_MAX,
    FIGURES_BYTES_MAX,
    RECORD_FACTS,
    WEIGHTING,
    Candidate,
    Fact,
    Measure,
    Receipt,
    Seal,
    Site,
)
from p2pfl.core.wire.fields import REAL_MAX
from p2pfl.errors import LearnerError, TaskError
from p2pfl.ports import Evaluation, Examination, Learner, Scaler, Signer
from p2pfl.results.seals.rules.statement import Answer, Proposal, shifted
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

_DRAFTS_MAX = 6
"""The first and the last only shift the bias; those between may also scale the logits."""
_UNSCORED = Examination(Evaluation(math.nan, None, 0))


class SealDraft(NamedTuple):
    """The model to propose next; the fields are those of `Proposal`, with the base as weights."""

    base: Vector
    shift_at: int
    shift: bytes
    drafts: int


@dataclass(kw_only=True)
class Answers:
    """Tallies, scores and signs; `answer` blocks, and must not run beside the learner's steps."""

    me: str
    config: NodeConfig
    learner: Learner
    signer: Signer | None
    weighting: WeightingRule = WeightingRule.UNKNOWN
    _factor: float = field(default=1.0, init=False)

    @property
    def rows(self) -> int:
        """The training rows that this site tells."""
        if not self.config.tells_figures:
            return 0
        if self.learner.examiner:  # the statistics of its table have the count in any case
            return self.learner.examiner.rows
        return 0 if self.config.train.weighting == "equal" else self.learner.samples

    def drafts_among(self, sites: Sequence[Site]) -> int:
        """How often a model may be adjusted: never by the figures of only some, or of liars."""
        can_shift = self.learner.examiner is not None and self.config.fault_model == "crash"
        return _DRAFTS_MAX if can_shift and all(site.rows for site in sites) else 0

    def next_draft(self, draft: Proposal, base: Vector, tallies: Sequence[bytes]) -> SealDraft:
        """Adjust this node's own draft, whose base has these weights, by the tallies of all sites.

        A factor changes most of the weights, so its result is a new base that the others fetch.
        The first draft that needs no factor, after the very first, is also the last.
        """
        examiner = self.learner.examiner
        assert examiner is not None
        is_first = draft.drafts == _DRAFTS_MAX
        if is_first:
            self._factor = 1.0
        elif draft.drafts > 1 and isinstance(examiner, Scaler):
            weights = shifted(base, draft.shift_at, draft.shift)
            if (scaled := examiner.scale(weights, tallies, self._factor)) is not None:
                self._factor *= scaled[1]
                return SealDraft(scaled[0], 0, b"", draft.drafts - 1)
        at, shift = examiner.shift(tallies)
        if draft.shift:
            shift += np.frombuffer(draft.shift, "<f4")
        return SealDraft(
            base, at, shift.astype("<f4").tobytes(), draft.drafts - 1 if is_first else 0
        )

    def answer(
        self, proposal: Proposal, weights: Vector, facts: Sequence[Fact] = ()
    ) -> tuple[Answer, Evaluation]:
        """Return the answer to a proposal with these weights, and their evaluation."""
        candidate, examiner = proposal.candidate, self.learner.examiner
        answer = Answer(candidate.digest, candidate.number)
        if proposal.drafts:
            tally = examiner.tally(weights) if examiner and self.config.tells_figures else b""
            return replace(answer, tally=_bounded(tally)), _UNSCORED.evaluation
        found = self._examine(candidate, weights)
        return replace(answer, receipt=self.receipt(candidate, found, facts)), found.evaluation

    def answer_with(
        self, candidate: Candidate, reported: Evaluation | None, facts: Sequence[Fact]
    ) -> Answer:
        """Sign a model with the score that a training loop has reported of it, if any."""
        may_tell = self.config.shares_stats and not self.config.hides_test_results
        found = Examination(reported) if reported and may_tell else _UNSCORED
        return Answer(
            candidate.digest, candidate.number, receipt=self.receipt(candidate, found, facts)
        )

    def _examine(self, candidate: Candidate, weights: Vector) -> Examination:
        learner, config = self.learner, self.config
        if config.hides_test_results or not config.shares_stats:
            return _UNSCORED
        may_be_reported = bool(candidate.ending) or not candidate.members
        try:
            if learner.examiner is not None:
                in_detail = may_be_reported and self.config.tells_figures
                return learner.examiner.examine(weights, in_detail=in_detail)
            if learner.evaluation_steps is not None:
                return Examination(learner.evaluate(weights))
        except (LearnerError, TaskError) as error:
            log.warning("a model is signed without a score: %s", error)
        return _UNSCORED

    def answer_again(self, candidate: Candidate, earlier: Seal, facts: Sequence[Fact]) -> Answer:
        """Sign a model of an earlier spec, which this site can no longer score, as it did then."""
        receipt = next((one for one in earlier.receipts if one.node == self.me), None)
        receipt = receipt or self.receipt(candidate, _UNSCORED)
        settings = [fact for fact in receipt.facts if fact.name not in RECORD_FACTS]
        receipt = replace(receipt, candidate=candidate.digest, facts=(*settings, *facts))
        return Answer(candidate.digest, candidate.number, receipt=self._signed(receipt))

    def receipt(
        self, candidate: Candidate, found: Examination, facts: Sequence[Fact] = ()
    ) -> Receipt:
        """Sign a candidate, with these findings and these facts about the run."""
        evaluation = found.evaluation
        figures = {"accuracy": evaluation.accuracy, **evaluation.metrics}
        scores = [
            Measure(printable(name)[:64], float(value))
            for name, value in figures.items()
            if value is not None and abs(value) <= REAL_MAX
        ]
        may_choose_by = self.config.tells_figures and abs(evaluation.loss) <= REAL_MAX
        receipt = Receipt(
            node=self.me,
            name=printable(self.config.name),
            candidate=candidate.digest,
            model=candidate.model,
            rows=self.rows,
            test_rows=int(evaluation.samples),
            loss=float(evaluation.loss) if may_choose_by else None,
            scores=tuple(scores[:ENTRIES_MAX]),
            facts=(*self._facts(candidate), *facts)[:ENTRIES_MAX],  # the last only inform
            figures=_bounded(found.figures),
            proof=b"",
        )
        return self._signed(receipt)

    def _signed(self, receipt: Receipt) -> Receipt:
        if self.signer is None:
            return receipt
        return replace(receipt, proof=self.signer.sign(receipt.signed_bytes()))

    def _facts(self, candidate: Candidate) -> tuple[Fact, ...]:
        config, privacy = self.config, self.config.privacy
        facts = {
            "version": p2pfl.__version__,
            "task": self.learner.task_digest,
            BEGAN: self.learner.began_from,
            "study": config.study,
            "fault_model": config.fault_model,
            "statistics": "shared" if config.shares_stats else "withheld",
        }
        if self.signer is not None:
            facts["signed"] = "yes"
        examiner = self.learner.examiner
        if isinstance(examiner, Scaler) and self.drafts_among(candidate.sites):
            facts["calibration"] = "test rows" if examiner.gives_test_rows else "no rows"
        if (budget := self.learner.budget) is not None:
            epsilon, delta = budget.stated()
            facts |= {"epsilon": f"{epsilon:g}", "delta": f"{delta:g}", "test": privacy.test}
            if budget.inherited is None:
                facts |= {"epsilon": "unknown", "noise": "in some steps"}
        else:
            facts[WEIGHTING] = self.weighting.value
            if config.is_private:
                noise = "in some steps" if self.learner.has_plain_steps else "Opacus"
                facts |= {"noise": noise, "test": privacy.test}
        return tuple(Fact(name, value) for name, value in facts.items() if value)


def _bounded(data: bytes) -> bytes:
    return data if len(data) <= FIGURES_BYTES_MAX else b""
