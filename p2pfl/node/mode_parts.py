"""The parts that gossip and a run by epochs both build their `Mode` from."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

from p2pfl.core.wire import Value
from p2pfl.core.wire.capabilities import Capability

if TYPE_CHECKING:
    from p2pfl.node.components import Components
    from p2pfl.node.hooks import Keeping
    from p2pfl.node.mode import ModeInputs, Routine

TICK_S = 0.5
"""Between two looks at the members and at the models that are to be written."""


def exchange_capabilities(node: Components) -> int:
    """Return the bits that a node announces if peers may mix their models with its own."""
    hands_over: int = Capability.HANDS_OVER.value if node.calls.cues else 0
    low_rank: int = 0 if node.state.filter.needs_whole else Capability.LOW_RANK.value
    return hands_over | low_rank | node.masses.capabilities


def background_loops(node: Components) -> dict[str, Routine]:
    """Return the loops that save and describe the model, by the names of their tasks."""
    loops: dict[str, Routine] = {"checkpoints": node.checkpointer.run}
    if node.keeper is not None:
        loops["keeper"] = partial(_keep_up, node, node.keeper)
    if node.status is not None:
        loops["sketches"] = node.status.sketch
    return loops


async def _keep_up(node: Components, keeper: Keeping) -> None:
    """Follow the members, and write what is due; this loop outlasts a script's change of mode."""
    while True:
        if (absences := node.mode.absences) is not None:
            await absences.tick()
        else:
            await asyncio.sleep(TICK_S)
            node.roll_call.observe()
        await node.decisions.save_news()
        await keeper.write_due()


def optimizer_fields(node: Components) -> dict[str, Value]:
    """Describe the optimizer and its peak learning rate to peers, once the warm-up is over."""
    schedule = node.state.rule.schedule.own
    if not node.progress.learning_rate or schedule.is_rising:
        return {}
    name = "SGD" if node.learner.is_plain_sgd else node.learner.optimizer_name
    kind, factor = (
        schedule.kind or f"{name} {node.layout.trained_size}",
        node.state.rule.schedule.factor,
    )
    return {
        # an operator's rate reaches the members one by one, and has a warning of its own
        "optimizer": kind if factor == 1 else f"{kind} x{factor:g}",
        "peak_rate": float(schedule.peak),
        "peak_steps": schedule.peak_steps,
    }


def trainer_arguments(node: Components, inputs: ModeInputs) -> dict[str, Any]:
    """Return the arguments of a `Trainer` that are the same in both modes."""
    spawn = inputs.spawn  # the lambda below must not hold the checkpoint
    return {
        "config": node.config,
        "learner": node.learner,
        "state": node.state,
        "progress": node.progress,
        "peers": node.peers,
        "masses": node.masses,
        "rest": node.rest,
        "throttle": node.throttle,
        "keeper": node.keeper,
        "recorder": node.recorder,
        "clock": node.clock,
        "rng": inputs.rng,
        "executor": inputs.serial,
        "queued_s": inputs.queued_s,
        "cpu_clock": node.cpu_clock,
        "lateness": node.lateness,
        "scratch": node.scratch,
        "neighbours": node.initiator.neighbours,
        "pace": node.pace,
        "calls": node.calls,
        "after_cycle": lambda met: spawn(node.initiator.after_cycle(met), name="exchanges"),
        "before_pause": node.checkpointer.save_if_due,
    }
