"""Turns the arguments of `Swarm.epochs` into a plan, and has the loop's node begin its run."""

from __future__ import annotations

import threading
from collections.abc import Sized
from numbers import Integral, Real
from typing import Any

from p2pfl.core.plan import BATCHES_MAX, Plan, obstacle
from p2pfl.core.results.seal import SITES_MAX
from p2pfl.errors import ConfigError, RunError
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.thread import NodeThread
from p2pfl.updates.run import PlannedRun


def begin_run(
    thread: NodeThread, learner: LoopLearner, count: Any, loader: Any, wait_for: Any, at_least: Any
) -> PlannedRun:
    """Check the arguments of `Swarm.epochs`, and begin the run.

    Raises:
        ConfigError: an argument cannot be used, or a setting of the node rules such a run out.
        RunError: the node has stopped.
    """
    node, plan = thread.node, _plan_of(count, loader, at_least)
    if wait_for is not None and not (_is_count(wait_for) and wait_for <= SITES_MAX):
        raise ConfigError(
            f"swarm.epochs: wait_for is {wait_for!r}, expected 1 to {SITES_MAX} members, this one "
            "included"
        )
    if why := obstacle(node.config, keeps_models=node.keeps_models, reveals_rows=False):
        raise ConfigError(f"swarm.epochs cannot be used: {why}; loop over your own epochs instead")
    if (why := obstacle(node.config, keeps_models=True)) and not isinstance(loader, range):
        raise ConfigError(
            f"swarm.epochs: {why}; give all members the same range(batches) in place of the "
            "loader, and draw the batches yourself"
        )
    stop = thread.until.model_copy(update={"members": int(wait_for or 1), "minutes": None})
    rows = learner.samples or _rows_of(loader)

    async def begin() -> PlannedRun:
        learner.plan, learner.samples = plan, rows
        return node.begin_planned_run(stop, threading.Lock())

    if (run := thread.call(begin)) is None:
        raise RunError("swarm.epochs: the node has stopped; call p2pfl.join again")
    return run


def _is_count(value: Any) -> bool:
    return not isinstance(value, bool) and isinstance(value, Integral) and int(value) >= 1


def _plan_of(count: Any, loader: Any, at_least: Any) -> Plan:
    if isinstance(at_least, bool) or not (isinstance(at_least, Real) and 0 <= float(at_least) <= 1):
        raise ConfigError(f"swarm.epochs: at_least is {at_least!r}, expected a share from 0 to 1")
    if not _is_count(count):
        raise ConfigError(f"swarm.epochs: count is {count!r}, expected a number of epochs >= 1")
    try:
        batches = len(loader)
    except TypeError:
        raise ConfigError(
            f"swarm.epochs: this {type(loader).__name__} has no length; give range(batches) in its "
            "place, and draw the batches yourself"
        ) from None
    plan = Plan(int(count), batches, float(at_least))
    if not 0 < plan.batches <= BATCHES_MAX:
        raise ConfigError(
            f"swarm.epochs: the epochs have {plan.batches:,} batches, expected 1 to {BATCHES_MAX:,}"
        )
    return plan


def _rows_of(loader: Any) -> int:
    """The rows of one pass through a `DataLoader`, whose sampler may take only some; else 0."""
    loader = getattr(loader, "iterable", loader)  # inside a progress bar of tqdm
    sampler = getattr(loader, "batch_sampler", None)
    if sampler is None:  # a `BatchSampler` may take the sampler's place
        sampler = getattr(loader, "sampler", None)
    sources = getattr(sampler, "sampler", None), getattr(loader, "dataset", None)
    return next((len(one) for one in sources if isinstance(one, Sized)), 0)
