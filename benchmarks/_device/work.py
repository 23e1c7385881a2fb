"""The models of device.py, and data that every machine has.

Each member of a transformer reads the source of another Python library. The images are made up:
each class is a pattern, which is shifted and buried in noise.
"""

from __future__ import annotations

import math
import sysconfig
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from _real.data import Rows, Split, tokens_of, windows, words_of
from _real.models import Transformer, resnet
from torch import Tensor, nn
from torch.nn import functional

LIBRARIES = "stdlib", "torch", "sympy", "numpy"
"""One for each member; torch needs the last two."""
_WORDS_OF_FILE, _TEST_ROWS = 6000, 32
_IMAGES, _SIDE, _CLASSES, _NOISE, _HOME_SHARE = 20_000, 28, 10, 1.0, 0.9


def _library_words(name: str, count: int) -> list[str]:
    """Return about so many words, from the beginnings of files in a random order."""
    is_python = name == "stdlib"
    folder = Path(sysconfig.get_path(name)) if is_python else Path(find_spec(name).origin).parent
    files = sorted(
        path
        for path in folder.rglob("*.py")
        if path.relative_to(folder).parts[0] != "site-packages"
    )
    words: list[str] = []
    for index in np.random.default_rng(0).permutation(len(files)):
        words += words_of(files[index])[:_WORDS_OF_FILE]
        if len(words) >= count:
            break
    return words


def _text(vocabulary: int, context: int, words: int, members: int) -> Split:
    texts = [_library_words(name, words) for name in LIBRARIES[:members]]
    counts = sum(map(Counter, texts), Counter())
    known = [word for word, _ in counts.most_common(vocabulary - 1)]
    own = [windows(tokens_of(text, known), context) for text in texts]
    inputs, targets = (np.concatenate([one[part][:_TEST_ROWS] for one in own]) for part in (0, 1))
    return Split([(x[_TEST_ROWS:], y[_TEST_ROWS:]) for x, y in own], (inputs, targets))


def _images(members: int) -> Split:
    """Nine tenths of a class are at one member."""
    rng = np.random.default_rng(0)
    patterns = np.kron(rng.normal(size=(_CLASSES, _SIDE // 2, _SIDE // 2)), np.ones((2, 2)))
    labels = rng.integers(_CLASSES, size=_IMAGES)
    rows, columns = (np.arange(_SIDE) + rng.integers(_SIDE, size=(2, _IMAGES, 1))) % _SIDE
    shifted = patterns[labels[:, None, None], rows[:, :, None], columns[:, None, :]]
    images = (shifted + rng.normal(0, _NOISE, shifted.shape)).astype(np.float32)[:, None]
    anywhere = rng.integers(members, size=_IMAGES)
    owners = np.where(rng.random(_IMAGES) < _HOME_SHARE, labels % members, anywhere)
    owners[: _IMAGES // 20] = members
    *own, test = ((images[owners == one], labels[owners == one]) for one in range(members + 1))
    return Split(own, test)


class Recipe(NamedTuple):
    """A model that is trained from scratch by AdamW, with clipped gradients.

    Attributes:
        data: splits the rows among so many members.
    """

    model: Callable[[], nn.Module]
    data: Callable[[int], Split]
    rate: float
    batch: int

    def optimizer(self, parameters: Iterable[Tensor]) -> torch.optim.Optimizer:
        return torch.optim.AdamW(parameters, self.rate, (0.9, 0.95), weight_decay=0.1, fused=True)


def _gpt(*, vocabulary: int, context: int, width: int, blocks: int, words: int, **rest) -> Recipe:
    model = partial(Transformer, vocabulary, context, width, 64, blocks)
    return Recipe(model, partial(_text, vocabulary, context, words), **rest)


RECIPES = {
    "tiny": _gpt(vocabulary=1024, context=32, width=64, blocks=2, words=10**5, rate=4e-3, batch=4),
    "convnet": Recipe(resnet, _images, rate=3e-3, batch=64),
    "resnet": Recipe(partial(resnet, (128, 256, 512, 1024)), _images, rate=1e-3, batch=256),
    "gpt-small": _gpt(
        vocabulary=16384, context=512, width=512, blocks=6, words=2 * 10**6, rate=1e-3, batch=16
    ),
    "gpt2": _gpt(
        vocabulary=50304, context=1024, width=768, blocks=12, words=2 * 10**6, rate=6e-4, batch=8
    ),
}


def scheduler(optimizer: torch.optim.Optimizer, steps: int) -> torch.optim.lr_scheduler.LambdaLR:
    """Warm up for a tenth of the steps, and fall to a tenth of the rate along a cosine."""

    def level(step: int) -> float:
        return min(10 * (step + 1) / steps, 0.55 + 0.45 * math.cos(math.pi * min(step / steps, 1)))

    return torch.optim.lr_scheduler.LambdaLR(optimizer, level)


def drawn(rows: Rows, count: int, rng: np.random.Generator) -> tuple[Tensor, Tensor]:
    """Return so many rows in a random order; none comes twice before all have come."""
    passes = [rng.permutation(len(rows[0])) for _ in range(math.ceil(count / len(rows[0])))]
    order = np.concatenate(passes)[:count]
    return torch.from_numpy(rows[0][order]), torch.from_numpy(rows[1][order])


def loss_of(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    """A GPU computes in bfloat16."""
    with (
        torch.autocast("cuda", torch.bfloat16)
        if x.is_cuda
        else torch.autocast("cpu", enabled=False)
    ):
        return functional.cross_entropy(model(x).flatten(0, -2), y.flatten())


@torch.no_grad()
def score(model: nn.Module, test: Rows, batch: int, device: str) -> float:
    """Return the loss on the test rows of all members."""
    model.eval()
    batches = zip(*(torch.from_numpy(one).to(device).split(batch) for one in test), strict=True)
    return sum(len(y) * loss_of(model, x, y).item() for x, y in batches) / len(test[1])
