"""What the scripts of recipes.py train: data, models, optimizers and schedules."""

from __future__ import annotations

import math
import sysconfig
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from _race.course import DEBIAN_DATA
from _race.work import FORTUNES, images
from torch import Tensor, nn
from torch.optim import SGD, AdamW, Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, LinearLR, LRScheduler

_TOPICS = "computers songs-poems definitions politics science people work men-women"
_CONTEXT = 32
_GPT = "distilbert/distilgpt2"


class Data(NamedTuple):
    """Inputs and targets; `groups` has the class or topic of each training row."""

    train: tuple[Tensor, Tensor]
    test: tuple[Tensor, Tensor]
    groups: Tensor


@cache
def fashion() -> Data:
    """Fashion-MNIST at 14 x 14."""
    train, test = (
        tuple(map(torch.from_numpy, images(DEBIAN_DATA, split))) for split in ("train", "t10k")
    )
    return Data(train, test, train[1])


@cache
def fortunes() -> Data:
    """Letters and their successors; 500 of every 10,000 are held out."""
    texts = [(FORTUNES / topic).read_bytes()[:100_000] for topic in _TOPICS.split()]
    letters = torch.from_numpy(np.frombuffer(b"".join(texts), np.uint8) & 127)
    windows = letters.unfold(0, _CONTEXT + 1, 1)
    starts = torch.arange(len(windows))
    ends = starts % 10_000 + _CONTEXT
    is_trained = ends < 9_500
    train, test = windows[is_trained], windows[(ends >= 9_500 + _CONTEXT) & (ends < 10_000)][::40]
    topics = starts[is_trained] // 100_000
    return Data((train[:, :-1], train[:, 1:]), (test[:, :-1], test[:, 1:]), topics)


@cache
def docstrings() -> Data:
    """Sentences from four packages of Python, as in pretrained.py."""
    from _shared.minilm import TEST_EVERY, labelled_sentences

    classes = labelled_sentences()
    is_test = torch.cat([torch.arange(len(rows)) % TEST_EVERY == 0 for rows in classes])
    x = torch.tensor([row["input_ids"] for rows in classes for row in rows])
    y = torch.tensor([row["labels"] for rows in classes for row in rows])
    return Data((x[~is_test], y[~is_test]), (x[is_test], y[is_test]), y[~is_test])


@cache
def languages() -> Data:
    """GPT-2's tokens and their successors: 1,000 rows of Python's library, and 1,000 of sayings."""
    from transformers import AutoTokenizer

    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))[:60]
    code = b"".join(one.read_bytes()[2000:6000] for one in modules)
    texts = [one.decode(errors="ignore") for one in (code, (FORTUNES / "people").read_bytes())]
    tokenizer = AutoTokenizer.from_pretrained(_GPT)
    tokens = tokenizer([" ".join(one.split()) for one in texts], verbose=False).input_ids
    rows = torch.tensor([one[: 1000 * (_CONTEXT + 1)] for one in tokens]).view(2000, -1)
    is_test, groups = torch.arange(2000) % 20 == 0, torch.arange(2000) // 1000
    train, test = rows[~is_test], rows[is_test]
    return Data((train[:, :-1], train[:, 1:]), (test[:, :-1], test[:, 1:]), groups[~is_test])


class Residual(nn.Sequential):
    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(x + super().forward(x))


def resnet() -> nn.Module:
    def convolution(inputs: int, outputs: int, stride: int = 1) -> list[nn.Module]:
        return [nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs)]

    return nn.Sequential(
        nn.Unflatten(1, (1, 14, 14)),
        *convolution(1, 16, stride=2),
        nn.ReLU(),
        Residual(*convolution(16, 16), nn.ReLU(), *convolution(16, 16)),
        *convolution(16, 32, stride=2),
        nn.ReLU(),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(32, 10),
    )


def perceptron() -> nn.Module:
    hidden = nn.Linear(196, 96), nn.ReLU(), nn.Linear(96, 48), nn.ReLU()
    return nn.Sequential(*hidden, nn.Linear(48, 10))


