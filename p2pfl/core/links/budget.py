"""One budget chooses how often a node meets a peer, and what their exchange carries.

Nodes with unlike data gain more from meeting often than from mixing exactly. Each kind of exchange
gets the shortest cycle that the node's steps, its processor's share, the round trip and the line
allow, and the kind that then mixes the most in a second is sent. Where that is the model as it is,
nothing is gained, and the node keeps its usual cycle (`link_policy.py`).
"""

from __future__ import annotations

from typing import NamedTuple

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import AUTO, LOW_RANK, NEAR, near, round_trip_nbytes
from p2pfl.core.cycle.pace import SHARE, Bounds, asked_exchanges
from p2pfl.core.links.costs import cycle_cost_s
from p2pfl.core.links.links import Basis, Choice
from p2pfl.core.low_rank.shapes import Shapes, shapes_of
from p2pfl.core.parameters import Layout

RANK = 12
"""Half of it loses long runs, and twice as much gains little even with 40 classes."""
LINE_SHARE = 0.5
"""Of a link's rate, for the exchanges that a node begins; it answers about as many."""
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


class Budget:
    """The budget of a model that has these shapes at `RANK`, and so many exchanges a cycle."""

    def __init__(self, shapes: Shapes, exchanges: int = 1) -> None:
        self.shapes, size = shapes, shapes.size
        self._line_share = LINE_SHARE / exchanges
        self._kinds = [
            _Kind(codec, worth, nbytes + _HEADER_BYTES, cycle_cost_s(codec, size))
            for codec, worth, nbytes in (
                ("float32", 1.0, round_trip_nbytes("float32", size)),
                (NEAR, near.CARRIED, round_trip_nbytes(NEAR, size)),
                (LOW_RANK, _LOW_RANK_WORTH, shapes.nbytes),
            )
        ]

    def choose(self, rate: float, latency_s: float, bounds: Bounds) -> Choice | None:
        """Return the exchange for a link and its cycle; None for the model as it is.

        Args:
            rate: in bytes a second; 0 while no link is measured, which gets the smallest exchange.
        """
        exact, *compressed = self._kinds
        if not rate:
            return Choice(LOW_RANK, 1.0, Basis.LINK_RATE, bounds.least_s)
        rate *= self._line_share
        flight_s = latency_s / 2  # two exchanges may be in flight, and the usual cycle has two
        usual_s = max(bounds.usual_s / 2, flight_s, exact.nbytes / rate, exact.cost_s / SHARE)
        best, most = None, exact.worth / usual_s
        for kind in compressed:
            waits = {
                Basis.STEPS: bounds.least_s,
                Basis.ROUND_TRIP: flight_s,
                Basis.LINK_RATE: kind.nbytes / rate,
            }
            cycle_s = max(waits.values())  # the pace adds what it measures of the processor
            waits[Basis.PROCESSOR] = kind.cost_s / SHARE
            basis = max(waits, key=waits.__getitem__)
            if kind.worth / waits[basis] > most:
                best, most = Choice(kind.codec, 1.0, basis, cycle_s), kind.worth / waits[basis]
        return best


def budget_of(config: NodeConfig, layout: Layout) -> Budget | None:
    """Return a node's budget, if it is free to choose and low rank at least halves an exchange.

    A private update is mostly noise, which has no directions, and which only whole models average.
    """
    if config.gossip.codec != AUTO or config.gossip.part < 1 or config.is_private:
        return None
    shapes = shapes_of(layout, RANK)
    if shapes is None or 2 * shapes.nbytes > round_trip_nbytes(NEAR, layout.size):
        return None
    return Budget(shapes, asked_exchanges(config))
