"""How far a node's training has come."""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, field

from p2pfl.config import NodeConfig
from p2pfl.core import events
from p2pfl.core.generations import steps_of
from p2pfl.core.results.provenance import LATEST
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.training.guessing import is_guessing
from p2pfl.ports import Clock, Evaluation, Learner
from p2pfl.runtime.recorder import Recorder
from p2pfl.support.text import printable

log = logging.getLogger(__name__)


@dataclass(kw_only=True)
class Progress:
    """Counts the cycles and keeps the evaluations that the status and the journal show.

    Attributes:
        learner: whose training this is.
        cycles: the completed cycles, including those before a restart.
        last_cycle_at: when the latest cycle ended, moved forward by the pauses since.
        cycles_of_run: the cycles that count for `stop.cycles`, which include those of the nodes
            that this one has replaced in the same process.
        loss, first_loss: the mean loss of the newest cycle, and of the first since the start.
        evaluation: the newest evaluation that may be published.
        own_evaluation: the newest evaluation of all, which only this device's terminal shows.
        scored_model: the name of the model that these two are of.
        own_accuracy, own_score: of the node's own model; evaluations are of the one that users get.
        data_change: describes the latest change of the training data.
        refused_reload: why the latest reload has left the previous data in use; else empty.
        is_reload_wanted: the program has said that there are new data.
        warnings: about what has gone into the model for good.
        has_lost_start: a loop was to start from its own weights, and has got a peer's.
    """

    config: NodeConfig
    learner: Learner
    state: GossipState
    recorder: Recorder
    clock: Clock
    cycles: int
    last_cycle_at: float
    cycles_of_run: int = 0
    loss: float | None = None
    first_loss: float | None = None
    evaluation: events.Evaluated | None = None
    own_evaluation: Evaluation | None = None
    scored_model: str = ""
    own_accuracy: float | None = None
    own_score: Evaluation | None = None
    data_change: str = ""
    refused_reload: str = ""
    is_reload_wanted: bool = False
    warnings: list[str] = field(default_factory=list)
    has_lost_start: bool = False

    @property
    def accuracy(self) -> float | None:
        """The accuracy of the newest evaluation that may be published."""
        return self.evaluation.accuracy if self.evaluation else None

    @property
    def is_guessing(self) -> bool:
        """Whether the model has yet to learn anything; private test data have no say."""
        found = self.own_evaluation if self.evaluation else None
        return is_guessing(steps_of(self.state.age), found, self.loss, self.learner.class_rows)

    @property
    def learning_rate(self) -> float | None:
        """That of the latest update; None if it is unknown or withheld."""
        if not (self.config.tells_figures and self.config.train.share_schedule):
            return None
        if (schedule := self.learner.schedule) is not None:
            return schedule.rate if schedule.kind else None
        rate, peak = self.state.rule.schedule.rates or (0.0, 0.0)
        return float(rate) if peak else None

    @property
    def update_norm(self) -> float | None:
        """The l2 norm of the latest updates; None if it is unknown or withheld."""
        norm = float(self.state.distances.update_norm)
        return norm if self.config.tells_figures and 0 < norm < math.inf else None

    def record_cycle(self, steps: int, loss: float, seconds: float, now: float) -> None:
        """Count and publish a cycle that ended at `now`."""
        self.last_cycle_at = now
        self.cycles += 1
        self.loss = loss if math.isfinite(loss) else None
        if self.first_loss is None:
            self.first_loss = self.loss
        age, own_steps = steps_of(self.state.age), self.state.own_steps
        self.recorder.record(events.Cycle(now, self.cycles, steps, age, own_steps, loss, seconds))

    def record_own(self, found: Evaluation) -> None:
        """Publish the score of the node's own model, unless its test data are private."""
        if not self.config.hides_test_results:
            self.own_accuracy, self.own_score = found.accuracy, found

    def record_evaluation(self, found: Evaluation, age: int, name: str = LATEST) -> None:
        """Publish an evaluation of the model of this age and name, unless its data are private."""
        self.own_evaluation, self.scored_model = found, name
        if self.config.hides_test_results:
            return
        figures = found.loss, found.accuracy, found.samples, found.metrics
        self.evaluation = events.Evaluated(self.clock(), self.cycles, steps_of(age), *figures)
        self.recorder.record(self.evaluation)

    def warn_once(self, text: str) -> None:
        """Log a warning and show it in the status, unless it is there already."""
        if (text := printable(text)) not in self.warnings:
            self.warnings.append(text)
            log.warning("%s", text)
