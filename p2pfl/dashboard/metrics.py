"""`/metrics`: what a node counts and measures, in Prometheus's text format.

Figures are the rows of the schema (`view`), named as https://prometheus.io/docs/practices/naming/
has it: base units, `_total` for what only grows, `_ratio` for shares of one. What has labels stands
here. The registry is this node's own, so several nodes in one process do not mix, and nothing is
counted twice: every figure is read from the node's status when somebody asks.

Rule of the file: label values are of a small, known set. No node id, address or text of a stranger
becomes one; what is not known is "other".
"""

from __future__ import annotations

import math
import platform
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import accumulate

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from p2pfl.core.messages import Reason, Status
from p2pfl.dashboard import view
from p2pfl.dashboard.state import DashboardState
from p2pfl.dashboard.view import Field
from p2pfl.lan.cache import Cached
from p2pfl.ports import Clock

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_FRESH_S = 0.5
"""Whoever asks again within it gets the same answer: a flood costs no more than one who asks."""

_UNITS = {"ratio": "_ratio", "seconds": "_seconds", "bytes": "_bytes"}

_OUTCOMES = (
    *("flow", "swap", "catch-up", "caught-up", "busy", "cancelled", "replaced", "mismatched"),
    *("ignored", "repeated", "unreachable", "timeout", "wire", "malformed", "refused", "rejected"),
)
_REASONS = (*Reason, "timeout", "unreachable", "wire")
_FAULTS = (
    *("training", "evaluation", "checkpoint", "unresolved", "too-few", "bug", "journal"),
    *("evidence", "throttled"),
)


class Metrics:
    """The metrics of one node.

    Args:
        state: what its dashboard shows.
        clock: monotonic seconds.
    """

    def __init__(self, state: DashboardState, clock: Clock = time.monotonic) -> None:
        self._state = state
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(self)
        ProcessCollector(registry=self._registry)
        self.text = Cached(lambda: generate_latest(self._registry), _FRESH_S, clock)
        """All of them now, in `CONTENT_TYPE`."""

    def describe(self) -> Iterator[Metric]:
        """Nothing: the registry is not to ask for a status when it is made."""
        return iter(())

    def collect(self) -> Iterator[Metric]:
        """Each metric that has a value now; what is not known is left out."""
        status = {**self._state.status(), "streams": self._state.watchers}
        for field in (*view.FIELDS, *view.OWN):
            yield from _figure("p2pfl_", field, status.get(field.key))
        for field in view.SWARM:
            yield from _figure("p2pfl_swarm_", field, (status.get("overall") or {}).get(field.key))
        yield _labelled(
            "p2pfl_build_info",
            "Version of p2pfl and of Python; the value is always 1",
            ("version", "python"),
            {(status["version"], platform.python_version()): 1},
        )
        started_as = ("name", "swarm", "fault_model", "topology", "codec")
        yield _labelled(
            "p2pfl_node_info",
            "What this node was started as; the value is always 1",
            started_as,
            {tuple(str(status[key]) for key in started_as): 1},
        )
        exchanges = {
            (role, *kind): count
            for role, outcomes in status["exchanges"].items()
            # why something was refused is told by the refusals
            for kind, count in _by(
                _OUTCOMES, [(outcome.partition(":")[0], n) for outcome, n in outcomes.items()]
            ).items()
        }
        yield _labelled(
            "p2pfl_exchanges_total",
            "Exchanges of models by role of this node and outcome",
            ("role", "outcome"),
            exchanges,
        )
        members = Counter(member["status"] for member in status["members"])
        yield _labelled(
            "p2pfl_members",
            "Other nodes of the swarm by what this node believes of them",
            ("status",),
            {(state,): members[state] for state in Status},
        )
        refusals = [each for reasons in status["refusals"].values() for each in reasons.items()]
        yield _labelled(
            "p2pfl_refusals_total",
            "Faults of peers, and of strangers, by reason",
            ("reason",),
            _by(_REASONS, refusals),
        )
        yield _labelled(
            "p2pfl_faults_total",
            "What went wrong at this node and was survived, by kind",
            ("kind",),
            _by(_FAULTS, status["faults"].items()),
        )
        staleness = status["staleness_histogram"]
        # its last bin is open
        uppers = [repr(float(edge)) for edge in staleness["edges"][1:-1]] + ["+Inf"]
        yield HistogramMetricFamily(
            "p2pfl_staleness_cycles",
            "How many cycles behind the models were that were mixed",
            buckets=list(zip(uppers, accumulate(staleness["counts"]), strict=True)),
            sum_value=staleness["sum"],
        )


def _figure(prefix: str, field: Field, value: object) -> Iterator[Metric]:
    """The metric of a row of the schema, where it has one and its value is known."""
    unit = _UNITS.get(field.format, "")
    name = field.metric
    if name is None:
        name = field.key.removesuffix("_s").removesuffix(unit) + unit
    size = len(value) if isinstance(value, Collection) else value
    if name and field.format != "text" and isinstance(size, int | float) and math.isfinite(size):
        yield _labelled(f"{prefix}{name}", field.meaning.capitalize(), (), {(): size})


def _by(known: Collection[str], counts: Iterable[tuple[str, int]]) -> Mapping[tuple[str, ...], int]:
    """Counts summed up by a label of a known set."""
    found: Counter[tuple[str, ...]] = Counter()
    for label, count in counts:
        found[(label if label in known else "other",)] += count
    return found


def _labelled(
    name: str, text: str, labels: tuple[str, ...], values: Mapping[tuple[str, ...], float]
) -> Metric:
    """A metric; one that only grows is a counter, by its name."""
    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    found = kind(name, text, labels=labels)
    for label_values, value in values.items():
        found.add_metric(label_values, value)
    return found
