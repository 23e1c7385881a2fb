"""What one would use instead of p2pfl, on the simulator's clock and its model of shared lines.

The references are favoured. Their server never fails and has an unlimited line, their messages
have no headers, and everybody knows at once who is awake. Values travel as int8.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import numpy as np
from _race.course import JITTER, Course, Sample

from p2pfl.core.parameters import Vector
from p2pfl.errors import LearnerError
from p2pfl.sim.bandwidth import Bandwidth
from p2pfl.sim.loop import VirtualLoop

_BLOCK = 256
_QUORUM = 0.75
_BUFFER = 4


class Field:
    """The devices of a course in virtual time, and the model of their server.

    Attributes:
        own: each device's model, where there is no server.
    """

    def __init__(self, course: Course) -> None:
        self.devices = course.devices
        self.places = range(len(self.devices))
        self.rng = np.random.default_rng(course.seed)
        self.model = self.devices[0].learner.initial()
        self.own: list[Vector] = []
        self.sent_bytes = 0
        size = self.model.size
        self._nbytes = size + 4 * math.ceil(size / _BLOCK)
        self._latency_s = course.fleet.latency_s
        self._lines = Bandwidth()
        self._velocity = np.zeros_like(self.model)

    def sleep_left_s(self, place: int) -> float:
        now = asyncio.get_running_loop().time()
        return sum(end - now + 1e-6 for at, end in self.devices[place].sleeps if at <= now < end)

    def awake(self) -> list[int]:
        return [place for place in self.places if not self.sleep_left_s(place)]

    def steps_within(self, place: int, seconds: float) -> int:
        return max(round(seconds / self.devices[place].step_s), 1)

    def transfer_s(self, place: int) -> float:
        return self._nbytes / self.devices[place].bytes_per_s + self._latency_s

    def visit_s(self, place: int, steps: int) -> float:
        """Return how long `visit` may take on a device that stays awake."""
        return 1.25 * steps * self.devices[place].step_s + 2.1 * self.transfer_s(place)

    async def train(self, place: int, start: Vector, steps: int) -> Vector:
        """Return a device's update; one that has fallen asleep gives it when it wakes."""
        device = self.devices[place]
        await asyncio.sleep(steps * device.step_s * self.rng.lognormal(0, JITTER))
        await asyncio.sleep(self.sleep_left_s(place))
        try:
            return device.learner.step(start, steps, None).delta
        except LearnerError:  # it has diverged, and is dropped as a node would drop it
            return np.zeros_like(start)

    async def transfer(self, **ends: int) -> None:
        """Wait for a model to pass the line of the device `up`, of the device `down`, or both."""
        lines = tuple((f"{way} {at}", self.devices[at].bytes_per_s) for way, at in ends.items())
        arrived = asyncio.Event()
        self.sent_bytes += self._nbytes
        self._lines.begin(self._nbytes, lines, arrived.set)
        await arrived.wait()
        await asyncio.sleep(self._latency_s)

    async def visit(self, place: int, steps: int) -> Vector:
        """Send the server's model to a device, and return the update that comes back."""
        start = self._rounded(self.model)
        await self.transfer(down=place)
        update = await self.train(place, start, steps)
        await self.transfer(up=place)
        return self._rounded(update)

    def step_server(self, update: Vector, beta: float = 0.0) -> None:
        """Add an update; BatchNorm's statistics are measurements, and get no momentum."""
        self._velocity[self.devices[0].learner.layout.trained_size :] = 0
        self._velocity = beta * self._velocity + update.astype(np.float32)
        self.model = self.model + self._velocity

    def _rounded(self, values: Vector) -> Vector:
        largest = np.maximum.reduceat(np.abs(values), np.arange(0, values.size, _BLOCK))
        unit = np.repeat(largest / 127 + 1e-30, _BLOCK)[: values.size]
        return unit * np.floor(values / unit + self.rng.random(values.size, np.float32))


async def fedavg(field: Field, steps: int) -> None:
    """McMahan et al. 2017: all take the same steps, and the slowest quarter is left out."""
    while True:
        await _round(field, [steps] * len(field.devices), _QUORUM, beta=0.0)


