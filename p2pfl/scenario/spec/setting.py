"""The tables that set a run up: its task, duration, step times and network."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

from pydantic import (
    ConfigDict,
    Field,
    ValidatorFunctionWrapHandler,
    field_validator,
    model_validator,
)

from p2pfl import product_loader
from p2pfl.config import Count, NonNegative, Positive, TableConfig
from p2pfl.errors import ConfigError
from p2pfl.learning.partition import Labels, Partition, has_classes, parse_partition
from p2pfl.learning.task.built_in_tasks import BUILT_IN
from p2pfl.learning.task.task_loader import InMemory, is_task_object
from p2pfl.scenario.spec.base import Probability, Table
from p2pfl.scenario.spec.selectors import Names, Who

MODELLED = ("averaging", "quadratic")
"""Synthetic tasks without data, available only in the simulator."""
CLINICS = "clinics"
"""The task with the three tables of `p2pfl samples`."""


def names_table(name: str, folder: Path = Path()) -> bool:
    """Whether a task's name, seen from a folder, is a table; that of a built-in task never is."""
    is_path = name not in (*BUILT_IN, *MODELLED, CLINICS)
    return (
        is_path
        and product_loader.may_be_table(folder / name)
        and product_loader.is_table(folder / name)
    )


class TaskSpec(Table):
    """The learning task and the split of its data."""

    name: str = Field(
        "digits",
        min_length=1,
        description="built-in task, path of a task file, a table or a folder of images, clinics "
        "(three sample tables), or without data: averaging, quadratic",
    )
    partition: str = Field(
        "dirichlet:0.1",
        description="iid, dirichlet:ALPHA, classes:K, quantity:ALPHA, shift:SIGMA, drawn:ALPHA "
        "(exactly `minimum` samples each, in common with others), or the task's owners",
    )
    no_data: Names = Field((), description="members without data; the others share all of it")
    minimum: Count = Field(10, description="samples every node has at least")
    learning_rate: Positive | None = Field(
        None, description="learning rate of plain SGD; None: the task's own"
    )
    batch_size: Count | None = Field(None, description="samples a step; None: the task's own")
    size: int = Field(
        100, ge=1, le=10**8, description="values of the model of averaging and quadratic"
    )
    spread: Positive = Field(
        3.0, description="spread of the nodes' optima in the tasks averaging and quadratic"
    )
    tables: tuple[str, ...] = Field((), description="one table per node, in place of `name`")
    split_by: str | None = Field(
        None,
        description="column of the table `name`: a node for each value, or for each band of "
        "numbers; None: by `partition`",
    )
    table: TableConfig = Field(
        TableConfig(), description="how tables are read: the keys of a node's [table], as label"
    )

    @field_validator("name", mode="wrap")
    @classmethod
    def _name_object(cls, value: Any, as_text: ValidatorFunctionWrapHandler) -> Any:
        if isinstance(value, InMemory):
            return value
        if is_task_object(value):
            return InMemory.of(value)
        return as_text(str(value) if isinstance(value, Path) else value)

    @property
    def is_in_memory(self) -> bool:
        """Whether the task is an object of this process."""
        return isinstance(self.name, InMemory)

    @property
    def has_tables(self) -> bool:
        """Whether the nodes learn from tables."""
        return bool(self.tables) or self.name == CLINICS or names_table(self.name)

    @property
    def has_usual_partition(self) -> bool:
        """Whether it is the default one, which gives way to iid where there are no classes."""
        return bool(self.partition == TaskSpec.model_fields["partition"].default)

    def split(self, y: Labels | None = None) -> Partition:
        """The partition with its minimum; the default one is iid for targets `y` without classes.

        Raises:
            ConfigError: it cannot be read, or states another minimum than `minimum`.
        """
        is_iid = self.has_usual_partition and y is not None and not has_classes(y)
        partition = parse_partition("iid" if is_iid else self.partition)
        if ":min=" not in self.partition:
            return replace(partition, minimum=self.minimum)
        if "minimum" in self.model_fields_set and self.minimum != partition.minimum:
            raise ConfigError(
                f"task.minimum is {self.minimum} and task.partition is '{self.partition}'; give "
                "the minimum once"
            )
        return partition

    @model_validator(mode="after")
    def _check_tables(self) -> TaskSpec:
        if self.tables and self.name != TaskSpec.model_fields["name"].default:
            raise ValueError("give either name or tables")
        for file in self.tables:
            if not product_loader.is_table(file):
                raise ValueError(
                    f"tables has '{file}', which is no csv, tsv, xlsx or parquet file, "
                    "and no folder of images"
                )
        if self.split_by is not None and not names_table(self.name):
            raise ValueError("split_by needs a table (csv, tsv, xlsx, parquet) as name")
        if not self.has_tables and self.table != TableConfig():
            raise ValueError(f"[task.table] is for tables, not for {self.name}")
        has_label = self.table.label or self.table.spec or self.name == CLINICS
        if self.has_tables and not (
            has_label or all(map(product_loader.is_folder, self.tables or [self.name]))
        ):
            raise ValueError("name the column to predict as task.table.label")
        return self


