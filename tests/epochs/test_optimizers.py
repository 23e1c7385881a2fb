"""A rate and a weight decay mean what they mean under DDP, whatever the optimizer."""

import math
from functools import partial

import numpy as np
import pytest

from p2pfl.errors import TaskError
from tests.loop.programs import Loops, join

torch = pytest.importorskip("torch")
optim = torch.optim
STEPS = 30


def train(kind, name, before_join=lambda model, optimizer: None):
    """Unrelated gradients move all rows but the first, which only decays."""
    model = torch.nn.Linear(16, 16, bias=False)
    torch.nn.init.constant_(model.weight, 0.1)
    optimizer, draws = kind(model.parameters(), lr=0.01), torch.Generator().manual_seed(ord(name))
    before_join(model, optimizer)
    with join(model, optimizer, name=name, samples=10) as swarm:
        for epoch in swarm.epochs(1, range(STEPS), wait_for=2):
            for _ in epoch:
                optimizer.zero_grad()
                (model.weight[1:] * torch.randn(15, 16, generator=draws)).sum().backward()
                optimizer.step()
                swarm.step()
                decay = optimizer.param_groups[0]["weight_decay"]
                assert decay == optimizer.defaults["weight_decay"]
    return model.weight.detach(), swarm.status()


def pair(program):
    return Loops().together(**{name: partial(program, name) for name in "ab"})[0]


@pytest.mark.ci_cases("Muon")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["RMSprop", "Adagrad", "Adafactor", "Muon"])
def test_other_adaptive_optimizers_get_the_gain_and_are_told_their_limit(name):
    if not hasattr(optim, name):
        pytest.skip(f"this torch has no {name}")
    _, status = pair(partial(train, getattr(optim, name)))
    assert status["progress"]["steps"][0]["weight"] == pytest.approx(math.sqrt(0.5), abs=0.06)
    assert f"the optimizer {name}" in status["warnings"][0]


@pytest.mark.extended
def test_the_gain_does_not_multiply_the_weight_decay():
    weights, status = pair(partial(train, partial(optim.AdamW, weight_decay=0.5)))
    assert status["progress"]["steps"][0]["weight"] > 0.6
    assert -math.log(weights[0].mean() / 0.1) == pytest.approx(STEPS * 0.01 * 0.5, rel=0.1)
    assert not status["warnings"]


@pytest.mark.slow
@pytest.mark.parametrize(("is_adam", "weight"), [(True, math.sqrt(0.5)), (False, 0.5)])
def test_adam_on_arrays_is_known_by_its_first_step(is_adam, weight):
    def program(name):
        weights, rng, squares = np.ones((16, 16)), np.random.default_rng(ord(name)), []
        with join(weights, name=name) as swarm:
            for epoch in swarm.epochs(1, range(STEPS), wait_for=2):
                for _ in epoch:
                    squares.append((gradient := rng.standard_normal(weights.shape)) ** 2)
                    scale = np.sqrt(np.mean(squares, 0)) if is_adam else 1
                    weights = swarm.mix(weights - 0.01 * gradient / scale)
        return swarm.status()["progress"]["steps"][0]["weight"]

    assert pair(program) == pytest.approx(weight, abs=0.06)


class Quantized(torch.Tensor):
    """As torchao's: it claims to be float32, holds int8, and knows few operators."""

    def __new__(cls, codes):
        made = torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)
        made.codes = codes
        return made

    def __tensor_flatten__(self):
        return ["codes"], None

    def dequantize(self):
        return self.codes.float()

    @classmethod
    def __torch_dispatch__(cls, operator, types, args, kwargs=None):
        if operator is not torch.ops.aten.detach.default:
            raise NotImplementedError(operator)
        return cls(args[0].codes)


def quantize(model, optimizer, is_trained=False):
    codes = torch.ones(16, 16, dtype=torch.int8)
    model.base = torch.nn.Parameter(Quantized(codes), requires_grad=is_trained)
    optimizer.state[model.weight]["exp_avg"] = Quantized(codes)


@pytest.mark.slow
def test_a_loop_trains_beside_quantized_weights_and_moments(caplog):
    weights, _ = pair(partial(train, optim.SGD, before_join=quantize))
    assert weights[1:].std() > 0.02
    assert "neither shared nor saved" in caplog.text


def test_a_quantized_weight_that_trains_is_refused():
    def program():
        with pytest.raises(TaskError, match="'base' is trained and quantized; freeze it"):
            train(optim.SGD, "a", partial(quantize, is_trained=True))

    Loops().together(a=program)
