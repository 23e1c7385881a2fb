"""The cycle of a learner with cues, in virtual time: calls and flows reach it between two steps.

A device's learner looks at its cues after each step, in a thread of its own. Here time passes step
by step, and the steps up to a cue are computed when it arrives. The weights are the same, and no
learner is ever suspended, so it can be evaluated and saved at any moment.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from p2pfl.core.parameters import Vector, chunks, read_only
from p2pfl.core.plan import Plan
from p2pfl.ports import Learner, Update


async def take_steps(
    step: Callable[[Vector, int], Update],
    learner: Learner,
    weights: Vector,
    steps: int,
    step_s: float,
) -> Update:
    """Take up to so many steps of `step_s` each.

    Args:
        step: calls the learner, with the weights and the number of steps.
        weights: (d,) those that the cycle began with, which `Cues.follow` moves.
    """
    cues = learner.cues
    assert cues is not None
    follow, cues.follow = cues.follow, None  # so the learner does not look for itself
    assert follow is not None
    total: Update | None = None
    for due in range(1, steps + 1):
        await asyncio.sleep(step_s)
        is_last = due == steps or cues.is_called
        has_changed = None if is_last else cues.take_flows()
        if not (is_last or has_changed):
            continue
        if total is None:
            total = step(weights, due)
        else:
            with _ahead(learner.plan, total.steps):
                total = _joined(total, step(read_only(weights + total.delta), due - total.steps))
        if has_changed is None:
            break
        for at in filter(has_changed, chunks(learner.layout.trained_size)):
            follow(at)
    assert total is not None
    return total


@contextmanager
def _ahead(plan: Plan | None, steps: int) -> Iterator[None]:
    """Let a schedule count the earlier steps of this cycle."""
    if plan is None or (position := plan.position) is None:
        yield
        return
    plan.position = lambda taken: position(steps + taken)
    try:
        yield
    finally:
        plan.position = position


def _joined(first: Update, second: Update) -> Update:
    both, steps = (first, second), first.steps + second.steps
    pushes = [one.learning_rate * one.steps if one.pushed is None else one.pushed for one in both]
    return Update(
        first.delta + second.delta,
        steps,
        sum(one.loss * one.steps for one in both) / steps,
        sum(one.learning_rate * one.steps for one in both) / steps,
        pushed=sum(pushes),
    )
