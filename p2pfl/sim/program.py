"""What the process of a simulated host runs: its node, and the services beside that."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Any

from p2pfl.config import NodeConfig
from p2pfl.node import Node
from p2pfl.node.model_change import Follower
from p2pfl.node.training.kept_models import KeptModels
from p2pfl.ports import Checkpoint, Executor, Learner

Service = Callable[[Node], Coroutine[Any, Any, None]]


@dataclass(frozen=True, slots=True)
class Program:
    """What a host starts with; the simulator's counterpart of `build.Prepared`.

    Attributes:
        config: in place of the world's.
        follower: replaces the node when the swarm agrees on another model.
        choose_start: returns what the node starts from in place of its checkpoint.
        replaces_model: another model on the disk is set aside, and not refused.
        services: run beside each node until it stops, by name.
        learner_executor: runs the jobs of a learner that blocks, as a joined loop's does.
        keeps_models: whether the node saves checkpoints and keeps models; a roster's site does not.
    """

    learner: Learner
    config: NodeConfig | None = None
    follower: Follower | None = None
    choose_start: Callable[[Checkpoint | None, KeptModels], Checkpoint | None] | None = None
    services: Mapping[str, Service] = field(default_factory=dict)
    learner_executor: Executor | None = None
    keeps_models: bool = True
    replaces_model: bool = False


@dataclass(frozen=True, slots=True)
class SimulatedNode:
    """A node that is ready to run; the counterpart of `build.Assembled`."""

    node: Node
    services: Mapping[str, Service]

    async def run(self) -> str:
        """Run the node with its services; return the reason why it stopped."""
        if not self.services:
            return await self.node.run()
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(service(self.node), name=name)
                for name, service in self.services.items()
            ]
            try:
                return await self.node.run()
            finally:
                for task in tasks:
                    task.cancel()
