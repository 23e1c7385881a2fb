"""Quasi-global momentum: an estimate of the swarm's descent direction that needs no traffic.

Lin, Karimireddy, Stich, Jaggi: Quasi-Global Momentum, ICML 2021, arXiv:2102.04761, algorithm 1,
with two additions:
- Momentum is applied and updated only if an exchange happened since the last cycle. Otherwise a
  node that rarely mixes accelerates along its own data (PROTOCOL section 1).
- Movement is clipped (`JUMP`). Mixing after an absence makes the weights jump, and momentum along
  jumps lets models diverge where the loss is flat (20 nodes, 30 % asleep, four seeds: consensus
  distance 460 to 3,300 after 40 s; 0.1 to 0.2 with clipping).

Arrays are replaced or dropped, never cleared in place: the worker thread may still be reading them.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from p2pfl.core.limits import smoothed
from p2pfl.core.parameters import Vector, chunks, read_only, squared
from p2pfl.core.update.correction import CorrectionUpdate

JUMP = 2.0
"""Movement is clipped to this multiple of the mean training update's norm."""
GAIN = 1.5
"""A factor for updates, as the server's rate in FedOpt (Reddi et al., arXiv:2003.00295). Unlike
momentum, it needs no cycles to build up. At 2, nodes with different classes take turns to win."""


def beside_gain(beta: float) -> float:
    """Return the beta that lengthens steps half as much; `GAIN` makes up for most of that."""
    return max(2 * beta - 1, 0.0)


class QuasiGlobalMomentum:
    """The momentum m of PROTOCOL section 3, stored as `drift`, the term a step uses.

    That is beta m, plus the drift correction if there is one: their sum costs no further array.
    """

    def __init__(
        self, beta: float, drift: Vector | None = None, previous: Vector | None = None
    ) -> None:
        self.beta = beta
        self.drift = drift if beta else None
        self.previous = previous
        self.update_norm = 0.0

    def reset(self) -> None:
        """Discard the momentum after the weights were replaced."""
        self.drift = None
        self.previous = None

    def gated(self, mixed: bool) -> Vector | None:
        """Return the momentum term for the next cycle, (d,) read-only; None unless `mixed`."""
        return read_only(self.drift) if mixed and self.drift is not None else None

    def learn(
        self,
        x: Vector,
        learning_rate: float,
        steps: int,
        mixed: bool,
        update_norm: float = math.inf,
        correction: CorrectionUpdate | None = None,
    ) -> Iterator[None]:
        """Update the momentum with the movement since the previous cycle.

        m = beta m + (1 - beta) (x_previous - x) / (eta K), only if `mixed`; see `JUMP`.

        Args:
            x: (d,) float32, after the update was added.
            learning_rate: eta.
            steps: K.
            mixed: whether an exchange happened in this cycle.
            update_norm: l2 norm of the update.
            correction: is updated in the same passes, because it needs `previous` too.
        """
        if self.beta == 0:
            self.drift = None
        if self.beta == 0 and correction is None:
            return
        self.update_norm = smoothed(self.update_norm, update_norm)
        previous = self.previous
        if previous is None:
            previous = np.empty_like(x)
            for at in chunks(x.size):
                previous[at] = x[at]
                yield
            self.previous = previous  # only now, so that no checkpoint sees it uninitialised
            return
        drift = self.drift
        if mixed and self.beta and drift is None:
            # unlike zeros_like, zeros touches no page yet
            drift = np.zeros(x.size, np.float32) if correction is None else correction.term.copy()
        # at a learning rate of zero, any movement is noise
        mixed = mixed and self.beta > 0 and learning_rate > 0
        moved_squared = 0.0
        for at in chunks(x.size) if mixed or correction is not None else ():
            if mixed:
                moved_squared += squared(previous[at] - x[at])
            if correction is not None:
                correction.measure(at, x, previous)
            yield
        if correction is not None:
            correction.clip(self.update_norm)
        share = 0.0
        if mixed:
            scale = 1.0
            if moved_squared > (JUMP * self.update_norm) ** 2:
                scale = JUMP * self.update_norm / math.sqrt(moved_squared)
            share = scale * self.beta * (1 - self.beta) / (learning_rate * steps)
        for at in chunks(x.size):
            if correction is not None:
                if drift is not None:
                    drift[at] -= correction.term[at]
                correction.learn(at, x, previous)
            if drift is not None and mixed:
                moved = previous[at] - x[at]
                moved *= np.float32(share)
                drift[at] *= np.float32(self.beta)
                drift[at] += moved
            if drift is not None and correction is not None:
                drift[at] += correction.term[at]
            previous[at] = x[at]
            yield
        self.previous = previous
        self.drift = drift
