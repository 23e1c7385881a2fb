"""The loss with which a torch classifier keeps absent members' classes."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pfl.learning.pytorch.distillation import Distillation, with_odds
from p2pfl.learning.pytorch.loss import Result
from p2pfl.ports import Teacher
from tests.absence.test_absences import X, Y, learner_of


def test_a_class_that_the_model_masks_leaves_the_loss_finite():
    outputs, targets = torch.tensor([[0, 0, -torch.inf]], requires_grad=True), torch.tensor([0])
    plain = Result(cross_entropy(outputs, targets), outputs, targets, class_axis=1)

    loss = with_odds(plain, torch.tensor([[0, 0.2, 0]])).loss
    loss.backward()

    assert loss == plain.loss
    assert outputs.grad[0].tolist() == pytest.approx([0.5 - 0.8, 0.5 - 0.2, 0])


def test_the_teacher_sees_a_batch_as_the_student_does_and_leaves_no_trace():
    seen = []

    class Counting(nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("passes", torch.zeros(()), persistent=False)

        def forward(self, x):
            self.passes = self.passes + 1
            seen.append((self.training, int(self.passes), x.detach().clone()))
            return x

    layers = nn.Linear(3, 8), nn.BatchNorm1d(8), nn.Dropout(), Counting(), nn.Linear(8, 3)
    learner = learner_of(lambda: nn.Sequential(*layers), (X[Y < 2], Y[Y < 2]))
    weights = learner.initial()
    learner.keep_classes(Teacher(weights.copy(), np.array([False, False, True])))
    seen.clear()
    learner.step(weights, 2, None)

    assert seen[1][2].all() and seen[4][2].all(), "the passes that set the scale have no dropout"
    modes, passes, inputs = zip(*seen[:1], *seen[2:4], *seen[5:], strict=True)
    teacher, student, _, next_student = inputs
    assert all(modes)
    assert [count - passes[0] for count in passes] == [0, 0, 0, 1]
    assert torch.equal(teacher, student)
    assert not torch.equal(student == 0, next_student == 0)


@pytest.mark.parametrize(("calm_share", "scale"), [(0.2, 1), (0.4, 0.25 / 0.4)])
def test_a_teacher_is_scaled_down_by_what_it_says_without_dropout(calm_share, scale):
    module = nn.Dropout(0.5)
    scores = torch.tensor([0, np.log(calm_share / (1 - calm_share))], dtype=torch.float32)
    targets, outputs = torch.zeros(64, dtype=torch.long), []

    def forward():
        outputs.append(module(scores.expand(64, 2)))
        return Result(torch.zeros(()), outputs[-1], targets, class_axis=1)

    torch.manual_seed(0)
    odds = Distillation(module, Teacher(np.zeros(0), np.array([False, True]))).odds(forward)

    noisy = outputs[0].softmax(1)[:, 1]
    assert noisy.mean() > Teacher.LABEL_SHARE
    assert odds[:, 1].tolist() == pytest.approx((scale * noisy).tolist())
    assert module.training
