"""The loss with which a torch classifier keeps absent members' classes."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pfl.learning.pytorch.distillation import with_odds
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

    modes, passes, (teacher, student, _, next_student) = zip(*seen, strict=True)
    assert all(modes)
    assert [count - passes[0] for count in passes] == [0, 0, 0, 1]
    assert torch.equal(teacher, student)
    assert not torch.equal(student == 0, next_student == 0)
