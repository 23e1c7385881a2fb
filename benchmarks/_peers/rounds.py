"""The rounds that Flower gets in a race: as many as fit, if only steps and bytes take time.

Flower runs all of them, even if it then ends late. So neither a busy machine nor Flower's own
overhead lowers its score, and the same rounds can be computed without a clock.
"""

from __future__ import annotations

from functools import cache
from typing import NamedTuple

from _peers.cases import Case
from _peers.work import WORKS


class Plan(NamedTuple):
    rounds: int
    round_s: float


@cache
def _model_bits(work: str) -> int:
    return 32 * sum(one.numel() for one in WORKS[work].model().parameters())


def broadcast_s(case: Case) -> float:
    """Return how long the line takes to carry one model for each device, in either direction."""
    return len(WORKS[case.work].steps_s) * _model_bits(case.work) / (case.mbit * 1e6)


def fitting_rounds(case: Case, round_s: float) -> float:
    """The first round needs no broadcast, since all devices build the same first model."""
    return (case.seconds + broadcast_s(case)) / (round_s + 2 * broadcast_s(case))


def plan(case: Case, round_s: float) -> Plan:
    """Return rounds of about `round_s`, of which the last ends with the race."""
    most = int(fitting_rounds(case, max(WORKS[case.work].steps_s)))
    rounds = max(min(round(fitting_rounds(case, round_s)), most), 1)
    return Plan(rounds, (case.seconds - (2 * rounds - 1) * broadcast_s(case)) / rounds)


def steps_in(number: int, round_s: float, step_s: float) -> int:
    """Return a device's steps in a round, counted from 1. Fractions of a step carry over."""
    return max(round(number * round_s / step_s) - round((number - 1) * round_s / step_s), 1)
