"""Early stopping for a swarm without an end: when the best model is served, and the swarm rests.

The members' pooled scores choose the best model (`held_out.py`). It is served while the present
model scores worse by more than a standard error, and the node is ready to rest at two. A mean that
still learns often dips by a standard error. So until the swarm has taken twice the best model's
steps, that model is served only after a fall of two standard errors.

An earlier model is known to be better only as far as the test data reach. So it is *outdated*, and
not served, once the swarm has something to learn that they may not show:

- new training data at a member whose test data have not followed, or which states no scores;
- new training data together with test rows on which the best model does worse, as after a drift;
- a class that is newer than its member's test data, unless some test data hold every class;
- a new member, whose inputs may be like no other's;
- the first new data after a restart, which may have arrived unseen;
- a restored model.

The present model then becomes the best as soon as its score has clearly risen, or has held for
`SETTLING_STEPS`. If the score falls instead, the outdated one stays for a restore.

A private or robust node goes by its own scores, and so does one that sends no statistics or status.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pfl.core.generations import generation_of, steps_of
from p2pfl.core.results.provenance import SETTLING_STEPS, Provenance
from p2pfl.core.results.score import Score
from p2pfl.models.held_out import CLEARLY, STATUS_KEY, HeldOut, Lead, Scores, lead, pooled_lead
from p2pfl.ports import Evaluation

if TYPE_CHECKING:
    from p2pfl.node.components import Components

_EVALUATIONS = 3
"""So many in a row tell a trend from a dip."""
_TRICKLE = 1.1
"""Training data may grow by this factor before their test data follow."""
_NEW_CLASS_SHARE = 0.02
"""Of a member's rows. A rarer class, such as a new word, adds little to the accuracy."""


