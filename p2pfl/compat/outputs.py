"""JSON fields, metrics and labels of 0.1, added beside their successors.

Nothing is added where a reader of 0.2 would count it twice: the roles under `exchanges`, and the
values of labels.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from p2pfl.config.old_keys import old_value

if TYPE_CHECKING:
    from prometheus_client.core import Metric

FIELDS: Mapping[str, str] = {
    "swarm": "run",
    "swarm_certificate": "run_certificate",
    "fault_model": "trust",
    "throttled": "holding",
    "incompatible": "others",
    "reply_cache_bytes": "kept_bytes",
}
"""New field or label -> old."""

_LISTS_OF_NODES = ("reports", "nodes")

METRICS: Mapping[str, str] = {
    "p2pfl_reply_cache_bytes": "p2pfl_kept_answers_bytes",
    "p2pfl_throttled_reasons": "p2pfl_holding_reasons",
}
"""New gauge -> old."""


def with_old_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """A copy of a JSON object that also has the old names of its fields, and of its nodes'."""
    both = dict(fields)
    for new, old in FIELDS.items():
        if new in fields:
            both[old] = old_value(new, fields[new])
    for name in _LISTS_OF_NODES:
        if isinstance(fields.get(name), list):
            both[name] = [with_old_fields(node) for node in fields[name]]
    return both


def with_old_metrics(metrics: Iterable[Metric]) -> Iterator[Metric]:
    """Yield the metrics, and the renamed ones under their old names too."""
    for metric in metrics:
        if metric.name == "p2pfl_node_info":
            metric.samples = [
                sample._replace(labels=with_old_fields(sample.labels)) for sample in metric.samples
            ]
        yield metric
        if metric.name in METRICS:
            old = copy.copy(metric)
            old.name = METRICS[metric.name]
            old.documentation = f"Deprecated name of {metric.name}"
            old.samples = [sample._replace(name=old.name) for sample in metric.samples]
            yield old
