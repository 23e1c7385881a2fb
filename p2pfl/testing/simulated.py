"""Runs your task or program on a simulated swarm, with injected faults.

    def test_my_task_is_learnt_though_a_node_crashes(swarm):
        nodes = swarm("my_task.py", nodes=5)
        nodes.run(5)
        nodes.kill("n2")
        nodes.run(10)
        assert nodes.accuracy > 0.9

Methods only note what is to happen. The simulation catches up when a figure is read, and the same
seed gives the same events, whenever and however often that is.
"""

from __future__ import annotations

import logging
import math
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping
from copy import deepcopy
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.learning.task.task_loader import InMemory, is_task_object
from p2pfl.ports import State
from p2pfl.scenario.checks import check_expectations, mean_accuracy, score_curves
from p2pfl.scenario.engine.director import NEVER_S
from p2pfl.scenario.engine.program import NO_REPORT
from p2pfl.scenario.evidence import doubts, failures, has_no_step, unlike_models
from p2pfl.scenario.load import resolve_paths
from p2pfl.scenario.own_code import validated
from p2pfl.scenario.play import play, with_comparisons
from p2pfl.scenario.sim_engine.ongoing import Action, Ongoing
from p2pfl.scenario.spec import FAULTS, Churn, ChurnEvent, FaultEvent, Faults, Scenario
from p2pfl.scenario.spec.measures import METRIC
from p2pfl.scenario.spec.scenario import file_of_program
from p2pfl.scenario.spec.selectors import ByName
from p2pfl.scenario.trace import STALENESS_EDGES, Trace
from p2pfl.support.units import list_text

log = logging.getLogger(__package__)

type _Work = str | Path | Mapping[str, Any] | Callable[..., Any] | object

_PLANNED = {"churn": Churn, "faults": Faults}
"""The tables to which actions add events."""
_UNREAD = "nothing was simulated, since no figure was read"


