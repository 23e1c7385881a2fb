"""Private steps on an accelerator, which clips and sums by itself."""

import numpy as np
import pytest
import torch

from p2pfl.learning.private.private import sum_clipped
from p2pfl.learning.pytorch.clipping import ClippedTotal
from tests.accelerator.standin import NAME
from tests.learning.private.test_private import Branching, Weakened, convnet, learner
from tests.learning.pytorch.test_learner import X, Y, delta


def summed(gradients, clip):
    total = ClippedTotal(gradients.shape[1], torch.device(NAME), clip)
    total.add(torch.from_numpy(gradients).to(NAME))
    return total.read()


@pytest.mark.parametrize("clip", [2.0**-20, 1.0, 2.0**10])
@pytest.mark.parametrize("size", [0, 1e-42, 1e-25, 1e-3, 1, 1e25, 3e38, np.inf, np.nan])
def test_a_record_adds_exactly_its_own_clipped_gradient(size, clip):
    gradients = np.random.default_rng(0).uniform(-1, 1, (50, 1000)).astype(np.float32)
    gradients[0, 1:] *= size
    gradients[0, 0] = 0
    own = summed(gradients[:1], clip)
    np.testing.assert_array_equal(summed(gradients, clip) - summed(gradients[1:], clip), own)
    assert np.linalg.norm(own - sum_clipped(gradients[:1], clip)) < 1e-6 * clip


@pytest.mark.parametrize("model", [convnet, lambda: Branching(6, 3)])
def test_a_step_is_that_of_a_cpu_and_copies_one_sum(device, model):
    made, plain = (
        learner(Weakened(1), model, lambda: (X[:9], Y[:9]), device=name) for name in ("auto", "cpu")
    )
    assert made.budget.steps_left == plain.budget.steps_left
    start = made.initial()
    with device.counting() as usage:
        update = made.step(start, 1, None)
    np.testing.assert_allclose(update.delta, delta(plain, 1), atol=1e-6)
    assert usage.bytes_down == start.nbytes + 8 * start.size


@pytest.mark.parametrize("operator", ["amax", "addcdiv"])
def test_falling_back_spends_no_budget(device, operator):
    device.missing = [operator]
    made, plain = (learner(Weakened(1), device=name, optimizer="adamw") for name in ("auto", "cpu"))
    assert "on cpu" in made.summary
    np.testing.assert_array_equal(delta(made), delta(plain))
    assert made.budget.steps_left == plain.budget.steps_left
