"""p2pfl in the race: whole nodes in the simulator, with all their headers, probes and timeouts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

import numpy as np
from _race.course import JITTER, Course, Sample

from p2pfl.config import NodeConfig
from p2pfl.core.events import Event
from p2pfl.core.parameters import Vector
from p2pfl.node import Node
from p2pfl.sim.faults import Conditions
from p2pfl.sim.host import Presence
from p2pfl.sim.world import World

Views = Mapping[str, Callable[[list[Node]], list[Vector]]]

VIEWS: Views = {
    "p2pfl": lambda nodes: [node.result().weights for node in nodes],
    "own models": lambda nodes: [node.state.x for node in nodes],
    "their mean": lambda nodes: [np.mean([node.state.x for node in nodes], axis=0)],
}
"""What is scored of the waking nodes. The first is what each would export; nobody has the last."""


class _NoRecorder:
    def record(self, place: int, event: Event) -> None: ...
    def on_down(self, place: int) -> None: ...
    def on_resume(self, place: int) -> None: ...


def run(course: Course, config: NodeConfig) -> dict[str, list[Sample]]:
    """Return a curve for each of `VIEWS`."""
    return play(course, world_of(course, config, is_stepwise=True), VIEWS)


def world_of(course: Course, config: NodeConfig, **options: bool) -> World:
    devices = course.devices
    for device in devices:  # no runner spends time on the test data, or chooses a model by them
        device.learner.evaluation_steps = None
    return World(
        seed=course.seed,
        names=[f"n{place}" for place in range(len(devices))],
        config=config,
        learner=lambda place, _: devices[place].learner,
        step_s=[device.step_s for device in devices],
        jitter=JITTER,
        conditions=Conditions(latency_s=course.fleet.latency_s),
        recorder=_NoRecorder(),
        **options,
    )


def play(course: Course, world: World, views: Views) -> dict[str, list[Sample]]:
    """Return a curve for each view."""
    curves: dict[str, list[Sample]] = {name: [] for name in views}

    async def script() -> None:
        for host, device in zip(world.hosts, course.devices, strict=True):
            host.up_bytes_per_s = host.down_bytes_per_s = device.bytes_per_s
            world.start(host)
            for begin, end in device.sleeps:
                world.loop.call_at(begin, world.pause, host)
                world.loop.call_at(end, world.resume, host)
        for turn, moment in enumerate(course.moments):
            await asyncio.sleep(moment - world.loop.time())
            sent = sum(host.node.transport.traffic.bytes_out for host in world.hosts)
            if awake := [host.node for host in world.hosts if host.presence is Presence.UP]:
                for name, view in views.items():
                    curves[name].append(Sample(moment, sent, course.accuracy(view(awake), turn)))

    world.play(script)
    return curves
