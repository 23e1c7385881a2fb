"""What the scripts of skew.py train: the data, their splits, and the models."""

from __future__ import annotations

import gzip
from collections.abc import Callable
from functools import cache
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from _race.course import DEBIAN_DATA
from _recipes.work import Residual
from _skew.cases import Case
from torch import Tensor, nn
from torch.nn import functional

_GRAPH_NODES, _NODE_KINDS = 16, 4


class Data(NamedTuple):
    """Inputs and labels; `shards` has the training rows of each device."""

    train: tuple[Tensor, Tensor]
    test: tuple[Tensor, Tensor]
    shards: list[np.ndarray]


@cache
def fashion(split: str, *, is_small: bool) -> tuple[Tensor, Tensor]:
    """Read Fashion-MNIST with pixels in [0, 1], or shrunk to 14 x 14 and standardised."""

    def read(name: str, offset: int) -> Tensor:
        raw = gzip.decompress((DEBIAN_DATA / f"{split}-{name}-ubyte.gz").read_bytes())
        return torch.tensor(np.frombuffer(raw, np.uint8, offset=offset))

    x, y = read("images-idx3", 16).view(-1, 1, 28, 28).float(), read("labels-idx1", 8).long()
    return ((functional.avg_pool2d(x, 2) - 73) / 85 if is_small else x / 255), y


def graphs(count: int) -> tuple[Tensor, Tensor]:
    """Draw graphs whose class is the kind of node that is often linked to the fourth kind.

    A node's row has its kind, followed by its links.
    """
    y, kinds = torch.randint(3, (count,)), torch.randint(_NODE_KINDS, (count, _GRAPH_NODES))
    is_likely = (kinds == 3)[:, :, None] & (kinds == y[:, None])[:, None]
    links = (torch.rand(is_likely.shape) < 0.1 + 0.45 * (is_likely | is_likely.mT)).triu(1)
    adjacency = (links | links.mT) + torch.eye(_GRAPH_NODES)
    return torch.cat([functional.one_hot(kinds), adjacency], 2), y


def class_shares(split: str, devices: int, classes: int, rng: np.random.Generator) -> np.ndarray:
    """Return the share of each class that each device gets, (devices, classes)."""
    match split.split(":"):
        case ["classes", count]:  # as in NIID-Bench: the class of its own number, and random ones
            odds = np.eye(classes)[np.arange(devices) % classes]
            for row in odds:
                row[rng.choice(np.flatnonzero(row == 0), int(count) - 1, replace=False)] = 1
        case ["dirichlet", alpha]:
            odds = rng.dirichlet([float(alpha)] * devices, classes).T
        case ["disjoint"]:
            odds = np.eye(devices)[:, rng.permutation(classes) % devices]
        case ["mostly-one"]:
            odds = 1 + 7 * np.eye(devices, classes)
        case ["iid" | "scanners"]:
            odds = np.ones((devices, classes))
        case _:
            raise ValueError(f"there is no split '{split}'")
    return odds / odds.sum(0)


def _scanned(x: Tensor, owners: np.ndarray, devices: int) -> Tensor:
    """Give each device's images a contrast and a brightness of their own."""
    level = torch.linspace(-1, 1, devices)[owners].view(-1, *[1] * (x.ndim - 1))
    return x * (1 + level / 2) + level


def data_of(case: Case, seed: int) -> Data:
    torch.manual_seed(seed)
    if case.model == "graphs":
        (x, y), (test_x, test_y) = graphs(case.devices * case.steps * case.batch_size), graphs(2000)
    else:
        x, y = fashion("train", is_small=case.model != "lenet")
        test_x, test_y = fashion("t10k", is_small=case.model != "lenet")
    return dealt((x, y), (test_x, test_y), case.split, case.devices, seed)


def dealt(
    train: tuple[Tensor, Tensor], test: tuple[Tensor, Tensor], split: str, devices: int, seed: int
) -> Data:
    """Divide the training rows between the devices, by their labels."""
    (x, y), (test_x, test_y), rng = train, test, np.random.default_rng(seed)
    shares = class_shares(split, devices, int(y.max()) + 1, rng)
    owners = (rng.random(len(y)) > shares.cumsum(0)[:-1, y.numpy()]).sum(0)
    if split == "scanners":
        x = _scanned(x, owners, devices)
        test_x = _scanned(test_x, np.arange(len(test_y)) % devices, devices)
    shards = [np.flatnonzero(owners == rank) for rank in range(devices)]
    return Data((x, y), (test_x, test_y), shards)


class _MaxPool(nn.Module):
    """Pools 2 x 2 in the memory format that is faster on a CPU."""

    def forward(self, x: Tensor) -> Tensor:
        return functional.max_pool2d(x.contiguous(memory_format=torch.channels_last), 2)


class GraphNetwork(nn.Module):
    """Three rounds of message passing, and a sum over the nodes."""

    def __init__(self) -> None:
        super().__init__()
        self.hops = nn.ModuleList(
            nn.Sequential(nn.Linear(width, 32), nn.LayerNorm(32), nn.ReLU(), nn.Linear(32, 32))
            for width in (_NODE_KINDS, 32, 32)
        )
        self.head = nn.Sequential(nn.Linear(32, 32), nn.ReLU(), nn.Dropout(0.5), nn.Linear(32, 3))

    def forward(self, graph: Tensor) -> Tensor:
        x, links = graph[..., :_NODE_KINDS], graph[..., _NODE_KINDS:].contiguous()
        for hop in self.hops:
            x = hop(links @ x).relu()
        return self.head(x.sum(1))


def _perceptron(*widths: int) -> nn.Module:
    hidden = [layer for pair in pairwise(widths) for layer in (nn.Linear(*pair), nn.ReLU())]
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(widths[-1], 10))


def _lenet() -> nn.Module:
    first, second = ((nn.Conv2d(*pair, 5), _MaxPool(), nn.ReLU()) for pair in ((1, 6), (6, 16)))
    return nn.Sequential(*first, *second, _perceptron(256, 120, 84))


def _block(inputs: int, outputs: int, stride: int = 1, padding: int = 0) -> list[nn.Module]:
    convolution = nn.Conv2d(inputs, outputs, 3, stride, padding, bias=False)
    return [convolution, nn.BatchNorm2d(outputs), nn.ReLU()]


def _convnet(residual_blocks: int) -> nn.Module:
    layers = [*_block(1, 12, stride=2), *_block(12, 24)]
    for _ in range(residual_blocks):
        first, second = _block(24, 24, padding=1), _block(24, 24, padding=1)
        layers.append(Residual(*first, *second[:-1]))
    return nn.Sequential(*layers, *_block(24, 48), nn.AdaptiveAvgPool2d(1), _perceptron(48))


MODELS: dict[str, Callable[[], nn.Module]] = {
    "lenet": _lenet,
    "perceptron": lambda: _perceptron(196, 96, 96),
    "deep": lambda: _perceptron(196, 64, 64, 64, 64),
    "convnet": lambda: _convnet(0),
    "resnet": lambda: _convnet(4),
    "graphs": GraphNetwork,
}
