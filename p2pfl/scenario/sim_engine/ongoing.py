"""A simulation that halts for a reading and then goes on, as a test's does.

Actions and samples come when all else that is due at their time has happened. So the events are the
same however often it halts. While it halts, nothing in the process is patched.
"""

from __future__ import annotations

import asyncio
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import NamedTuple

import numpy as np

from p2pfl.learning.simulated.threads import one_thread
from p2pfl.learning.task.modules import late_imports
from p2pfl.learning.torch_threads import set_torch_threads
from p2pfl.scenario.engine.run import Run
from p2pfl.scenario.replay import EventLog
from p2pfl.scenario.sim_engine.stage_sim import open_simulation
from p2pfl.scenario.spec import ChurnEvent, FaultEvent, Scenario
from p2pfl.scenario.trace import Trace
from p2pfl.support.groups import first_exception
from p2pfl.support.outside_loop import run_outside_loop

_OVER = 1 + 1e-7
"""Makes up for the rounding of times."""

_open: dict[Ongoing, int] = {}
"""Each with the process that it runs in; a forked worker must leave them alone."""


class Action(NamedTuple):
    """An event that the scenario had not planned; None ends all faults that last."""

    at: float
    event: ChurnEvent | FaultEvent | None


class Ongoing:
    """The simulation of a scenario, whose duration it ignores.

    Attributes:
        is_abandoned: it is closed before the next one begins. A garbage collection may set this,
            while it may not run the programs' last code.

    Raises:
        ConfigError: as `simulate`.
    """

    is_abandoned = False

    def __init__(self, scenario: Scenario) -> None:
        for other in [one for one in _open if one.is_abandoned]:
            other.close()
        began = time.monotonic()
        with one_thread(), late_imports(), ExitStack() as files:
            self._simulation = open_simulation(scenario, files, EventLog())
            self._files = files.pop_all()
        self._world = self._simulation.world
        self._requests = asyncio.Queue[tuple[Scenario, Sequence[Action]]]()
        self._reached: asyncio.Future[None] = self._world.loop.create_future()
        self._script = self._world.begin(self._serve)
        self._script.add_done_callback(lambda _: self._reach())
        self._wall_s = time.monotonic() - began
        _open[self] = os.getpid()

    @property
    def is_open(self) -> bool:
        """Whether it can go on."""
        return self in _open

    def play_on(self, scenario: Scenario, actions: Sequence[Action]) -> Trace:
        """Go on until the end of this scenario, and return the trace from the start.

        Args:
            scenario: the first one with all actions so far, and with another duration or none.
            actions: the new ones; none is earlier than the last duration.

        Raises:
            Exception: as `simulate`; it is closed then.
        """
        began = time.monotonic()
        self._reached = self._world.loop.create_future()
        self._simulation.stage.on_resume()
        self._requests.put_nowait((scenario, actions))
        try:
            with self._playing():
                run_outside_loop(partial(self._world.play_until, self._reached))
                if self._script.done():
                    self._script.result()
        except BaseException as error:
            self.close()
            if isinstance(error, BaseExceptionGroup):
                first = first_exception(error)
                raise first from first.__cause__
            raise
        self._wall_s += time.monotonic() - began
        return self._simulation.trace(self._wall_s)

    def close(self) -> None:
        """Kill the nodes that are left."""
        if _open.pop(self, None) == os.getpid():
            with self._files, self._playing():
                run_outside_loop(partial(self._world.close, self._script))

    @contextmanager
    def _playing(self) -> Iterator[None]:
        with one_thread(), late_imports(), self._simulation.warnings_once():
            if "torch" in sys.modules:  # the order of sums depends on the threads
                set_torch_threads(1)
            yield
            self._simulation.stage.finish_work()

    def _reach(self) -> None:
        if not self._reached.done():
            self._reached.set_result(None)

    async def _serve(self) -> None:
        simulation = self._simulation
        run = simulation.run
        async with simulation.staged():
            await run.begin(math.inf)
            while True:
                run.scenario, actions = await self._requests.get()
                for at, event in actions:
                    self._at(at, run.director.expect(at, event))
                await self._sample_on(run, run.scenario.duration.seconds or math.inf)
                simulation.take_facts()
                self._reach()

    def _at(self, seconds: float, do: Callable[[], None]) -> None:
        loop = self._world.loop
        if seconds:
            loop.call_when_idle(seconds, do)
        else:  # before the nodes have met
            loop.call_at(0, do)

    async def _sample_on(self, run: Run, until_s: float) -> None:
        """Sample as a whole run of this length would; earlier samples are thinned to fit."""
        loop, most = self._world.loop, run.scenario.measure.samples
        every_s = run.first_interval_s(until_s, most)
        is_last = False
        while not ((run.samples and run.check_end()) or is_last):
            now = loop.time()
            while most * every_s < min(now * _OVER, until_s / _OVER):
                every_s *= 2
            number = math.floor(now / every_s * _OVER) + 1 if run.samples else 0
            is_last = number * every_s * _OVER >= until_s
            due_s = until_s if is_last else number * every_s
            if len(run.samples) > number:
                times = np.array([one.times for one in run.samples])
                nearest = (np.abs(times - every_s * k).argmin() for k in range(number))
                run.samples[:] = [run.samples[at] for at in dict.fromkeys(nearest)]
            if run.samples and run.samples[-1].times * _OVER >= due_s:  # an action has followed it
                run.samples.pop()
            due = asyncio.Event()
            loop.call_when_idle(due_s, due.set)
            await due.wait()
            run.take_sample()


def _close_all() -> None:
    for one in list(_open):
        one.close()


with suppress(RuntimeError):  # unlike atexit, this runs while threads can still be started
    threading._register_atexit(_close_all)  # type: ignore[attr-defined]
