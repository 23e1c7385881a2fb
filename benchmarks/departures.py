"""How good is the model that nodes hand out while members are missing, without test data?

    python benchmarks/departures.py                     all cases, about a quarter of an hour of CPU
    python benchmarks/departures.py visitor --seeds 1

The devices are those of the race's fleet "wifi". Figures are accuracies, averaged over the waking
nodes, the whole run and the seeds. There are two references: always the node's estimate of the
mean, and always that estimate as it was when all members were last up. The second is told of each
absence at once. "points" are over the better of the two, which is chosen for each run in hindsight.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
from typing import Any, NamedTuple

import numpy as np
from _race.course import DEBIAN_DATA, FLEETS, JITTER, Course
from _shared.report import progress, table

from p2pfl.config import NodeConfig
from p2pfl.core.events import Event
from p2pfl.core.parameters import Vector
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.sim.faults import Conditions
from p2pfl.sim.host import Presence
from p2pfl.sim.world import World

LEARNING_RATE = 0.2
SEEDS = range(301, 306)


class Case(NamedTuple):
    """`leaving` of the devices go for good after `at_s`; each sleeps for the share `away`.

    Devices that `are_loops` state no classes and keep none, as a user's own training loop.
    """

    devices: int
    leaving: int = 0
    at_s: float = 0.0
    says_goodbye: bool = True
    away: float = 0.0
    seconds: float = 30
    are_loops: bool = False
    partition: str = "dirichlet:0.2"


CASES = {
    "visitor": Case(4, leaving=1, at_s=1),
    "early-leaver": Case(4, leaving=1, at_s=3),
    "one-of-two": Case(2, leaving=1, at_s=10),
    "one-of-three": Case(3, leaving=1, at_s=10),
    "crash": Case(4, leaving=1, at_s=10, says_goodbye=False),
    "half-of-eight": Case(8, leaving=4, at_s=10),
    "four-sleep": Case(4, away=0.4),
    "sixteen-sleep": Case(16, away=0.4),
    "early-of-two": Case(2, leaving=1, at_s=3),
    "long-one-of-two": Case(2, leaving=1, at_s=10, seconds=120),
    "long-one-of-three": Case(3, leaving=1, at_s=10, seconds=120),
    "long-early-leaver": Case(4, leaving=1, at_s=4, seconds=120),
    "long-half-of-eight": Case(8, leaving=4, at_s=10, seconds=120),
    "loops": Case(3, leaving=1, at_s=10, are_loops=True),
    "loop-visitor": Case(4, leaving=1, at_s=1, are_loops=True),
    "long-loops": Case(3, leaving=1, at_s=10, seconds=120, are_loops=True),
    "like-loops": Case(3, leaving=1, at_s=10, seconds=60, are_loops=True, partition="iid"),
}


class _NoRecorder:
    def record(self, place: int, event: Event) -> None: ...
    def on_down(self, place: int) -> None: ...
    def on_resume(self, place: int) -> None: ...


def start(world: World, course: Course, case: Case) -> None:
    for host, device in zip(world.hosts, course.devices, strict=True):
        device.learner.evaluation_steps = None
        if case.are_loops:
            device.learner.is_loop, device.learner.class_rows = True, None
            device.learner.cues = None  # a loop with cues waits for the end of its cycle itself
        host.up_bytes_per_s = host.down_bytes_per_s = device.bytes_per_s
        world.start(host)
        for begin, end in device.sleeps:
            world.loop.call_at(begin, world.pause, host)
            world.loop.call_at(end, world.resume, host)


async def leave(world: World, case: Case) -> None:
    for host in world.hosts[: case.leaving]:
        if case.says_goodbye:
            await world.stop(host)
        else:
            world.kill(host, silently=True)


def run(case: Case, seed: int) -> list[float]:
    """Return the accuracies of the result, of the mean, and of the last mean of all."""
    fleet = FLEETS["wifi"]._replace(
        seconds=case.seconds, devices=case.devices, away=case.away, partition=case.partition
    )
    course = Course(fleet, seed, LEARNING_RATE, DEBIAN_DATA)
    world = World(
        seed=seed,
        names=[f"n{place}" for place in range(case.devices)],
        config=NodeConfig(),
        learner=lambda place, _: course.devices[place].learner,
        step_s=[device.step_s for device in course.devices],
        jitter=JITTER,
        conditions=Conditions(latency_s=fleet.latency_s),
        recorder=_NoRecorder(),
    )
    samples = []
    leaving_turn = round(len(course.moments) * case.at_s / case.seconds)

    async def script() -> None:
        start(world, course, case)
        members: set[int] = set()
        of_all: dict[int, Vector] = {}
        for turn, moment in enumerate(course.moments):
            await asyncio.sleep(moment - world.loop.time())
            awake = {host.place: host.node for host in world.hosts if host.presence is Presence.UP}
            means = {place: node.keeper.present().copy() for place, node in awake.items()}
            members |= awake.keys()
            if awake.keys() == members:
                of_all = means
            if awake:
                results = [node.result().weights for node in awake.values()]
                shared = [of_all.get(place, mean) for place, mean in means.items()]
                views = results, list(means.values()), shared
                samples.append([course.accuracy(models, turn) for models in views])
            if turn + 1 == leaving_turn:
                await leave(world, case)

    with one_thread():
        world.play(script)
    return np.mean(samples, axis=0).tolist()


def row(name: str, seeds: list[int]) -> dict[str, Any]:
    progress(name)
    result, mean, shared = np.array([run(CASES[name], seed) for seed in seeds]).T
    points = 100 * (result - np.maximum(mean, shared))
    return {
        "case": name,
        "result": result.mean(),
        "always mean": mean.mean(),
        "always shared": shared.mean(),
        "points": round(points.mean(), 1),
        "in the worst run": round(points.min(), 1),
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--seeds", nargs="+", type=int, default=list(SEEDS))
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - CASES.keys():
        parser.error(f"no case '{min(unknown)}', there are {', '.join(CASES)}")
    if not DEBIAN_DATA.exists():
        parser.error(f"no data in {DEBIAN_DATA}; install dataset-fashion-mnist")
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    print(table([row(name, arguments.seeds) for name in arguments.cases or CASES]))


if __name__ == "__main__":
    main()
