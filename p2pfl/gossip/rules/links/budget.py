"""Chooses what an exchange carries, given the cycle that the pace asks for.

Nodes with unlike data gain more from meeting often than from mixing exactly, but each step of a
cycle drifts in further directions. So an exchange has the lowest rank that suffices for the cycle's
steps, or else the whole model. It has less if the line cannot carry that within the cycle, and the
cycle is lengthened only for the lowest rank.
"""

from __future__ import annotations

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import AUTO, LOW_RANK, NEAR, round_trip_nbytes
from p2pfl.core.links.links import Basis, ExchangeChoice
from p2pfl.core.parameters import Layout
from p2pfl.gossip.rules.low_rank.shapes import Shapes, shapes_of
from p2pfl.gossip.rules.pace import Pace, asked_exchanges

RANK = 12
"""The least. Half of it loses long runs."""
_HIGHER_RANKS = 24, 48
_WHOLE = NEAR, "float32"
_RANK_PER_STEP = 3
_HEADER_BYTES = 1000
"""Of a request and its reply, about."""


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
        whole = [(codec, 0, round_trip_nbytes(codec, ranks[RANK].size)) for codec in _WHOLE]
        self._kinds = [(LOW_RANK, rank, _mean_nbytes(one)) for rank, one in ranks.items()] + whole

    def choose(self, rate: float, latency_s: float, pace: Pace) -> ExchangeChoice:
        """Return the exchange for a link, and the shortest cycle that carries it.

        Args:
            rate: in bytes a second, as exchanges have had it beside all other traffic. So a node
                may fill it. It is 0 while no link is measured, which gets the smallest exchange.
        """
        if not rate:
            return ExchangeChoice(LOW_RANK, 1.0, Basis.LINK_RATE, pace.least_cycle_s, RANK)
        kinds = [
            (codec, rank, (nbytes + _HEADER_BYTES) * self._exchanges / rate)
            for codec, rank, nbytes in self._kinds
            if rank or self.has_whole
        ]
        waits = {
            Basis.STEPS: pace.least_cycle_s,
            Basis.ROUND_TRIP: latency_s / 2,  # two exchanges may be in flight
            Basis.LINK_RATE: kinds[0][-1],
        }
        least_s = max(waits.values())  # the pace adds what it measures of the processor
        waits[Basis.PROCESSOR] = pace.affordable_s
        basis = max(waits, key=waits.__getitem__)
        fitting = [one for one in kinds if one[-1] <= waits[basis]]
        enough = (one for one in fitting if one[1] >= _RANK_PER_STEP * pace.steps)
        codec, rank, line_s = next(enough, fitting[-1])
        return ExchangeChoice(codec, 1.0, basis, max(least_s, line_s), rank)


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
