"""When a member asks for steps from the common model, refuses them, and takes one."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.config.sections import TrainConfig
from p2pfl.epochs.rules.model.common import Move
from p2pfl.epochs.rules.model.products import MatrixPlace, Product
from p2pfl.epochs.rules.plan.progress import Trained
from p2pfl.epochs.rules.plan.remedies import Remedies
from p2pfl.epochs.training.common_steps import CommonSteps
from p2pfl.epochs.training.vote import Vote


class Member:
    """Plays the `Handoff` of one of two members."""

    is_alone, present, drafted = False, "ab", 0

    def __init__(self, *, resumed=0, is_private=False, heard=Remedies.NONE, **train):
        self.remedies, self.warnings, self.resumed, self.batches = heard, [], resumed, 0
        node = SimpleNamespace(
            config=SimpleNamespace(train=TrainConfig(**train)),
            progress=SimpleNamespace(warn_once=self.warnings.append),
        )
        weights, vote = SimpleNamespace(has_masters=False), partial(Vote, node, self, str)
        self.rule = CommonSteps(self, weights, vote, is_private=is_private)

    @property
    def progress(self):
        own = Trained(self.resumed + self.batches)
        return SimpleNamespace(own=own, trained=Trained(self.batches))

    def send(self, flags):
        self.remedies |= flags

    def train(self, updates, *, steps=6, carried=1.0, differ=True):
        """Return how many steps of the last update began at the common model."""
        for _ in range(updates):
            self.batches += steps
            taken = sum(self.rule.is_next(updates_differ=differ) for _ in range(steps))
            self.rule.on_update(Move(np.array([0]), np.float32([2 * carried**0.5])), 2)
            self.drafted += 1
        return taken


@pytest.mark.parametrize(("steps", "taken"), [(6, 2), (30, 3)])
def test_every_third_step_is_taken_but_at_most_three_per_update(steps, taken):
    assert Member().train(20, steps=steps) == taken


@pytest.mark.parametrize("heard", [Remedies.NONE, Remedies.NO_COMMON_STEPS])
def test_updates_that_differ_only_late_in_a_run_ask_for_nothing(heard):
    member = Member(heard=heard)
    member.train(20, differ=False)
    assert (member.train(50), member.warnings) == (0, [])


def test_a_restart_in_mid_run_is_no_new_start():
    assert Member(resumed=500).train(20) == 0


def test_thin_updates_end_them_for_good_and_without_a_warning():
    member = Member()
    assert member.train(10) == member.train(1, carried=0.1) == 2
    assert member.train(10, carried=0.3) == member.train(10) == 0
    assert not member.remedies.applies(Remedies.COMMON_STEPS)
    assert not member.remedies.kept
    assert not member.warnings


@pytest.mark.parametrize(
    "why", [{"is_private": True}, {"common_steps": True}, {"heard": Remedies.WANTS_COMMON_STEPS}]
)
def test_privacy_or_any_members_key_keeps_them_with_thin_updates(why):
    assert Member(**why).train(20, carried=0.1) >= 2


def test_the_norm_of_an_update_has_its_products():
    left, right = np.int8([[1, 2], [100, -4]]), np.int8([[5, 6, 7], [1, 0, 100]])
    product = Product(MatrixPlace(1, 2, 3), left, np.float32([0.5, 2]), right)
    product.add_to(dense := np.zeros(6, np.float32))
    move = Move(np.array([0]), np.float32([3000]), (product,))
    assert move.squared_norm == pytest.approx(3000**2 + np.square(dense).sum())
