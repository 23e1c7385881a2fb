"""The gain: a factor for the updates of a loop with a large model, in place of some momentum.

Such a loop has few cycles, and momentum needs cycles to build up. The factor is the server's rate
of FedOpt (Reddi et al., arXiv:2003.00295). Only Adam gets one: SGD's rate may already be the
largest that is stable.
"""

from __future__ import annotations

from p2pfl.core.update.stage import Factors, Stage, SwarmView
from p2pfl.core.wire.capabilities import Capability

GAIN = 1.5
"""At 2, nodes with different classes take turns to win."""


def beside_gain(beta: float) -> float:
    """Return the beta that lengthens steps half as much; `GAIN` makes up for most of that."""
    return max(2 * beta - 1, 0.0)


class Gain(Stage):
    """Lengthens an update if the node has mixed since the one before."""

    def __init__(self) -> None:
        self._mixes = 0

    def adjust(self, factors: Factors, swarm: SwarmView) -> None:
        """Do nothing beside a node of release 0.2: it has no gain, so its data would count less."""
        has_mixed = swarm.mixes > self._mixes
        self._mixes = swarm.mixes
        if all(swarm.peers.supports(peer, Capability.EXTENSIONS) for peer in swarm.neighbours):
            factors.beta = beside_gain(factors.beta)
            if has_mixed and swarm.trainers:
                factors.gain = GAIN
