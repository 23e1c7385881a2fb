"""The specification of a scenario: every table and key, with unit, default and bounds.

    [task]      what is learned, and how its data are split
    [duration]  how long, in cycles or in seconds
    [node]      configuration of every node: train, gossip, membership, limits
    [compute]   duration of a local step, and how it varies between nodes
    [network]   latency, loss, bandwidth; [[network.nodes]] and [[network.links]] for exceptions
    [churn]     nodes leaving and joining: at random, from a trace, or by [[churn.events]]
    [faults]    other faults: at random, or by [[faults.events]]
    [adversary] byzantine nodes and their attack
    [measure]   how often the swarm is sampled
    [expect]    bounds; a run passes only if every one of them holds

Seconds are the nodes' own: virtual ones in the simulator, real ones with processes. `who` is a
share of the nodes (0.3), a number of them (3), or names and ranges ("n01", "n05-n08", "all").

Tables are frozen, every value is bounded, and unknown keys or keys without effect are errors.
"""

from __future__ import annotations

import difflib
import math
import operator
import re
from collections.abc import Callable, Sequence
from typing import Annotated, Any, Literal, NamedTuple, TypeAlias

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    TypeAdapter,
    ValidationError,
    field_validator,
    model_serializer,
    model_validator,
)

from p2pfl.config import Count, NodeConfig, NonNegative, Positive, TableConfig
from p2pfl.core.codecs import NEAR, standalone
from p2pfl.errors import ConfigError
from p2pfl.formats import check_format
from p2pfl.sim.attacks import ATTACKS, Attack
from p2pfl.tables.reading import is_table

Probability = Annotated[float, Field(ge=0, lt=1)]
Share = Annotated[float, Field(ge=0, le=1)]


class Table(BaseModel):
    """A table of a scenario."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", allow_inf_nan=False, populate_by_name=True
    )


def _exactly_one(given: Sequence[str], known: Sequence[str]) -> str:
    """Return the one given key of a mutually exclusive set.

    Raises:
        ValueError: none or several were given.
    """
    if len(given) != 1:
        what = " and ".join(given) or "none"
        raise ValueError(f"exactly one of {', '.join(known)} is needed, {what} given")
    return given[0]


def _check_order(begins_s: float, ends_s: float | None) -> None:
    if ends_s is not None and ends_s <= begins_s:
        raise ValueError(f"ends_s is {ends_s:g}, must be after begins_s = {begins_s:g}")


# --- node selectors -------------------------------------------------------------------------------

_NAMES = re.compile(r"n([0-9]{1,9})(?:-n?([0-9]{1,9}))?")


def _check_selector(who: Any) -> Any:
    """Validate a selector ahead of pydantic, which would report one error per type of the union."""
    match who:
        case bool():
            pass
        case float() if not 0 < who <= 1:
            raise ValueError(f"a share is > 0 and <= 1, not {who:g} (a number of nodes has no '.')")
        case int() if who < 1:
            raise ValueError(f"a number of nodes is >= 1, not {who}")
        case float() | int():
            return who
        case str():
            return _check_selector((who,))
        case list() | tuple() if who and all(isinstance(text, str) for text in who):
            for text in who:
                if text != "all" and not _NAMES.fullmatch(text):
                    raise ValueError(
                        f"'{text}' names no node, expected 'all', a name (n3) or a range (n3-n7)"
                    )
            return tuple(who)
    raise ValueError("expected a share (0.3), a number (3), or names and ranges (['n1', 'n5-n8'])")


Who: TypeAlias = Annotated[int | float | tuple[str, ...], BeforeValidator(_check_selector)]


def _check_names(who: Any) -> Any:
    if isinstance(who, int | float):
        raise ValueError("expected names and ranges (['n1', 'n5-n8'])")
    return () if who in ([], ()) else _check_selector(who)


Names: TypeAlias = Annotated[tuple[str, ...], BeforeValidator(_check_names)]


def resolve_names(who: Sequence[str], nodes: int) -> list[int]:
    """Resolve names and ranges to indices, in the given order and without duplicates.

    Raises:
        ConfigError: a name is not one of n1 .. n`nodes`.
    """
    found: dict[int, None] = {}
    for text in who:
        match = _NAMES.fullmatch("n1-n" + str(nodes) if text == "all" else text)
        if match is None:
            raise ConfigError(f"'{text}' names no node, expected a name (n3) or a range (n3-n7)")
        first, last = int(match[1]), int(match[2] or match[1])
        if not 1 <= first <= last <= nodes:
            raise ConfigError(f"'{text}' is not within n1 .. n{nodes}")
        found |= dict.fromkeys(range(first - 1, last))
    return list(found)


def count_of(who: int | float, among: int) -> int:
    """Convert a number, or a share of `among`, to a node count of at least one."""
    return max(1, round(who * among)) if isinstance(who, float) else who


def names(nodes: int) -> tuple[str, ...]:
    """The nodes' names, n1 .. n20 padded to equal length, so that they sort by number."""
    width = len(str(nodes))
    return tuple(f"n{index:0{width}d}" for index in range(1, nodes + 1))


