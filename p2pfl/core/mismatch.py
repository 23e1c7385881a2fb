"""Finds members that do not seem to mean the same run, by what each states of its training.

Each finding is a warning under a key that stays the same while its figures change. None changes
the training: the members may well mean it.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from p2pfl.support.text import printable

_RATE_RATIO = 9.0
"""Just below a slip by one digit."""
PLAIN, CORRECTED, FROZEN = "plain", "corrected", "frozen"
"""What a member in gossip does with BatchNorm."""


class Rate(NamedTuple):
    """A member's learning rate, and the highest that it has had; it is not warming up.

    Attributes:
        steps, peak_steps: those that it has taken in all, and up to its peak.
    """

    name: str
    now: float
    peak: float
    steps: float = math.inf
    peak_steps: int = 0


def unequal_rates(rates: Sequence[Rate]) -> dict[str, str]:
    """Both figures must differ: schedules may be out of step, and a restart may miss the peak."""
    moving = sorted((one for one in rates if one.now > 0), key=lambda one: (one.peak, one.name))
    if not moving:
        return {}
    low, high = moving[0], moving[-1]
    if high.peak < _RATE_RATIO * low.peak or high.now < _RATE_RATIO * low.now:
        return {}
    if low.steps < high.peak_steps:  # it may be on an earlier stair of the same warm-up
        return {}
    return {
        "rate": f"{high.name} trains at a learning rate of {high.now:.3g} and {low.name} at "
        f"{low.now:.3g}, which may spoil the model of all; give all members the same rate"
    }


def unequal_epochs(counts: Sequence[tuple[int, str]]) -> dict[str, str]:
    """A run has one length, and a member with more epochs passes for one with more data."""
    if len({count for count, _ in counts}) < 2:
        return {}
    (few, of_few), (many, of_many) = min(counts), max(counts)
    return {
        "epochs": f"{of_many} asks for {many} epochs and {of_few} for {few}, but all end together, "
        "mostly as the one with the most batches has planned; give all members the same count"
    }


def unequal_batchnorm(states: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Compare what members do with BatchNorm; the first state is the own one."""
    if (own := states[0].get("batchnorm")) is None:
        return {}
    for state in states[1:]:
        name, theirs = printable(str(state.get("name"))), state.get("batchnorm")
        if theirs != own and theirs in (PLAIN, CORRECTED, FROZEN):
            return {
                "batchnorm": f"BatchNorm is {own} here and {theirs} at {name}, which may cost "
                "accuracy; give all members the same train.freeze_batchnorm and train.momentum"
            }
    return {}


def in_statuses(own: Mapping[str, Any], others: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Compare gossiped states, whose values may have any type."""
    found, counts = {}, []
    by_optimizer = defaultdict(list)
    for state in (own, *others):
        name = printable(str(state.get("name")))
        now, peak = state.get("learning_rate"), state.get("peak_rate")
        if isinstance(now, float) and isinstance(peak, float):
            rate = Rate(name, now, peak)
            steps, peak_steps = state.get("own_steps"), state.get("peak_steps")
            if isinstance(steps, int) and isinstance(peak_steps, int):
                rate = Rate(name, now, peak, steps, peak_steps)
            by_optimizer[str(state.get("optimizer"))].append(rate)
        if isinstance(epochs := state.get("epochs"), int):
            counts.append((epochs, name))
        if state.get("has_lost_start") is True and state is not own:
            found["start"] = (
                f"{name} has joined with resume=False, but has got the model of the run that is "
                "going on here; if it means another run, give each run its own swarm name"
            )
    for rates in by_optimizer.values():
        found |= unequal_rates(rates)
    return found | unequal_epochs(counts) | unequal_batchnorm([own, *others])
