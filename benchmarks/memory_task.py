"""The perceptron of `memory.py`: a task file, and as a script a loop that may join a swarm."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable
from contextlib import nullcontext
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

LAYERS, FEATURES, CLASSES = 10, 64, 10
EVALUATE_EVERY = 30
batch_size = 8


def _samples(count: int, seed: int) -> tuple[Tensor, Tensor]:
    x = torch.randn(count, FEATURES, generator=torch.Generator().manual_seed(seed))
    return x, x[:, :CLASSES].argmax(dim=1)


def train_data() -> tuple[Tensor, Tensor]:
    """Each process has its own."""
    return _samples(256, 1 + int(os.environ["BENCH_NODE"]))


def test_data() -> tuple[Tensor, Tensor]:
    """Few, so that evaluations are frequent."""
    return _samples(16, 0)


def model() -> nn.Module:
    """Equal layers, so that no tensor is a large share of the model."""
    width = round((float(os.environ["BENCH_WEIGHTS"]) / LAYERS) ** 0.5)
    hidden = [nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(LAYERS)]
    return nn.Sequential(nn.Linear(FEATURES, width), *hidden, nn.Linear(width, CLASSES))


def optimizer(parameters: Iterable[Tensor]) -> torch.optim.Optimizer:
    """With no moments, or with two."""
    if os.environ["BENCH_OPTIMIZER"] == "sgd":
        return torch.optim.SGD(parameters, lr=1e-2)
    return torch.optim.AdamW(parameters, lr=1e-5)


def train(steps: int, options: dict[str, Any], *, by_epochs: bool) -> None:
    """Train and evaluate; in a swarm if there are options for `join`."""
    torch.manual_seed(0)
    network, (x, y), (test_x, test_y) = model(), train_data(), test_data()
    stepper = optimizer(network.parameters())
    swarm = None
    if options:
        import p2pfl

        swarm = p2pfl.join(
            "bench-memory", network, stepper, resume="members" not in options, **options
        )
    numbers: Iterable[int] = range(1, steps + 1)
    if swarm and by_epochs:
        numbers = chain.from_iterable(swarm.epochs(1, numbers, wait_for=1 + len(options["peers"])))
    for step in numbers:
        rows = torch.randint(len(y), (batch_size,))
        stepper.zero_grad()
        nn.functional.cross_entropy(network(x[rows]), y[rows]).backward()
        stepper.step()
        if swarm:
            swarm.step()
        if step % EVALUATE_EVERY == 0:
            with swarm.mixed() if swarm else nullcontext(), torch.no_grad():
                loss = nn.functional.cross_entropy(network(test_x), test_y).item()
            if swarm:
                swarm.report(loss=loss)
    if swarm:
        swarm.close()


if __name__ == "__main__":
    train(int(sys.argv[1]), json.loads(sys.argv[2]), by_epochs=sys.argv[3] == "epochs")
