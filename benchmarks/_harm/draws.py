"""Draws a small, ordinary training script and its devices from a number."""

from __future__ import annotations

from typing import NamedTuple, TypeVar

import numpy as np

T = TypeVar("T")

_RATES = {"sgd": (0.01, 0.03, 0.1), "adam": (0.001, 0.003, 0.01), "adamw": (0.001, 0.003, 0.01)}


class Draw(NamedTuple):
    """One script; the fields that it shares with a case of skew.py mean the same.

    Attributes:
        data: "images" are Fashion-MNIST, and a "table" has made-up measurements.
        is_raw: the inputs are not standardised.
        norm: "slow-batch" is BatchNorm with a momentum of 0.01, as in models ported from Keras.
        has_site_columns: the model normalises a table's columns first. One further column is
            constant at each device, and another at the first device only.
    """

    model: str
    norm: str
    data: str
    is_regression: bool
    is_raw: bool
    optimizer: str
    rate: float
    schedule: str
    batch_size: int
    steps: int
    split: str
    devices: int
    step_s: float
    slowness: tuple[float, ...]
    mbit: float
    latency_s: float
    has_site_columns: bool = False

    def __str__(self) -> str:
        task = "regression" if self.is_regression else "classes"
        speeds = "unequal " if len(self.slowness) > 1 else ""
        return (
            f"{self.model}, {self.norm} norm, {task} of {'raw ' * self.is_raw}{self.data}"
            f"{' with site columns' * self.has_site_columns}; "
            f"{self.optimizer} {self.rate} {self.schedule}, {self.steps} x {self.batch_size}; "
            f"{self.devices} {speeds}devices, {self.split}; steps of {1000 * self.step_s:g} ms, "
            f"{self.mbit} Mbit/s, latency {1000 * self.latency_s:g} ms"
        )


def draw(number: int) -> Draw:
    """Return the script with this number; a choice that stands twice is twice as likely."""
    rng = np.random.default_rng(number)

    def pick(*choices: T) -> T:
        return choices[rng.integers(len(choices))]

    model = pick("shallow", "deep", "convolutional", "residual", "recurrent", "attention")
    data = pick("images", "table") if model in ("shallow", "deep", "residual") else "images"
    optimizer = pick("sgd", "sgd", "adam", "adamw")
    script = Draw(
        model=model,
        norm=pick("no", "layer", "group", "instance", "rms", "slow-batch", *["batch"] * 6),
        data=data,
        is_regression=data == "table" and pick(True, True, False),
        is_raw=pick(False, True),
        optimizer=optimizer,
        rate=pick(*_RATES[optimizer]),
        schedule=pick("cosine", "cosine", "one-cycle", "steps", "constant"),
        batch_size=pick(8, 16, 32, 64),
        steps=pick(200, 300, 400),
        split=pick("iid", "dirichlet:1", "dirichlet:0.3", "scanners", "disjoint"),
        devices=pick(2, 2, 3, 4, 5),
        step_s=pick(0.003, 0.01, 0.025),
        slowness=pick((1,), (1,), (1, 2, 3)),
        mbit=pick(2, 25, 100),
        latency_s=pick(0, 0.002, 0.02),
    )
    is_suited = data == "table" and script.norm.endswith("batch")
    return script._replace(has_site_columns=is_suited and pick(False, True))