class Swarm:
    """Simulated nodes that learn a task together; they are called n1, n2, ...

    Args:
        task: a built-in one, a task object, the path of a task file or a table, or the keys of
            `[task]`. Or a program: a function of `(rank, world_size)` that calls `p2pfl.join`,
            or "train.py:train". `arguments={"rate": 0.1}` gives it further ones.
        nodes: the number of nodes; all start at once.
        seed: seeds all randomness.
        partition: how the training data are split between them; by default "dirichlet:0.1", or
            "iid" if there are no classes. It wins over the key of that name in `task`.
        label: the column of a table to predict.
        tables: further tables of the scenario: `network={"loss_probability": 0.1}`. `duration`
            holds unless `run` is called. `expect` must hold whenever a figure is read, and when
            the test of the fixture ends.

    Attributes:
        seconds: virtual time so far.
    """

    def __init__(
        self,
        task: _Work,
        nodes: int = 5,
        seed: int = 0,
        partition: str | None = None,
        *,
        label: str | None = None,
        **tables: Any,
    ) -> None:
        self.seconds = 0.0
        self._runs_to_end = self._has_failed = False
        self._program = task if _is_program(task) else None
        if (
            callable(task) and self._program and "arguments" in tables
        ):  # they need not be plain values
            self._program = partial(task, **tables.pop("arguments"))
        spec = _task_keys(task)
        if partition is not None:
            spec["partition"] = partition
        if label is not None:
            spec["table"] = {**spec.get("table", {}), "label": label}
        defaults = {"name": "test", "measure": {"samples": 20}}
        own = {"task": spec, "nodes": nodes, "seed": seed}
        self._values: dict[str, Any] = {**defaults, **deepcopy(tables), **own}
        self._planned: dict[str, Any] = {key: deepcopy(tables.get(key, {})) for key in _PLANNED}
        self._actions: list[tuple[float, str, dict[str, Any]]] = []  # as `_add` got them
        self._ongoing: Ongoing | None = None
        self._actions_played = 0
        self._played: dict[str, Any] = {}
        self._unhealed: list[str] = []
        self._killed: list[str] = []
        self._trace: Trace | None = None
        self._warn_once = cache(partial(log.warning, "swarm: %s"))
        self._unread = weakref.finalize(self, log.warning, "swarm: %s", _UNREAD)

    def __repr__(self) -> str:
        """Describe the swarm and its faults; pytest shows this when an assertion fails."""
        values, marks = self._values, self._trace.marks if self._trace else ()
        events = [f"{mark.text} at {mark.at:g} s" for mark in marks]
        swarm = f"{values['nodes']} nodes, seed {values['seed']}, {self.seconds:g} s"
        return f"<{'; '.join([swarm, *events])}>"

    # --- actions ----------------------------------------------------------------------------------

    def run(self, seconds: float | None = None) -> None:
        """Advance virtual time; by default until all programs or epochs have ended.

        Nodes that are killed or paused, and not healed, are not waited for.
        """
        self._check_open()
        if self._values.pop("duration", None):
            warnings.warn("duration= does nothing once run() is called", stacklevel=2)
        if seconds is not None:
            self.seconds += seconds
            if self.seconds and isinstance(self._values["task"].get("name"), InMemory):
                self._play(self._scenario_values())  # now, since the test may change its data next
            return
        self._unread.detach()
        if not self._scenario({**self._values, "duration": {"seconds": NEVER_S}}).may_end:
            raise ConfigError("this task has no end; call run(seconds), or give it epochs")
        self._runs_to_end = True
        self.seconds = self.trace.seconds

    def kill(self, *who: str) -> None:
        """Crash nodes: "n2", "n3-n5" or "all". Their memory is lost, their checkpoints are not."""
        self._killed += who
        self._add("churn", {"kill": who})

    def pause(self, *who: str) -> None:
        """Freeze nodes; what is sent to them waits."""
        self._add("faults", {"pause": who, "until": NEVER_S})

    def starve(self, *who: str, cpu_share: float = 0.03, every_s: float = 0.1) -> None:
        """Leave nodes only a share of their processor; they still count as up.

        Args:
            every_s: they get that share once in this time. So by default they are steadily slow,
                and with `every_s=3` they run in bursts.
        """
        self._add("faults", {"starve": who, "cpu_share": cpu_share, "every_s": every_s})

    def cut(self, *who: str) -> None:
        """Partition these nodes from all others; they stay connected to each other."""
        self._add("faults", {"partition": [who]})

    def heal(self) -> None:
        """End the faults that last, and restart the killed nodes.

        That includes those of `faults` and `churn`, but not their events that are still to come. A
        changed topology stays. A warning names what else goes on, such as random churn.
        """
        self._check_open()
        down = self._down_by_events()
        scenario = self._scenario({**self._values, "duration": {"seconds": NEVER_S}})
        if scenario.faults.events:
            events = [_ended(event, self.seconds) for event in scenario.faults.events]
            self._values["faults"]["events"] = events
        self._actions.append((self.seconds, "heal", {}))
        if killed := self._killed + [name for name, how in down.items() if how == "kill"]:
            self._add("churn", {"start": killed})
        self._killed = []
        stops = [f"the stop of {name}" for name, how in down.items() if how == "stop"]
        if rest := [*_beyond_healing(scenario, self.seconds), *stops]:
            self._unhealed.append(f"heal() cannot end {list_text(rest)}")
            log.warning("swarm: %s", self._unhealed[-1])

    def _down_by_events(self) -> dict[str, str]:
        """The nodes that are down, each with "kill" or "stop"; empty unless events were planned.

        A planned event may draw its nodes, so the simulation has to catch up.
        """
        planned = Churn(**self._planned["churn"]).events
        if not (self.seconds and any(one.at <= self.seconds for one in planned)):
            return {}
        trace = self._play(self._scenario_values())
        marks = (mark for mark in trace.marks if mark.kind in ("kill", "stop", "start"))
        last = {trace.names[index]: mark.kind for mark in marks for index in mark.nodes}
        return {name: how for name, how in last.items() if how != "start"}

    def _add(self, table: str, event: dict[str, Any]) -> None:
        self._check_open()
        event["at"] = self.seconds
        self._actions.append((self.seconds, table, dict(event)))
        self._values.setdefault(table, {}).setdefault("events", []).append(event)

    def _check_open(self) -> None:
        if self._runs_to_end:
            raise ConfigError("run() has run the nodes to their end; use run(seconds) before this")

    # --- figures ----------------------------------------------------------------------------------

    @property
    def accuracy(self) -> float:
        """Mean test accuracy of the nodes that are up; NaN if the task has no classes."""
        return float(mean_accuracy(self._scored())[-1])

    @property
    def loss(self) -> float:
        """Mean test loss of the nodes that are up; NaN if the task has no data."""
        return float(score_curves(self._scored()).get("mean_loss", [np.nan])[-1])

    @property
    def metrics(self) -> dict[str, float]:
        """The same of the task's metrics, such as `r2`; NaN if a node's is not finite."""
        curves = score_curves(self._scored())
        last = {name: float(curves[METRIC + name][-1]) for name in self.trace.metrics}
        return {name: value if np.isfinite(value) else np.nan for name, value in last.items()}

    @property
    def models(self) -> Mapping[str, State]:
        """The model that each node would hand out, as numpy arrays by name."""
        return self.trace.models

    @property
    def results(self) -> Mapping[str, Any]:
        """What each program that has ended returned."""
        return self.trace.results

    @property
    def ended_s(self) -> Mapping[str, float]:
        """When each node's program or epochs ended, if they have; it keeps its last scores."""
        return self.trace.ended_s

    @property
    def sent_bytes(self) -> Mapping[str, float]:
        """The bytes of all messages that each node has sent."""
        sent = ByName(zip(self.trace.names, self.trace.sent[-1].tolist(), strict=True))
        return sent.labelled(self.trace.node_labels.indices)

    @property
    def consensus_distance(self) -> float:
        """How far the models of the nodes that are up disagree; 0 if they are equal."""
        return float(self._judged().distance[-1])

    @property
    def staleness(self) -> float:
        """An upper bound on the 90th percentile of the staleness of mixed models, in cycles."""
        counts = np.cumsum(self.trace.staleness)
        return float((*STALENESS_EDGES[1:], np.inf)[np.searchsorted(counts, 0.9 * counts[-1])])

    @property
    def peers(self) -> dict[str, int]:
        """How many others each node believes alive; without the nodes that are down."""
        known = zip(self.trace.names, self.trace.peers[-1], strict=True)
        counts = ByName({name: int(count) for name, count in known if np.isfinite(count)})
        return counts.labelled(self.trace.node_labels.indices)

    @property
    def trace(self) -> Trace:
        """Everything that was measured until now.

        Raises:
            AssertionError: a node exited unexpectedly, or `expect` was missed or holds for nodes
                that have not trained together; the text says why.
            ConfigError: the task cannot be used, or there is no such node.
            ProgramError: a program raised.
        """
        if not (self.seconds or self._runs_to_end or "duration" in self._values):
            raise ConfigError("the nodes have not run yet; call run(seconds) first")
        values = self._scenario_values()
        if self._trace is None or self._played != values:
            self._unread.detach()
            self._played, self._trace = deepcopy(values), None
            self._trace = self._play(values)
            for note in (*failures(self._trace), *self._trace.notes):
                if note != NO_REPORT:  # that matters only once a score is read
                    self._warn_once(note)
        for name, why in self._trace.deaths.items():
            raise AssertionError(f"{name} exited unexpectedly: {why}")
        for one in check_expectations(self._trace):
            if not one.held:
                raise AssertionError(f"{one.name} is {one.value}, expected {one.bound}: {self!r}")
        if self._trace.scenario.expect.bounds():
            self._raise_failure(self._trace)
        return self._trace

    def _play(self, values: Mapping[str, Any]) -> Trace:
        scenario = self._scenario(values)
        if "duration" in self._values:
            return play(scenario)
        if self._ongoing is None or not self._ongoing.is_open:
            tables = {key: kind(**self._planned[key]) for key, kind in _PLANNED.items()}
            self._ongoing, self._actions_played = Ongoing(scenario.model_copy(update=tables)), 0
            self._abandon = weakref.finalize(self, setattr, self._ongoing, "is_abandoned", True)
        kinds: dict[str, Any] = {"churn": ChurnEvent, "faults": FaultEvent, "heal": lambda: None}
        new, self._actions_played = self._actions[self._actions_played :], len(self._actions)
        actions = [Action(at, kinds[kind](**event)) for at, kind, event in new]
        trace = self._ongoing.play_on(scenario, actions)
        if self._runs_to_end:
            self._close()
        return with_comparisons(trace)

    def _close(self) -> None:
        if self._ongoing is not None:
            self._abandon.detach()
            self._ongoing.close()
            self._ongoing = None

    def _scored(self) -> Trace:
        if NO_REPORT in self.trace.notes:
            raise ConfigError(NO_REPORT)
        return self._judged()

    def _judged(self) -> Trace:
        """The trace, unless the nodes have not trained one model; running ones may yet mix."""
        trace = self.trace
        if trace.has_ended or unlike_models(trace) or has_no_step(trace):
            self._raise_failure(trace)
        return trace

    def _raise_failure(self, trace: Trace) -> None:
        for why in failures(trace):
            self._has_failed = True
            raise AssertionError(f"{why}: {self!r}")

    def _scenario(self, values: Mapping[str, Any]) -> Scenario:
        return validated({"program": self._program, **values}, "swarm", allow_code=True)

    def _scenario_values(self) -> dict[str, Any]:
        return {"duration": {} if self._runs_to_end else {"seconds": self.seconds}, **self._values}

    def _check_unread(self) -> None:
        """Simulate what no reading has covered, and fail nodes that could not train together."""
        has_run = self.seconds or self._runs_to_end or "duration" in self._values
        is_unread = self._played != self._scenario_values()
        if is_unread and (has_run or self._values.get("expect")):
            self._judged()
        if (trace := self._trace) is None or self._has_failed:  # the test has expected the error
            return
        if unlike_models(trace) or not has_no_step(trace):  # a program may mean only to join
            self._raise_failure(trace)

    def _warnings(self) -> list[str]:
        if self._trace is None:
            return [_UNREAD] * bool(self._unread.detach())
        return [
            *failures(self._trace),
            *doubts(self._trace),
            *self._unhealed,
            *self._trace.warnings,
        ]


