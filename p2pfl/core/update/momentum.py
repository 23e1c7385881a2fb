"""Quasi-global momentum: an estimate of the swarm's descent direction that needs no traffic.

Lin, Karimireddy, Stich, Jaggi: Quasi-Global Momentum, ICML 2021, arXiv:2102.04761, algorithm 1,
with three additions:
- It learns faster while the model is fresh (`FRESH_RATE`). At the paper's rate of 1 - beta it takes
  1 / (1 - beta)^2 updates to build up, which is a hundred among ten nodes.
- Momentum is applied and updated only if an exchange happened since the last cycle. Otherwise a
  node that rarely mixes accelerates along its own data (PROTOCOL section 1).
- Movement is clipped (`JUMP`). Mixing after an absence makes the weights jump, and momentum along
  jumps lets models diverge where the loss is flat (20 nodes, 30 % asleep, four seeds: consensus
  distance 460 to 3,300 after 40 s; 0.1 to 0.2 with clipping).

Arrays are replaced or dropped, never cleared in place: the worker thread may still be reading them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

import numpy as np

from p2pfl.core.durations import SMOOTHING
from p2pfl.core.limits import smoothed
from p2pfl.core.parameters import CHUNK, Vector, chunks, read_only, squared
from p2pfl.core.update.correction import CorrectionUpdate
from p2pfl.core.update.delay import Delay
from p2pfl.core.update.stage import Factors, Stage, SwarmView

JUMP = 2.0
"""Movement is clipped to this multiple of the mean training update's norm."""
FRESH_WEIGHT = 1.0
"""A model is fresh if it takes part in two full averages for each update."""
FRESH_RATE = 1 / 3
"""The rate at which m learns in a fresh model, whose movement is the swarm's. A stale one moves
along its own data, and ends up to a point lower at such a rate."""


class QuasiGlobalMomentum:
    """The momentum m of PROTOCOL section 3, stored as `drift`, the term a step uses.

    That is beta m, plus the drift correction if there is one: their sum costs no further array.

    Attributes:
        freshness: the weight that flows have lately mixed into the model for each update. It is
            small with slow lines, small parts or few peers awake.
    """

    def __init__(
        self, beta: float, drift: Vector | None = None, previous: Vector | None = None
    ) -> None:
        self.beta = beta
        self.drift = drift if beta else None
        self.previous = previous
        self.update_norm = 0.0
        self.freshness = 0.0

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

        m += rate ((x_previous - x) / (eta K) - m), only if `mixed`; see `JUMP` and `FRESH_RATE`.

        Args:
            x: (d,) float32, after the update was added.
            learning_rate: eta, at the highest level (`schedule.py`).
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
        # Nothing can change a model of one chunk between the passes, so they share their results.
        is_one_chunk = x.size <= CHUNK
        moved_squared = 0.0
        for at in chunks(x.size) if mixed or correction is not None else ():
            if mixed:
                moved = previous[at] - x[at]
                moved_squared += squared(moved)
            if correction is not None:
                correction.measure(at, x, previous, keep=is_one_chunk)
            if not is_one_chunk:
                yield
        if correction is not None:
            correction.clip(self.update_norm)
        rate = max(1 - self.beta, FRESH_RATE * min(self.freshness / FRESH_WEIGHT, 1))
        share = 0.0
        if mixed:
            scale = 1.0
            if moved_squared > (JUMP * self.update_norm) ** 2:
                scale = JUMP * self.update_norm / math.sqrt(moved_squared)
            share = scale * self.beta * rate / (learning_rate * steps)
        for at in chunks(x.size):
            part = None if drift is None else drift[at]
            if correction is not None:
                if part is not None:
                    part -= correction.term[at]
                correction.learn(at, x, previous)
            if part is not None and mixed:
                moved = moved if is_one_chunk else previous[at] - x[at]
                moved *= np.float32(share)
                part *= np.float32(1 - rate)
                part += moved
            if part is not None and correction is not None:
                part += correction.term[at]
            previous[at] = x[at]
            yield
        self.previous = previous
        self.drift = drift


class Momentum(Stage):
    """The stage that chooses beta, and the cycles in which momentum is applied and updated.

    Those are the cycles with a mix, and those within a long round trip of one (`delay.py`). Mixes
    are counted from start to start, and from end to end, because most exchanges finish during
    training: a node that trains without pauses has almost none between two cycles.

    Args:
        beta_among: returns beta for so many nodes that train.

    Attributes:
        mixed_weight: of the flows since the latest update, each times its share of the model.
    """

    def __init__(
        self, estimate: QuasiGlobalMomentum, delay: Delay, beta_among: Callable[[int], float]
    ) -> None:
        self.estimate = estimate
        self.delay = delay
        self.is_on = estimate.beta > 0
        self._beta_among = beta_among
        self.mixed_weight = 0.0
        self.ignore_mixes(0)

    def ignore_mixes(self, mixes: int) -> None:
        """Count only the mixes after so many."""
        self._mixes_at_start = self._mixes_at_end = mixes

    def begin_cycle(self, mixes: int) -> Vector | None:
        """Return `estimate.drift` if it applies to the cycle that begins."""
        has_mixed = mixes > self._mixes_at_start
        self._mixes_at_start = mixes
        return self.estimate.gated(has_mixed or self.delay.is_between_flows)

    def end_cycle(self, mixes: int) -> bool:
        """Return whether the estimate learns from the cycle that has ended."""
        has_mixed = mixes > self._mixes_at_end
        self._mixes_at_end = mixes
        self.estimate.freshness += SMOOTHING * (self.mixed_weight - self.estimate.freshness)
        self.mixed_weight = 0.0
        self.delay.on_cycle(has_mixed=has_mixed)
        return has_mixed or self.delay.is_between_flows

    def adjust(self, factors: Factors, swarm: SwarmView) -> None:
        """Set beta by the size of the swarm, and lower it where round trips are long."""
        factors.beta = self.delay.damped(self._beta_among(1 + len(swarm.trainers)))

    def on_cycle(self, steps: int, cycle_s: float, round_trip_s: float, now: float) -> None:
        """Measure the delay."""
        self.delay.measure(round_trip_s, cycle_s)

    def saved(self) -> dict[str, Vector | None]:
        """The estimate, and the weights from which it measures movement."""
        return {"momentum": self.estimate.drift, "previous": self.estimate.previous}

    def reset(self) -> None:
        """See `Stage`."""
        self.delay.on_replaced()
        self.estimate.reset()
