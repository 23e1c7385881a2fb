"""Computes the final figures of a trace and checks the scenario's expectations.

All functions are pure. A figure that could not be measured is None and fails any bound on it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.scenario.absences import offline_share
from p2pfl.scenario.bottleneck import line_busy
from p2pfl.scenario.evidence import failures
from p2pfl.scenario.spec import Bound
from p2pfl.scenario.spec.measures import BASELINES, METRIC
from p2pfl.scenario.trace import Floats, Mark, Presence, Scores, Trace


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of checking one expectation."""

    name: str
    bound: Bound
    value: float | None
    held: bool


def check_expectations(trace: Trace) -> list[Verdict]:
    """Return a verdict for each expectation of the trace's scenario."""
    measured = figures(trace)
    bounds = trace.scenario.expect.bounds()
    return [
        Verdict(name, bound, measured.get(name), bound.holds(measured.get(name)))
        for name, bound in bounds.items()
    ]


def passed(trace: Trace) -> bool:
    """Whether all expectations held and no node died, unless `expect.deaths` allows it.

    A node that never finished starting fails the run too, but random churn always leaves some.
    So do the `failures` of `evidence.py`.
    """
    if failures(trace) or (trace.unready and trace.scenario.churn.mode == "none"):
        return False
    verdicts = check_expectations(trace)
    bounds_deaths = any(verdict.name == "deaths" for verdict in verdicts)
    return all(verdict.held for verdict in verdicts) and (bounds_deaths or not trace.deaths)


def figures(trace: Trace) -> dict[str, float | None]:
    """Return every figure that `[expect]` can bound, by name; None where not measured."""
    last = _final_mask(trace)
    accuracy = trace.accuracy[last]
    are_several = np.isfinite(accuracy).sum(axis=1) >= min(trace.scenario.nodes, 2)
    seconds = max(trace.seconds, 1e-9)
    cycles = float(np.nansum(trace.cycles[-1:]))
    messages = nodewise(np.nansum, trace.messages[-1:])
    return {
        "mean_accuracy": known_mean(nodewise(np.nanmean, accuracy)),
        "worst_tenth_accuracy": known_mean(worst_tenth(accuracy)),
        "final_accuracy": trace.final_accuracy,
        "latest_accuracy": trace.latest_accuracy,
        "mean_loss": None,
        **{name: _score(name, curve[last]) for name, curve in score_curves(trace).items()},
        "alone_accuracy": None if math.isnan(trace.alone) else trace.alone,
        "pooled_accuracy": _baseline(trace, trace.baselines.get("pooled")),
        "fedavg_accuracy": _baseline(trace, trace.baselines.get("fedavg")),
        **{f"{name}_loss": _baseline(trace, trace.baseline_losses.get(name)) for name in BASELINES},
        **trace.baseline_figures,
        "std_accuracy": known_mean(nodewise(np.nanstd, accuracy[are_several])),
        "consensus_distance": known_mean(trace.distance[last]),
        "optimum_distance": known_mean(trace.optimum[last]),
        "stall_s": _max(trace.stalls),
        "offline_share": offline_share(trace),
        "end_s": max(trace.ended_s.values()) if trace.has_ended else None,
        "line_busy": line_busy(trace),
        "bytes_per_node_per_s": known_mean(trace.sent[-1:] / seconds),
        "messages_per_cycle": known_mean(messages / cycles) if cycles else None,
        "pending": known_mean(trace.pending[-1:]),
        "mass_drift": known_mean(trace.drift[-1:]),
        "recovery_s": recovery_s(trace),
        "records_read": trace.records_read,
        "epsilon": _epsilon(trace),
        "deaths": float(len(trace.deaths)),
        "backdoor_success": known_mean(trace.backdoor[last]) if len(trace.backdoor) else None,
        "suspended": known_mean(trace.suspended[last]) if len(trace.suspended) else None,
    }


def _score(name: str, curve: Floats) -> float | None:
    """A metric that is not finite is no measurement, since infinity would keep a lower bound."""
    mean = known_mean(curve)
    return None if mean is None or (name.startswith(METRIC) and math.isinf(mean)) else mean


def _epsilon(trace: Trace) -> float | None:
    """Unbounded if, beside private nodes, one has trained without privacy."""
    is_open = any(one.steps and not one.is_private for one in trace.members.values())
    return math.inf if trace.epsilon is not None and is_open else trace.epsilon


def _baseline(trace: Trace, curve: Floats | None) -> float | None:
    """A baseline's score in the final samples; None unless it lasted to the end."""
    return None if curve is None or np.isnan(curve[-1]) else known_mean(curve[_final_mask(trace)])


def mean_accuracy(trace: Trace) -> Floats:
    """(T,) mean over the nodes that were up."""
    return nodewise(np.nanmean, trace.accuracy)


def score_curves(trace: Trace) -> dict[str, Floats]:
    """(T,) means of the test loss and of the task's metrics, by the names of their figures."""
    scores = {"mean_loss": trace.loss}
    for name, values in trace.metrics.items():
        if trace.scenario.program is None and values.shape == trace.loss.shape:
            # a task's evaluation leaves out the metrics of a model that has diverged
            values = np.where(np.isnan(values) & np.isinf(trace.loss), np.inf, values)
        scores[METRIC + name] = values
    return {
        name: np.array([known_mean(row) for row in values], np.float64)
        for name, values in scores.items()
        if not np.isnan(values).all()
    }