def _ended(event: FaultEvent, now: float) -> dict[str, Any]:
    """The keys of a fault, with this time as its end if it lasts and can have one."""
    keys = event.model_dump(exclude_unset=True)
    can_end = FAULTS[event.kind].until != "never" and event.new_topology is None
    if can_end and event.at <= now < (event.until or math.inf):
        keys["until"] = max(now, math.nextafter(event.at, math.inf))  # it must follow the start
    return keys


def _beyond_healing(scenario: Scenario, now: float) -> Iterator[str]:
    """Yield what keeps nodes away or apart at this time, and is no event that could be undone."""
    churn, adversary = scenario.churn, scenario.adversary
    if churn.mode != "none" and now < (churn.ends_s or math.inf):
        yield f'the churn of mode "{churn.mode}"'
    if any(link.blocked for link in scenario.network.links):
        yield "the blocked links of network.links"
    if scenario.byzantine and adversary.begins_s <= now < (adversary.ends_s or math.inf):
        yield f"the attack {adversary.attack}"


def _is_program(task: _Work) -> bool:
    return (callable(task) and not is_task_object(task)) or file_of_program(task) is not None


def _task_keys(task: _Work) -> dict[str, Any]:
    if _is_program(task):
        return {}
    keys = dict(task) if isinstance(task, Mapping) else {"name": task}
    if is_task_object(keys.get("name")):
        keys["name"] = InMemory.of(keys["name"])
    elif not isinstance(task, Mapping):
        keys["name"] = str(task)
    return deepcopy(keys)


def swarm_beside(folder: Path, /, task: _Work, *arguments: Any, **named: Any) -> Swarm:
    """Make a `Swarm` whose files are looked for in this folder first."""
    kind, work = ("program", task) if _is_program(task) else ("task", _task_keys(task))
    values = {key: one if key == "arguments" else deepcopy(one) for key, one in named.items()}
    values[kind] = work
    resolve_paths(values, folder)
    return Swarm(values.pop(kind), *arguments, **values)
