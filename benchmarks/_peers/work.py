"""What the devices of peers.py train: data, models, a local step, and the score."""

from __future__ import annotations

import gzip
import sysconfig
import time
from collections.abc import Callable, Iterable, Mapping, MutableSequence
from functools import cache
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from _race.course import DEBIAN_DATA
from _race.work import FORTUNES
from torch import Tensor, nn
from torch.nn import functional

PRETRAINED = "distilbert/distilgpt2"
TEXTS = "Python", "sayings", "verse"
"""What the three devices of the pretrained model read."""
_PACKAGES = "pydoc_data", "asyncio", "encodings", "email"
_CONTEXT, _WIDTH = 32, 128

Rows = tuple[Tensor, Tensor]


class Data(NamedTuple):
    """A device scores itself on `held_out`, and never sees `test`, on which the race is scored."""

    train: list[Rows]
    held_out: list[Rows]
    test: Rows


def _fashion(split: str) -> Rows:
    def read(kind: str, offset: int) -> Tensor:
        raw = gzip.decompress((DEBIAN_DATA / f"{split}-{kind}-ubyte.gz").read_bytes())
        return torch.tensor(np.frombuffer(raw, np.uint8, offset=offset))

    return read("images-idx3", 16).view(-1, 1, 28, 28) / 255, read("labels-idx1", 8).long()


@cache
def images() -> Data:
    """Fashion-MNIST for four devices. Nine tenths of each class go to one, and the rest to any."""
    (x, y), (test_x, test_y) = _fashion("train"), _fashion("t10k")
    rng = np.random.default_rng(0)
    owners = np.where(rng.random(len(y)) < 0.9, y.numpy() % 4, rng.integers(4, size=len(y)))
    shards = [np.flatnonzero(owners == rank) for rank in range(4)]
    return Data(
        [(x[rows[256:]], y[rows[256:]]) for rows in shards],
        [(x[rows[:256]], y[rows[:256]]) for rows in shards],
        (test_x[:4000], test_y[:4000]),
    )


def _windows(texts: Iterable[Iterable[int]], held_out: int, tested: int) -> Data:
    """Cut each device's text into rows of tokens and their successors; test rows take turns."""

    def shifted(rows: Tensor) -> Rows:
        return rows[:, :-1].contiguous(), rows[:, 1:].contiguous()

    shards = []
    for text in texts:
        rows = torch.tensor(list(text)).unfold(0, _CONTEXT + 1, _CONTEXT + 1)
        shards.append(rows[np.random.default_rng(0).permutation(len(rows))])
    return Data(
        [shifted(rows[tested + held_out :]) for rows in shards],
        [shifted(rows[tested : tested + held_out]) for rows in shards],
        shifted(torch.stack([rows[:tested] for rows in shards], 1).flatten(0, 1)),
    )


def _source(package: str) -> bytes:
    files = sorted(Path(sysconfig.get_path("stdlib"), package).rglob("*.py"))
    return b"".join(map(Path.read_bytes, files)).replace(b"    ", b"\t")[:300_000]


@cache
def letters() -> Data:
    """The bytes of four parts of Python's library."""
    return _windows(map(_source, _PACKAGES), held_out=32, tested=80)


@cache
def tokens() -> Data:
    """GPT-2's tokens of the three `TEXTS`."""
    from transformers import AutoTokenizer

    topics = [(FORTUNES / topic).read_bytes() for topic in ("people", "songs-poems")]
    words = [one.decode(errors="ignore")[:150_000].split() for one in (_source("asyncio"), *topics)]
    texts = list(map(" ".join, words))  # or the loss would mostly be about indentation
    encoded = AutoTokenizer.from_pretrained(PRETRAINED)(texts, verbose=False).input_ids
    return _windows(encoded, held_out=2, tested=16)


