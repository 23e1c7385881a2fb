"""The tables of what a run measures, and of the bounds that it must keep."""

from __future__ import annotations

import operator
import re
from collections.abc import Callable
from typing import Any, Literal

from pydantic import (
    Field,
    model_serializer,
    model_validator,
)

from p2pfl.config import NonNegative, Positive
from p2pfl.scenario.spec.base import Table

METRIC = "metrics."
"""Begins the name of a figure that is one of the task's metrics."""
BASELINES = ("pooled", "fedavg", "alone")
"""The keys of `Measure` that ask for one; each has the figures NAME_accuracy and NAME_loss."""


class Measure(Table):
    """How the swarm is sampled."""

    samples: int = Field(100, ge=2, le=10_000, description="samples over the whole run")
    model: Literal["served", "own"] = Field(
        "served",
        description="what all curves and figures score: the model that a node hands out, usually "
        "its estimate of the swarm's mean, or the one that it trains",
    )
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
        description="local steps of the fastest node in a round of FedAvg; by default a round for "
        "each exchange that it initiates",
    )
    fedprox_mu: NonNegative = Field(0.0, description="weight of FedProx's proximal term in FedAvg")

    @model_validator(mode="after")
    def _check_keys(self) -> Measure:
        for key in ("fedavg_steps", "fedprox_mu"):
            if getattr(self, key) and not self.fedavg:
                raise ValueError(f"{key} does nothing without fedavg = true")
        return self


_SIGNS: dict[str, Callable[[float, float], bool]] = {
    ">=": operator.ge,
    "<=": operator.le,
    ">": operator.gt,
    "<": operator.lt,
}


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
        except TypeError, ValueError:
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
    final_accuracy: Bound | None = _figure("mean at the last sample")
    latest_accuracy: Bound | None = _figure("the same of the nodes' own models")
    mean_loss: Bound | None = _figure("test loss, mean over the nodes that are up")
    metrics: dict[str, Bound] = Field({}, description="the same of the task's metrics, by name")
    alone_accuracy: Bound | None = _figure(
        "measure.alone: mean over the nodes if each learnt from its own data"
    )
    pooled_accuracy: Bound | None = _figure("measure.pooled: of one model trained on all data")
    fedavg_accuracy: Bound | None = _figure("measure.fedavg: of the server's model in FedAvg")
    alone_loss: Bound | None = _figure("test loss of that baseline")
    pooled_loss: Bound | None = _figure("likewise")
    fedavg_loss: Bound | None = _figure("likewise")
    std_accuracy: Bound | None = _figure("standard deviation over nodes")
    consensus_distance: Bound | None = _figure("Ξ of the models that are up")
    optimum_distance: Bound | None = _figure(
        "quadratic: distance of the mean model from the mean of the optima"
    )
    stall_s: Bound | None = _figure("longest pause between two cycles of a node that was up")
    offline_share: Bound | None = _figure("share of their time that nodes were away")
    end_s: Bound | None = _figure("program, epochs: when the last node ended")
    line_busy: Bound | None = _figure("network.shared_bytes_per_s: share of it that was used")
    bytes_per_node_per_s: Bound | None = _figure("sent, message bodies")
    messages_per_cycle: Bound | None = _figure("requests and replies sent")
    pending: Bound | None = _figure("most exchanges a node left unresolved at the end")
    mass_drift: Bound | None = _figure(
        "averaging: ‖Σx - Σx⁰‖/n over all nodes, exchanges under way accounted for"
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
        found = {name: bound for name, bound in self if isinstance(bound, Bound)}
        return found | {METRIC + name: bound for name, bound in self.metrics.items()}

    def __hash__(self) -> int:
        return hash(frozenset(self.bounds().items()))
