"""The board's real models, each with the recipe by which one machine would train it.

They have the layers of the models that people train, and are small enough for a processor.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from _real import data
from _real.data import CONTEXT, USERS, VOCABULARY
from torch import Tensor, nn
from torch.nn import functional

_WIDTH, _HEAD, _ADAPTER_RANK = 64, 32, 8


class _Block(nn.Module):
    def __init__(self, width: int, head: int) -> None:
        super().__init__()
        self.head = head
        self.norm1, self.norm2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = self.qkv(self.norm1(x)).unflatten(-1, (3, -1, self.head)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.down(functional.gelu(self.up(self.norm2(x))))


class Transformer(nn.Module):
    """GPT-2's design, by default with two blocks; the embedding is also the output layer."""

    def __init__(
        self,
        vocabulary: int = VOCABULARY,
        context: int = CONTEXT,
        width: int = _WIDTH,
        head: int = _HEAD,
        blocks: int = 2,
    ) -> None:
        super().__init__()
        self.tokens, self.places = nn.Embedding(vocabulary, width), nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(_Block(width, head) for _ in range(blocks)))
        self.norm = nn.LayerNorm(width)
        for weight in self.parameters():
            if weight.ndim > 1:
                nn.init.normal_(weight, std=0.02)

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.blocks(self.tokens(tokens) + self.places.weight)
        return functional.linear(self.norm(hidden), self.tokens.weight)


class Recurrent(nn.Module):
    """A GRU between an embedding and an output layer of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, 64)
        self.gru, self.out = nn.GRU(64, _WIDTH, batch_first=True), nn.Linear(_WIDTH, VOCABULARY)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.out(self.gru(self.tokens(tokens))[0])


class Recommender(nn.Module):
    """Matrix factorisation; only one member ever trains the row of a user."""

    def __init__(self) -> None:
        super().__init__()
        self.users, self.items = nn.Embedding(USERS, 64), nn.Linear(64, VOCABULARY)
        nn.init.normal_(self.users.weight, std=0.02)

    def forward(self, users: Tensor) -> Tensor:
        return self.items(self.users(users))


def _convolution(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Module:
    layer = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs))


class _Residual(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.first, self.second = (
            _convolution(inputs, outputs, 3, 2),
            _convolution(outputs, outputs, 3),
        )
        self.skip = _convolution(inputs, outputs, 1, 2)

    def forward(self, x: Tensor) -> Tensor:
        return (self.second(self.first(x).relu()) + self.skip(x)).relu()


def resnet(widths: tuple[int, ...] = (16, 24, 48, 96)) -> nn.Module:
    """Return a ResNet-8 with BatchNorm, whose stages have so many channels."""
    stages = [_Residual(inputs, outputs) for inputs, outputs in pairwise(widths)]
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(widths[-1], 10)
    return nn.Sequential(_convolution(1, widths[0], 3, 2), nn.ReLU(), *stages, *head)


class _Adapted(nn.Module):
    """A frozen layer with LoRA's two matrices beside it (Hu et al., arXiv:2106.09685)."""

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.layer = layer
        self.a = nn.Linear(layer.in_features, _ADAPTER_RANK, bias=False)
        self.b = nn.Linear(_ADAPTER_RANK, layer.out_features, bias=False)
        nn.init.zeros_(self.b.weight)

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x) + 2 * self.b(self.a(x))


@data.kept
def _pretrained() -> data.Arrays:
    """Train the transformer on English, from which the members turn it to Python."""
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        training = Training(RECIPES["transformer"]._replace(steps=1500), "cpu")
    rows, rng = data.english(), np.random.default_rng(0)
    for _ in range(training.recipe.steps):
        training.step([rows], rng)
        training.schedule.step()
    return {name: one.numpy() for name, one in training.model.state_dict().items()}


def pretrained() -> Transformer:
    """Return the transformer after its pretraining."""
    model = Transformer()
    model.load_state_dict({name: torch.from_numpy(one) for name, one in _pretrained().items()})
    return model


def adapted() -> nn.Module:
    """Return the pretrained transformer, frozen, with LoRA at each layer of its blocks."""
    model = pretrained().requires_grad_(False)
    for block in model.blocks:
        for name in "qkv", "out", "up", "down":
            setattr(block, name, _Adapted(getattr(block, name)))
    return model


class Recipe(NamedTuple):
    """How a model is trained; each member takes `steps` batches of `batch` rows.

    Attributes:
        data: splits the rows among so many members.
        optimizer: takes the parameters and the learning rate.
    """

    model: Callable[[], nn.Module]
    data: Callable[[int], data.Split]
    optimizer: Callable[[Iterable[Tensor], float], torch.optim.Optimizer]
    rate: float
    steps: int
    batch: int


_ADAMW = partial(torch.optim.AdamW, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
_SGD = partial(torch.optim.SGD, momentum=0.9, weight_decay=5e-4, fused=True)
RECIPES = {
    "transformer": Recipe(Transformer, data.text, _ADAMW, 4e-3, 500, 4),
    "gru": Recipe(Recurrent, data.text, _ADAMW, 1e-2, 300, 4),
    "lora": Recipe(adapted, data.text, _ADAMW, 5e-3, 200, 4),
    "fine-tuning": Recipe(pretrained, data.text, _ADAMW, 2e-3, 200, 4),
    "resnet": Recipe(resnet, data.images, _SGD, 0.03, 400, 8),
    "recommender": Recipe(Recommender, data.choices, _ADAMW, 2e-2, 900, 64),
}


class Training:
    """A model with its optimizer, whose rate warms up and then falls to a tenth along a cosine."""

    def __init__(self, recipe: Recipe, device: str) -> None:
        self.recipe, self.device, self.model = recipe, device, recipe.model().to(device)
        self._trained = [one for one in self.model.parameters() if one.requires_grad]
        self.optimizer = recipe.optimizer(self._trained, recipe.rate)
        self.schedule = torch.optim.lr_scheduler.LambdaLR(self.optimizer, self._level)

    def _level(self, step: int) -> float:
        done = min(step / self.recipe.steps, 1)
        return min(20 * (step + 1) / self.recipe.steps, 0.55 + 0.45 * math.cos(math.pi * done))

    def step(self, members: Iterable[data.Rows], rng: np.random.Generator) -> Tensor:
        """Take one step on a batch from each of these members; return its loss."""
        batches = []
        for inputs, targets in members:
            drawn = rng.integers(len(targets), size=self.recipe.batch)
            batches.append((inputs[drawn], targets[drawn]))
        self.optimizer.zero_grad()
        loss = functional.cross_entropy(
            *self._outputs(*map(np.concatenate, zip(*batches, strict=True)))
        )
        loss.backward()
        nn.utils.clip_grad_norm_(self._trained, 1.0)
        self.optimizer.step()
        return loss.detach()

    @torch.no_grad()
    def scores(self, test: data.Rows) -> dict[str, float]:
        """Return the loss on these rows, and the accuracy in percent."""
        self.model.eval()
        outputs, targets = self._outputs(*test)
        self.model.train()
        return {
            "loss": functional.cross_entropy(outputs, targets).item(),
            "accuracy": 100 * outputs.argmax(1).eq(targets).float().mean().item(),
        }

    def _outputs(self, *rows: np.ndarray) -> tuple[Tensor, Tensor]:
        inputs, targets = (torch.from_numpy(one).to(self.device) for one in rows)
        return self.model(inputs).flatten(0, -2), targets.flatten()
