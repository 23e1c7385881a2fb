"""The tables of what goes wrong during a run: churn, faults and attacks."""

from __future__ import annotations

import difflib
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import (
    AfterValidator,
    ConfigDict,
    Field,
    TypeAdapter,
    ValidationError,
    model_validator,
)

from p2pfl.config import NonNegative, Positive
from p2pfl.scenario.spec.base import Probability, Share, Table, check_order, exactly_one
from p2pfl.scenario.spec.graphs import topology_text
from p2pfl.scenario.spec.selectors import (
    Who,
)
from p2pfl.sim.attacks import ATTACKS, Attack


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
        exactly_one([kind for kind in kinds if getattr(self, kind) is not None], kinds)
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
    steady_start: bool = Field(
        False, description="on-off: the share `offline` is away from the start; otherwise nobody"
    )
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
        idle = self.model_fields_set & {"offline", "session_s", "period_s", "steady_start"}
        if self.mode == "none" and idle:
            keys = ", ".join(sorted(idle))
            raise ValueError(f'{keys}: there is no random churn while mode is "none"')
        check_order(self.begins_s, self.ends_s)
        return self


class FaultKind(NamedTuple):
    """The description and syntax of one kind of fault in `[[faults.events]]`.

    Attributes:
        about: a short description for the reference.
        message: template for its start: {0} and {1} are the affected nodes, {all} all islands.
        who: its targets: `running` nodes, `some` nodes in any state, `two` sides [from, to], or one
            or more `islands`; a `graph` is a topology for all nodes.
        until: whether its end `may`, `must` or can `never` be given.
    """

    about: str
    message: str
    who: Literal["running", "some", "two", "islands", "graph"] = "running"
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
    "starve": FaultKind(
        "they run for only `cpu_share` of the time, also after a restart, and count as up",
        "{0} starved, at {cpu_percent:g} % of the processor",
        "some",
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
    "topology": FaultKind(
        "all nodes change to this topology, given like the scenario's own", "topology {0}", "graph"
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
    cpu_share: float = Field(
        0.03, ge=0.001, lt=1, description="the share of its processor that a starved node gets"
    )
    every_s: float = Field(
        0.1, ge=0.01, description="it gets that share once in this time; seconds make it bursts"
    )

    @model_validator(mode="after")
    def _check_kind(self) -> FaultEvent:
        given = self.__pydantic_extra__ or {}
        for key in given.keys() - FAULTS.keys():
            near = difflib.get_close_matches(key, FAULTS, n=1)
            hint = f"did you mean '{near[0]}'?" if near else f"known: {', '.join(FAULTS)}"
            if (action := key.removeprefix("re")) in ("kill", "stop", "start"):
                hint = f"did you mean '{action}' in churn.events?"
            raise ValueError(f"unknown key '{key}', {hint}")
        key = exactly_one(list(given), list(FAULTS))
        kind = FAULTS[key]
        who = given[key]
        if kind.who == "islands" and not isinstance(who, list | tuple):
            who = (who,)  # `partition = 0.5` is short for one island of that share
        try:
            takes = {"two": _TWO, "islands": _ISLANDS}.get(kind.who, _NODES)
            given[key] = topology_text(who) if kind.who == "graph" else takes.validate_python(who)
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
    def new_topology(self) -> str | None:
        """The topology to which it changes, if it is of that kind."""
        return getattr(self, self.kind) if FAULTS[self.kind].who == "graph" else None

    @property
    def who(self) -> tuple[Who, ...]:
        """Its node selectors: one, or one for each side or island."""
        if self.new_topology is not None:
            return ()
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
        None, description="how strong the attack is, in its own unit; None: its default"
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
        check_order(self.begins_s, self.ends_s)
        return self
