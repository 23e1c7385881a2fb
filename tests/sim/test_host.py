"""The simulated device and disk."""

from __future__ import annotations

import asyncio
from errno import ENOSPC
from typing import Any

import numpy as np
import pytest

from p2pfl.core.parameters import Vector
from p2pfl.errors import LearnerError
from p2pfl.learning.simulated.quadratic import Quadratic
from p2pfl.ports import Checkpoint, Evaluation, Update
from p2pfl.sim.disk import Disk
from p2pfl.sim.host import EVALUATION_STEPS, Device
from p2pfl.sim.loop import run

WEIGHTS = np.zeros(2, np.float32)


class RecordingLearner(Quadratic):
    """A learner that records the time of each call."""

    def __init__(self) -> None:
        super().__init__(np.ones(2, np.float32), WEIGHTS, 0.1)
        self.calls: list[tuple[str, float]] = []

    def _record(self, what: str) -> None:
        self.calls.append((what, asyncio.get_running_loop().time()))

    def begin(self, weights: Vector, steps: int, momentum: Vector | None) -> None:
        self._record("begin")

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        self._record("step")
        return super().step(weights, steps, momentum)

    def evaluate(self, weights: Vector) -> Evaluation:
        self._record("evaluate")
        return super().evaluate(weights)


def device(learner: Any, step_s: float = 0.25, jitter: float = 0.0) -> Device:
    return Device(learner, step_s, jitter, np.random.default_rng(0))


def step(learner: Any, weights: Vector, steps: int, momentum: Vector | None) -> Update:
    return learner.step(weights, steps, momentum)  # type: ignore[no-any-return]


async def took(running: Any) -> float:
    loop = asyncio.get_running_loop()
    began = loop.time()
    await running
    return loop.time() - began


def test_a_job_begins_at_once_and_is_computed_after_its_modelled_duration() -> None:
    learner = RecordingLearner()

    async def main() -> list[float]:
        worker = device(learner)
        jobs = [(step, learner, WEIGHTS, 4, None), (learner.evaluate, WEIGHTS), (np.copy, WEIGHTS)]
        return [await took(worker(*job)) for job in jobs]

    evaluation = EVALUATION_STEPS * 0.25
    assert run(main()) == [1.0, evaluation, 0.0]
    assert learner.calls == [
        ("begin", 0.0),
        ("step", 1.0),
        ("evaluate", 1.0 + evaluation),
    ]


def test_jitter_is_lognormal_with_the_stated_median_and_sigma() -> None:
    learner = RecordingLearner()

    async def main() -> list[float]:
        worker = device(learner, step_s=0.1, jitter=0.3)
        return [await took(worker(step, learner, WEIGHTS, 1, None)) for _ in range(2000)]

    logs = np.log(run(main()))
    assert np.exp(logs.mean()) == pytest.approx(0.1, rel=0.03)
    assert logs.std() == pytest.approx(0.3, rel=0.06)


def test_errors_propagate_and_a_killed_device_takes_no_time() -> None:
    learner = RecordingLearner()

    def broken(*_: Any) -> Update:
        raise LearnerError("loss is nan")

    async def main() -> float:
        worker = device(learner)
        with pytest.raises(LearnerError, match="loss is nan"):
            await worker(broken, learner, WEIGHTS, 1, None)
        worker.is_off = True
        return await took(worker(step, learner, WEIGHTS, 4, None))

    assert run(main()) == 0.0


# --- the disk ------------------------------------------------------------------------------------


def checkpoint(value: float) -> Checkpoint:
    weights = np.full(3, value, np.float32)
    return Checkpoint(weights, weights.copy(), weights.copy(), int(value), 2, 3)


def age(disk: Disk) -> int | None:
    loaded = disk.load()
    return None if loaded is None else loaded.age


def test_a_disk_loads_a_copy_of_the_checkpoint_until_it_is_wiped() -> None:
    disk, first = Disk(incarnation=3, node="ab"), checkpoint(1)
    assert disk.load() is None
    disk.save(first)
    first.weights[:] = 9
    for _ in range(2):
        loaded = disk.load()
        assert loaded is not None
        assert loaded.momentum is not None
        assert (loaded.weights[0], loaded.momentum[0], loaded.cycles) == (1, 1, 3)
        loaded.weights[:] = loaded.momentum[:] = 7
    disk.wipe()
    assert (disk.load(), disk.incarnation, disk.node) == (None, 0, "")


def test_a_full_disk_raises_and_keeps_the_previous_checkpoint() -> None:
    disk = Disk()
    disk.save(checkpoint(1))
    disk.is_full = True
    with pytest.raises(OSError, match="No space left") as refused:
        disk.save(checkpoint(2))
    assert refused.value.errno == ENOSPC
    assert age(disk) == 1


def test_a_torn_checkpoint_falls_back_to_the_last_whole_one_and_cuts_the_power_once() -> None:
    cuts: list[str] = []
    disk = Disk(is_torn=True)
    disk.save(checkpoint(1))
    assert age(disk) is None
    disk.cut = lambda: cuts.append("cut")
    disk.save(checkpoint(2))
    for value in (3, 4):
        disk.is_torn = True
        disk.save(checkpoint(value))
        assert age(disk) == 2, "also when it is torn twice in a row"
    assert (disk.torn, cuts) == (3, ["cut", "cut"])
