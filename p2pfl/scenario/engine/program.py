"""A scenario's program, on either engine: how it is called, what it joins with, and how it fails.

A rehearsal never touches the swarm, the files or the privacy budget of a deployment, whatever the
program gives to `join`.
"""

from __future__ import annotations

import inspect
import math
import traceback
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from p2pfl.config import DeviceConfig
from p2pfl.config.configuring import from_mapping
from p2pfl.errors import ConfigError, PartialResultError, ProgramError
from p2pfl.learning.seeding import Generators
from p2pfl.learning.task.modules import run_file
from p2pfl.ports import Evaluation
from p2pfl.scenario.spec.measures import METRIC
from p2pfl.scenario.trace import Reported
from p2pfl.sim.world import rng_for
from p2pfl.support.spool import tell

NO_REPORT = "the program has not called swarm.report(accuracy=..., loss=...), so it has no scores"

_OF_DEPLOYMENT = (
    *("bind", "port", "advertise", "peers", "mdns", "interfaces", "state_dir", "tensorboard"),
    *("open", "key_file", "cert", "swarm_cert", "deny", "deny_list"),
)


class Stopped(KeyboardInterrupt):
    """Raised in a program that the scenario asks to stop, as Ctrl-C would."""


@dataclass(slots=True)
class Call:
    """One start of the program on one node.

    Attributes:
        program: the function, or "FILE:NAME". A file is run for each call, so that nodes share
            none of its variables.
        settings: keys of the node's configuration, which win over those of the program.
        budget_dir: for the privacy budget, if the program has one.
        on_join: is told the swarm that the program names, and its options that are set aside.
    """

    program: str | Callable[..., Any]
    rank: int
    world_size: int
    arguments: Mapping[str, Any]
    settings: Mapping[str, Any]
    budget_dir: str
    on_join: Callable[[str, list[str]], None]
    _has_joined: bool = field(default=False, init=False)

    def generators(self, seed: int, starts: int) -> Generators:
        """The global generators with which the program begins, after so many earlier starts."""
        return Generators(int(rng_for(seed, "program", self.rank, starts).integers(2**62)))

    def run(self) -> Any:
        """Call the program, and return what it returns.

        Raises:
            ConfigError: there is no such function, it takes other arguments, or it never joined.
            ProgramError: it raised.
            Stopped: it was asked to stop.
        """
        function, name = self._function(), self.settings["name"]
        result = None
        try:
            result = function(self.rank, self.world_size, **self.arguments)
        except PartialResultError as error:  # a scenario stages absences, and reports such an end
            tell(f"warning: {error}")
        except (Exception, SystemExit) as error:
            if not isinstance(error, SystemExit) or error.code:
                own = error.__traceback__ and error.__traceback__.tb_next
                text = "".join(traceback.format_exception(type(error), error, own)).rstrip()
                raise ProgramError(f"the program of {name} has failed:\n{text}") from error
        if not self._has_joined:
            raise ConfigError(f"the program of {name} has ended without calling p2pfl.join")
        return result

    def configure(
        self, config: DeviceConfig, key: str | None, invitation: str | None
    ) -> tuple[DeviceConfig, None, None]:
        """See `Runtime`."""
        own = config.model_dump(mode="json", exclude_unset=True)
        aside = [name for name in _OF_DEPLOYMENT if own.pop(name, None) is not None]
        aside += ["key"] * (key is not None) + ["join"] * (invitation is not None)
        if own.get("topology") not in (None, self.settings["topology"]):
            aside.append("topology")
        self._has_joined = True
        self.on_join(config.swarm, aside)
        for name, value in self.settings.items():
            own[name] = own.get(name, {}) | value if isinstance(value, dict) else value
        if own.get("privacy", {}).get("epsilon"):
            own["privacy"]["directory"] = self.budget_dir
        return from_mapping(own, DeviceConfig, where="join, with the scenario's [node]"), None, None

    def _function(self) -> Callable[..., Any]:
        function: Callable[..., Any]
        if isinstance(self.program, str):
            file, _, name = self.program.rpartition(":")
            found = getattr(run_file(Path(file).absolute()), name, None)
            if not callable(found):
                raise ConfigError(f"program is '{self.program}', but {file} has no function {name}")
            function = found
        else:
            function, name = self.program, getattr(self.program, "__name__", "program")
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise ConfigError(f"{name} must be a plain function, without async or yield")
        try:
            inspect.signature(function).bind(self.rank, self.world_size, **self.arguments)
        except TypeError as error:
            given = ", ".join(["rank", "world_size", *(f"{key}=..." for key in self.arguments)])
            raise ConfigError(f"the program cannot be called as {name}({given}): {error}") from None
        return function


def restart_line(seconds: float) -> str:
    """Separates two starts in a program's log."""
    return f"--- started again at {seconds:.1f} s ---\n"


def figures_of(report: Evaluation) -> dict[str, float]:
    """The figures of a report, named as in `Scores`; NaN becomes infinity, as it means unknown."""
    found = {METRIC + name: value for name, value in report.metrics.items()}
    if report.accuracy is not None:
        found["accuracy"] = report.accuracy
    if report.loss is not math.nan:  # that very object is the default of `Swarm.report`
        found["loss"] = report.loss
    return {name: value if math.isfinite(value) else math.inf for name, value in found.items()}


class Reports:
    """What the programs of a run have said and done; nodes are indices.

    Attributes:
        steps: those of each program, over all its starts.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self.steps = Counter[int]()
        self._figures: dict[int, dict[str, tuple[float, Reported]]] = {}
        self._names = names
        self._swarm: str | None = None
        self._aside: set[str] = set()

    def on_start(self, index: int) -> None:
        """Forget the scores of a program that is called anew."""
        self._figures.pop(index, None)

    def on_report(self, index: int, figures: Mapping[str, float], seconds: float) -> None:
        """Note the `figures_of` a report; each holds until the program reports it again."""
        when = Reported(seconds, self.steps[index])
        self._figures.setdefault(index, {}).update({k: (v, when) for k, v in figures.items()})

    def score(self, index: int) -> Evaluation | None:
        """The last value of each figure that a program has reported since it was started."""
        if index not in self._figures:
            return None
        last = {name: value for name, (value, _) in self._figures[index].items()}
        loss, accuracy = last.pop("loss", math.nan), last.pop("accuracy", None)
        return Evaluation(loss, accuracy, 0, {k.removeprefix(METRIC): v for k, v in last.items()})

    def reported(self, index: int) -> dict[str, Reported]:
        """When a program reported each of those figures."""
        return {name: when for name, (_, when) in self._figures.get(index, {}).items()}

    def on_join(self, index: int, swarm: str, aside: Sequence[str]) -> None:
        """Note a call of `join`; see `Call`.

        Raises:
            ConfigError: another call has named another swarm.
        """
        self._aside.update(aside)
        self._swarm = self._swarm or swarm
        if swarm != self._swarm:
            raise ConfigError(
                f"a scenario has one swarm, '{self._swarm}', but the program of "
                f"{self._names[index]} joins '{swarm}'; give each a scenario of its own"
            )

    def notes(self) -> list[str]:
        """Say what was set aside, and if there are no scores.

        Raises:
            ConfigError: no program has joined.
        """
        if self._swarm is None:
            raise ConfigError("the program has not called p2pfl.join by the end of the run")
        notes = [] if self._figures else [NO_REPORT]
        if self._aside:
            options = ", ".join(sorted(self._aside))
            notes.append(f"the scenario has replaced these options of join: {options}")
        return notes
