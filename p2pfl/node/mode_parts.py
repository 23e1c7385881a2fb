"""The parts that gossip and a run by epochs both build their `Mode` from."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.core.wire import Value
from p2pfl.core.wire.capabilities import Capability
from p2pfl.node.work import Spawn
from p2pfl.ports import Clock, Executor

if TYPE_CHECKING:
    from p2pfl.node.components import Components
    from p2pfl.node.mode import Routine


def exchange_capabilities(node: Components) -> int:
    """Return the bits that a node announces if peers may mix their models with its own."""
    hands_over: int = Capability.HANDS_OVER.value if node.calls.cues else 0
    return hands_over | node.masses.capabilities


def background_loops(node: Components) -> dict[str, Routine]:
    """Return the loops that save and describe the model, by the names of their tasks."""
    loops: dict[str, Routine] = {"checkpoints": node.checkpointer.run}
    if node.keeper is not None:
        loops["keeper"] = node.keeper.run
    if node.status is not None:
        loops["sketches"] = node.status.sketch
    return loops


def optimizer_fields(node: Components) -> dict[str, Value]:
    """Describe the optimizer and its peak learning rate to peers, once the warm-up is over."""
    schedule = node.state.rule.schedule.own
    if not node.progress.learning_rate or schedule.is_rising:
        return {}
    name = "SGD" if node.learner.is_plain_sgd else node.learner.optimizer_name
    return {
        "optimizer": schedule.kind or f"{name} {node.layout.trained_size}",
        "peak_rate": float(schedule.peak),
        "peak_steps": schedule.peak_steps,
    }


def trainer_arguments(
    node: Components, executor: Executor, rng: np.random.Generator, spawn: Spawn, queued_s: Clock
) -> dict[str, Any]:
    """Return the arguments of a `Trainer` that are the same in both modes."""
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
        "rng": rng,
        "executor": executor,
        "queued_s": queued_s,
        "cpu_clock": node.cpu_clock,
        "lateness": node.lateness,
        "scratch": node.scratch,
        "neighbours": node.initiator.neighbours,
        "pace": node.pace,
        "calls": node.calls,
        "after_cycle": lambda met: spawn(node.initiator.after_cycle(met), name="exchanges"),
        "before_pause": node.checkpointer.save_if_due,
    }
