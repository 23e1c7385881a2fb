"""Weighting by data: a node with far fewer samples than its peers applies less of its own update.

It holds where the user has set it, and beside members that use no masses (`exchange/masses.py`).
Exchanges then stay symmetric, so claiming many samples gives a peer no larger step, and slows
others by at most `1 / SHARE_MIN`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping

from p2pfl.core.update.stage import Factors, Stage, SwarmView

SHARE_MIN = 0.1

RULES: Mapping[str, Callable[[float], float]] = {
    "equal": lambda ratio: 1.0,
    "linear": lambda ratio: 2 * ratio,
    "sqrt": math.sqrt,
}
"""Own samples / mean samples -> share of the update; `linear` leaves half the mean untouched."""


def update_share(rule: str, own: int, others: Collection[int]) -> float:
    """The factor for a node's updates, from `SHARE_MIN` to 1.

    Args:
        rule: one of `RULES`.
        own: its samples; 0 if that is not known.
        others: the counts that its peers claim.
    """
    ratio = own * (1 + len(others)) / (own + sum(others)) if own else 1.0
    return share_of_ratio(rule, ratio)


def share_of_ratio(rule: str, ratio: float) -> float:
    """`update_share` of a node with `ratio` times the mean number of samples."""
    return min(max(RULES[rule](ratio), SHARE_MIN), 1.0)


class DataShare(Stage):
    """The stage that sets `Factors.share`. Every packet tells its sender's samples.

    Args:
        rule: one of `RULES`.
        samples: returns this node's count, which changes with its data.
    """

    def __init__(self, rule: str, samples: Callable[[], int]) -> None:
        self._rule = rule
        self._samples = samples

    def adjust(self, factors: Factors, swarm: SwarmView) -> None:
        """Compare with the trainers that tell their count."""
        if swarm.has_masses:
            return
        counts = [claim.samples for claim in swarm.trainers.values() if claim.samples]
        factors.share = update_share(self._rule, self._samples(), counts)
