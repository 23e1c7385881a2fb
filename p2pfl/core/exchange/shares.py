"""The share that each member's data are meant to have in what the swarm solves.

A member that is slow or often away counts less than this.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

from p2pfl.config import NodeConfig
from p2pfl.core.update.sample_weighting import RULES, share_of_ratio


class WeightingRule(StrEnum):
    """How a member is weighted; the values are stated in packets and in receipts."""

    ROOT = "root"
    """The default. By rows, a class that only small sites have is lost; with equal masses, a few
    wrong labels weigh too much."""
    ROWS = "rows"
    LINEAR = "linear"
    SQRT = "sqrt"
    EQUAL = "equal"
    """It applies its updates in full, and tells peers no count."""
    FULL = "full"
    """It applies its updates in full, but tells its count, as with `train.momentum = 0`."""
    ROUNDS = "lockstep"
    """All members of a run in rounds count equally; seals store it under this name."""
    UNKNOWN = "unknown"
    """It has not stated its rule yet, or one of a later release."""

    @classmethod
    def _missing_(cls, value: object) -> WeightingRule:
        return cls.UNKNOWN


POWERS = {WeightingRule.ROOT: 0.5, WeightingRule.ROWS: 1.0}
"""For the rules that use masses, the power of its rows that a member's mass is."""


class Stake(NamedTuple):
    """The rule in force at a member, and the rows that it tells peers; 0 if it tells none."""

    rule: WeightingRule
    rows: int


def configured_rule(config: NodeConfig) -> WeightingRule:
    """Return the rule that a gossiping node asks for."""
    if config.uses_masses:
        return WeightingRule.ROWS if config.weighting == "rows" else WeightingRule.ROOT
    is_full = config.weighting == "equal" and config.tells_samples
    return WeightingRule.FULL if is_full else WeightingRule(config.weighting)


def intended_shares(stakes: Mapping[str, Stake]) -> dict[str, float]:
    """Return shares that sum to 1; none if they depend on an unknown rule, or if rules clash."""
    rules = {one.rule for one in stakes.values()}
    counts = [one.rows for one in stakes.values() if one.rows] or [1]
    weights: dict[str, float] = {}
    if rules & POWERS.keys():
        if len(rules) > 1:
            return {}
        power = POWERS[rules.pop()]
        mean = sum(count**power for count in counts) / len(counts)
        weights = {member: one.rows**power or mean for member, one in stakes.items()}
    else:
        mean = sum(counts) / len(counts)
        for member, (rule, rows) in stakes.items():
            if (
                rule is WeightingRule.UNKNOWN and 0 < rows < mean
            ):  # from the mean on, all rules agree
                return {}
            weights[member] = share_of_ratio(rule, rows / mean) if rows and rule in RULES else 1.0
    total = sum(weights.values())
    return {member: weight / total for member, weight in weights.items()}
