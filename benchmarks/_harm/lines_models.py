"""The models of `harm.py --mode lines`, which read an image of 14 x 14 as one row."""

from __future__ import annotations

from copy import deepcopy
from functools import cache
from itertools import pairwise

import torch
from _harm.gossip_runs import rows_of
from _harm.lines_draws import LineDraw
from torch import Tensor, nn

_WIDTH = 64
_BASE_STEPS, _BASE_BATCH = 200, 32


def _perceptron(*widths: int) -> nn.Sequential:
    layers = [one for pair in pairwise([*widths, 10]) for one in (nn.Linear(*pair), nn.ReLU())]
    return nn.Sequential(*layers[:-1])


def _convnet(*, has_norms: bool) -> nn.Module:
    layers: list[nn.Module] = [nn.Unflatten(1, (1, 14, 14))]
    for inputs, outputs in pairwise([1, 16, _WIDTH, _WIDTH]):
        norms = [nn.BatchNorm2d(outputs)] * has_norms
        layers += [nn.Conv2d(inputs, outputs, 3, 2, 1), *norms, nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(4 * _WIDTH, 10))


class _Transformer(nn.Module):
    """A word is a patch of 2 x 2 in three shades, with its column, so most words are rare.

    Each of the seven tokens is the mean of the words in a row of patches.
    """

    def __init__(self) -> None:
        super().__init__()
        self.words, self.positions = nn.Embedding(7 * 3**4, _WIDTH), nn.Embedding(7, _WIDTH)
        self.encoder = nn.TransformerEncoderLayer(_WIDTH, 2, 2 * _WIDTH, 0, batch_first=True)
        self.head = nn.Linear(_WIDTH, 10)
        for table in self.words, self.positions:
            nn.init.normal_(table.weight, std=0.1)

    def forward(self, x: Tensor) -> Tensor:
        shades = ((x > -0.5).long() + (x > 0.8)).view(-1, 7, 2, 7, 2)
        words = (shades * torch.tensor([[[1, 3]], [[9, 27]]])).sum((2, 4)) + 3**4 * torch.arange(7)
        return self.head(self.encoder(self.words(words).mean(2) + self.positions.weight).mean(1))


class _Adapted(nn.Module):
    """A frozen layer with LoRA (Hu et al., arXiv:2106.09685)."""

    def __init__(self, base: nn.Linear, rank: int) -> None:
        super().__init__()
        self.base = deepcopy(base).requires_grad_(False)
        self.a = nn.Linear(base.in_features, rank, bias=False)
        self.b = nn.Linear(rank, base.out_features, bias=False)
        nn.init.zeros_(self.b.weight)

    def forward(self, x: Tensor) -> Tensor:
        return self.base(x) + self.b(self.a(x))


@cache
def _pretrained() -> nn.Sequential:
    """Return a perceptron that has learnt transposed images."""
    x, y = map(torch.tensor, rows_of("train", _BASE_STEPS * _BASE_BATCH))
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        model = _perceptron(196, 256, 256)
    optimizer = torch.optim.Adam(model.parameters(), fused=True)
    for images, labels in zip(x.split(_BASE_BATCH), y.split(_BASE_BATCH), strict=True):
        nn.functional.cross_entropy(model(images.view(-1, 14, 14).mT.flatten(1)), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def model_of(draw: LineDraw) -> nn.Module:
    """Return a new model; for "numpy", its like in torch."""
    match draw.model:
        case "convnet" | "BatchNorm":
            return _convnet(has_norms=draw.model == "BatchNorm")
        case "transformer":
            return _Transformer()
        case "LoRA":
            first, second = (_Adapted(_pretrained()[at], draw.width) for at in (0, 2))
            return nn.Sequential(first, nn.ReLU(), second, nn.ReLU(), nn.Linear(256, 10))
        case "deep":
            return _perceptron(196, *[_WIDTH] * 4)
        case _:
            return _perceptron(196, draw.width, draw.width)
