"""One budget chooses how often a node meets a peer, and what their exchange carries.

Nodes with unlike data gain more from meeting often than from mixing exactly. The near codec and
low rank each get the shortest cycle that the node's steps, its processor's share, the round trip
and the line allow, and the one that then mixes more in a second is sent. Where that is low rank and
the line is not the limit, the rank rises to fill it: a large model drifts in many directions.

The model as it is would take over ten times the bytes and learn no more, so no line gets it.
"""

from __future__ import annotations

from operator import itemgetter
from typing import NamedTuple

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import AUTO, LOW_RANK, NEAR, near, round_trip_nbytes
from p2pfl.core.links.links import Basis, ExchangeChoice
from p2pfl.core.parameters import Layout
from p2pfl.gossip.rules.links.costs import cycle_cost_s
from p2pfl.gossip.rules.low_rank.shapes import Shapes, shapes_of
from p2pfl.gossip.rules.pace import SHARE, asked_exchanges

RANK = 12
"""The least. Half of it loses long runs."""
_HIGHER_RANKS = 24, 48
_LOW_RANK_WORTH = 0.6
"""It leaves some of the drift. At 0.8 it displaces whole models where those do better."""
_HEADER_BYTES = 1000
"""Of a request and its reply, about."""


class _Kind(NamedTuple):
    """A kind of exchange; its worth is how much it mixes, beside an exact one."""

    codec: str
    worth: float
    nbytes: int
    cost_s: float


class ExchangeBudget:
    """The budget of a model with so many exchanges a cycle.

    Attributes:
        ranks: the model's shapes at each rank that it may use.
        measured_s: the cost of a cycle of low rank on a device, for which there is no table;
            None on the host.
    """

    def __init__(self, ranks: dict[int, Shapes], exchanges: int = 1) -> None:
        self.ranks = ranks
        self.measured_s: float | None = None
        shapes = ranks[RANK]
        size = shapes.size
        self._exchanges = exchanges
        self._kinds = [
            _Kind(codec, worth, nbytes + _HEADER_BYTES, cycle_cost_s(codec, size))
            for codec, worth, nbytes in (
                (NEAR, near.CARRIED, round_trip_nbytes(NEAR, size)),
                (LOW_RANK, _LOW_RANK_WORTH, _mean_nbytes(shapes)),
            )
        ]

    def choose(self, rate: float, latency_s: float, least_s: float) -> ExchangeChoice:
        """Return the exchange for a link, and its cycle.

        Args:
            rate: in bytes a second, as exchanges have had it beside all other traffic. So a node
                may fill it. It is 0 while no link is measured, which gets the smallest exchange.
            least_s: the shortest cycle that the node's steps and settings allow.
        """
        if not rate:
            return ExchangeChoice(LOW_RANK, 1.0, Basis.LINK_RATE, least_s, RANK)
        rate /= self._exchanges
        options = []
        for kind in self._kinds:
            waits = {
                Basis.STEPS: least_s,
                Basis.ROUND_TRIP: latency_s / 2,  # two exchanges may be in flight
                Basis.LINK_RATE: kind.nbytes / rate,
            }
            cycle_s = max(waits.values())  # the pace adds what it measures of the processor
            cost_s = self.measured_s if kind.codec == LOW_RANK else None
            waits[Basis.PROCESSOR] = (kind.cost_s if cost_s is None else cost_s) / SHARE
            basis = max(waits, key=waits.__getitem__)
            choice = ExchangeChoice(kind.codec, 1.0, basis, cycle_s)
            options.append((kind.worth / waits[basis], waits[basis], choice))
        _, best_s, best = max(options, key=itemgetter(0))
        if best.codec != LOW_RANK:
            return best
        line_s = {
            rank: (_mean_nbytes(one) + _HEADER_BYTES) / rate for rank, one in self.ranks.items()
        }
        rank = max((one for one in line_s if line_s[one] <= best_s), default=RANK)
        return best._replace(cycle_s=max(best.cycle_s, line_s[rank]), rank=rank)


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
