"""The stage on which each real process runs the scenario's program, through `rehearsal.py`.

Scores and ends come from a file that the process writes, since a program's last report follows the
end of its node, which can then no longer be asked.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pfl.errors import ConfigError, ProgramError
from p2pfl.ports import Evaluation
from p2pfl.scenario.engine.program import Reports, restart_line
from p2pfl.scenario.load import dump
from p2pfl.scenario.process_engine.config import program_settings
from p2pfl.scenario.process_engine.guard import Guard
from p2pfl.scenario.process_engine.processes import Condition, NodeProcess
from p2pfl.scenario.process_engine.stage import ProcessStage
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.spec.scenario import file_of_program


class ProgramProcesses(ProcessStage):
    """A `Stage` of programs in child processes; `is_alone` is as for `Runtime`.

    Raises:
        ConfigError: another process cannot find the program.
    """

    may_end = True
    reports: Reports

    def __init__(self, scenario: Scenario, folder: Path, *others: Any, is_alone: bool) -> None:
        self._values = dump(scenario)
        if file_of_program(self._values["program"]) is None:
            raise ConfigError(
                'real processes need a program at the top of a file: "train.py:train"'
            )
        self._folder = folder.absolute()  # a program may change its directory
        super().__init__(scenario, self._folder, *others)
        self._is_alone = is_alone
        self.reports = Reports(scenario.names)
        self._read_bytes: dict[int, int] = {}
        self._begun = self._folder / "begun"
        self._begun.unlink(missing_ok=True)

    def _create_node(
        self, index: int, port: int, folder: Path, guard: Guard, program: Sequence[str]
    ) -> NodeProcess:
        job = str(self._file(index, "json"))
        command = sys.executable, "-P", "-u", "-m", f"{__package__}.rehearsal", job
        return NodeProcess(self._scenario.names[index], command, folder, guard)

    def _file(self, index: int, ending: str) -> Path:
        return self._folder / f"{self._scenario.names[index]}.{ending}"

    def _start(self, index: int) -> None:
        scenario, node = self._scenario, self.nodes[index]
        place = {
            "swarm": self._name,
            "name": node.name,
            "port": self._ports[node.name],
            "state_dir": str(node.state_dir),
            "key_file": self._key_file,
            "open": False,
        }
        job = {
            "call": {
                "program": self._values["program"],
                "rank": index,
                "world_size": scenario.nodes,
                "arguments": self._values.get("arguments", {}),
                "settings": program_settings(scenario, index) | place,
                "budget_dir": str(self._file(index, "privacy")),
            },
            "code": scenario.code,
            "seed": scenario.seed,
            "starts": node.starts,
            "step_s": float(self._step_s[index]),
            "network": self._network and str(self._network.path),
            "is_alone": self._is_alone,
            "begun": str(self._begun),
            "news": str(self._file(index, "news")),
        }
        self._file(index, "json").write_text(json.dumps(job), encoding="utf-8")
        self._file(index, "news").write_bytes(b"")
        self._read_bytes[index] = 0
        self.reports.on_start(index)
        if node.starts:
            with node.log.open("a", encoding="utf-8") as log:
                log.write(restart_line(self.now()))
        super()._start(index)

    async def begin(self, first: Sequence[int], announce: Callable[[str], None]) -> None:
        """Wait until the first programs have joined and found each other, and let them go on."""
        try:
            await super().begin(first, announce)
        finally:
            self._read_news()  # it may have a better reason for an exit
        self._begun.touch()

    def _is_ready(self, status: Mapping[str, Any]) -> bool:
        return True  # it waits in `join`

    async def end(self) -> None:
        """Shut all programs down."""
        await super().end()
        if self._has_begun.is_set():
            self.notes += self.reports.notes()

    def _detect_changes(self) -> None:
        self._read_news()
        super()._detect_changes()

    def _is_planned_exit(self, index: int) -> bool:
        self._read_news()
        return index in self.ended

    def _score(self, index: int) -> Evaluation | None:
        return self.reports.score(index) if self.is_up(index) or index in self.ended else None

    def _read_news(self) -> None:
        """Take in the whole lines that are new; raise the error that a program has ended with."""
        for index, offset in self._read_bytes.items():
            with self._file(index, "news").open("rb") as file:
                file.seek(offset)
                lines = [line for line in file if line.endswith(b"\n")]
            self._read_bytes[index] += sum(map(len, lines))
            for line in lines:
                self._take(index, *json.loads(line))

    def _take(self, index: int, kind: str, *values: Any) -> None:
        match kind:
            case "joined":
                self.reports.on_join(index, *values)
            case "score":
                wall, figures = values
                self.reports.on_report(index, figures, wall - self._wall_zero)
            case "steps":
                self.reports.steps[index] += values[0]
            case "warning":
                self._warn(index, *values)
            case "ended" if self.nodes[index].condition is not Condition.STOPPED:
                wall, status = values
                if status:
                    self._poller.take_status(self.nodes[index], status)
                self._on_end(index, wall - self._wall_zero)
            case "failed":
                raise ProgramError(*values)
            case "refused":
                raise ConfigError(*values)
