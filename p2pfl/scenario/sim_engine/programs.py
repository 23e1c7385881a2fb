"""The stage on which each simulated host runs the scenario's program, which starts its node.

A program lives before it joins and after it has left, so it counts as up until it returns. From
then on it keeps its last score, and is not started again.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from contextvars import copy_context
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TextIO

from p2pfl.build import Prepared
from p2pfl.errors import ConfigError
from p2pfl.learning.torch_threads import set_torch_threads
from p2pfl.loop.background.runtime import RUNTIME, Attend, Runner
from p2pfl.loop.background.simulated import runtime_of
from p2pfl.ports import Evaluation, State
from p2pfl.scenario.engine.epochs import partial_seals
from p2pfl.scenario.engine.members import are_stuck
from p2pfl.scenario.engine.observe import Recorder, Sample, named_arrays
from p2pfl.scenario.engine.program import Call, Reports, Stopped, figures_of, restart_line
from p2pfl.scenario.engine.stage import Undo
from p2pfl.scenario.load import node_settings
from p2pfl.scenario.sim_engine.hosts import HostStage
from p2pfl.scenario.sim_engine.one_process import explaining
from p2pfl.scenario.sim_engine.shared import SharedFiles, SharedVariables, own_copy, users_modules
from p2pfl.scenario.sim_engine.stand_ins import StandIns, aliases_in
from p2pfl.scenario.sim_engine.surroundings import Surroundings
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.spec.scenario import SWARM
from p2pfl.scenario.spec.selectors import ByName
from p2pfl.sim.host import Host, Presence
from p2pfl.sim.isolation import outside
from p2pfl.sim.threads import Turns
from p2pfl.sim.world import World
from p2pfl.storage.budget_file import BudgetFile


@dataclass(slots=True, eq=False)
class _Running:
    """A program that has not ended; `pauses` counts those that began while it had no node.

    Attributes:
        restart: starts it again, once it has stopped.
    """

    call: Call
    turns: Turns
    stand_ins: StandIns
    task: asyncio.Task[None] = field(init=False)
    pauses: int = 0
    is_stopping: bool = False
    restart: Callable[[], object] | None = None


class ProgramStage(HostStage):
    """A `Stage` of simulated programs.

    Args:
        files: closes what the stage opens.
        folder: what each program prints goes to a file there; None lets it through.
        is_alone: see `Runtime`.
    """

    may_end = True
    reports: Reports

    def __init__(
        self,
        scenario: Scenario,
        world: World,
        recorder: Recorder,
        *,
        files: ExitStack,
        folder: Path | None,
        is_alone: bool,
    ) -> None:
        super().__init__(scenario, world, recorder)
        self._files = files
        self._folder = folder
        self._is_alone = is_alone
        self._scratch = Path(files.enter_context(TemporaryDirectory(prefix="p2pfl-")))
        self._settings = node_settings(scenario) | {"swarm": SWARM}
        self.reports = Reports(scenario.names)
        self._running: dict[int, _Running] = {}
        self._starts = Counter[int]()
        self._logs: dict[str, TextIO] = {}
        self._results: dict[int, Any] = {}
        self._budgets: dict[int, BudgetFile] = {}
        self._shared_files = SharedFiles()
        self._shared = SharedVariables(scenario.program, scenario.nodes)
        namespaces = {
            id(one): one for one in [*map(vars, users_modules()), *self._shared.namespaces]
        }
        self._aliases = aliases_in(namespaces.values())
        self._caller = copy_context()  # knows how to give torch its threads back

    # --- nodes ------------------------------------------------------------------------------------

    def is_alive(self, index: int) -> bool:
        """Whether a program runs or is frozen, and was not asked to stop."""
        return index in self._running and not self._running[index].is_stopping

    def start(self, index: int, *, wiped: bool = False) -> bool:
        """Call the program, unless it runs or has returned; after a stop, once it has stopped."""
        if (earlier := self._running.get(index)) and earlier.is_stopping and not earlier.restart:
            earlier.restart = partial(self.start, index, wiped=wiped)
            return True
        if index in self._running or index in self.ended:
            return False
        scenario, host = self._scenario, self._world.hosts[index]
        assert scenario.program is not None
        if wiped:
            self.wipe(index)
        # a simulated node has no TLS, and must make no key among the user's own
        place = {"name": host.name, "state_dir": str(self._scratch / host.name), "open": True}
        call = Call(
            outside()(own_copy)(scenario.program, self._shared.collectors),
            index,
            scenario.nodes,
            deepcopy(dict(scenario.arguments)),
            self._settings | place,
            str(self._scratch / f"{host.name}.privacy"),
            partial(self._on_join, index),
        )
        on_file = partial(self._shared_files.on_file, host.name)
        stand_ins = StandIns(self._world.clock(host), on_file, self._aliases)
        surroundings = Surroundings(
            call.generators(scenario.seed, self._starts[index]),
            stand_ins,
            scenario.program_file or sys.argv[0],
            self._log(host.name),
        )
        if self._starts[index] and host.name in self._logs:
            self._logs[host.name].write(restart_line(self.now()))
        self._starts[index] += 1
        self.reports.on_start(index)
        turns = Turns(partial(self._shared.watching, index, surroundings.turn))
        running = self._running[index] = _Running(call, turns, stand_ins)
        running.task = self.stops.create_task(
            self._run(host, running),
            name=f"program of {host.name}",
            context=host.context.variables.copy(),
        )
        return True

    def kill(self, index: int) -> None:
        """End a program and its node at once."""
        super().kill(index)
        if index in self._budgets:  # its next start may come before the node has unwound
            self._budgets[index].close()
        self._world.loop.release(self._world.hosts[index].context)
        if running := self._running.pop(index, None):
            running.task.cancel()

    def stop(self, index: int) -> None:
        """Interrupt a program, even a frozen one."""
        host, running = self._world.hosts[index], self._running[index]
        running.is_stopping = True
        running.turns.interrupt(running.stand_ins.terminate)
        while host.presence is Presence.PAUSED:
            self._world.resume(host)
        self._world.loop.release(host.context)

    def pause(self, index: int, *, asleep: bool = False) -> Undo:
        """Freeze a program, with its node if it has one."""
        host, running, loop = self._world.hosts[index], self._running[index], self._world.loop
        if host.process is not None:
            return super().pause(index, asleep=asleep)
        running.pauses += 1
        loop.pause(host.context)

        def resume() -> None:
            running.pauses -= 1
            if not running.pauses and self._running.get(index) is running:
                loop.resume(host.context)

        return resume

    def end(self) -> None:
        """Kill the programs that are left."""
        for index in list(self._running):
            self.kill(index)

    def on_resume(self) -> None:
        """See `HostStage`; what a test has changed meanwhile is not the programs' doing."""
        self._shared.remember()

    def _presence(self, host: Host) -> Presence:
        if host.place in self._running:
            return Presence.PAUSED if host.context.is_paused else Presence.UP
        return Presence.DOWN if self._starts[host.place] else Presence.ABSENT

    # --- one program ------------------------------------------------------------------------------

    async def _run(self, host: Host, running: _Running) -> None:
        result = await running.turns.run(self._main, host, running)
        del self._running[host.place]
        self._world.kill(host)  # an interruption may have left its node running
        if not running.is_stopping:
            self._results[host.place] = result
            self._on_end(host)
        elif running.restart is not None:
            running.restart()

    def _main(self, host: Host, running: _Running) -> Any:
        """Run a program in its thread. Once it is killed, nothing that it does counts."""
        index = host.place

        def kill() -> None:
            if self._running.get(index) is running:
                self.kill(index)

        def on_report(report: Evaluation) -> None:
            if self._running.get(index) is running:
                self.reports.on_report(index, figures_of(report), self.now())

        def on_steps(steps: int) -> None:
            if self._running.get(index) is running:
                self.reports.steps[index] += steps
            runtime.on_steps(steps)

        def start(ready: Prepared, attend: Attend, on_end: Callable[[], None]) -> Runner:
            if ready.budget is not None:
                self._budgets[index] = ready.budget
            runner = runtime.start(ready, attend, on_end)
            self._last_nodes[index] = runner.node
            return runner

        try:
            with explaining(), running.stand_ins.at_exit, ExitStack() as exits:
                runtime = runtime_of(self._world, host, exits, kill)
                RUNTIME.set(
                    replace(
                        runtime,
                        start=start,
                        configure=running.call.configure,
                        on_report=on_report,
                        on_steps=on_steps,
                        tell=partial(print, file=sys.stderr),  # in this turn, the program's own
                        is_alone=self._is_alone,
                    )
                )
                return running.call.run()
        except Stopped:
            return None

    def _on_join(self, index: int, swarm: str, aside: list[str]) -> None:
        if "torch" in sys.modules:  # the order of sums depends on the threads
            self._caller.run(set_torch_threads, 1)
        try:
            self.reports.on_join(index, swarm, aside)
        except ConfigError as error:
            self._world.loop.failure = error

    def speaker(self, record: logging.LogRecord) -> str | None:
        """See `HostStage`; a node's own log gets all its warnings, as on a device."""
        name = super().speaker(record)
        if name in self._logs and record.levelno >= logging.WARNING:
            print(record.getMessage(), file=self._logs[name])
        return name

    def _log(self, name: str) -> TextIO | None:
        if self._folder is not None and name not in self._logs:
            self._folder.mkdir(parents=True, exist_ok=True)
            file = (self._folder / f"{name}.log").open("w", buffering=1, encoding="utf-8")
            self._logs[name] = self._files.enter_context(file)
        return self._logs.get(name)

    # --- samples ----------------------------------------------------------------------------------

    def sample(self) -> Sample:
        """Take a sample, with the last report of each program that is up or has returned."""
        scores = {index: self.reports.score(index) for index in self._scored()}
        return self._sample({index: score for index, score in scores.items() if score})

    def is_stuck(self) -> bool:
        """See `Stage`."""
        nodes = [self._world.hosts[index].node for index in self._running]
        if None in nodes or len({node.layout.digest for node in nodes if node}) < 2:
            return False  # a status is too dear for every sample
        return are_stuck([one for at, one in self.statuses().items() if at in self._running])

    def facts(self) -> dict[str, Any]:
        """See `HostStage`."""
        self._shared.check()
        names = self._scenario.names
        notes = self.reports.notes() + partial_seals(self._final, names)
        if self._budgets:
            notes.append("a private program draws secret noise, so its figures vary between runs")
        models = {host.name: _result_of(host) for host in self._world.hosts}
        return {
            "notes": notes,
            "models": ByName({name: model for name, model in models.items() if model}),
            "results": ByName({names[at]: self._results[at] for at in sorted(self._results)}),
            "epsilon": max((file.budget.spent for file in self._budgets.values()), default=None),
        }

    def _scored(self) -> list[int]:
        return sorted([*filter(self.is_up, self._running), *self.ended])


def _result_of(host: Host) -> State:
    """The arrays that an export would give now; none if the host has no model."""
    if (node := host.node) is not None:
        return named_arrays(node.layout, node.result().weights, node.learner.state())
    if not host.disk.listing().models:
        return {}
    stored = host.disk.choose()
    return named_arrays(stored.layout, stored.saved.weights, stored.saved.learner)
