"""The baseline of training alone, for nodes with an end of their own: one run for each of them.

A node keeps its data, its speed and its engine, so that scores and times compare. It is spared the
scenario's churn and faults, and waits for nobody.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace

import numpy as np

from p2pfl.scenario.checks import known_mean, last_scores
from p2pfl.scenario.engine.churn import scenario_step_times
from p2pfl.scenario.engine.run import OVERRUN_FACTOR
from p2pfl.scenario.spec import Churn, Duration, Expect, Faults, Measure, Scenario
from p2pfl.scenario.spec.selectors import ByName
from p2pfl.scenario.trace import Scores, Trace


def with_runs_alone(trace: Trace, run: Callable[[Scenario, str], Trace]) -> Trace:
    """Return the trace with each node's scores alone.

    Args:
        run: plays a scenario in which only the named node is there.
    """
    scenario = trace.scenario
    step_s = scenario_step_times(scenario)
    scores = {}
    for index, name in enumerate(scenario.names):
        if index in scenario.without_data or index in scenario.byzantine:
            continue
        limit_s = trace.seconds
        if trace.has_ended:  # one that trains until it is good enough may never end alone
            limit_s *= OVERRUN_FACTOR * float(step_s[index] / step_s.min())
        scores[name] = last_scores(run(_only(scenario, name, limit_s), name), index)
    note = "alone: each node ran by itself, without faults"
    if scenario.program is not None:
        note += "; those scores are wrong if the program loads files that it saved in the swarm"
    return with_scores_alone(trace, scores, note)


def with_scores_alone(trace: Trace, scores: Mapping[str, Scores], note: str) -> Trace:
    """Return the trace with these scores and their means."""

    def mean(key: str) -> float:
        found = known_mean(np.array([one.get(key, math.nan) for one in scores.values()]))
        return math.nan if found is None else found

    return replace(
        trace,
        alone=mean("accuracy"),
        scores_alone=ByName(scores),
        baseline_losses={**trace.baseline_losses, "alone": np.full(len(trace.times), mean("loss"))},
        notes=(*trace.notes, note),
    )


def _only(scenario: Scenario, name: str, seconds: float) -> Scenario:
    node = scenario.node
    if node.stop.members:
        node = node.model_copy(update={"stop": node.stop.model_copy(update={"members": 1})})
    changes = {
        "node": node,
        "duration": Duration().model_copy(update={"seconds": seconds}),
        "churn": Churn(absent=tuple(other for other in scenario.names if other != name) or None),
        "faults": Faults(),
        "measure": Measure(samples=10),
        "expect": Expect(),
    }
    return scenario.model_copy(update=changes)