# --- task, compute and network --------------------------------------------------------------------

MODELLED = ("averaging", "quadratic")
"""Synthetic tasks without data, available only in the simulator."""
CLINICS = "clinics"
"""The task with the three tables of `p2pfl samples`."""


class TaskSpec(Table):
    """The learning task and the split of its data."""

    name: str = Field(
        "digits",
        min_length=1,
        description="built-in task, path of a task file or a table, clinics (three sample "
        "tables), or without data: averaging, quadratic",
    )
    partition: str = Field(
        "dirichlet:0.1",
        description="iid, dirichlet:ALPHA, classes:K, quantity:ALPHA, shift:SIGMA, or drawn:ALPHA "
        "(exactly `minimum` samples each, in common with others)",
    )
    no_data: Names = Field((), description="members without data; the others share all of it")
    minimum: Count = Field(10, description="samples every node has at least")
    learning_rate: Positive | None = Field(None, description="of plain SGD; None: the task's own")
    batch_size: Count | None = Field(None, description="samples a step; None: the task's own")
    size: int = Field(
        100, ge=1, le=10**8, description="values of the model of averaging and quadratic"
    )
    spread: Positive = Field(3.0, description="of the nodes' optima in averaging and quadratic")
    tables: tuple[str, ...] = Field((), description="one table per node, in place of `name`")
    split_by: str | None = Field(
        None,
        description="column of the table `name`: a node for each value, or for each band of "
        "numbers; None: by `partition`",
    )
    table: TableConfig = Field(
        TableConfig(), description="how tables are read: the keys of a node's [table], as label"
    )

    @property
    def has_tables(self) -> bool:
        """Whether the nodes learn from tables."""
        return bool(self.tables) or self.name == CLINICS or is_table(self.name)

    @model_validator(mode="after")
    def _check_tables(self) -> TaskSpec:
        if self.tables and self.name != TaskSpec.model_fields["name"].default:
            raise ValueError("give either name or tables")
        for file in self.tables:
            if not is_table(file):
                raise ValueError(f"tables has '{file}', which is no csv, tsv, xlsx or parquet file")
        if self.split_by is not None and not is_table(self.name):
            raise ValueError("split_by needs a table (csv, tsv, xlsx, parquet) as name")
        if not self.has_tables and self.table != TableConfig():
            raise ValueError(f"[task.table] is for tables, not for {self.name}")
        has_label = self.table.label or self.table.spec or self.name == CLINICS
        if self.has_tables and not has_label:
            raise ValueError("name the column to predict as task.table.label")
        return self


class Duration(Table):
    """The length of the run: exactly one of the two keys."""

    cycles: Count | None = Field(
        None, description="until the nodes have done so many training cycles on average"
    )
    seconds: Positive | None = Field(
        None, le=1e9, description="virtual time, or real time with processes"
    )

    @model_validator(mode="after")
    def _check_exclusive(self) -> Duration:
        if (self.cycles is None) == (self.seconds is None):
            raise ValueError("exactly one of 'cycles' and 'seconds' is needed")
        return self


