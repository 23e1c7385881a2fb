"""Draws the swarms of `harm.py --mode lines`: a model with large matrices, a line and an event."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from _harm.gossip_draws import CYCLE_S, GossipDraw

THIN_STEPS = 30
"""A line is thin if a whole model takes so many steps, or more."""
_LINE_STEPS = 0, 60, 3, 30, 10, 150
_MODELS = "perceptron", "convnet", "transformer", "numpy", "LoRA", "deep", "BatchNorm"
_EVENTS = "", "first weights differ", "", "sleep", "late starter", "", "partition", "relay", ""
_EVENTS += "crashes", ""
"""These three have lengths without a common factor, and are taken in turn. So a few draws have each
entry, and many have each combination."""
_RATES = {"sgd": (0.03, 0.1), "momentum": (0.003, 0.01, 0.03), "adamw": (0.001, 0.003)}
_STEPS = {"convnet": 1000, "BatchNorm": 800, "transformer": 800, "numpy": 3750}
_OTHER_STEPS, _LONG = 1400, 3
"""Of all devices together, and the factor of a long run; they bound the cost of a draw. Those of
"numpy" are two epochs."""
_SHORTEST_S = 2
"""A shorter run would show little but the start, so its devices are slower."""


class LineDraw(NamedTuple):
    """A swarm, with another model than that of `swarm`.

    Attributes:
        model: "numpy" is a perceptron too, and "BatchNorm" a convnet.
        width: of the hidden layers of a perceptron, or the rank of LoRA.
        line_steps: the steps that the model takes over the line as float32; 0 for no limit.
        is_shared: all devices have one line; otherwise each has its own.
    """

    swarm: GossipDraw
    model: str
    width: int
    line_steps: int
    is_shared: bool
    latency_s: float
    event: str

    @property
    def all_steps(self) -> int:
        """Those of all devices together, at which the run ends."""
        swarm = self.swarm
        return round(swarm.steps * (1 / np.resize(swarm.slowness, swarm.devices)).sum())

    def __str__(self) -> str:
        swarm, kind = self.swarm, "shared line" if self.is_shared else "own lines"
        model = self.model + f" {self.width}" * (self.model in ("perceptron", "numpy", "LoRA"))
        return (
            f"{model}, {'loop' if swarm.framework == 'loop' else 'task'}; "
            f"{swarm.optimizer} {swarm.rate} {swarm.schedule}; "
            f"{swarm.devices} {'unequal ' * (len(swarm.slowness) > 1)}devices, {swarm.split}, "
            f"{swarm.topology}; {swarm.steps} steps of {1000 * swarm.step_s:g} ms; "
            f"{f'{kind} of {self.line_steps} steps' if self.line_steps else 'no limit'}, "
            f"latency {1000 * self.latency_s:g} ms{f'; {self.event}' * bool(self.event)}"
        )


def draw_line(number: int) -> LineDraw:
    """Return the draw with this number; a choice that stands twice is twice as likely."""
    rng = np.random.default_rng([number, 5])

    def pick(*choices: Any) -> Any:
        return choices[rng.integers(len(choices))]

    model, line, event = (one[number % len(one)] for one in (_MODELS, _LINE_STEPS, _EVENTS))
    framework, optimizer = pick("torch", "loop"), pick(*_RATES, "adamw")
    if event == "first weights differ":  # those of a task never do
        framework, model = "loop", model.replace("numpy", "perceptron")
    if model == "numpy":
        framework, optimizer = "numpy", "sgd"
    if model in ("transformer", "LoRA"):
        optimizer = "adamw"
    is_long = model in ("numpy", "deep") and pick(True, False, False)
    steps = _STEPS.get(model, _OTHER_STEPS) * (_LONG if is_long else 1)
    devices = pick(2, 3, 4, 4, 5) if steps < _OTHER_STEPS else pick(3, 4, 4, 4, 6, 8)
    devices, slowness = max(devices, 3 * bool(event)), pick((1,), (1,), (1, 2, 4))
    steps /= (1 / np.resize(slowness, devices)).sum()
    step_s = pick(0.003, 0.005) if is_long else pick(0.003, 0.01, 0.01, 0.03, 0.03)
    step_s = max(step_s, round(_SHORTEST_S / steps, 3))
    fewest = f"classes:{-(-10 // devices)}"
    has_schedule = framework != "numpy" and event != "crashes" and pick(True, False)
    swarm = GossipDraw(
        framework=framework,
        optimizer=optimizer,
        rate=pick(*_RATES[optimizer]),
        devices=devices,
        split=pick("iid", "dirichlet:0.3", fewest, fewest),
        step_s=step_s,
        slowness=slowness,
        churn=event if event in ("sleep", "crashes") else "no churn",
        topology=pick("random-2", "random-2", "ring"),
        cycles=round(steps * step_s / CYCLE_S),
        schedule="cosine" if has_schedule else "constant",
    )
    width = pick(8, 32) if model == "LoRA" else pick(64, 128, 128 if is_long else 256)
    latency_s = pick(0.002, 0.002, 0.002, 0.02, 0.05)
    return LineDraw(swarm, model, width, line, pick(True, False), latency_s, event)
