"""Runs a scenario, in the simulator or with real processes; `fault` registers a kind of fault."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Literal

from p2pfl.learning.simulated.threads import one_thread
from p2pfl.learning.task.modules import late_imports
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
        folder: for the state directories and logs of real nodes; `run` if None.
        events: file for the simulator's event log; None writes none.

    Raises:
        ConfigError: the task or a file cannot be used, or the engine cannot play all of it.
        NetworkError: real nodes did not find each other.
    """
    from p2pfl.scenario.sim_engine.baseline import with_baselines  # the stages import this module

    run_code(scenario.code)
    if engine == "virtual":
        from p2pfl.scenario.sim_engine.stage_sim import simulate

        trace = simulate(scenario, show, events=events, folder=folder)
    else:
        from p2pfl.scenario.process_engine.stage import run_processes

        require_posix("a run with real processes")
        trace = asyncio.run(run_processes(scenario, folder or Path("run"), show))
    return with_baselines(trace)
