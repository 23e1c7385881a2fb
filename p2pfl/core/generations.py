"""Generations: how a model that a user has restored replaces those of all other nodes.

The high bits of a model's age count restores, and the low bits its local steps. So the generation
is in every checkpoint and every exchange, and nodes of earlier releases pass it on unread. A model
of a higher generation replaces one of a lower, however many steps that has. Where that would be
wrong, a node first raises its own; see `results/origin.py`.
"""

from __future__ import annotations

NEGLIGIBLE_AGE = 0.05
"""A model with this share of a later one's training had hardly begun to learn."""
_STEP_BITS = 36
"""Enough for ten years at 200 steps a second, and for 131,072 generations."""
GENERATION_MAX = 2**17 - 1
"""The highest in which steps can be counted. A checkpoint of 0.15 may exceed it by one."""


def generation_of(age: int) -> int:
    """The number that rises whenever a model is put in the place of all others."""
    return age >> _STEP_BITS


def steps_of(age: int) -> int:
    """The local steps in a model of this age."""
    return age & ((1 << _STEP_BITS) - 1)


def age_of(generation: int, steps: int) -> int:
    """The age of a model of this generation with so many local steps."""
    return generation << _STEP_BITS | steps


def next_generation(generation: int) -> int:
    """The generation whose model replaces those of this one, as far as the counter reaches."""
    return min(generation + 1, GENERATION_MAX)


def leading_steps(age: int) -> int:
    """The `age=` of a loop's weights that replace a model of this age, or of up to twice that."""
    return 20 * max(steps_of(age), 100)


def is_behind(age: int, others_age: int, ratio: float) -> bool:
    """Whether a model is of an earlier generation, or has under this share of another's steps."""
    generation, steps = divmod(others_age, 1 << _STEP_BITS)
    return divmod(age, 1 << _STEP_BITS) < (generation, ratio * steps)
