"""Runs a scenario, in the simulator or with real processes; `fault` registers a kind of fault."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

from p2pfl.errors import ProgramError
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.learning.task.modules import late_imports
from p2pfl.scenario.engine.alone import with_runs_alone
from p2pfl.scenario.engine.director import Director
from p2pfl.scenario.engine.injectors import fault
from p2pfl.scenario.engine.run import Run, Show, expected_s
from p2pfl.scenario.own_code import run_code
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.trace import Trace
from p2pfl.support.system import require_posix

__all__ = ["Director", "Run", "Show", "expected_s", "fault", "play"]


@one_thread()
@late_imports()
def play(
    scenario: Scenario,
    show: Show | None = None,
    *,
    engine: Literal["virtual", "processes"] = "virtual",
    folder: Path | None = None,
    events: Path | None = None,
) -> Trace:
    """Run a scenario and return its trace.

    Args:
        scenario: the experiment.
        show: progress callback.
        engine: the simulator, or real node processes on this device.
        folder: for the state directories and logs of real nodes; `run` if None. Simulated
            programs print into files there, if it is given.
        events: file for the simulator's event log; None writes none.

    Raises:
        ConfigError: the task or a file cannot be used, or the engine cannot play all of it.
        NetworkError: real nodes did not find each other.
        ProgramError: the program raised.
    """
    run_code(scenario.code)
    if engine != "virtual":
        require_posix("a run with real processes")
        folder = folder or Path("run")
    return with_comparisons(_run(scenario, engine, folder, show, events), folder)


def with_comparisons(trace: Trace, folder: Path | None = None) -> Trace:
    """Return a trace with the baselines that its scenario asks for; raises as `play`."""
    from p2pfl.scenario.sim_engine.baseline import with_baselines  # the stages import this module

    def run_alone(only: Scenario, name: str) -> Trace:
        try:
            return _run(only, trace.engine, folder and folder / "alone" / name, is_alone=True)
        except ProgramError as error:
            raise ProgramError(f"in its run for measure.alone, {error}") from error.__cause__

    measure = trace.scenario.measure
    if not (measure.alone or measure.pooled or measure.fedavg):
        return trace
    with one_thread(), late_imports():
        if measure.alone and trace.may_end:
            trace = with_runs_alone(trace, run_alone)
        return with_baselines(trace)


def _run(
    scenario: Scenario,
    engine: str,
    folder: Path | None,
    show: Show | None = None,
    events: Path | None = None,
    *,
    is_alone: bool = False,
) -> Trace:
    if engine == "virtual":
        from p2pfl.scenario.sim_engine.stage_sim import simulate

        return simulate(scenario, show, events=events, folder=folder, is_alone=is_alone)
    from p2pfl.scenario.process_engine.config import has_epochs
    from p2pfl.scenario.process_engine.epochs import EpochProcesses
    from p2pfl.scenario.process_engine.programs import ProgramProcesses
    from p2pfl.scenario.process_engine.stage import ProcessStage, run_processes

    assert folder is not None
    notes: list[str] = []
    stage: Callable[..., ProcessStage] = ProcessStage
    if scenario.program is not None:
        stage = partial(ProgramProcesses, is_alone=is_alone)
    elif has_epochs(scenario, notes):
        stage = EpochProcesses
    trace = asyncio.run(run_processes(scenario, folder, show, stage))
    return replace(trace, notes=(*notes, *trace.notes))