class EarlyStopping:
    """Follows the scores of a node's swarm against those that its best model had.

    Args:
        saved: describes the checkpoint that the node starts from.
        best: describes the best model on the disk.

    Attributes:
        is_past_best: the best model is known to be better than the present one.
        has_untested_data: the best model is outdated by new data, and not only by new members.
        is_pooled: the node states its scores, and goes by those of its peers too.
        stated: this node's latest score, for its status.
    """

    def __init__(self, node: Components, saved: Provenance, best: Provenance | None) -> None:
        config, baseline = node.config, saved.node_state.baseline
        self.is_past_best = best is not None and saved.beaten_by == best.at
        self.has_untested_data = False
        self.stated: HeldOut | None = None
        self._node = node
        is_guarded = config.is_private or config.fault_model == "byzantine"
        self.is_pooled = config.status.enabled and config.shares_stats and not is_guarded
        self._of_best: Scores = {}
        self._before_news: Scores | None = None
        self._settled_at = self._evaluations_since_news = self._steps_of_best = 0
        self._worse_in_a_row = _EVALUATIONS if self.is_past_best else 0
        self._overfits = self._has_new_data = self._test_follows = self._test_is_harder = False
        self._tested_rows = 0
        self._tested_classes = node.learner.class_rows
        self._has_restarted = best is not None
        self._accuracy_lost = 0.0
        self._untested = 0
        self._untested_seen: dict[str, int] = {}
        self._data_age = node.state.new_data_age
        self._members = {one.node for one in saved.node_state.members}
        if best is not None and not (baseline and baseline.is_current):
            self._on_news()

    @property
    def is_outdated(self) -> bool:
        """Whether the best model may lack something that the scores do not show."""
        return self._before_news is not None

    def on_new_data(self) -> None:
        """Note that this node has got training data; the next evaluation judges them."""
        self._has_new_data = True

    def on_new_test_data(self, before: Score, now: Score) -> None:
        """Take the best model's scores on the old and on the new rows."""
        self._test_follows, self._tested_rows = True, self._node.learner.samples
        self._tested_classes = self._node.learner.class_rows
        self._test_is_harder |= min(lead(now, before, on_same_rows=False)) < -CLEARLY

    def of_peers(self) -> dict[str, HeldOut]:
        """Return the scores that count for this node, of the members that train at present."""
        status = self._node.status
        if status is None or not self.is_pooled:
            return {}
        stated = (
            (peer, HeldOut.parse(status.gossip.values_of(peer).get(STATUS_KEY)))
            for peer in sorted(self._node.member_record.present)
        )
        return {peer: one for peer, one in stated if one is not None}

    def can_judge(self, found: Evaluation, peers: Scores) -> bool:
        """Whether the scores stand for the swarm, and not only for a few members' classes."""
        if found.has_all_classes or any(one.has_all_classes for one in peers.values()):
            return True
        lacks_classes = found.chance is not None or found.narrow_accuracy is not None
        is_majority = 2 * (1 + len(peers)) > 1 + len(self._node.member_record.present)
        return is_majority or not (self.is_pooled or lacks_classes)

    def on_evaluation(self, score: Score, best: Provenance | None, peers: Scores) -> None:
        """Take the present model's score, before it is judged."""
        is_trickle = self._tested_rows < self._node.learner.samples <= _TRICKLE * self._tested_rows
        is_tested = (self._test_follows or is_trickle) and not self._test_is_harder
        is_untested = self._has_new_data and not is_tested
        if not (score.has_all_classes or any(one.has_all_classes for one in peers.values())):
            is_untested |= self._has_untested_class()
        self._has_new_data = self._test_follows = self._test_is_harder = False
        if is_untested:
            self._untested = self._node.state.own_steps + 1
        self._steps_of_best = steps_of(best.age) if best else 0
        self.stated = self._own(score, best.score if best and best.score else score)
        self._evaluations_since_news += 1
        if is_untested:
            self.has_untested_data = True
            self._on_news(peers)
        self._look_for_news(peers)
        if best is not None and generation_of(best.age) < generation_of(self._node.state.age):
            self._before_news, self._settled_at = self._of_best, 0
            self._evaluations_since_news = _EVALUATIONS

    def _has_untested_class(self) -> bool:
        """Whether a class is newer than the test data, which punish a model for learning it."""
        rows, tested = self._node.learner.class_rows, self._tested_classes
        if rows is None or tested is None or rows.shape != tested.shape:
            return False
        return bool((rows[tested == 0] > _NEW_CLASS_SHARE * rows.sum()).any())

    def _own(self, score: Score, best: Score) -> HeldOut:
        return HeldOut(
            max(score.samples, 1),
            round(1000 * score.test_set) % (1 << 24),
            score.accuracy,
            score.loss,
            best.accuracy,
            best.loss,
            score.has_all_classes,
            self._untested,
            self._overfits,
        )

    def _with_own(self, peers: Scores) -> Scores:
        return {**peers, self._node.id: self.stated} if self.stated else peers

    def _look_for_news(self, peers: Scores) -> None:
        present, data_age = self._node.member_record.present, self._node.state.new_data_age
        has_new_data = data_age > self._data_age
        has_news = has_new_data and (self._has_restarted or len(peers) < len(present))
        self._has_restarted &= not has_new_data
        for peer, one in peers.items():
            seen = self._untested_seen.get(peer, 0 if has_new_data else one.untested)
            has_news |= one.untested not in (0, seen)
        self._untested_seen = {
            peer: seen for peer, seen in self._untested_seen.items() if peer in self._members
        } | {peer: one.untested for peer, one in peers.items()}
        self.has_untested_data |= has_news
        has_news |= not present <= self._members
        self._members = (self._members | present) & self._node.member_record.known.keys()
        self._data_age = data_age
        if has_news:
            self._on_news(peers)

    def _on_news(self, peers: Scores | None = None) -> None:
        """What the news do to an overfitted model shows only against that model's own score."""
        if self._before_news is None:
            was_worse = peers is not None and self._worse_in_a_row >= _EVALUATIONS
            self._before_news = self._with_own(peers or {}) if was_worse else self._of_best
        self._settled_at, self._evaluations_since_news = self._node.state.age + SETTLING_STEPS, 0
        self.stand_down()

    def has_settled(self, peers: Scores) -> bool:
        """Whether the present model is to replace a best one that is outdated."""
        if self._before_news is None:
            return False
        gained = pooled_lead(self._with_own(peers), self._before_news).overall
        has_waited = self._evaluations_since_news >= _EVALUATIONS
        has_waited &= self._node.state.age >= self._settled_at
        return gained > (-1 if has_waited else CLEARLY) and self._evaluations_since_news > 0

    def takes_lead(self, score: Score, best: Score, peers: Scores) -> bool:
        """Whether a model with this score here, and these at the peers, beats the best."""
        found = self._lead(score, best, peers)
        # A lower loss may cost a little accuracy, but not again with each new best.
        lost = min(self._accuracy_lost + found.accuracy, 0.0)
        if is_gain := found.overall > 0 and (found.accuracy >= 0 or lost > -0.5):
            self._accuracy_lost = lost
        return is_gain

    def _lead(self, score: Score, best: Score, peers: Scores) -> Lead:
        me = self._node.id
        of_peers = {node: one for node, one in self._of_best.items() if node != me}
        return pooled_lead({**peers, me: self._own(score, best)}, of_peers)

    def on_best(self, score: Score, peers: Scores, *, is_current: bool) -> None:
        """Take the scores of a new best model; one that `is_current` has learnt all news."""
        self._of_best = {**peers, self._node.id: self._own(score, score)}
        if is_current:
            self._before_news, self.has_untested_data, self._accuracy_lost = None, False, 0.0
        self.stand_down()

    def judge(self, score: Score, best: Score, peers: Scores) -> None:
        """Decide by the present model's score whether the best is served, and the node may rest."""
        found = self._lead(score, best, peers)
        may_be_dip = steps_of(self._node.state.age) < 2 * self._steps_of_best
        least = CLEARLY if may_be_dip else 1.0
        # Both decisions are kept within a margin, or noise would flip them at every evaluation.
        if self.is_outdated or found.overall >= (-0.5 if self.is_past_best else -least):
            self.stand_down()
            return
        self.is_past_best = True
        self._worse_in_a_row += 1
        is_clear = found.overall < -CLEARLY and found.accuracy <= 0
        self._overfits |= is_clear and self._worse_in_a_row >= _EVALUATIONS

    def stand_down(self) -> None:
        """Serve the present model, and go on training."""
        self.is_past_best = self._overfits = False
        self._worse_in_a_row = 0

    def tick(self, best: Provenance | None) -> None:
        """Take the members' news between two evaluations, and tell the node whether it may rest."""
        node, peers = self._node, self.of_peers()
        if self.is_past_best and self.stated is not None:
            self._look_for_news(peers)
        if node.config.is_private:  # peers see a node rest
            return
        if self.stated is None:
            overfits = 2 * sum(one.overfits for one in peers.values()) > len(
                node.member_record.present
            )
        else:
            overfits = self._overfits
        node.rest.on_held_out(overfits, best.age if best else 0, node.state.age)
