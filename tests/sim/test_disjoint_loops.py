"""The promise of docs/optimizer.md for networks: the rule ends no worse than plain averaging.

Joined loops that share no class train a perceptron on digits, long after it has stopped improving.
"""

import asyncio
from functools import partial
from itertools import product

import numpy as np
import pytest

from p2pfl.learning import datasets
from tests.loop.programs import Loops, join

torch = pytest.importorskip("torch", reason="torch is not installed")

STEPS, STEP_S = 2000, 0.005
OPTIMIZERS = {
    "SGD": partial(torch.optim.SGD, lr=0.1),
    "heavy ball": partial(torch.optim.SGD, lr=0.02, momentum=0.9),
    "Adam": partial(torch.optim.Adam, lr=0.003),
}
SLOWNESS = {"two": (1, 1), "unequal": (1, 3), "five": (1, 1, 2, 4, 8)}
IN_CI = [("Adam", "unequal")]
CASES = [
    pytest.param(seed, *case, marks=[] if case in IN_CI else pytest.mark.extended)
    for seed, case in enumerate(product(OPTIMIZERS, SLOWNESS))
]


def perceptron(seed):
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))


def train_for_ever(seed, optimizer_name, classes, train):
    x, y = datasets.digits().train
    rng, own = np.random.default_rng([seed, *classes]), np.flatnonzero(np.isin(y, classes))
    model = perceptron(seed)
    optimizer = OPTIMIZERS[optimizer_name](model.parameters())
    swarm = join(model, optimizer, samples=len(own), train=train, seal=False)
    while True:
        rows = rng.choice(own, 16)
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(
            model(torch.tensor(x[rows])), torch.tensor(y[rows])
        )
        loss.backward()
        optimizer.step()
        swarm.step(loss)


def accuracy(node):
    x, y = datasets.digits().test
    of = node.layout.views(node.result().weights)
    hidden = np.maximum(x @ of["0.weight"].T + of["0.bias"], 0)
    return np.mean((hidden @ of["2.weight"].T + of["2.bias"]).argmax(axis=1) == y)


def late_accuracies(seed, optimizer, fleet, **train):
    """Of the worst member's result, at ten moments of the second half."""
    loops = Loops(seed)
    hosts = [loops.host(f"n{at}", STEP_S * slow) for at, slow in enumerate(SLOWNESS[fleet])]

    async def script():
        found, running = [], []
        async with asyncio.TaskGroup() as group:
            for host, classes in zip(hosts, np.split(np.arange(10), len(hosts)), strict=True):
                program = partial(train_for_ever, seed, optimizer, classes, train)
                running.append(group.create_task(loops.run(host.name, program)))
            for _ in range(20):
                await asyncio.sleep(STEPS * STEP_S / 20)
                found.append(min(accuracy(host.node) for host in hosts))
            for task in running:
                task.cancel()
        return found[10:]

    return loops.play(script)


@pytest.mark.extended
@pytest.mark.parametrize(("seed", "optimizer", "fleet"), CASES)
def test_the_defaults_stay_within_a_point_of_plain_averaging_or_above(seed, optimizer, fleet):
    rule = late_accuracies(seed, optimizer, fleet)
    plain = late_accuracies(seed, optimizer, fleet, momentum=0)
    assert rule[-1] >= plain[-1] - 0.01
    assert min(rule) >= min(plain) - 0.01
