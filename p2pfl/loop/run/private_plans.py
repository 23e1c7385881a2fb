"""What `Swarm.epochs` and `Swarm.steps` check and change for a script with privacy or Opacus."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from p2pfl.config import NodeConfig
from p2pfl.core.plan import Plan, private_plan
from p2pfl.errors import ConfigError
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.run.planned import Lifecycle
from p2pfl.loop.run.planning import limited, plan_of_epochs


def epochs_of(
    learner: LoopLearner, count: Any, loader: Any, at_least: Any, at_most: Any
) -> tuple[Plan, Any]:
    """Return any script's plan, and what gives its batches; or raise a `ConfigError`."""
    if learner.budget is None:
        if loader is None:
            raise ConfigError("swarm.epochs needs a loader, unless join was given privacy=")
        if learner.opacus is not None:
            from p2pfl.loop.watching.opacus import whole_batches  # it needs torch

            learner.opacus.reseed_loader(loader)
            loader = whole_batches(loader)
        return capped_plan(learner, plan_of_epochs(count, loader, at_least), at_most), loader
    steps = learner.budget.config.steps
    if plan_of_epochs(count, range(1), at_least).epochs > steps:
        raise ConfigError(f"swarm.epochs: count is {count}, but privacy.steps is only {steps}")
    plan = private_plan(int(count), steps)
    batches = range(plan.epoch_batches)
    if loader is not None and not (isinstance(loader, range) and loader == batches):
        raise ConfigError(
            f"swarm.epochs: with privacy, the node draws the records for privacy.steps = {steps} "
            "steps, and a loader's length would tell the rows; leave out the loader"
        )
    return capped_plan(learner, plan, at_most), batches


def steps_of(learner: LoopLearner, plan: Plan, at_most: Any) -> Plan:
    """Complete any script's plan of `Swarm.steps`, or raise a `ConfigError`."""
    if learner.budget is not None:
        if plan.batches != (steps := learner.budget.config.steps):
            raise ConfigError(
                f"swarm.steps: count is {plan.batches}, but the noise is made for privacy.steps = "
                f"{steps}; give both the same number"
            )
        plan = replace(private_plan(1, steps), is_by_steps=True)
    return capped_plan(learner, plan, at_most)


def capped_plan(learner: LoopLearner, plan: Plan, at_most: Any = None) -> Plan:
    """Return a plan with its limit; with privacy or Opacus, no step lies beyond the plan."""
    if learner.budget is None and learner.opacus is None:
        return plan if at_most is None else limited(plan, at_most)
    capped = limited(replace(plan, at_least=0), 1 if at_most is None else at_most)
    if capped.most > (plan.most or plan.batches):
        raise ConfigError(
            f"swarm.{plan.unit}: at_most is {at_most}, but steps beyond the plan would spend more "
            "epsilon; give at most 1"
        )
    return replace(capped, at_least=plan.at_least)


def members_for(config: NodeConfig, wait_for: int | None) -> int | None:
    """Return how many members begin together, or raise a `ConfigError`."""
    privacy = config.privacy
    if wait_for is None:
        return privacy.members if privacy.is_on else None
    if "members" in privacy.model_fields_set and wait_for in range(privacy.members):
        raise ConfigError(
            f"wait_for is {wait_for}, but privacy.members is {privacy.members}; leave out one"
        )
    return wait_for


def follow_opacus(learner: LoopLearner, lifecycle: Lifecycle, own_steps: int) -> None:
    """Have the quota remember steps without noise, and charge the accountant with its count."""
    quota = lifecycle.run.quota
    if learner.opacus is None:
        return
    if (own_steps and not lifecycle.run.is_resumed) or lifecycle.run.number > 1:
        lifecycle.news.alert(
            "this member has trained before this run; that adds to the epsilon which this run "
            "spends, and voids it if those steps had no noise"
        )
    if quota.has_plain_steps if quota else lifecycle.run.is_resumed:
        learner.has_plain_steps = True
        lifecycle.news.alert(
            "this member has trained in this run without Opacus, or has no record of its noise; "
            "steps without noise void the epsilon which Opacus reports"
        )
    if quota is None:
        return
    learner.opacus.on_earlier_steps(quota.taken_ever)
    learner.opacus.steps_left = quota.left
    learner.opacus.on_bypass = quota.record_plain_steps
    if learner.has_plain_steps:
        quota.record_plain_steps()
    if quota.taken:
        lifecycle.news.alert(
            f"this member has used {quota.taken:,} of its {quota.most:,} steps before this start, "
            "and takes only the rest"
        )