def wide() -> nn.Module:
    """A million weights, and so a step that is much shorter than their way over a Wi-Fi."""
    hidden = nn.Linear(196, 1024), nn.ReLU(), nn.Linear(1024, 768), nn.ReLU()
    return nn.Sequential(*hidden, nn.Linear(768, 10))


class Transformer(nn.Module):
    """Predicts the next letter, with tied embeddings."""

    def __init__(self, width: int = 48) -> None:
        super().__init__()
        self.letters, self.places = nn.Embedding(128, width), nn.Embedding(_CONTEXT, width)
        for table in self.letters, self.places:
            nn.init.normal_(table.weight, std=0.05)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 3, 2 * width, 0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.norm = nn.LayerNorm(width)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.letters(x.long()) + self.places.weight
        mask = nn.Transformer.generate_square_subsequent_mask(_CONTEXT)
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=True)
        return self.norm(hidden) @ self.letters.weight.T


class MiniLM(nn.Module):
    """All of all-MiniLM-L6-v2 with a new head; the first use downloads it."""

    def __init__(self) -> None:
        from _shared.minilm import minilm
        from transformers.utils import logging

        super().__init__()
        logging.set_verbosity_error()
        logging.disable_progress_bar()
        self.classifier = minilm().train()

    def forward(self, x: Tensor) -> Tensor:
        return self.classifier(x, attention_mask=x != self.classifier.config.pad_token_id).logits


def lora() -> nn.Module:
    """MiniLM, of which only the head and adapters of rank 8 are trained."""
    from peft import LoraConfig, get_peft_model

    model = MiniLM()
    model.classifier = get_peft_model(model.classifier, LoraConfig(task_type="SEQ_CLS", r=8))
    return model


class Gpt(nn.Module):
    """distilgpt2 without dropout and with frozen embeddings: 43 million trained values."""

    def __init__(self) -> None:
        from transformers import AutoModelForCausalLM
        from transformers.utils import logging

        super().__init__()
        logging.disable_progress_bar()
        self.inner = AutoModelForCausalLM.from_pretrained(_GPT).eval()
        for table in self.inner.transformer.wte, self.inner.transformer.wpe:
            table.requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        return self.inner(x).logits


def warm_cosine(optimizer: Optimizer, steps: int) -> LRScheduler:
    def factor(step: int) -> float:
        return min((step + 1) / (0.05 * steps), (1 + math.cos(math.pi * step / steps)) / 2)

    return LambdaLR(optimizer, factor)


def linear(optimizer: Optimizer, steps: int) -> LRScheduler:
    return LinearLR(optimizer, 1.0, 0.0, steps)


@dataclass(frozen=True)
class Recipe:
    """The parts of a script; its numbers are in a `Case`."""

    data: Callable[[], Data]
    model: Callable[[], nn.Module]
    optimizer: Callable[..., Optimizer]
    scheduler: Callable[[Optimizer, int], LRScheduler]
    clips: bool = False
    score: str = "accuracy"


_adamw = partial(AdamW, fused=True)
RECIPES = {
    "resnet": Recipe(
        fashion, resnet, partial(SGD, momentum=0.9, weight_decay=5e-4), CosineAnnealingLR
    ),
    "perceptron": Recipe(fashion, perceptron, _adamw, warm_cosine),
    "perceptron-sgd": Recipe(fashion, perceptron, partial(SGD, momentum=0.9), CosineAnnealingLR),
    "wide": Recipe(fashion, wide, _adamw, warm_cosine),
    "transformer": Recipe(
        fortunes,
        Transformer,
        partial(_adamw, betas=(0.9, 0.95), weight_decay=0.1),
        warm_cosine,
        clips=True,
        score="loss",
    ),
    "minilm": Recipe(docstrings, MiniLM, partial(_adamw, weight_decay=0), linear, clips=True),
    "lora": Recipe(docstrings, lora, partial(_adamw, weight_decay=0), linear, clips=True),
}
RECIPES["letters"] = replace(RECIPES["transformer"], model=partial(Transformer, 144))
RECIPES["gpt"] = replace(RECIPES["minilm"], data=languages, model=Gpt, score="loss")
