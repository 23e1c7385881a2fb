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
"""At which one machine trains any of the perceptrons."""
_BOLD_ADAPTIVE_RATES = 0.0003, 0.001, 0.003, 0.01
_USUAL_RATES = {
    "sgd": (0.03, 0.1, 0.2, 0.4),
    "momentum": (0.01, 0.03, 0.05, 0.1),
    "adam": _BOLD_ADAPTIVE_RATES,
    "adamw": _BOLD_ADAPTIVE_RATES,
    "rmsprop": _BOLD_ADAPTIVE_RATES,
}
"""Those that people use, up to the highest."""
OPTIMIZERS = tuple(_USUAL_RATES)
CYCLE_S = 0.1
_TORCH_STEPS, _CONVNET_STEPS = 9000, 4500
"""Of all devices together; they bound the cost of a draw."""
_CYCLES_MIN, _CYCLES_MAX = 150, 300
"""Of those draws. Where the steps would fill fewer cycles, the devices are slower."""


class GossipDraw(NamedTuple):
    """A model for Fashion-MNIST, its training, and its swarm.

    Attributes:
        framework: "numpy" or "torch" for a task file, or "loop" for a script with torch.
            "batched" is a torch task with only a rate, whose nodes the simulator steps as one.
        depth: the number of hidden layers, which follow a convnet's two convolutions.
        optimizer: "momentum" is SGD with a momentum of 0.9.
        slowness: factors of `step_s`, device by device.
        churn: "no churn", "sleep", or "crashes" with a restart from the checkpoint.
        jitter: of a cycle's duration. Steady devices seldom pause between cycles, so their steps
            begin before their exchanges have ended.
        cycles: of a device, on average.
        is_regression: the model predicts the lower half's brightness from the upper half.
        schedule: "constant", "cosine", "one-cycle" or "steps".
        is_transformer: one encoder layer reads the image's rows, two at a time.
        has_raw_columns: each input has a scale of 5 to 40, and a mean of up to 2,000.
        loss_scale: multiplies a loop's loss, and divides the rate of its SGD.
        gives_loss: whether a loop tells the node its loss.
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
    is_convnet: bool = False
    is_regression: bool = False
    schedule: str = "constant"
    is_transformer: bool = False
    has_raw_columns: bool = False
    loss_scale: float = 1
    gives_loss: bool = True

    @property
    def steps(self) -> int:
        """About as many as the fastest device takes."""
        return round(self.cycles * CYCLE_S / self.step_s)

    def __str__(self) -> str:
        speeds = "unequal " if len(self.slowness) > 1 else ""
        kind = f"{self.framework}{' convnet' * self.is_convnet}{' regression' * self.is_regression}"
        kind += " transformer" * self.is_transformer + " on raw columns" * self.has_raw_columns
        kind += f" with {self.loss_scale:g} times the loss" * (self.loss_scale != 1)
        kind += " that gives no loss" * (not self.gives_loss)
        return (
            f"{kind}, {self.depth} hidden layers; {self.optimizer} {self.rate} {self.schedule}, "
            f"batches of {self.batch_size}; {self.devices} {speeds}devices, {self.split}; "
            f"{self.cycles} cycles, steps of {1000 * self.step_s:g} ms ± {self.jitter:.0%}, "
            f"{self.churn}, {self.topology}"
        )


def draw_gossip(number: int) -> GossipDraw:
    """Return a perceptron at a careful rate; a choice that stands twice is twice as likely."""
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


def draw_long(number: int) -> GossipDraw:
    """Return the swarm of `draw_gossip` with any model, loop, schedule and usual rate."""
    rng = np.random.default_rng([number, 2])

    def pick(*choices: T) -> T:
        return choices[rng.integers(len(choices))]

    optimizer = pick(*OPTIMIZERS, "sgd", "momentum", "momentum", "momentum", "adam")
    draw = draw_gossip(number)._replace(optimizer=optimizer, rate=pick(*_USUAL_RATES[optimizer]))
    if optimizer == "sgd" and pick(True, False):
        return draw._replace(framework="numpy")
    is_convnet = pick(False, False, False, True)
    device_steps = (_CONVNET_STEPS if is_convnet else _TORCH_STEPS) / draw.devices
    step_s = max(draw.step_s, round(_CYCLES_MIN * CYCLE_S / device_steps, 3))
    return draw._replace(
        framework=pick("torch", "torch", "loop"),
        depth=min(draw.depth, 1) if is_convnet else draw.depth,
        is_convnet=is_convnet,
        is_regression=pick(False, False, False, False, True),
        schedule=pick("constant", "constant", "constant", "cosine", "one-cycle", "steps"),
        step_s=step_s,
        cycles=min(round(device_steps * step_s / CYCLE_S), _CYCLES_MAX),
    )
