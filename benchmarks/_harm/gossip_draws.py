"""Draws an ordinary task file, and the devices that gossip it for a long time, from a number."""

from __future__ import annotations

from typing import NamedTuple, TypeVar

import numpy as np

T = TypeVar("T")

CYCLES = 600
AWAY = 0.3
"""The share of its time that a device is away, if there is churn."""
_ADAPTIVE_RATES = 0.0003, 0.001, 0.003
_RATES = {
    "sgd": (0.01, 0.03, 0.1),
    "momentum": (0.003, 0.01, 0.03),
    "adam": _ADAPTIVE_RATES,
    "adamw": _ADAPTIVE_RATES,
    "rmsprop": _ADAPTIVE_RATES,
}


class GossipDraw(NamedTuple):
    """A perceptron for Fashion-MNIST that trains at a constant rate, and its swarm.

    Attributes:
        depth: the number of hidden layers.
        optimizer: "momentum" is SGD with a momentum of 0.9.
        slowness: factors of `step_s`, device by device.
        churn: "no churn", "sleep", or "crashes" with a restart from the checkpoint.
        jitter: of a cycle's duration. Steady devices seldom pause between cycles, so their steps
            begin before their exchanges have ended.
        cycles: of a device, on average.
    """

    framework: str = "numpy"
    depth: int = 2
    optimizer: str = "sgd"
    rate: float = 0.1
    batch_size: int = 16
    devices: int = 5
    split: str = "classes:2"
    step_s: float = 0.005
    slowness: tuple[float, ...] = (1,)
    churn: str = "no churn"
    topology: str = "random-2"
    jitter: float = 0.1
    cycles: int = CYCLES

    def __str__(self) -> str:
        speeds = "unequal " if len(self.slowness) > 1 else ""
        return (
            f"{self.framework}, {self.depth} hidden layers; {self.optimizer} {self.rate}, batches "
            f"of {self.batch_size}; {self.devices} {speeds}devices, {self.split}; steps of "
            f"{1000 * self.step_s:g} ms ± {self.jitter:.0%}, {self.churn}, {self.topology}"
        )


def draw_gossip(number: int) -> GossipDraw:
    """Return the task file with this number; a choice that stands twice is twice as likely."""
    rng = np.random.default_rng(number)

    def pick(*choices: T) -> T:
        return choices[rng.integers(len(choices))]

    framework = pick("numpy", "numpy", "torch")
    optimizer = pick("sgd", "sgd", "adamw") if framework == "numpy" else pick(*_RATES, "momentum")
    devices = pick(2, 3, 3, 4, 4, 5, 5, 6, 10)
    fewest = f"classes:{max(2, -(-10 // devices))}"  # that still give every class a device
    return GossipDraw(
        framework=framework,
        depth=pick(0, 1, 2, 4),
        optimizer=optimizer,
        rate=pick(*_RATES[optimizer]),
        batch_size=pick(16, 32),
        devices=devices,
        split=pick("iid", "dirichlet:0.3", fewest, fewest),
        step_s=pick(0.005, 0.01, 0.025),
        slowness=pick((1,), (1,), (1, 2, 4)),
        churn=pick(*["no churn"] * 4, "sleep", "crashes"),
        topology=pick("random-2", "random-2", "ring"),
        jitter=pick(0.01, 0.1),
    )
