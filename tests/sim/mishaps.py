"""Random faults for a world that no scenario describes, and what its fuzzers share."""

import asyncio
from dataclasses import dataclass
from hashlib import blake2b

import numpy as np

from p2pfl.core.results.listing import MODELS_MAX
from p2pfl.errors import ConfigError
from p2pfl.sim.faults import Conditions
from tests.sim import link_faults


@dataclass(frozen=True, slots=True)
class Result:
    """The violated invariants of one run, and what happened in it."""

    failures: tuple[str, ...]
    event_hash: str | None = None
    story: tuple[str, ...] = ()


def pick(rng, values):
    return values[int(rng.integers(len(values)))]


def conditions_of(rng):
    return Conditions(
        latency_s=pick(rng, [0.0005, 0.002, 0.02, 0.1]),
        latency_sigma=pick(rng, [0.0, 0.0, 0.5]),
        loss_probability=pick(rng, [0.0, 0.0, 0.05, 0.2]),
        duplicate_probability=pick(rng, [0.0, 0.0, 0.1]),
        reorder_probability=pick(rng, [0.0, 0.0, 0.1]),
    )


def checked(run):
    """Play a run's `script`, which returns its failures; deaths and exceptions are some too."""
    try:
        failures = run.world.play(run.script)
    except Exception as error:  # report it and continue with the next seed
        failures = [repr(error)]
    failures += [f"{who} died: {why}" for who, why in run.world.deaths.items()]
    event_hash = blake2b(repr(list(run.events)).encode(), digest_size=8).hexdigest()
    return Result(tuple(failures), event_hash, tuple(run.mishaps.story))


def check_disk(host):
    """What must hold for the models on a host's disk, at any time after its first checkpoint."""
    disk = host.disk
    if len(disk.models) > MODELS_MAX:
        return [f"{host.name} keeps {len(disk.models)} models, at most {MODELS_MAX}"]
    try:
        models = [disk.choose(), *(disk.choose(name) for name in disk.listing().named())]
    except ConfigError as error:
        return [f"{host.name}: {error}"]
    if not all(np.isfinite(model.saved.weights).all() for model in models):
        return [f"{host.name} keeps a model that is not finite"]
    return []


class Mishaps:
    """Starts a world's hosts at random times, lets things happen to them, and repairs it all.

    Args:
        start: starts a host, unless it runs.
        more: further things that may happen to a host.
        keeps_state: no process ends, and no checkpoint is lost.

    Attributes:
        story: a line for each thing that has happened.
    """

    def __init__(self, world, rng, start, *more, keeps_state=False):
        self.story = []
        self._world = world
        self._rng = rng
        self._start = start
        self._kinds = [self.pause, self.cut_off, self.fill_disk, *more]
        if not keeps_state:
            self._kinds += [self.kill, self.kill, self.stop, self.tear_checkpoint]

    async def happen(self, seconds):
        """Return after so long, when all is repaired and every host runs."""
        world, rng = self._world, self._rng
        late = {host: pick(rng, [0.0, rng.uniform(0, seconds)]) for host in world.hosts}
        plan = [(at, self.start, host) for host, at in late.items()]
        for _ in range(int(rng.integers(0, 8))):
            at, host = rng.uniform(0, seconds), pick(rng, world.hosts)
            plan.append((at, pick(rng, self._kinds), host))
            plan.append((rng.uniform(at, seconds), self.repair, host))
        async with asyncio.TaskGroup() as self._stops:
            for at, kind, host in sorted(plan, key=lambda step: step[0]):
                await asyncio.sleep(at - world.loop.time())
                self.story.append(f"{at:5.2f} s: {kind.__name__.strip('_')} {host.name}")
                kind(host)
        await asyncio.sleep(seconds - world.loop.time())
        world.network.conditions = Conditions(latency_s=world.network.conditions.latency_s)
        for host in world.hosts:
            self.repair(host)
        await asyncio.sleep(4)  # the program of a host that was just stopped has yet to end
        for host in world.hosts:
            self.start(host)

    def start(self, host):
        self._start(host)

    def repair(self, host):
        links = self._world.network.links
        links.repair(*[link for link in links if {host.address} in (link.sources, link.targets)])
        host.disk.is_full = host.disk.is_torn = False
        while host.process is not None and host.process.pauses:
            self._world.resume(host)
        self.start(host)

    def kill(self, host):
        self._world.kill(host, silently=bool(self._rng.integers(2)))

    def stop(self, host):
        self._stops.create_task(self._world.stop(host))

    def pause(self, host):
        if host.process is not None and not host.process.is_stopping:
            self._world.pause(host)

    def cut_off(self, host):
        others = [other.address for other in self._world.hosts if other is not host]
        link_faults.partition(self._world.network.links, [host.address], others)

    def fill_disk(self, host):
        host.disk.is_full = True

    def tear_checkpoint(self, host):
        host.disk.is_torn = True
