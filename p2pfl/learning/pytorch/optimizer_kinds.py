"""What torch's optimizers and their relatives do, as far as their options and state tell."""

from __future__ import annotations

import math
from collections.abc import Container, Mapping
from typing import Any

import torch

from p2pfl.gossip.rules.update.ceiling import adam_headroom, sgd_headroom
from p2pfl.learning.pytorch.optimizer import PlainSGD

_OF_ADAPTIVE = {"betas", "beta1", "beta2", "ns_steps", "use_muon", "etas", "eps"}
"""An `eps` guards a division by the size of the gradients."""
_OF_DECOUPLED = "decoupled_weight_decay", "weight_decouple", "decoupled_decay", "decouple"
_DECOUPLED = "adamw", "adafactor", "lion", "muon"
_FROM_ZERO = "step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "square_avg", "momentum_buffer"


def is_adaptive(optimizer: Any) -> bool | None:
    """Whether its steps keep their length however large the gradients are; None if unknown."""
    if any(_OF_ADAPTIVE & group.keys() for group in optimizer.param_groups):
        return True
    plain = PlainSGD, torch.optim.SGD, torch.optim.ASGD, torch.optim.LBFGS
    return False if isinstance(optimizer, plain) else None


def headroom_of(optimizer: Any, shared: Container[int]) -> float:
    """Return the least `Learner.headroom` among the groups that train parameters with these ids."""
    headroom = math.inf
    for group in optimizer.param_groups:
        ours = (one for one in group.get("params", ()) if id(one) in shared)
        # master weights get their gradients from the program
        if any(one.requires_grad or one.grad is not None for one in ours):
            headroom = min(headroom, _group_headroom(group))
    return headroom


def _group_headroom(group: Mapping[str, Any]) -> float:
    if group.get("lr") is None:  # the optimizer chooses its rate itself
        return math.inf
    rate = float(group["lr"])
    if "betas" in group:  # Adam and its relatives
        return adam_headroom(rate)
    if "centered" in group:  # RMSprop
        return adam_headroom(rate, float(group.get("momentum", 0)))
    if "dampening" in group:  # SGD
        return sgd_headroom(rate * (1 - group["dampening"]), float(group.get("momentum", 0)))
    return math.inf


def has_decoupled_decay(optimizer: Any, group: Mapping[str, Any]) -> bool:
    """Whether a group's weight decay shrinks the weights by itself, and not through gradients."""
    if "weight_decay" not in group:
        return False
    names = " ".join(kind.__name__.lower() for kind in type(optimizer).__mro__)
    stated = (bool(group[key]) for key in _OF_DECOUPLED if key in group)
    return next(stated, any(name in names for name in _DECOUPLED))


def forget_gradients(optimizer: Any) -> None:
    """Put an optimizer's state back to that before its first step.

    Known moments are reset in place, since a checkpoint may keep the old ones in memory.
    """
    states = getattr(optimizer, "state", {})
    entries = [entry for one in states.values() if isinstance(one, dict) for entry in one.items()]
    if isinstance(optimizer, torch.optim.Adagrad):  # it makes its state only once
        for state in states.values():
            state["sum"].fill_(optimizer.defaults["initial_accumulator_value"])
    elif all(key in _FROM_ZERO and type(one) is torch.Tensor for key, one in entries):
        for _, moment in entries:
            moment.zero_()
    else:
        states.clear()
