"""Turns the arguments of `Swarm.epochs` or `Swarm.steps` into a plan, and begins its run."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from fractions import Fraction
from math import inf
from numbers import Integral, Real
from typing import Any, cast

from p2pfl.core.plan import BATCHES_MAX, Plan, obstacle
from p2pfl.epochs.rules.plan.seats import MEMBERS_MAX
from p2pfl.epochs.run import PlannedRun
from p2pfl.errors import ConfigError, RunError
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.thread import NodeThread
from p2pfl.node.peers.peer_settings import unlisted_classes


def begin_run(
    thread: NodeThread, learner: LoopLearner, plan: Plan, loader: Any, wait_for: Any
) -> PlannedRun:
    """Have the loop's node begin a run; `loader` is a `range` if the script has given none.

    Raises:
        ConfigError: an argument cannot be used, or a setting of the node rules such a run out.
        RunError: the node has stopped.
    """
    node, unit = thread.node, plan.unit
    if wait_for is not None and not (_is_count(wait_for) and wait_for <= MEMBERS_MAX):
        raise ConfigError(
            f"swarm.{unit}: wait_for is {wait_for!r}, expected 1 to {MEMBERS_MAX} members, this "
            "one included"
        )
    if why := obstacle(node.config, keeps_models=node.keeps_models, reveals_rows=False):
        raise ConfigError(f"swarm.{unit} cannot be used: {why}; loop over your own {unit} instead")
    if (why := obstacle(node.config, keeps_models=True)) and not isinstance(loader, range):
        raise ConfigError(f"swarm.epochs: {why}; use swarm.steps, and draw the batches yourself")
    stop = thread.until.model_copy(update={"members": int(wait_for or 1), "minutes": None})
    rows = learner.samples or rows_of(loader)
    learner.compare_classes(classes_of(loader))
    if (why := unlisted_classes(learner)) and (stop.members != 1 or not node.state.age):
        raise ConfigError(f"swarm.{unit}: {why}")

    async def begin() -> PlannedRun:
        learner.plan, learner.samples = plan, rows
        return cast("PlannedRun", node.begin_planned_run(stop, threading.Lock(), thread.post))

    if (run := thread.call(begin)) is None:
        raise RunError(f"swarm.{unit}: the node has stopped; call p2pfl.join again")
    return run


def _is_count(value: Any) -> bool:
    return not isinstance(value, bool) and isinstance(value, Integral) and int(value) >= 1


def plan_of_epochs(count: Any, loader: Any, at_least: Any) -> Plan:
    """Check the arguments of `Swarm.epochs`, or raise a `ConfigError`."""
    _check("epochs", count, at_least)
    try:
        batches = len(loader)
    except TypeError:
        raise ConfigError(
            f"swarm.epochs: this {type(loader).__name__} has no length; use swarm.steps, and draw "
            "the batches yourself"
        ) from None
    return _bounded(Plan(int(count), batches, float(at_least)))


def plan_of_steps(count: Any, every: Any, at_least: Any) -> Plan:
    """Check the arguments of `Swarm.steps`, or raise a `ConfigError`."""
    _check("steps", count, at_least)
    if every is not None and not _is_count(every):
        raise ConfigError(f"swarm.steps: every is {every!r}, expected a number of steps >= 1")
    return _bounded(Plan(1, int(count), float(at_least), is_by_steps=True))


def limited(plan: Plan, at_most: Any) -> Plan:
    """Return the plan with a limit on this member's batches, or raise a `ConfigError`."""
    call = f"swarm.{plan.unit}: at_most is {at_most!r}"
    if isinstance(at_most, bool) or not (isinstance(at_most, Real) and 0 < float(at_most) < inf):
        raise ConfigError(f"{call}, expected a share of the plan above 0, such as 1")
    if float(at_most) < plan.at_least:
        raise ConfigError(f"{call}, which is below at_least = {plan.at_least:g}")
    most = int(Fraction(str(at_most)) * (plan.most or plan.batches))  # 0.29 * 100 is below 29
    if most < plan.epochs:
        raise ConfigError(f"{call}, which leaves {most} batches, expected at least {plan.epochs}")
    return replace(plan, most=min(most, BATCHES_MAX))


def _check(unit: str, count: Any, at_least: Any) -> None:
    if isinstance(at_least, bool) or not (isinstance(at_least, Real) and 0 <= float(at_least) <= 1):
        raise ConfigError(f"swarm.{unit}: at_least is {at_least!r}, expected a share from 0 to 1")
    if not _is_count(count):
        raise ConfigError(f"swarm.{unit}: count is {count!r}, expected a number of {unit} >= 1")


def _bounded(plan: Plan) -> Plan:
    if not 0 < plan.batches <= BATCHES_MAX:
        raise ConfigError(
            f"swarm.{plan.unit}: the {plan.unit} have {plan.batches:,} batches, expected 1 to "
            f"{BATCHES_MAX:,}"
        )
    return plan


def classes_of(loader: Any) -> tuple[Any, ...]:
    """Return the `classes` of a loader's data set, as those of an `ImageFolder`; else none."""
    loader = getattr(loader, "iterable", loader)
    while hasattr(loader, "dataset"):  # a DataLoader or a Subset
        loader = loader.dataset
    classes: Any = getattr(loader, "classes", None)
    classes = classes.tolist() if hasattr(classes, "tolist") else classes
    return tuple(classes) if isinstance(classes, Iterable) else ()


def rows_of(loader: Any) -> int:
    """The rows of one pass through a `DataLoader`, whose sampler may take only some; else 0."""
    loader = getattr(loader, "iterable", loader)  # inside a progress bar of tqdm
    sampler = getattr(loader, "batch_sampler", None)
    if sampler is None:  # a `BatchSampler` may take the sampler's place
        sampler = getattr(loader, "sampler", None)
    sources: Any = getattr(sampler, "sampler", None), getattr(loader, "dataset", None)
    for source in sources:
        with suppress(TypeError):  # also of a wrapper around a stream, which has a `__len__`
            return len(source)
    return 0