def convnet() -> nn.Module:
    """It has 813,000 weights. Strides in place of pooling keep its step cheap."""

    def stage(inputs: int, outputs: int) -> list[nn.Module]:
        return [nn.Conv2d(inputs, outputs, 3, 2, 1), nn.GroupNorm(8, outputs), nn.ReLU()]

    head = nn.Flatten(), nn.Linear(32 * 7 * 7, 512), nn.ReLU(), nn.Linear(512, 10)
    return nn.Sequential(*stage(1, 16), *stage(16, 32), *head)


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attend = nn.Sequential(nn.LayerNorm(_WIDTH), nn.Linear(_WIDTH, 3 * _WIDTH))
        self.out = nn.Linear(_WIDTH, _WIDTH)
        up, down = nn.Linear(_WIDTH, 4 * _WIDTH), nn.Linear(4 * _WIDTH, _WIDTH)
        self.feed = nn.Sequential(nn.LayerNorm(_WIDTH), up, nn.GELU(), down)

    def forward(self, x: Tensor) -> Tensor:
        heads = self.attend(x).unflatten(-1, (3, -1, 64)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.feed(x)


class Transformer(nn.Module):
    """GPT-2's design with two blocks and 434,000 weights. It predicts the next byte."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.places = nn.Embedding(256, _WIDTH), nn.Embedding(_CONTEXT, _WIDTH)
        self.blocks = nn.Sequential(Block(), Block(), nn.LayerNorm(_WIDTH))
        for layer in self.modules():
            if isinstance(layer, nn.Linear | nn.Embedding):
                nn.init.normal_(layer.weight, std=0.02)
            if isinstance(layer, nn.Linear):
                nn.init.zeros_(layer.bias)

    def forward(self, x: Tensor) -> Tensor:
        return self.blocks(self.tokens(x) + self.places.weight) @ self.tokens.weight.T


def pretrained() -> nn.Module:
    """All 82 million weights are trained. Dropout stays off, as `from_pretrained` leaves it."""
    from transformers import AutoModelForCausalLM
    from transformers.utils import logging

    logging.disable_progress_bar()
    return AutoModelForCausalLM.from_pretrained(PRETRAINED)


class Work(NamedTuple):
    """`rate` is AdamW's usual one for such a model, and `steps_s` has each device's step."""

    data: Callable[[], Data]
    model: Callable[[], nn.Module]
    batch_size: int
    rate: float
    steps_s: tuple[float, ...]
    measure: str = "loss"

    def merit(self, score: float) -> float:
        """Return a figure that is higher for a better score."""
        return -score if self.measure == "loss" else score

    def score(self, model: nn.Module, part: int = 0, parts: int = 1) -> float:
        """Return the loss or the accuracy in percent, on one of so many runs of the test rows."""
        return float(self.scores(model, part, parts).mean())

    @torch.no_grad()
    def scores(self, model: nn.Module, part: int = 0, parts: int = 1) -> Tensor:
        """Return the same for each row."""
        x, y = (one.tensor_split(parts)[part] for one in self.data().test)
        scores, size = [], 8 * self.batch_size
        for inputs, targets in zip(x.split(size), y.split(size), strict=True):
            outputs = _logits(model, inputs).flatten(0, -2)
            if self.measure == "loss":
                losses = functional.cross_entropy(outputs, targets.flatten(), reduction="none")
                scores.append(losses.view_as(targets).mean(1))
            else:
                scores.append(100.0 * (outputs.argmax(1) == targets))
        return torch.cat(scores)


_UNEQUAL_S = 0.1, 0.1, 0.2, 0.4
WORKS = {
    "convnet": Work(images, convnet, 16, 1e-3, _UNEQUAL_S, "accuracy"),
    "transformer": Work(letters, Transformer, 4, 1e-3, _UNEQUAL_S),
    "distilgpt2": Work(tokens, pretrained, 2, 5e-5, (4.0, 4.0, 4.0)),
}


def _logits(model: nn.Module, x: Tensor) -> Tensor:
    outputs = model(x)
    return getattr(outputs, "logits", outputs)


def load(model: nn.Module, weights: Mapping[str, Any]) -> nn.Module:
    model.load_state_dict({name: torch.as_tensor(one) for name, one in weights.items()})
    return model


def pause(seconds: float) -> None:
    time.sleep(max(seconds, 0))  # noqa: TID251


class Device:
    """One device's rows and recipe, which are the same for every runner."""

    current: ClassVar[Device]
    """This process's device, for the task file."""

    def __init__(
        self, work: Work, rank: int, seed: int, rate: float, steps: MutableSequence[int]
    ) -> None:
        """The device counts its steps in `steps[rank]`, which outlives its process."""
        self.work, self.rank, self.step_s = work, rank, work.steps_s[rank]
        self.train_rows, self.held_out = work.data().train[rank], work.data().held_out[rank]
        self._seed, self._rate, self._steps = seed, rate, steps
        self._rng = np.random.default_rng([seed, rank, steps[rank]])

    def new_model(self) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(self._seed)
            return self.work.model()

    def new_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), self._rate, fused=True)

    def loss(self, model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        self._steps[self.rank] += torch.is_grad_enabled()
        return functional.cross_entropy(_logits(model, x).flatten(0, -2), y.flatten())

    def train(self, model: nn.Module, optimizer: Any, steps: int, *, is_paced: bool) -> None:
        """Take the steps. Paced ones last at least `step_s` in the mean, as those of a node do."""
        began, (x, y) = time.monotonic(), self.train_rows
        for step in range(1, steps + 1):
            rows = self._rng.integers(len(y), size=self.work.batch_size)
            optimizer.zero_grad()
            self.loss(model, x[rows], y[rows]).backward()
            optimizer.step()
            if is_paced:
                pause(began + step * self.step_s - time.monotonic())
