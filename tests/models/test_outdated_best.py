"""Which news keep a node from serving a best model that scores far better on its test data."""

from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.results.score import Score
from p2pfl.models.early_stopping import EarlyStopping
from p2pfl.models.held_out import HeldOut


class Member:
    """Has 100 rows of two out of three classes, and a peer whose test data are like its own."""

    def __init__(self, *, has_all_classes=True, has_restarted=False):
        self.learner = SimpleNamespace(samples=100, class_rows=np.array([50, 50, 0]))
        self.state = SimpleNamespace(age=100, own_steps=50, new_data_age=0)
        self.member_record = SimpleNamespace(present={"b"}, known={"b": None, "c": None})
        self.id, self.config = "a", NodeConfig()
        self.score = Score(0.9, 0.3, 1000, has_all_classes=has_all_classes)
        self._best = SimpleNamespace(at=1.0, age=100, score=self.score)
        self._peers = {"b": HeldOut(1000, 1, 0.7, 0.9, 0.9, 0.3, has_all_classes)}
        kept = SimpleNamespace(
            baseline=SimpleNamespace(is_current=True), members=[SimpleNamespace(node="b")]
        )
        saved = SimpleNamespace(node_state=kept, beaten_by=None)
        self.stopping = EarlyStopping(self, saved, self._best if has_restarted else None)
        assert self.serves_best()

    def gets(self, rows, *, with_test=False):
        self.learner.class_rows = self.learner.class_rows + rows
        self.learner.samples += sum(rows)
        self.stopping.on_new_data()
        if with_test:
            self.stopping.on_new_test_data(self.score, self.score)

    def serves_best(self):
        """Evaluate a model that is 20 points worse."""
        worse = Score(0.7, 0.9, 1000, has_all_classes=self.score.has_all_classes)
        self.stopping.on_evaluation(worse, self._best, self._peers)
        self.stopping.judge(worse, self.score, self._peers)
        return self.stopping.is_past_best


@pytest.mark.parametrize(("age", "serves_best"), [(150, False), (200, True)])
def test_a_small_fall_counts_only_once_the_swarm_has_doubled_its_steps(age, serves_best):
    member = Member()
    member.stopping.stand_down()
    member.state.age = age
    dip = Score(0.885, 0.3, 1000, has_all_classes=True)  # 1.5 standard errors
    member.stopping.on_evaluation(dip, member._best, {})
    member.stopping.judge(dip, member.score, {})
    assert member.stopping.is_past_best == serves_best


def test_a_new_member_outdates_the_best_model_although_all_test_data_hold_every_class():
    member = Member()
    member.member_record.present = {"b", "c"}
    assert not member.serves_best()


@pytest.mark.parametrize(("added", "is_tested"), [(0, False), (5, True), (50, False)])
def test_test_data_that_followed_once_stand_only_for_a_few_further_rows(added, is_tested):
    member = Member()
    member.gets([50, 50, 0], with_test=True)
    assert member.serves_best()
    member.gets([added, 0, 0])  # with none added, the rows are replaced
    assert member.serves_best() == is_tested


@pytest.mark.parametrize("has_restarted", [False, True])
def test_after_a_restart_new_data_at_a_peer_count_although_it_tells_of_none(has_restarted):
    member = Member(has_restarted=has_restarted)
    member.state.new_data_age = 100
    assert member.serves_best() != has_restarted


@pytest.mark.parametrize(("added", "is_rare"), [(1, True), (30, False)])
def test_no_model_is_served_as_the_best_beside_a_class_that_no_test_data_hold(added, is_rare):
    member = Member(has_all_classes=False)
    member.gets([0, 0, added])
    assert not member.serves_best()
    member.stopping.on_best(member.score, {}, is_current=True)
    assert member.serves_best() == is_rare
    member.stopping.on_new_test_data(member.score, member.score)
    member.stopping.on_best(member.score, {}, is_current=True)
    assert member.serves_best()
