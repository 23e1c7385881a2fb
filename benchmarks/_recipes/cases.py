"""The cases of recipes.py: a script's numbers, its devices, and the references that matter."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple


class Case(NamedTuple):
    """One script on some devices.

    Attributes:
        rate: the learning rate that is best alone, by `recipes.py --sweep`.
        epoch_steps: the batches that an epoch draws from a device's rows, without replacement.
        slowness: each device's step, as a multiple of the fastest's.
        skew: the share of a class's or topic's rows that go to its home; the rest go anywhere.
        sizes: with like data, each device has the rows for so many times `epoch_steps`.
        step_s: the fastest device's step in virtual time.
        line_steps: a model in float32 needs as long on a line as so many steps; 0 for no limit.
        sleeps: a rank, from and until, as shares of the fastest device's run alone.
        distances: the latency of the first devices' lines, in steps.
        split: the first device trains on while it is cut off from and until such shares.
        is_real: processes on loopback, in real time.
        mbit: the rate in Mbit/s of the one line that real processes share; 0 for no limit.
        has_trainer: real processes train with Hugging Face's `Trainer`.
        has_curve: the first real process keeps copies of its model, and scores them afterwards.
        decides: the script is that of `_recipes/decisions.py`, with only the recipe's data.
    """

    recipe: str
    rate: float
    batch_size: int
    epoch_steps: int
    epochs: int = 3
    slowness: tuple[float, ...] = (1, 1, 1, 1)
    skew: float = 0.0
    sizes: tuple[float, ...] = ()
    step_s: float = 0.02
    line_steps: float = 0
    sleeps: tuple[tuple[int, float, float], ...] = ()
    distances: tuple[float, ...] = ()
    split: tuple[float, ...] = ()
    is_real: bool = False
    mbit: float = 0
    has_trainer: bool = False
    has_curve: bool = False
    decides: bool = False

    @property
    def devices(self) -> int:
        return len(self.slowness)

    @property
    def run_s(self) -> float:
        return self.epochs * self.epoch_steps * self.step_s

    @property
    def sleeps_s(self) -> list[tuple[int, float, float]]:
        return [(rank, begin * self.run_s, end * self.run_s) for rank, begin, end in self.sleeps]

    def batches(self, rank: int) -> int:
        """Return those of a device's epoch."""
        return max(round(self.epoch_steps * (self.sizes[rank] if self.sizes else 1)), 1)

    def batch_by_speed(self, rank: int) -> int:
        """Return a device's part of all batches of a step, if all are to take equally long."""
        share = 1 / self.slowness[rank] / sum(1 / one for one in self.slowness)
        return round(share * self.devices * self.batch_size)


_resnet = partial(Case, "resnet", rate=0.1, batch_size=32, epoch_steps=200)
_transformer = partial(Case, "transformer", rate=0.01, batch_size=8, epoch_steps=200, skew=1)
_perceptron = partial(Case, "perceptron", rate=0.005, batch_size=32, epoch_steps=333)
_minilm = partial(Case, "minilm", rate=1e-4, batch_size=8, epoch_steps=20, slowness=(1, 1), skew=1)
_real = partial(Case, slowness=(1, 3), skew=0.8, is_real=True)
# GPT-2 at 100 ms a step, on three devices that share 100 Mbit/s, needs 1,200 steps on the line
_wifi = partial(Case, slowness=(1, 1.5, 3), skew=1, line_steps=1200)
_wide3 = partial(_wifi, "wide", rate=0.001, batch_size=32, skew=0.8)
_UNEQUAL = 1, 1.5, 2, 4
_SIXTEEN = (1, 1, 1, 1.5, 2, 2, 4, 8) * 2
_EACH_ONCE = (0, 0.3, 0.7), (1, 0.6, 1.1), (2, 1.0, 1.5), (3, 0.2, 0.6)

USUAL = {
    "unequal-rows": (_resnet(sizes=(2, 1, 0.5, 0.25)), "alone"),
    "slow-large": (_resnet(sizes=(1, 0.03, 0.03, 0.03), slowness=(3, 1, 1, 1)), "alone"),
    "resnet": (_resnet(skew=0.8, slowness=_UNEQUAL), "ddp"),
    "transformer": (_transformer(slowness=_UNEQUAL), "ddp"),
    "waker": (_transformer(sleeps=((3, 0.2, 1.15),)), "awake"),
    "thin-line": (_resnet(line_steps=40), "fedavg"),
    # real batches are four times as large, so that steps outweigh exchanges as with larger models
    "real-resnet": (_real("resnet", rate=0.1, batch_size=128, epoch_steps=200), "ddp"),
    "wide": (_real("wide", rate=0.002, batch_size=128, epoch_steps=200, mbit=100), "ddp-free"),
    "real-minilm": (_minilm(is_real=True, mbit=100), "rounds"),
}
"""Each case with the runner that it is measured against."""
CASES = USUAL | {
    "sleepy": (_resnet(skew=0.8, slowness=_UNEQUAL, sleeps=_EACH_ONCE), "awake"),
    "perceptron": (_perceptron(skew=0.8, slowness=_UNEQUAL), "ddp"),
    "disjoint": (_perceptron(skew=1), "ddp"),
    "thin-disjoint": (_perceptron(skew=1, line_steps=40), "ddp-free"),
    "wide3": (_wide3(epoch_steps=100), "ddp-free"),
    "long-wide3": (_wide3(epoch_steps=800), "ddp-free"),
    "letters": (_wifi("letters", rate=0.004, batch_size=8, epoch_steps=130), "ddp-free"),
    "gpt": (
        _wifi("gpt", rate=1e-4, batch_size=2, epoch_steps=15, slowness=(1, 1), step_s=0.3),
        "ddp-free",
    ),
    "sixteen": (_perceptron(epoch_steps=100, skew=0.8, slowness=_SIXTEEN), "ddp"),
    "minilm": (_minilm(step_s=0.3), "rounds"),
    "real-transformer": (_transformer(batch_size=32, slowness=(1, 3), is_real=True), "ddp"),
    "best-file": (
        _real("perceptron", 0.003, 32, 50, 25, slowness=(1, 2, 3), step_s=0.01, decides=True),
        "pooled",
    ),
    "real-lora": (
        _real("lora", rate=0.004, batch_size=8, epoch_steps=40, mbit=100, has_trainer=True),
        "rounds",
    ),
}

_THREE = {"slowness": (1, 1, 1), "epoch_steps": 130}
_NEAR = {
    "sgd": _perceptron(skew=0.8, **_THREE)._replace(recipe="perceptron-sgd", rate=0.05),
    "adam": _perceptron(skew=0.8, **_THREE),
    "classes": _perceptron(skew=1, **_THREE),
    "text": _transformer(**_THREE),
}
_LATE = {
    "far": {"distances": (20,)},
    "apart": {"distances": (20, 20, 20)},
    "split": {"split": (0.2, 0.6)},
}
CASES |= {
    f"{how}-{name}": (case._replace(**fields), "near")
    for how, fields in _LATE.items()
    for name, case in _NEAR.items()
}
