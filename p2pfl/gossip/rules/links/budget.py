"""Chooses what an exchange carries, given the cycle that the pace asks for.

Nodes with unlike data gain more from meeting often than from mixing exactly, but each step of a
cycle drifts in further directions. So an exchange is the smallest that suffices for the cycle's
steps: a low rank, the near codec, or the model as it is. It is smaller still if the line cannot
carry that within the cycle, and the cycle is lengthened only for the lowest rank.

For a model of one chunk, no low rank suffices. It would save no CPU time there, and cost two points
(`board.py script-joined`).
"""

from __future__ import annotations

import math
from typing import NamedTuple

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import AUTO, LOW_RANK, NEAR, round_trip_nbytes
from p2pfl.core.links.links import Basis, ExchangeChoice
from p2pfl.core.parameters import CHUNK, Layout
from p2pfl.gossip.rules.low_rank.shapes import Shapes, shapes_of
from p2pfl.gossip.rules.pace import Pace, asked_exchanges

RANK = 12
"""The least. Half of it loses long runs."""
_HIGHER_RANKS = 24, 48
_RANK_PER_STEP = 4
"""With 3, a recommender's embeddings lose a point (`board.py recommender-fast-4`)."""
_NEAR_STEPS = 16
"""After more, the model as it is learns faster than in the near codec."""
_HEADER_BYTES = 1000
"""Of a request and its reply, about."""


class _Kind(NamedTuple):
    """A kind of exchange, with the most steps for which it suffices; a whole model has no rank."""

    codec: str
    rank: int
    nbytes: int
    steps: float


class ExchangeBudget:
    """The exchanges that a model may make, so many in each cycle.

    Attributes:
        ranks: the model's shapes at each rank that it may use.
        has_whole: whether one may carry the whole model. On a device it may not, since the codec
            would fetch all weights to the host.
    """

    def __init__(self, ranks: dict[int, Shapes], exchanges: int = 1) -> None:
        self.ranks, self.has_whole = ranks, True
        self._exchanges = exchanges
        size = ranks[RANK].size
        self._kinds = [
            _Kind(LOW_RANK, rank, _mean_nbytes(one), rank / _RANK_PER_STEP if size > CHUNK else 0)
            for rank, one in ranks.items()
        ] + [
            _Kind(codec, 0, round_trip_nbytes(codec, size), steps)
            for codec, steps in ((NEAR, _NEAR_STEPS), ("float32", math.inf))
        ]

    def choose(self, rate: float, latency_s: float, pace: Pace) -> ExchangeChoice:
        """Return the exchange for a link, and the shortest cycle that carries it.

        Args:
            rate: in bytes a second, as exchanges have had it beside all other traffic. So a node
                may fill it. It is 0 while no link is measured, which gets the smallest exchange.
        """
        if not rate:
            return ExchangeChoice(LOW_RANK, 1.0, Basis.LINK_RATE, pace.least_cycle_s, RANK)
        line_s = {
            kind: (kind.nbytes + _HEADER_BYTES) * self._exchanges / rate
            for kind in self._kinds
            if kind.rank or self.has_whole
        }
        waits = {
            Basis.STEPS: pace.least_cycle_s,
            Basis.ROUND_TRIP: latency_s / 2,  # two exchanges may be in flight
            Basis.LINK_RATE: min(line_s.values()),
        }
        least_s = max(waits.values())  # the pace adds what it measures of the processor
        waits[Basis.PROCESSOR] = pace.affordable_s
        basis = max(waits, key=waits.__getitem__)
        fitting = [kind for kind in line_s if line_s[kind] <= waits[basis]]
        best = next((kind for kind in fitting if kind.steps >= pace.steps), fitting[-1])
        return ExchangeChoice(best.codec, 1.0, basis, max(least_s, line_s[best]), best.rank)


def _mean_nbytes(shapes: Shapes) -> int:
    """Return the payload bytes of an exchange of low rank, whose two sides take turns."""
    return (shapes.nbytes + shapes.turned.nbytes) // 2


def allows_low_rank(config: NodeConfig) -> bool:
    """Whether its settings let a node begin exchanges of low rank.

    A private update is mostly noise, which has no directions, and which only whole models average.
    """
    is_free = config.gossip.codec == AUTO and config.gossip.part == 1
    return is_free and not config.is_private and config.fault_model != "byzantine"


def budget_of(config: NodeConfig, layout: Layout) -> ExchangeBudget | None:
    """Return a node's budget, if it is free to choose and low rank at least halves an exchange."""
    if not allows_low_rank(config):
        return None
    most_bytes = round_trip_nbytes(NEAR, layout.size) / 2
    found = (shapes_of(layout, rank) for rank in (RANK, *_HIGHER_RANKS))
    ranks = {one.rank: one for one in found if one is not None and _mean_nbytes(one) <= most_bytes}
    return ExchangeBudget(ranks, asked_exchanges(config)) if RANK in ranks else None
