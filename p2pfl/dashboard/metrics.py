"""`/metrics`: a node's status in Prometheus's text format.

Unlabelled metrics come from the schema (`view`); labelled ones are defined here. Names follow
https://prometheus.io/docs/practices/naming/ (base units, `_total` for counters, `_ratio` for
fractions). Each node has its own registry, and values are read from its status at scrape time.

Label values come from small fixed sets, never from a node id, an address or a peer's text; unknown
values become "other".
"""

from __future__ import annotations

import math
import platform
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import accumulate
from typing import get_args

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from p2pfl.core.events import FaultKind, Outcome
from p2pfl.core.wire.messages import Reason, Status
from p2pfl.dashboard import view
from p2pfl.dashboard.state import DashboardState
from p2pfl.dashboard.view import Field
from p2pfl.lan.transport.cache import Cached
from p2pfl.ports import Clock

_FRESH_S = 0.5
"""Cache lifetime of the response, so that a flood of scrapes costs no more than one client."""

_UNITS = {"ratio": "_ratio", "seconds": "_seconds", "bytes": "_bytes"}

_REASONS = (*Reason, Outcome.TIMEOUT, Outcome.UNREACHABLE, Outcome.WIRE)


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
        """Returns the current metrics, in Prometheus's text format."""

    def collect(self) -> Iterator[Metric]:
        """Yield every metric."""
        status = {**self._state.status(), "streams": self._state.watchers}
        for field in (*view.FIELDS, *view.OWN):
            yield from _field_metric("p2pfl_", field, status.get(field.key))
        for field in view.SWARM:
            yield from _field_metric(
                "p2pfl_swarm_", field, (status.get("overall") or {}).get(field.key)
            )
        yield _family(
            "p2pfl_build_info",
            "Version of p2pfl and of Python; the value is always 1",
            ("version", "python"),
            {(status["version"], platform.python_version()): 1},
        )
        settings = ("name", "swarm", "fault_model", "topology", "codec")
        yield _family(
            "p2pfl_node_info",
            "Configuration of this node; the value is always 1",
            settings,
            {tuple(str(status[key]) for key in settings): 1},
        )
        exchanges = {
            (role, *kind): count
            for role, outcomes in status["exchanges"].items()
            # the reasons are in p2pfl_refusals_total
            for kind, count in _sum_by(
                tuple(Outcome), [(outcome.partition(":")[0], n) for outcome, n in outcomes.items()]
            ).items()
        }
        yield _family(
            "p2pfl_exchanges_total",
            "Exchanges of models by role of this node and outcome",
            ("role", "outcome"),
            exchanges,
        )
        members = Counter(member["status"] for member in status["members"])
        yield _family(
            "p2pfl_members",
            "Other nodes of the swarm by membership status",
            ("status",),
            {(state,): members[state] for state in Status},
        )
        refusals = [each for reasons in status["refusals"].values() for each in reasons.items()]
        yield _family(
            "p2pfl_refusals_total",
            "Faults of peers, and of non-members, by reason",
            ("reason",),
            _sum_by(_REASONS, refusals),
        )
        yield _family(
            "p2pfl_faults_total",
            "Non-fatal errors of this node, by kind",
            ("kind",),
            _sum_by(get_args(FaultKind), status["faults"].items()),
        )
        staleness = status["staleness_histogram"]
        # its last bin is open
        uppers = [repr(float(edge)) for edge in staleness["edges"][1:-1]] + ["+Inf"]
        yield HistogramMetricFamily(
            "p2pfl_staleness_cycles",
            "Staleness of mixed models, in training cycles",
            buckets=list(zip(uppers, accumulate(staleness["counts"]), strict=True)),
            sum_value=staleness["sum"],
        )


def _field_metric(prefix: str, field: Field, value: object) -> Iterator[Metric]:
    """Yield the metric of a schema field, if it has one; without a sample while it is unknown."""
    unit = _UNITS.get(field.format, "")
    name = field.metric
    if name is None:
        name = field.key.removesuffix("_s").removesuffix(unit) + unit
    size = len(value) if isinstance(value, Collection) else value
    if not name or field.format == "text":
        return
    samples: dict[tuple[str, ...], float] = {}
    if isinstance(size, int | float) and math.isfinite(size):
        samples[()] = size
    yield _family(f"{prefix}{name}", field.meaning.capitalize(), (), samples)


def _sum_by(
    known: Collection[str], counts: Iterable[tuple[str, int]]
) -> Mapping[tuple[str, ...], int]:
    """Sum counts by label; labels outside `known` become "other".

    Every series exists from the start: Prometheus's `increase` misses one that first appears at 1.
    """
    result: Counter[tuple[str, ...]] = Counter({(label,): 0 for label in (*known, "other")})
    for label, count in counts:
        result[(label if label in known else "other",)] += count
    return result


def _family(
    name: str, text: str, labels: tuple[str, ...], values: Mapping[tuple[str, ...], float]
) -> Metric:
    """Build a counter if the name ends in `_total`, else a gauge."""
    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    result = kind(name, text, labels=labels)
    for label_values, value in values.items():
        result.add_metric(label_values, value)
    return result