async def fedavg_with_momentum(field: Field, window_s: float, beta: float = 0.7) -> None:
    """Hsu et al. 2019; all train until the round ends, and updates are normalised as in FedNova."""
    round_s = window_s + 2 * max(map(field.transfer_s, field.places))
    steps = [field.steps_within(at, round_s - 2 * field.transfer_s(at)) for at in field.places]
    while True:
        await _round(field, steps, 1.0, beta)


async def _round(field: Field, steps: list[int], quorum: float, beta: float) -> None:
    asked = field.awake()
    updates: dict[int, Vector] = {}
    enough = asyncio.Event()

    async def ask(place: int) -> None:
        updates[place] = await field.visit(place, steps[place])
        if len(updates) >= quorum * len(asked):
            enough.set()

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(ask(place)) for place in asked]
        with suppress(TimeoutError):
            await asyncio.wait_for(
                enough.wait(), max(map(field.visit_s, field.places, steps, strict=False))
            )
        for task in tasks:
            task.cancel()
    if updates:
        samples = [field.devices[place].learner.samples for place in updates]
        per_step = np.average([one / steps[at] for at, one in updates.items()], 0, samples)
        field.step_server(per_step * np.average([steps[at] for at in updates], 0, samples), beta)


async def fedbuff(field: Field, steps: int, server_rate: float = 1.0) -> None:
    """Nguyen et al. 2022: no rounds; the server adds a few updates at a time, late ones less."""
    buffer: list[Vector] = []
    version = 0

    async def serve(place: int) -> None:
        nonlocal version
        while True:
            await asyncio.sleep(field.sleep_left_s(place))
            given = version
            update = await field.visit(place, steps)
            buffer.append(update / math.sqrt(1 + version - given))
            if len(buffer) == _BUFFER:
                field.step_server(server_rate * np.mean(buffer, axis=0))
                buffer.clear()
                version += 1

    await asyncio.gather(*map(serve, field.places))


async def ad_psgd(field: Field, window_s: float) -> None:
    """Lian et al. 2018: no server; pairs average exactly when their transfers end."""
    own = field.own = [field.model] * len(field.devices)

    async def average(place: int, peer: int) -> None:
        await asyncio.gather(
            field.transfer(up=place, down=peer), field.transfer(up=peer, down=place)
        )
        if {place, peer} <= set(field.awake()):
            own[place] = own[peer] = (own[place] + own[peer]) / 2

    async def work(place: int, steps: int) -> None:
        averaging = None
        while True:
            update = await field.train(place, own[place], steps)
            own[place] = own[place] + update
            peers = [peer for peer in field.awake() if peer != place]
            if peers and (averaging is None or averaging.done()):
                averaging = group.create_task(average(place, int(field.rng.choice(peers))))

    async with asyncio.TaskGroup() as group:
        for place in field.places:
            group.create_task(work(place, field.steps_within(place, window_s)))


METHODS: dict[str, Callable[..., Coroutine[Any, Any, None]]] = {
    "FedAvg": fedavg,
    "FedAvgM": fedavg_with_momentum,
    "FedBuff": fedbuff,
    "AD-PSGD": ad_psgd,
}


def run(course: Course, name: str, **settings: float) -> dict[str, list[Sample]]:
    """Return a method's curve; for a server also that of its model's running average."""
    field = Field(course)
    curves: dict[str, list[Sample]] = {}

    async def watch() -> None:
        average = field.model
        for turn, moment in enumerate(course.moments):
            await asyncio.sleep(moment - asyncio.get_running_loop().time())
            average = average + min(6 / (turn + 4), 1) * (field.model - average)
            views = {name: [field.model], f"{name}, averaged": [average]}
            if field.own:
                views = {name: [field.own[place] for place in field.awake() or field.places]}
            for view, models in views.items():
                sample = Sample(moment, field.sent_bytes, course.accuracy(models, turn))
                curves.setdefault(view, []).append(sample)

    async def script() -> None:
        async with asyncio.TaskGroup() as group:
            training = group.create_task(METHODS[name](field, **settings))
            await watch()
            training.cancel()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(script())
    return curves
