"""Programs that call `p2pfl.join`, each on a simulated host of its own."""

import asyncio
from contextlib import ExitStack
from dataclasses import replace
from functools import partial, wraps

import p2pfl
from p2pfl.config import NodeConfig
from p2pfl.loop.background.runtime import RUNTIME
from p2pfl.loop.background.simulated import runtime_of
from p2pfl.sim.threads import in_thread, sleep
from p2pfl.sim.world import World
from tests.sim.sites import Events

STEP_S = 0.02

join = partial(p2pfl.join, "loop", name="any", quiet=True)


def forget_earlier_joins():
    """Let the next `join` be that of a new process."""
    RUNTIME.get().earlier.clear()


def polling(condition):
    """Iterate while the condition does not hold, in virtual time."""
    for _ in range(10_000):
        if condition():
            return
        yield
        sleep(0.01)
    raise AssertionError("it did not come true")


def meet(swarm, peers=1):
    list(polling(lambda: sum(m["is_met"] for m in swarm.status()["members"]) >= peers))


def virtually(test):
    """Run a test as one simulated program, which joins on any hosts of the fixture `loops`."""

    @wraps(test)
    def run(loops, **fixtures):
        def program():
            with loops.exits:
                test(loops, **fixtures)

        loops.play(partial(in_thread, program))

    return run


class Loops:
    """A world whose hosts are made when a program first runs on them, by their name.

    Attributes:
        resume: see `Runtime`. By default, a program that is started again resumes.
    """

    def __init__(self, seed=0, conditions=None, events=None, signs=False, overhead=1.0):
        self.exits = ExitStack()
        self._runtimes = {}
        self.resume = lambda: True
        self.events = Events() if events is None else events
        self.world = World(
            seed=seed,
            names=(),
            config=NodeConfig(),
            learner=None,
            step_s=(),
            jitter=0.1,
            overhead=overhead,
            conditions=conditions,
            recorder=self.events,
            signs=signs,
        )

    def host(self, name, step_s=STEP_S):
        found = next((host for host in self.world.hosts if host.name == name), None)
        return found or self.world.add_host(name, step_s)

    def use(self, name):
        """Let the next `p2pfl.join` of a test that runs `virtually` go to this host."""
        if name not in self._runtimes:
            self._runtimes[name] = runtime_of(self.world, self.host(name), self.exits)
        RUNTIME.set(self._runtimes[name])

    def join(self, name, *model, **options):
        """Join on this host, in a test that runs `virtually`."""
        self.use(name)
        return join(*model, **options)

    async def run(self, name, program):
        """Run a program to its end, and return what it returns; None if its host was killed."""
        world, host = self.world, self.host(name)

        def main():
            with ExitStack() as exits:
                runtime = runtime_of(world, host, exits, task.cancel)
                RUNTIME.set(replace(runtime, resume=self.resume))
                return program()

        task = world.loop.create_task(
            in_thread(main), name=f"program of {name}", context=host.context.variables.copy()
        )
        try:
            await asyncio.wait([task])
        finally:
            if not task.done():
                world.kill(host)
                task.cancel()
        return None if task.cancelled() else task.result()

    def play(self, script):
        """Run a script; no node may die in it."""
        result = self.world.play(script)
        assert self.world.deaths == {}
        return result

    def together(self, **programs):
        """Run programs side by side; return what they return, in their order."""

        async def script():
            return await asyncio.gather(*(self.run(*one) for one in programs.items()))

        return self.play(script)