def last_scores(trace: Trace, index: int) -> Scores:
    """Those of one node, at the last sample that has any."""
    curves = {"accuracy": trace.accuracy, "loss": trace.loss}
    curves |= {METRIC + name: curve for name, curve in trace.metrics.items()}
    own = {name: curve[:, index] for name, curve in curves.items() if curve.size}
    scored = np.flatnonzero(~np.isnan(np.array([*own.values()])).all(axis=0))
    found = {name: float(curve[at]) for at in scored[-1:] for name, curve in own.items()}
    if trace.ended_s:
        found["seconds"] = trace.ended_s.get(trace.names[index], math.nan)
    return {name: value for name, value in found.items() if not math.isnan(value)}


def baseline_series(trace: Trace) -> dict[str, Floats]:
    """(T,) accuracy and loss of the baselines, as far as known, by the names of their figures."""
    accuracies = {**trace.baselines, "alone": np.full(len(trace.times), trace.alone)}
    curves = {f"{name}_accuracy": curve for name, curve in accuracies.items()}
    curves |= {f"{name}_loss": curve for name, curve in trace.baseline_losses.items()}
    return {name: curve for name, curve in curves.items() if not np.isnan(curve).all()}


def worst_tenth(accuracy: Floats) -> Floats:
    """(T,) mean accuracy of the worst tenth, at least one, of the nodes known at each time.

    Args:
        accuracy: (T, n), NaN where unknown.
    """
    ordered = np.sort(accuracy, axis=1)  # NaN last
    known = np.isfinite(ordered).sum(axis=1)
    found = np.full(len(ordered), np.nan)
    for row, count in enumerate(known):
        if count:
            found[row] = ordered[row, : max(1, round(count / 10))].mean()
    return found


def nodewise(statistic: Any, values: Floats) -> Floats:
    """Apply a statistic across nodes: (T, n) -> (T,), NaN where no node has a value."""
    found = np.full(len(values), np.nan)
    rows = np.isfinite(values).any(axis=1)
    if rows.any():
        found[rows] = statistic(values[rows], axis=1)
    return found


def recovery_s(trace: Trace) -> float | None:
    """The longest `recovery_of` a fault; None if no fault has one."""
    found = (recovery_of(trace, mark) for mark in trace.marks)
    return max((seconds for seconds in found if seconds is not None), default=None)


def recovery_of(trace: Trace, mark: Mark) -> float | None:
    """The time from the end of a fault until mean accuracy is back at its earlier level for good.

    A fall may show late, so the accuracy must stay there until the next mark, or the end. A fault
    without an end counts from its start, and the restart of a node counts as the end of one.

    Returns:
        Infinity if accuracy did not recover. None if the fault hit nobody or outlasts the run, for
        an attack without an end, and if no accuracy was measured before it or after it.
    """
    mean, times = mean_accuracy(trace), trace.times
    is_open = mark.until is not None and mark.until > trace.seconds
    lasts = mark.kind == "attack" and mark.until is None
    before = mean[(times < _begin_of(trace, mark)) & np.isfinite(mean)]
    end = mark.at if mark.until is None else mark.until
    if mark.is_void or is_open or lasts or not len(before) or not _is_scored_after(trace, end):
        return None
    level = before[-1] - trace.scenario.measure.recovered_within
    later = (one.at for one in trace.marks if one.at > end and not one.is_void)
    low = times[(times > end) & (times < min(later, default=math.inf)) & (mean < level)]
    back = times[(times > low.max(initial=end)) & (mean >= level)]
    return float(back[0] - end) if len(back) else math.inf


def _begin_of(trace: Trace, mark: Mark) -> float:
    """That of a start is when its nodes went down; minus infinity for late arrivals."""
    if mark.kind != "start":
        return mark.at
    downs = (one for one in trace.marks if one.kind in ("kill", "stop") and one.at <= mark.at)
    return max((one.at for one in downs if {*one.nodes} & {*mark.nodes}), default=-math.inf)


def _is_scored_after(trace: Trace, seconds: float) -> bool:
    """A program's last report holds, so samples alone do not show that it was scored again."""
    reports = (one.reported.get("accuracy") for one in trace.members.values())
    return trace.scenario.program is None or any(one and one.at > seconds for one in reports)


def _final_mask(trace: Trace) -> NDArray[np.bool_]:
    """(T,) mask of the samples that the final figures are averaged over."""
    share = 0.0 if trace.has_ended else trace.scenario.measure.last_share
    begin = trace.seconds * (1 - share)
    late: NDArray[np.bool_] = trace.times >= begin
    if not late.any() and len(late):
        late[-1] = True
    return late


def known_mean(values: Floats) -> float | None:
    """The mean without NaN. Infinity counts, so that diverged models fail their bounds."""
    known = values[~np.isnan(values)]
    return float(known.mean()) if len(known) else None


def _max(values: Floats) -> float | None:
    known = values[~np.isnan(values)]
    return float(known.max()) if len(known) else None


def nodes_up(trace: Trace) -> Floats:
    """(T,) how many nodes were up."""
    counts: Floats = (trace.presence == Presence.UP).sum(axis=1).astype(np.float64)
    return counts
