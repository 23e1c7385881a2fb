"""While BatchNorm is frozen, each filter's gradient loses most of its mean."""

import pytest
import torch

from p2pfl.learning.pytorch.frozen_gradients import FrozenGradients


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
@pytest.mark.parametrize(
    ("gradient", "centred"),
    [
        pytest.param([[[1, 3], [5, 7]]] * 2, [[[-2, 0], [2, 4]]] * 2, id="filters"),
        pytest.param([[[2, 0, 6]], [[0, 0, 0]]], [[[0, 0, 4]], [[0, 0, 0]]], id="masked values"),
        pytest.param([[[2]], [[6]]], [[[2]], [[6]]], id="a single input"),
        pytest.param([[2, 6]] * 2, [[2, 6]] * 2, id="no convolution"),
        pytest.param([[[2], [6]]], [[[2], [6]]], id="a scale for each channel"),
    ],
)
def test_gradients_are_centred_only_while_frozen(gradient, centred, dtype):
    weight = torch.nn.Parameter(torch.tensor(gradient, dtype=dtype))
    weight.grad = weight.detach().clone()
    optimizer, gradients = torch.optim.SGD([weight], 1), FrozenGradients()
    gradients.before_step(optimizer, clips=False)
    assert weight.grad.tolist() == gradient
    gradients.before_step(optimizer, clips=True)
    assert weight.grad.tolist() == centred