class Arguments(Table):
    """Keyword arguments of the program, under any names."""

    model_config = ConfigDict(extra="allow")


class Duration(Table):
    """The length of the run, in `cycles` or `seconds`; optional for a program or epochs."""

    cycles: Count | None = Field(
        None, description="until the nodes have done so many training cycles on average"
    )
    seconds: Positive | None = Field(
        None, le=1e9, description="virtual time, or real time with processes"
    )
    settle_steps: Count | None = Field(
        None,
        description="run on until every model has so many more steps than when a node last came "
        "or went, and measure stalls at the machine's pace; makes up for a slow machine",
    )

    @model_validator(mode="after")
    def _check_exclusive(self) -> Duration:
        if self.cycles is not None and self.seconds is not None:
            raise ValueError("exactly one of 'cycles' and 'seconds' is needed")
        return self


class Compute(Table):
    """How long a local step takes, and the work of gossip beside it."""

    step_s: Positive = Field(0.005, le=1e6, description="median time of a local step")
    distribution: Literal["fixed", "lognormal", "factors", "trace"] = Field(
        "fixed", description="step times of nodes: equal, or by `sigma`, `factors` or `trace`"
    )
    sigma: NonNegative = Field(
        0.8, le=10, description="lognormal spread of the step time between nodes"
    )
    factors: tuple[Positive, ...] = Field(
        (), description="step times as multiples of step_s, node by node, repeated as needed"
    )
    trace: str | None = Field(
        None, description="CSV with a column step_s (and node, if it is about certain ones)"
    )
    jitter: NonNegative = Field(
        0.1, le=10, description="sigma of the lognormal spread from job to job"
    )
    overhead: NonNegative | None = Field(
        None,
        le=1e3,
        description="multiplies the CPU time of gossip besides the steps; 0 is none. If left out "
        "it is 1, or 0 with the preset ad-psgd",
    )

    @model_validator(mode="after")
    def _check_keys(self) -> Compute:
        if "sigma" in self.model_fields_set and self.distribution != "lognormal":
            raise ValueError(f'sigma does nothing with distribution = "{self.distribution}"')
        for key in ("factors", "trace"):
            if (self.distribution == key) != bool(getattr(self, key)):
                raise ValueError(f"'{key}' and distribution = \"{key}\" need each other")
        return self


class Link(Table):
    """Overrides of the network's latency and loss."""

    latency_s: NonNegative | None = None
    loss_probability: Probability | None = None


class NodeLink(Link):
    """The connection of some nodes; unset keys take the network's values."""

    who: Who
    up_bytes_per_s: Positive | None = None
    down_bytes_per_s: Positive | None = None


class OneWay(Link):
    """A directed link from some nodes to others."""

    from_: Who = Field(alias="from")
    to: Who
    blocked: bool = Field(False, description="nothing gets through")


class NetworkSpec(Table):
    """The network between the nodes."""

    latency_s: NonNegative = Field(0.002, le=1e6, description="one way, median")
    latency_sigma: NonNegative = Field(
        0.0, le=10, description="lognormal spread of the latency between messages"
    )
    loss_probability: Probability = Field(
        0.0, description="chance that a request or a reply is lost"
    )
    up_bytes_per_s: Positive | None = Field(
        None, description="bandwidth for sending; None: no limit"
    )
    down_bytes_per_s: Positive | None = Field(
        None, description="bandwidth for receiving; None: no limit"
    )
    shared_bytes_per_s: Positive | None = Field(
        None, description="bandwidth that all messages share, as on one Wi-Fi; None: no limit"
    )
    fifo: bool = Field(True, description="messages between two nodes do not overtake each other")
    sees: Count | None = Field(
        None, description="maximum peers that a node finds by discovery; None: all"
    )
    outbound_only: Names = Field(
        (), description="nodes that are each behind a NAT: nobody can connect to them"
    )
    sites: tuple[Names, ...] = Field(
        (), description="lists of nodes that share a NAT: they can connect to each other"
    )
    nodes: tuple[NodeLink, ...] = ()
    links: tuple[OneWay, ...] = ()
