"""A whole scenario, and the rules between its tables."""

from __future__ import annotations

import inspect
import math
import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import (
    BeforeValidator,
    Field,
    ValidationError,
    field_serializer,
    field_validator,
    model_validator,
)

from p2pfl.config import NodeConfig
from p2pfl.config.base import spelt
from p2pfl.config.configuring import reworded
from p2pfl.core.codecs import NEAR, standalone
from p2pfl.learning.task.task_loader import is_task_object
from p2pfl.scenario.spec.base import Table
from p2pfl.scenario.spec.faults import (
    Adversary,
    Churn,
    Faults,
)
from p2pfl.scenario.spec.graphs import Topology, topology_text
from p2pfl.scenario.spec.labels import Labels, read_labels
from p2pfl.scenario.spec.measures import Expect, Measure
from p2pfl.scenario.spec.selectors import (
    count_of,
    is_reserved,
    names,
    resolve_names,
)
from p2pfl.scenario.spec.setting import (
    MODELLED,
    Arguments,
    Compute,
    Duration,
    NetworkSpec,
    TaskSpec,
)
from p2pfl.support.formats import check_format

if TYPE_CHECKING:
    from p2pfl.scenario.result import Result

FORMAT = 1
"""Version of a scenario file. It may state it as `format`, and recordings do."""
SWARM = "scenario"
"""Name of every simulated swarm. It seeds the weights and travels in each message, so a scenario's
own name would change its results."""


def file_of_program(program: object) -> str | None:
    """The file of "train.py:train"; None for anything of another form."""
    file, _, name = program.rpartition(":") if isinstance(program, str) else ("", "", "")
    return file if file.endswith(".py") and name.isidentifier() else None


