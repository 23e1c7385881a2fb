"""Titles and formats of a run's figures.

The terminal, the report and the plots share them, so each of `checks.figures` has one name.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from pathlib import Path

from p2pfl.core.topology import EDGES
from p2pfl.scenario.checks import baseline_series, figures
from p2pfl.scenario.spec import MODELLED, Bound, Scenario
from p2pfl.scenario.spec.measures import BASELINES, METRIC, Measure
from p2pfl.scenario.trace import Floats, Trace
from p2pfl.support.text import printable
from p2pfl.support.units import count_text, list_text, size_text
from p2pfl.topology_files import is_topology_file

_TITLES = {
    "up": "nodes up",
    "latest_accuracy": "accuracy of own models",
    "mean_loss": "mean test loss",
    "alone_accuracy": "accuracy alone",
    "pooled_accuracy": "accuracy pooled",
    "fedavg_accuracy": "accuracy of FedAvg",
    "alone_loss": "loss alone",
    "pooled_loss": "loss pooled",
    "fedavg_loss": "loss of FedAvg",
    "std_accuracy": "spread of accuracy",
    "worst_tenth_accuracy": "worst tenth's accuracy",
    "consensus_distance": "mean consensus distance",
    "optimum_distance": "distance from the optimum",
    "stall_s": "longest stall",
    "offline_share": "share of the time away",
    "end_s": "time to the end",
    "line_busy": "share of the line in use",
    "bytes_per_node_per_s": "sent per node",
    "pending": "unresolved exchanges",
    "recovery_s": "accuracy back after a fault",
    "deaths": "unexpected exits",
}
_AT_ONCE_S = 0.1
_DATA_SHOWN = 32
UNKNOWN = "not measured"


def number(value: float | None) -> str:
    """Format with three decimals; a dash for None."""
    return "-" if value is None else f"{value:.3f}"


def title(name: str) -> str:
    """A figure's name in words: `stall_s` is the longest stall."""
    return _TITLES.get(name, name.removeprefix(METRIC).replace("_", " "))


def topology_name(scenario: Scenario) -> str:
    """Name the topology for a title, without a file's folder or a list of links."""
    text = scenario.topology
    if text.startswith(EDGES):
        return "edges"
    return Path(text).name if is_topology_file(text) else text


def scored_models(scenarios: Iterable[Scenario]) -> str:
    """Say in a sentence which models the curves of these scenarios show."""
    first, *others = dict.fromkeys(map(_scored_model, scenarios))
    return f"Scored: {'own or served models, by measure.model' if others else first}."


def _scored_model(scenario: Scenario) -> str:
    if scenario.program is not None:
        return "the model that each program reports on"
    if scenario.measure.model == "own" or scenario.task.name in MODELLED:
        return "each node's own model"
    return "the model that each node serves, in gossip usually its estimate of the swarm's mean"


def baselines_of(figure: str, measure: Measure) -> dict[str, str]:
    """The baselines' figures that compare with one of the swarm, by their names in a legend."""
    if figure not in ("mean_accuracy", "mean_loss"):
        return {}
    names = {"fedavg": "FedProx" if measure.fedprox_mu else "FedAvg"}
    return {names.get(name, name): figure.replace("mean", name) for name in BASELINES}


def baseline_curves(trace: Trace, figure: str = "mean_accuracy") -> dict[str, Floats]:
    """The accuracy or loss, (T,), of each baseline that was measured, by its name in a legend."""
    curves, keys = baseline_series(trace), baselines_of(figure, trace.scenario.measure)
    return {name: curves[key] for name, key in keys.items() if key in curves}


def figure_text(name: str, value: float | None) -> str:
    """Format a figure with its unit."""
    if value is None or math.isnan(value):
        return UNKNOWN
    if math.isinf(value):
        return "never" if name == "recovery_s" else "without bound"
    if name.endswith("_accuracy"):
        return f"{value:.3f}"
    if name.endswith("_per_s"):
        return f"{size_text(value)}/s"
    if name == "recovery_s" and value < _AT_ONCE_S:
        return "at once"  # by the first sample after the fault
    if name.endswith("_s"):
        return f"{value:.3g} s"
    return f"{value:.3g}"


def bound_text(name: str, bound: Bound) -> str:
    """Format a bound in its figure's unit: `≤ 80 kB/s`."""
    sign = {">=": "≥", "<=": "≤"}.get(bound.sign, bound.sign)
    if name.endswith("_per_s"):
        return f"{sign} {size_text(bound.value)}/s"
    return f"{sign} {bound.value:g}" + (" s" if name.endswith("_s") else "")


def other_figures(trace: Trace) -> dict[str, str]:
    """Format the figures that have no expectation, by title, the links used and the actions."""
    bounds = trace.scenario.expect.bounds()
    known = {name: value for name, value in figures(trace).items() if name not in bounds}
    found = {
        title(name): figure_text(name, value) for name, value in known.items() if value is not None
    }
    found["links used"] = str(trace.link_use)
    done = actions_text(trace)
    return {**found, "done to nodes": done} if done else found


def data_texts(trace: Trace) -> list[str]:
    """Say which data each node got, as in `Rome (n1): Rome, 120 rows`, if the nodes have labels."""
    labels = trace.node_labels
    texts = []
    for name, data in trace.node_data.items() if labels.shown else ():
        rows = "" if data.rows is None else f", {count_text(data.rows, 'row')}"
        texts.append(f"{labels.title(name)}: {printable(list_text(data.parts))}{rows}")
    if len(texts) > _DATA_SHOWN:
        return [*texts[:_DATA_SHOWN], f"{len(texts) - _DATA_SHOWN:,} more nodes: see summary.json"]
    return texts


def percent(share: float) -> str:
    """Format a share of 0 .. 1, never rounding a positive one to zero."""
    return "< 0.1%" if 0 < share < 0.001 else f"{share:.1%}"


def run_size_text(trace: Trace) -> str:
    """Describe a run's size: `20 nodes for 60 s, computed in 4.2 s, 24,000 local steps`."""
    wall = f"{trace.wall_s:.3g}" if trace.wall_s < 100 else f"{trace.wall_s:,.0f}"
    nodes, seconds = count_text(trace.scenario.nodes, "node"), f"{trace.seconds:,.4g}"
    return f"{nodes} for {seconds} s, computed in {wall} s, {trace.steps:,} local steps"


def actions_text(trace: Trace) -> str:
    """Summarise the actions on nodes, as in `1 killed, 1 started again`; empty if none."""
    order = ("killed", "asked to stop", "started again", "joined late", "frozen", "fell asleep")
    done = [(trace.done.get(what, 0), what) for what in order]
    return ", ".join(f"{count:,} {what}" for count, what in done if count)