class Compute(Table):
    """How long a local step takes."""

    step_s: Positive = Field(0.005, le=1e6, description="median time of a local step")
    distribution: Literal["fixed", "lognormal", "factors", "trace"] = Field(
        "fixed", description="step times of nodes: equal, or by `sigma`, `factors` or `trace`"
    )
    sigma: NonNegative = Field(0.8, le=10, description="of the lognormal distribution over nodes")
    factors: tuple[Positive, ...] = Field(
        (), description="step times as multiples of step_s, node by node, repeated as needed"
    )
    trace: str | None = Field(
        None, description="CSV with a column step_s (and node, if it is about certain ones)"
    )
    jitter: NonNegative = Field(
        0.1, le=10, description="sigma of the lognormal spread from job to job"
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
    latency_sigma: NonNegative = Field(0.0, le=10, description="of its lognormal spread by message")
    loss_probability: Probability = Field(
        0.0, description="of each message, request or reply; the initiator times out"
    )
    up_bytes_per_s: Positive | None = Field(None, description="of each node; None: no limit")
    down_bytes_per_s: Positive | None = Field(None, description="of each node; None: no limit")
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


# --- churn ----------------------------------------------------------------------------------------


class ChurnEvent(Table):
    """A scheduled action on some nodes: exactly one of kill, stop and start."""

    at: NonNegative
    kill: Who | None = Field(None, description="they crash: memory is lost, the disk is not")
    stop: Who | None = Field(None, description="they shut down gracefully: settle, save, leave")
    start: Who | None = Field(None, description="they start; drawn from nodes that are down")
    lost_state: bool = Field(False, description="start: their disks are empty")

    @model_validator(mode="after")
    def _check_exclusive(self) -> ChurnEvent:
        kinds = ("kill", "stop", "start")
        _exactly_one([kind for kind in kinds if getattr(self, kind) is not None], kinds)
        return self


class Churn(Table):
    """Nodes leaving and joining."""

    mode: Literal["none", "on-off", "diurnal", "trace"] = Field(
        "none", description="random exponential sessions, a daily cycle, or as in `trace`"
    )
    offline: Probability = Field(
        0.3, description="share that is away: on average (on-off), at night (diurnal)"
    )
    session_s: Positive = Field(20.0, description="on-off: mean length of a session")
    period_s: Positive = Field(120.0, description="diurnal: length of a day")
    trace: str | None = Field(None, description="CSV with columns node, at and up (0 or 1)")
    state: Literal["kept", "checkpoint", "lost"] = Field(
        "checkpoint",
        description="what a node comes back with: kept (it slept), its checkpoint (it crashed), "
        "lost (its disk is empty too)",
    )
    silent: bool = Field(
        False,
        description="offline nodes are powered off, so requests time out; otherwise "
        "connections are refused at once",
    )
    amnesia: Share = Field(0.0, description="share of returns with lost state, whatever `state`")
    begins_s: NonNegative = Field(0.0, description="start of random churn")
    ends_s: Positive | None = Field(None, description="end of random churn; all nodes return")
    absent: Who | None = Field(
        None, description="nodes that do not start with the run; a number or share: the last ones"
    )
    events: tuple[ChurnEvent, ...] = ()

    @model_validator(mode="after")
    def _check_keys(self) -> Churn:
        if (self.mode == "trace") != bool(self.trace):
            raise ValueError("'trace' and mode = \"trace\" need each other")
        idle = self.model_fields_set & {"offline", "session_s", "period_s"}
        if self.mode == "none" and idle:
            keys = ", ".join(sorted(idle))
            raise ValueError(f'{keys}: there is no random churn while mode is "none"')
        _check_order(self.begins_s, self.ends_s)
        return self


# --- faults and attacks ---------------------------------------------------------------------------


class FaultKind(NamedTuple):
    """The description and syntax of one kind of fault in `[[faults.events]]`.

    Attributes:
        about: a short description for the reference.
        message: template for its start: {0} and {1} are the affected nodes, {all} all islands.
        who: its targets: `running` nodes, `some` nodes in any state, `two` sides [from, to], or one
            or more `islands`.
        until: whether its end `may`, `must` or can `never` be given.
    """

    about: str
    message: str
    who: Literal["running", "some", "two", "islands"] = "running"
    until: Literal["may", "must", "never"] = "may"


FAULTS: dict[str, FaultKind] = {
    "partition": FaultKind(
        "islands that cannot reach each other; the remaining nodes form one more",
        "partition: {all}",
        "islands",
    ),
    "one_way": FaultKind("[from, to]: this direction is cut", "{0} → {1} cut", "two"),
    "hold": FaultKind(
        "messages between them wait until it is over, then all arrive",
        "messages between {0} and {1} held",
        "two",
    ),
    "pause": FaultKind(
        "frozen, with all connections open (SIGSTOP)", "{0} frozen", "running", "must"
    ),
    "disk_full": FaultKind("checkpoints cannot be written", "disks of {0} full", "some"),
    "torn": FaultKind(
        "a power cut interrupts the next checkpoint",
        "power of {0} cut in their next checkpoint",
        "some",
        "never",
    ),
    "clock_jump": FaultKind(
        "their clock jumps by `by_s`", "clocks of {0} jump by {by_s:g} s", "some", "never"
    ),
}
"""Every kind of fault by its key; `play.fault` adds one, with the function that plays it."""

_TWO: TypeAdapter[Any] = TypeAdapter(tuple[Who, Who])
_ISLANDS: TypeAdapter[Any] = TypeAdapter(tuple[Who, ...])
_NODES: TypeAdapter[Any] = TypeAdapter(Who)


class FaultEvent(Table):
    """Exactly one kind of fault, from `at` until `until` or the end of the run."""

    model_config = ConfigDict(extra="allow")  # the kind, which is one of `FAULTS`

    at: NonNegative
    until: Positive | None = Field(None, description="when it is repaired; None: never")
    by_s: Positive = Field(60.0, description="how far a clock jumps")

    @model_validator(mode="after")
    def _check_kind(self) -> FaultEvent:
        given = self.__pydantic_extra__ or {}
        for key in given.keys() - FAULTS.keys():
            near = difflib.get_close_matches(key, FAULTS, n=1)
            hint = f"did you mean '{near[0]}'?" if near else f"known: {', '.join(FAULTS)}"
            raise ValueError(f"unknown key '{key}', {hint}")
        key = _exactly_one(list(given), list(FAULTS))
        kind, who = FAULTS[key], given[key]
        if kind.who == "islands" and not isinstance(who, list | tuple):
            who = (who,)  # `partition = 0.5` is short for one island of that share
        try:
            takes = {"two": _TWO, "islands": _ISLANDS}.get(kind.who, _NODES)
            given[key] = takes.validate_python(who)
        except ValidationError as error:
            what = error.errors()[0]["msg"].removeprefix("Value error, ")
            raise ValueError(f"{key} is {who!r}: {what}") from None
        if self.until is not None and self.until <= self.at:
            raise ValueError(f"until is {self.until:g}, must be after at = {self.at:g}")
        if kind.until == "must" and self.until is None:
            raise ValueError(f"a {key} needs 'until'")
        if kind.until == "never" and self.until is not None:
            raise ValueError(f"{key} happens at one moment, it has no 'until'")
        return self

    @property
    def kind(self) -> str:
        """Its key in `FAULTS`."""
        return next(iter(self.__pydantic_extra__ or {}))

    @property
    def who(self) -> tuple[Who, ...]:
        """Its node selectors: one, or one for each side or island."""
        who = (self.__pydantic_extra__ or {})[self.kind]
        return who if FAULTS[self.kind].who in ("two", "islands") else (who,)


class Faults(Table):
    """Message faults and scheduled faults."""

    duplicate_probability: Probability = Field(0.0, description="a request arrives twice")
    reorder_probability: Probability = Field(
        0.0, description="a message is late by up to ten latencies and overtaken"
    )
    corrupt_probability: Probability = Field(
        0.0, description="a bit of a message flips; the receiver may not detect it"
    )
    events: tuple[FaultEvent, ...] = ()


def _known_attack(name: str) -> str:
    if name != "none" and name not in ATTACKS:
        raise ValueError(f"unknown attack; known: none, {', '.join(ATTACKS)}")
    return name


class Adversary(Table):
    """Byzantine nodes: they stay up, know all models and collude."""

    attack: Annotated[str, AfterValidator(_known_attack)] = Field(
        "none",
        examples=["none", *ATTACKS],
        description="see docs/robustness.md; none: all nodes are honest",
    )
    who: Who = Field(
        0.2, description="the byzantine nodes; a share or a number is spread evenly over the names"
    )
    strength: NonNegative | None = Field(
        None, description="of the attack, in its own unit; None: the attack's default"
    )
    begins_s: NonNegative = Field(0.0, description="start of the attack")
    ends_s: Positive | None = Field(None, description="end of the attack; None: never")
    adaptive: Literal["never", "clip", "reach"] = Field(
        "clip",
        description="against rule clip. never: send the attack's values unchanged; clip: scale "
        "replies to the request's clip radius; reach: also scale requests to the largest "
        "distance that the responder accepts",
    )
    keyed: bool = Field(
        True, description="the swarm has a key, so nodes cannot be impersonated (mutual TLS)"
    )

    @property
    def definition(self) -> Attack:
        """The attack's entry in `ATTACKS`; for "none", one that does nothing."""
        return ATTACKS.get(self.attack, Attack())

    @model_validator(mode="after")
    def _check_keys(self) -> Adversary:
        if self.attack == "none" and "strength" in self.model_fields_set:
            raise ValueError('strength does nothing with attack = "none"')
        is_lasting = self.definition.trains != "honest" or self.definition.reads
        if is_lasting and (self.begins_s > 0 or self.ends_s is not None):
            raise ValueError(
                f"{self.attack} affects training from beginning to end: "
                "leave begins_s and ends_s out"
            )
        _check_order(self.begins_s, self.ends_s)
        return self


# --- measurements and expectations ----------------------------------------------------------------


class Measure(Table):
    """How the swarm is sampled."""

    samples: int = Field(100, ge=2, le=10_000, description="samples over the whole run")
    last_share: Positive = Field(
        0.1, le=1, description="final figures are means over this last share of the run"
    )
    recovered_within: Positive = Field(
        0.01, description="accuracy has recovered when it is within this of its earlier level"
    )
    alone: bool = Field(
        False, description="afterwards train each node on its own data alone, as a baseline"
    )
    pooled: bool = Field(
        False, description="afterwards train one model on all data for the steps of all nodes"
    )
    fedavg: bool = Field(
        False, description="afterwards let the nodes take the same steps in synchronous FedAvg"
    )
    fedavg_steps: int | None = Field(
        None,
        ge=1,
        description="local steps of the busiest node in a round of FedAvg; by default a round for "
        "each exchange that it initiates",
    )
    fedprox_mu: NonNegative = Field(0.0, description="weight of FedProx's proximal term in FedAvg")

    @model_validator(mode="after")
    def _check_keys(self) -> Measure:
        for key in ("fedavg_steps", "fedprox_mu"):
            if getattr(self, key) and not self.fedavg:
                raise ValueError(f"{key} does nothing without fedavg = true")
        return self


_SIGNS: dict[str, Callable[[float, float], bool]]
_SIGNS = {">=": operator.ge, "<=": operator.le, ">": operator.gt, "<": operator.lt}


class Bound(Table):
    """One bound, written as in ">= 0.95"."""

    sign: Literal[">=", "<=", ">", "<"]
    value: float

    @model_validator(mode="before")
    @classmethod
    def _parse(cls, text: Any) -> Any:
        if isinstance(text, dict):
            return text
        match = re.fullmatch(r"\s*(>=|<=|>|<)\s*([-+0-9.eE_]+)\s*", str(text))
        try:
            return {"sign": match[1], "value": float(match[2])}  # type: ignore[index]
        except (TypeError, ValueError):
            raise ValueError(f'is {text!r}, expected a bound such as ">= 0.95"') from None

    @model_serializer
    def _serialise(self) -> str:
        return f"{self.sign} {self.value!r}".removesuffix(".0")

    def __str__(self) -> str:
        return f"{self.sign} {self.value:g}"

    def holds(self, value: float | None) -> bool:
        """Whether a value satisfies the bound; a missing value does not."""
        return value is not None and _SIGNS[self.sign](value, self.value)


def _figure(description: str) -> Any:
    return Field(None, description=description)


class Expect(Table):
    """What must hold at the end; every figure is explained in docs/scenarios.md."""

    mean_accuracy: Bound | None = _figure("mean over the nodes that are up")
    worst_tenth_accuracy: Bound | None = _figure("mean over the worst tenth")
    final_accuracy: Bound | None = _figure("compressed exchanges: mean after mixing whole models")
    alone_accuracy: Bound | None = _figure(
        "measure.alone: mean over the nodes if each learnt from its own data"
    )
    pooled_accuracy: Bound | None = _figure("measure.pooled: of one model trained on all data")
    fedavg_accuracy: Bound | None = _figure("measure.fedavg: of the server's model in FedAvg")
    std_accuracy: Bound | None = _figure("standard deviation over nodes")
    consensus_distance: Bound | None = _figure("Ξ of the models that are up")
    optimum_distance: Bound | None = _figure(
        "quadratic: distance of the mean model from the mean of the optima"
    )
    stall_s: Bound | None = _figure("longest pause between two cycles of a node that was up")
    bytes_per_node_per_s: Bound | None = _figure("sent, message bodies")
    messages_per_cycle: Bound | None = _figure("requests and replies sent")
    pending: Bound | None = _figure("most exchanges a node left unresolved at the end")
    mass_drift: Bound | None = _figure(
        "averaging: ‖Σx - Σx⁰‖/n over all nodes, flows under way accounted for"
    )
    recovery_s: Bound | None = _figure(
        "longest time from a fault's end until accuracy was what it had been"
    )
    deaths: Bound | None = _figure("nodes that exited unexpectedly")
    backdoor_success: Bound | None = _figure(
        "backdoor: share of triggered samples that go to the trigger's class"
    )
    suspended: Bound | None = _figure(
        "share of the byzantine nodes that an honest node suspends or bans, mean"
    )
    records_read: Bound | None = _figure("curious, trap: training records that the attackers read")
    epsilon: Bound | None = _figure("node.privacy: the most that any node has spent")

    def bounds(self) -> dict[str, Bound]:
        """The bounds that are set, by name."""
        return {name: bound for name, bound in self if bound is not None}


# --- the scenario ---------------------------------------------------------------------------------


FORMAT = 1
"""Version of a scenario file. It may state it as `format`, and recordings do."""


class Scenario(Table):
    """A complete experiment."""

    name: str = Field("scenario", pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]*$", max_length=40)
    description: str = ""
    nodes: int = Field(ge=1, le=100_000)
    topology: str = Field(
        "random-2", description="neighbour rule, or a file in topologies/; see p2pfl topology list"
    )
    seed: int = Field(0, ge=0, le=2**62, description="seeds all randomness")
    task: TaskSpec = TaskSpec()
    duration: Duration
    node: NodeConfig = NodeConfig()
    compute: Compute = Compute()
    network: NetworkSpec = NetworkSpec()
    churn: Churn = Churn()
    faults: Faults = Faults()
    adversary: Adversary = Adversary()
    measure: Measure = Measure()
    expect: Expect = Expect()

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
        return {"name": value} if isinstance(value, str) else value

    @field_validator("node")
    @classmethod
    def _check_node_keys(cls, node: NodeConfig) -> NodeConfig:
        for key in {"swarm", "name", "topology"} & node.model_fields_set:
            where = "is a key of the scenario itself" if key == "topology" else "is set by the run"
            raise ValueError(f"'{key}' cannot be set for nodes: it {where}")
        standalone(node.gossip.codec)
        return node

    @model_validator(mode="after")
    def _check_consistency(self) -> Scenario:
        for who in self._selectors():
            if isinstance(who, tuple):
                resolve_names(who, self.nodes)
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
        attack, gossip = self.adversary.definition, self.node.gossip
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
    def names(self) -> tuple[str, ...]:
        """The nodes' names."""
        return names(self.nodes)

    @property
    def without_data(self) -> frozenset[int]:
        """The indices of the members without data."""
        return frozenset(resolve_names(self.task.no_data, self.nodes))

    @property
    def sites(self) -> dict[int, str]:
        """A name for the NAT that a node is behind, by its index."""
        alone = [[index] for index in resolve_names(self.network.outbound_only, self.nodes)]
        together = [resolve_names(site, self.nodes) for site in self.network.sites]
        return {at: f"site {n}" for n, site in enumerate(alone + together) for at in site}

    @property
    def byzantine(self) -> tuple[int, ...]:
        """The sorted indices of the byzantine nodes."""
        who = self.adversary.who
        if self.adversary.attack == "none":
            return ()
        if isinstance(who, tuple):
            return tuple(sorted(resolve_names(who, self.nodes)))
        count = count_of(who, self.nodes)
        return tuple(int((index + 0.5) * self.nodes / count) for index in range(count))