class Scenario(Table):
    """A complete experiment."""

    name: Annotated[
        str,
        Field(max_length=40),
        spelt(
            "[A-Za-z0-9][A-Za-z0-9_.-]*",
            "only letters from a to z, digits, '-', '_' and '.', with a letter or digit first, "
            "such as 'my-run'",
        ),
    ] = "scenario"
    description: str = ""
    nodes: int = Field(ge=1, le=100_000)
    topology: Annotated[str, BeforeValidator(topology_text)] = Field(
        "random-2",
        description="neighbour rule (see p2pfl topology list), file, list of edges, adjacency "
        "matrix, or networkx graph",
    )
    seed: int = Field(0, ge=0, le=2**62, description="seeds all randomness")
    code: str | None = Field(
        None, description="Python file that registers rules, codecs, attacks or faults"
    )
    lean: bool = Field(
        False,
        description="simulated nodes keep no models besides their checkpoints and gossip no "
        "documents, which saves time and memory in very large swarms",
    )
    task: TaskSpec = TaskSpec()
    program: str | Callable[..., Any] | None = Field(
        None,
        description="in place of a task, FILE.py:FUNCTION that takes (rank, world_size) and calls "
        "`p2pfl.join`",
    )
    arguments: Arguments = Field(Arguments(), description="table of its further keyword arguments")
    duration: Duration = Duration()
    node: NodeConfig = NodeConfig()
    compute: Compute = Compute()
    network: NetworkSpec = NetworkSpec()
    churn: Churn = Churn()
    faults: Faults = Faults()
    adversary: Adversary = Adversary()
    measure: Measure = Measure()
    expect: Expect = Expect()

    if TYPE_CHECKING:  # scripts give graphs and dicts, which validation turns into the types above

        def __init__(self, *, nodes: int, topology: Topology = ..., **keys: Any) -> None:
            """Validate the keys."""

    else:

        def __init__(self, /, **keys: Any) -> None:
            """Validate the keys, and word mistakes as those in a file."""
            try:
                super().__init__(**keys)
            except ValidationError as error:
                raise reworded(error, type(self)) from None

        # as in pydantic's `RootModel`; otherwise `model_validate` would come through here too
        __init__.__pydantic_base_init__ = True

    def run(
        self,
        *,
        seed: int | None = None,
        engine: Literal["virtual", "processes"] = "virtual",
        folder: str | os.PathLike[str] | None = None,
        progress: bool | None = None,
    ) -> Result:
        """Play the scenario. A failed expectation raises nothing; see `Result.passed`.

        Args:
            seed: replaces the scenario's own.
            engine: the simulator, or real node processes on this device.
            folder: for the logs and state directories of real nodes; `run` by default.
            progress: whether to show it on standard error; by default, for real processes.

        Raises:
            ConfigError: the task or a file cannot be used, or the engine cannot play all of it.
            NetworkError: real nodes did not find each other.
            ProgramError: the program raised.
        """
        from p2pfl.scenario.play import run_for_script

        given = {key: getattr(self, key) for key in self.model_fields_set}
        scenario = self if seed is None else self.model_validate(given | {"seed": seed})
        return run_for_script(scenario, engine, folder, progress)

    @model_validator(mode="before")
    @classmethod
    def _without_format(cls, values: Any) -> Any:
        if not isinstance(values, dict):
            return values
        check_format(values.get("format"), FORMAT, "this scenario")
        return {key: value for key, value in values.items() if key != "format"}

    @field_validator("task", mode="before")
    @classmethod
    def _short_form(cls, value: Any) -> Any:
        """`task = "digits"` is short for a table with that name."""
        is_name = isinstance(value, str | os.PathLike) or is_task_object(value)
        return {"name": value} if is_name else value

    @field_validator("program", mode="before")
    @classmethod
    def _check_program(cls, value: Any) -> Any:
        if not (value is None or callable(value) or file_of_program(value)):
            raise ValueError('expected a file and a function at its top, as in "train.py:train"')
        return value

    @field_serializer("program", when_used="json")
    def _name_program(self, program: Any) -> str | None:
        if inspect.isfunction(function := inspect.unwrap(program)):
            return f"{inspect.getfile(function)}:{function.__qualname__}"
        return f"a {type(program).__name__}" if callable(program) else program

    @field_validator("node")
    @classmethod
    def _check_node_keys(cls, node: NodeConfig) -> NodeConfig:
        for key in {"swarm", "name", "topology"} & node.model_fields_set:
            where = "is a key of the scenario itself" if key == "topology" else "is set by the run"
            raise ValueError(f"'{key}' cannot be set for nodes: it {where}")
        standalone(node.gossip.codec)
        return node

    @model_validator(mode="after")
    def _check_keys_of_program(self) -> Scenario:
        if self.program is None:
            if dict(self.arguments):
                raise ValueError('[arguments] needs a program, as in program = "train.py:train"')
            return self
        own_data = "which chooses its own model, and its data by its rank"
        obstacles = {f"task.{key}": own_data for key in sorted(self.task.model_fields_set)}
        for key in ("pooled", "fedavg"):
            if getattr(self.measure, key):
                obstacles[f"measure.{key}"] = "whose only baseline is measure.alone"
        if self.measure.model == "own":
            obstacles["measure.model"] = "which reports its scores itself"
        if self.adversary.attack != "none":
            obstacles["adversary.attack"] = "since attacks are simulated on tasks only"
        if self.lean:
            obstacles["lean"] = "whose result needs the kept models"
        for key, why in obstacles.items():
            raise ValueError(f"{key} cannot apply to a program, {why}; leave it out")
        return self

    @model_validator(mode="after")
    def _check_consistency(self) -> Scenario:
        if not (self.duration.cycles or self.duration.seconds or self.may_end):
            raise ValueError(
                "'duration' is missing: exactly one of 'cycles' and 'seconds' is needed"
            )
        for who in self._selectors():
            if isinstance(who, tuple):
                self.indices(who)
            elif isinstance(who, int) and who > self.nodes:
                raise ValueError(f"{who} nodes are selected, there are {self.nodes}")
        for key in ("alone", "pooled", "fedavg"):
            if getattr(self.measure, key) and self.task.name in MODELLED:
                raise ValueError(
                    f"measure.{key} is true: {self.task.name} has no data to learn from"
                )
        if self.node.privacy.is_on and (self.measure.pooled or self.measure.fedavg):
            raise ValueError(
                "measure.pooled and measure.fedavg are not private: remove them, or node.privacy"
            )
        if (
            self.node.privacy.is_on or self.adversary.definition.reads
        ) and self.task.name in MODELLED:
            raise ValueError(f"{self.task.name} has no records to protect or to read")
        attack = self.adversary.definition
        gossip = self.node.gossip
        if (attack.needs_transport or attack.reads) and (gossip.codec == NEAR or gossip.part < 1):
            raise ValueError(f"{self.adversary.attack} is simulated with whole models only")
        if len(self.byzantine) >= self.nodes:
            raise ValueError(f"adversary.who is {self.adversary.who!r}: nobody would be honest")
        if self.task.no_data and (self.task.name in MODELLED or self.byzantine):
            raise ValueError("task.no_data needs a task with data, and no adversary")
        if len(self.without_data) >= self.nodes:
            raise ValueError("task.no_data names all nodes: nobody would train")
        if self.task.no_data and self.duration.cycles is not None:
            raise ValueError("members without data complete no cycles; give duration.seconds")
        end = self.duration.seconds or math.inf
        for at in [event.at for event in self.churn.events] + [e.at for e in self.faults.events]:
            if at > end:
                raise ValueError(f"an event at {at:g} s comes after the end, {end:g} s")
        return self

    def _selectors(self) -> list[Any]:
        """All node selectors in the scenario."""
        found: list[Any] = [self.churn.absent, self.adversary.who]
        for churn in self.churn.events:
            found += [churn.kill, churn.stop, churn.start]
        for fault in self.faults.events:
            found += fault.who
        found += [self.task.no_data, self.network.outbound_only, *self.network.sites]
        found += [node.who for node in self.network.nodes]
        for link in self.network.links:
            found += [link.from_, link.to]
        return found

    @property
    def selected_names(self) -> list[str]:
        """The names and ranges in all its selectors."""
        return [text for who in self._selectors() if isinstance(who, tuple) for text in who]

    @property
    def topologies(self) -> tuple[str, ...]:
        """The first topology, and those to which events change it."""
        later = (event.new_topology for event in self.faults.events)
        return self.topology, *(text for text in later if text is not None)

    @property
    def may_end(self) -> bool:
        """Whether the nodes may have an end of their own; only a user's task can have epochs."""
        return self.program is not None or self.task.name.endswith(".py") or self.task.is_in_memory

    @property
    def program_file(self) -> str | None:
        """The file that `program` names, if it is a text."""
        return file_of_program(self.program)

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes' names."""
        return names(self.nodes)

    @property
    def labels(self) -> Labels:
        """The names that the topology gives the nodes; this reads its file."""
        return read_labels(self.topologies, self.nodes)

    def indices(self, who: Sequence[str]) -> list[int]:
        """Resolve names, ranges and labels; raises `ConfigError` for one that names no node."""
        labels = None if all(map(is_reserved, who)) else self.labels.indices
        return resolve_names(who, self.nodes, labels)

    @property
    def without_data(self) -> frozenset[int]:
        """The indices of the members without data."""
        return frozenset(self.indices(self.task.no_data))

    @property
    def sites(self) -> dict[int, str]:
        """A name for the NAT that a node is behind, by its index."""
        alone = [[index] for index in self.indices(self.network.outbound_only)]
        together = [self.indices(site) for site in self.network.sites]
        return {at: f"site {n}" for n, site in enumerate(alone + together) for at in site}

    @property
    def byzantine(self) -> tuple[int, ...]:
        """The sorted indices of the byzantine nodes."""
        who = self.adversary.who
        if self.adversary.attack == "none":
            return ()
        if isinstance(who, tuple):
            return tuple(sorted(self.indices(who)))
        count = count_of(who, self.nodes)
        return tuple(int((index + 0.5) * self.nodes / count) for index in range(count))
