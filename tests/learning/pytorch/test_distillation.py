"""The loss with which a torch classifier keeps absent members' classes."""

import pytest
import torch
from torch.nn.functional import cross_entropy

from p2pfl.learning.pytorch.distillation import with_odds
from p2pfl.learning.pytorch.loss import Result


def test_a_class_that_the_model_masks_leaves_the_loss_finite():
    outputs, targets = torch.tensor([[0, 0, -torch.inf]], requires_grad=True), torch.tensor([0])
    plain = Result(cross_entropy(outputs, targets), outputs, targets, class_axis=1)

    loss = with_odds(plain, torch.tensor([[0, 0.2, 0]])).loss
    loss.backward()

    assert loss == plain.loss
    assert outputs.grad[0].tolist() == pytest.approx([0.5 - 0.8, 0.5 - 0.2, 0])
