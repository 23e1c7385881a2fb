"""How much of a run its nodes were away, and whether that is the churn that was asked for.

It is measured from the times at which they came and went, so it does not depend on the samples.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from p2pfl.scenario.trace import Trace

_FAR_SHARE = 0.1
_FAR_FACTOR = 2.0
"""A share is far from the one asked for if it differs by more than the first, or by this factor."""


def offline_share(trace: Trace) -> float | None:
    """The share of the run that its honest nodes were away; None for a run without absences."""
    scenario = trace.scenario
    has_churn = scenario.churn.mode != "none" or scenario.churn.absent is not None
    is_bounded = scenario.expect.offline_share is not None
    if not (has_churn or trace.done or trace.deaths or is_bounded):
        return None
    return _share_away(trace, 0.0, trace.seconds)


def churn_notes(trace: Trace) -> Iterator[str]:
    """Yield a note if the run had far more or less of its random churn than its keys say."""
    churn = trace.scenario.churn
    if churn.mode not in ("on-off", "diurnal"):
        return
    had = _share_away(trace, churn.begins_s, min(churn.ends_s or math.inf, trace.seconds))
    # the nights of a daily cycle reach `offline`, and its mean is half of that
    asked = churn.offline if churn.mode == "on-off" else churn.offline / 2
    if had is None or not asked:
        return
    is_within_factor = asked / _FAR_FACTOR <= had <= asked * _FAR_FACTOR
    if abs(had - asked) <= _FAR_SHARE and is_within_factor:
        return
    why = "few sessions vary by chance, and events and restarts add to them"
    if churn.mode == "diurnal":
        why = "that holds for many nodes and whole days of churn.period_s, which begin at noon"
    elif had < asked and not churn.steady_start:
        why = "all nodes begin online, unless churn.steady_start = true"
    yield (
        f"churn: nodes were away {had:.0%} of the time, where churn.offline = {churn.offline:g} "
        f"gives {asked:.0%} in the long run; {why}"
    )


def _share_away(trace: Trace, begin_s: float, end_s: float) -> float | None:
    """A node's time counts until it has ended, which is no absence; None if there is no time."""
    # a trace that a program has made itself has no uptimes
    if trace.steps and not len(trace.uptimes):
        return None
    ended = dict(trace.ended_s)
    ends = np.array([min(ended.get(name, end_s), end_s) for name in trace.names])
    ends[list(trace.byzantine)] = begin_s
    whole_s = np.maximum(ends - begin_s, 0).sum()
    since, until, index = trace.uptimes.T
    up_s = np.minimum(until, ends[index.astype(np.intp)]) - np.maximum(since, begin_s)
    return max(float(1 - np.maximum(up_s, 0).sum() / whole_s), 0.0) if whole_s else None
