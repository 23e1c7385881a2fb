"""Private steps on an accelerator, which clips and sums by itself."""

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.learning.private.private import sum_clipped
from p2pfl.learning.pytorch.clipping import ClippedTotal
from tests.accelerator.gpu import IS_REAL, NAME
from tests.learning.private.test_private import Branching, Weakened, convnet, learner
from tests.learning.pytorch.test_learner import X, Y, delta
from tests.loop.programs import join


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
    assert IS_REAL or usage.bytes_down == start.nbytes + 8 * start.size


@pytest.mark.parametrize("operator", ["amax", "addcdiv"])
@pytest.mark.usefixtures("standin")
def test_falling_back_spends_no_budget(device, operator):
    device.missing = [operator]
    made, plain = (learner(Weakened(1), device=name, optimizer="adamw") for name in ("auto", "cpu"))
    assert "on cpu" in made.summary
    np.testing.assert_array_equal(delta(made), delta(plain))
    assert made.budget.steps_left == plain.budget.steps_left


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.RNN(3, 3, 2, batch_first=True, dropout=0.5)

    def forward(self, x):
        return self.layers(x.view(-1, 2, 3))[0].mean(1)


def in_a_private_loop(loops, folder, model, program):
    """Run a program that gets the function which takes a step."""
    plan = {"epsilon": 8, "members": 1, "hours": 0, "steps": 2, "data": "ward", "records": 320}
    records = torch.ones(320, 6), torch.zeros(320, dtype=torch.int64)
    optimizer = torch.optim.SGD(model.to(NAME).parameters(), 0.01)

    def joined():
        privacy = plan | {"directory": str(folder), "sample_rate": 0.25}
        with join(model, optimizer, privacy=privacy, data=records) as swarm:

            def step():
                assert swarm.private_backward()
                optimizer.step()
                swarm.step()

            program(step)

    loops.together(a=joined)


def test_a_step_leaves_the_generator_of_the_device_without_its_secret_seed(loops, tmp_path):
    def program(step):
        torch.manual_seed(7)
        before = getattr(torch, NAME).get_rng_state()
        step()
        assert torch.equal(getattr(torch, NAME).get_rng_state(), before)

    in_a_private_loop(loops, tmp_path, nn.Sequential(nn.Dropout(), nn.Linear(6, 3)), program)


def test_a_recurrent_layer_in_eval_mode_learns_from_its_records(loops, tmp_path, caplog):
    model = Recurrent()

    def program(step):
        model.eval()
        step()

    in_a_private_loop(loops, tmp_path, model, program)
    assert model.layers.bias_ih_l1.grad[0] < -0.1, "the noise is far smaller"
    assert (model.layers.training, model.layers.dropout) == (False, 0.5)
    assert "left out" not in caplog.text
