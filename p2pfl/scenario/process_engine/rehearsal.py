"""`python -m` this module with a job's file: one node's program in a run of real processes.

`programs.py` writes the job, and reads what this process appends to its file of news: lines of
JSON, each a kind and its values. SIGTERM interrupts the program as Ctrl-C would.
"""

from __future__ import annotations

import json
import logging
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from p2pfl.build import Prepared
from p2pfl.errors import ConfigError, ProgramError
from p2pfl.learning.task.modules import late_imports
from p2pfl.learning.torch_threads import set_torch_threads
from p2pfl.loop.background.runtime import RUNTIME, Attend, Runner, Runtime, ThreadRunner
from p2pfl.machine.worker import background
from p2pfl.node import Node
from p2pfl.node.status import describe
from p2pfl.ports import Evaluation
from p2pfl.scenario.engine.node_warnings import Taker
from p2pfl.scenario.engine.program import Call, Stopped, figures_of
from p2pfl.scenario.own_code import run_code
from p2pfl.scenario.process_engine import rewiring
from p2pfl.scenario.process_engine.faulty_transport import on_faulty_network
from p2pfl.scenario.process_engine.processes import TICK_S
from p2pfl.support.spool import tell
from p2pfl.support.system import receive_sigterm

_NEVER = threading.Event()
_STEPS_EVERY_S = 0.1


class Rehearsal:
    """Runs a job's program, at the pace and on the network of its scenario."""

    def __init__(self, job: dict[str, Any]) -> None:
        self._job = job
        self._call = Call(**job["call"], on_join=self._on_join)
        self._runner: Runner | None = None
        self._stepped_at = self._told_at = 0.0
        self._untold_steps = 0

    def run(self) -> None:
        """Run the program, and tell how it has ended."""
        job, call = self._job, self._call
        run_code(job["code"])
        logging.getLogger("p2pfl").addHandler(Taker(self._on_record))
        try:
            with call.generators(job["seed"], job["starts"]).loading(), ExitStack() as exits:
                RUNTIME.set(
                    Runtime(
                        start=self._start,
                        at_exit=exits.callback,
                        exit_with=lambda status: None,  # the scenario reports a partial end
                        on_steps=self._pace,
                        configure=call.configure,
                        on_report=self._on_report,
                        resume=lambda: True,  # a checkpoint is from before a staged restart
                        is_alone=job["is_alone"],
                    )
                )
                call.run()
        except (ConfigError, ProgramError) as error:
            self._tell("failed" if isinstance(error, ProgramError) else "refused", str(error))
            sys.exit(str(error))
        self._tell_steps()
        self._tell("ended", time.time(), self._runner and describe(self._runner.node))

    def _start(self, ready: Prepared, attend: Attend, on_end: Callable[[], None]) -> Runner:
        """Hold the program until the run begins: it could end before others have loaded."""
        network = Path(self._job["network"])

        async def attend_and_rewire(node: Node) -> None:
            async with background(attend=attend(node)):
                await rewiring.follow(network, lambda: node)

        wrap = on_faulty_network(network, ready.seed)
        self._runner = ThreadRunner(ready, attend_and_rewire, on_end, wrap)
        while not Path(self._job["begun"]).exists():
            _NEVER.wait(TICK_S)
        self._stepped_at = time.monotonic()
        return self._runner

    def _pace(self, steps: int) -> None:
        self._untold_steps += steps
        if time.monotonic() - self._told_at > _STEPS_EVERY_S:
            self._tell_steps()
        now = time.monotonic()
        self._stepped_at = max(self._stepped_at + steps * self._job["step_s"], now)
        _NEVER.wait(self._stepped_at - now)

    def _on_join(self, swarm: str, aside: list[str]) -> None:
        if "torch" in sys.modules:  # all nodes share this device
            set_torch_threads(1)
        self._tell("joined", swarm, aside)

    def _on_report(self, report: Evaluation) -> None:
        self._tell_steps()
        self._tell("score", time.time(), figures_of(report))

    def _on_record(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING:
            self._tell("warning", record.getMessage())
            if not logging.getLogger().handlers:  # beside this handler, Python prints nothing
                tell(record.getMessage())

    def _tell_steps(self) -> None:
        self._tell("steps", self._untold_steps)
        self._untold_steps, self._told_at = 0, time.monotonic()

    def _tell(self, *news: Any) -> None:
        with Path(self._job["news"]).open("a", encoding="utf-8") as file:
            file.write(json.dumps(news) + "\n")


def _interrupt(*_: object) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise Stopped


def main() -> None:
    """Run the job that the command line names."""
    job = json.loads(Path(sys.argv[1]).read_bytes())
    sys.argv = [job["call"]["program"].rpartition(":")[0]]
    signal.signal(signal.SIGTERM, _interrupt)
    receive_sigterm()
    with suppress(Stopped), late_imports():
        Rehearsal(job).run()


if __name__ == "__main__":
    main()
