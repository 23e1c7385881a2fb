"""Runs a scenario, in the simulator or with real processes; `fault` registers a kind of fault."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

from p2pfl.errors import ConfigError, ProgramError
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.learning.task.modules import late_imports
from p2pfl.scenario.engine.alone import with_runs_alone
from p2pfl.scenario.engine.capacity import check_capacity
from p2pfl.scenario.engine.director import Director
from p2pfl.scenario.engine.injectors import fault
from p2pfl.scenario.engine.run import Run, Show, expected_s
from p2pfl.scenario.own_code import is_running_code, run_code
from p2pfl.scenario.result import Result
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.trace import Trace
from p2pfl.support.files import user_path
from p2pfl.support.outside_loop import run_outside_loop

__all__ = ["Director", "Run", "Show", "expected_s", "fault", "play"]

log = logging.getLogger(__name__)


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
            programs print into files there, if it is given. A further run of real nodes in the same
            folder gets a numbered subfolder.
        events: file for the simulator's event log; None writes none.

    Raises:
        ConfigError: the task or a file cannot be used, or the engine cannot play all of it.
        NetworkError: real nodes did not find each other.
        ProgramError: the program raised.
    """
    if scenario.code is not None and is_running_code():
        raise ConfigError(
            "the scenario's code starts the scenario again; put that call under "
            '`if __name__ == "__main__":`'
        )
    run_code(scenario.code)
    if engine != "virtual":
        if scenario.task.is_in_memory:
            raise ConfigError(
                "other processes cannot reach a task object; put it into a task file, or use the "
                "simulator or the fixture live_swarm"
            )
        from p2pfl.scenario.process_engine.state_dirs import unused_folder

        check_capacity(scenario, engine)
        folder = unused_folder(folder or Path("run"))
    return with_comparisons(_run(scenario, engine, folder, show, events), folder)


def run_for_script(
    scenario: Scenario,
    engine: Literal["virtual", "processes"],
    folder: str | os.PathLike[str] | None,
    progress: bool | None,
) -> Result:
    """See `Scenario.run`. It logs failures and notes, since a script may read only the figures."""
    from rich.console import Console

    from p2pfl.scenario.output.progress import progress_display

    if engine not in ("virtual", "processes"):
        raise ConfigError(f"engine is {engine!r}, expected 'virtual' or 'processes'")
    is_shown = engine == "processes" if progress is None else progress
    path = None if folder is None else user_path(folder)
    title = f"{scenario.name}, {scenario.nodes} nodes, seed {scenario.seed}"
    console = Console(stderr=True, quiet=not is_shown, markup=False, emoji=False)
    with progress_display(console, title) as show:
        result = Result(play(scenario, show if is_shown else None, engine=engine, folder=path))
    for text in result.trace.notes if result.passed else [repr(result)]:
        log.warning("%s", text)
    if scenario.nodes > 1 and not (result.trace.links or result.trace.start_links):
        logs = f"; see their logs in {result.trace.folder}" if result.trace.folder else ""
        log.warning("no two nodes have exchanged anything%s", logs)
    return result


def with_comparisons(trace: Trace, folder: Path | None = None) -> Trace:
    """Return a trace with the baselines that its scenario asks for; raises as `play`."""
    # the stages import this module
    from p2pfl.scenario.sim_engine.baseline import with_baselines, with_own_gains

    models_alone = {}

    def run_alone(only: Scenario, name: str) -> Trace:
        try:
            found = _run(only, trace.engine, folder and folder / "alone" / name, is_alone=True)
        except ProgramError as error:
            raise ProgramError(f"in its run for measure.alone, {error}") from error.__cause__
        if name in found.models:
            models_alone[trace.names.index(name)] = found.models[name]
        return found

    measure = trace.scenario.measure
    if not (measure.alone or measure.pooled or measure.fedavg):
        return trace
    with one_thread(), late_imports():
        if measure.alone and trace.may_end:
            trace = with_runs_alone(trace, run_alone)
            if trace.scenario.program is None:
                trace = with_own_gains(trace, models_alone)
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
    from p2pfl.scenario.process_engine.own_rules import own_rules_checked
    from p2pfl.scenario.process_engine.programs import ProgramProcesses
    from p2pfl.scenario.process_engine.stage import ProcessStage, run_processes

    assert folder is not None
    notes: list[str] = []
    stage: Callable[..., ProcessStage] = ProcessStage
    if scenario.program is not None:
        stage = partial(ProgramProcesses, is_alone=is_alone)
    elif has_epochs(scenario, notes):
        stage = EpochProcesses
    with own_rules_checked(scenario):
        trace = run_outside_loop(lambda: asyncio.run(run_processes(scenario, folder, show, stage)))
    return replace(trace, notes=(*notes, *trace.notes))
