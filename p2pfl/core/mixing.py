"""The staleness-aware averaging of two models, chunk by chunk as their bytes arrive.

One exchange moves one *flow* f = c (v - x): the responder adds it, the initiator subtracts exactly
the same decoded values, so the sum of the two models does not change, whatever the weight, clip or
codec (AD-PSGD's pairwise averaging, Lian et al., ICML 2018, arXiv:1710.06952; staleness functions
of FedAsync, Xie et al. 2019, arXiv:1903.03934, section 5.2).

    Mixing         the arithmetic of one payload, as far as its bytes are there
    MixingBudget   how much of a model its exchanges may take

Rule of the file: a chunk that was begun is finished, and every invariant holds coordinate by
coordinate, so what happens between two chunks can do no harm.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.codecs import CODECS, Encoded
from p2pfl.core.parameters import CHUNK, Vector

STALENESS_MAX = 1e6
"""Cycles; beyond it a model is as old as can be."""

WEIGHT_MIN = 0.05
"""An exchange with less weight than this is not worth its bytes: BUSY instead."""

Step: TypeAlias = Callable[[slice], bool]
"""Does the values of one chunk; False if nothing may flow from that chunk on."""


class Mixing:
    """The arithmetic of one payload: whole chunks are done as soon as their bytes are there.

    Whoever is given one tells it how far the bytes are until all is done, or calls `abort`.

    Args:
        payload: whose bytes arrive, or are made.
        step: does one chunk.
        ended: called once, with whether all chunks were done and none was refused.
        done: values that were done before.
        is_reply: the payload becomes the reply: what does not flow is zero in it.

    Attributes:
        done: values that need no more work.
        is_over: `ended` was called.
        look: shown each chunk before it is done; False if nothing may flow from that chunk on.
        then: called after `ended`, with what surprised us, if anything did.
    """

    __slots__ = (
        *("_ended", "_is_reply", "_is_stopped", "_payload", "_step"),
        *("done", "is_over", "look", "then"),
    )

    def __init__(
        self,
        payload: Encoded,
        step: Step | None = None,
        ended: Callable[[bool], None] | None = None,
        done: int = 0,
        *,
        is_reply: bool = False,
    ) -> None:
        self._payload = payload
        self._step = step
        self._ended = ended
        self._is_reply = is_reply
        self._is_stopped = False
        self.done = done
        self.is_over = False
        self.look: Step | None = None
        self.then: Callable[[Exception | None], None] | None = None

    def advance(self, received: int) -> int:
        """Do all whole chunks of which the first `received` bytes of the payload tell.

        Returns:
            How many bytes of the payload are final: they may be sent back.
        """
        payload, codec = self._payload, CODECS[self._payload.codec]
        try:
            while not self.is_over:
                at = slice(self.done, min(self.done + CHUNK, payload.size))
                if codec.nbytes(at.stop) > received:
                    break
                if self.look is not None and not self.look(at):
                    self._is_stopped = True
                if not self._is_stopped and self._step is not None:
                    self._is_stopped = not self._step(at)
                if self._is_stopped and self._is_reply:
                    payload.chunk(at)[:] = 0
                self.done = at.stop
                if self.done == payload.size:
                    self._end(None)
        except Exception as error:
            self._end(error)
            raise
        return codec.nbytes(self.done)

    def abort(self) -> None:
        """The rest does not flow, for either end; nothing happens if all is done."""
        self._end(None)

    def __del__(self) -> None:
        # whoever was to tell it how far the bytes are may have failed before the first of them
        self.abort()

    def _end(self, error: Exception | None) -> None:
        if self.is_over:
            return
        self.is_over, payload = True, self._payload
        try:
            if self._is_reply and self.done < payload.size:
                payload.data[CODECS[payload.codec].nbytes(self.done) :] = 0
            if self._ended is not None:
                self._ended(self.done == payload.size and not self._is_stopped)
        finally:
            if self.then is not None:
                self.then(error)

    def __iter__(self) -> Iterator[None]:
        """Do what is left, all bytes being there: one chunk at each step."""
        codec, size = CODECS[self._payload.codec], self._payload.size
        while not self.is_over:
            self.advance(codec.nbytes(min(self.done + CHUNK, size)))
            yield


def finish(mixing: Mixing | None) -> None:
    """Do all that is left at once: all bytes are there, and nobody waits meanwhile."""
    for _ in mixing or ():
        pass


class FlowNorm:
    """Adds up the l2 norm of a flow, and stops it where it becomes too large.

    Args:
        most: l2 norm beyond which no further chunk flows.

    Attributes:
        is_cut: it was stopped.
    """

    def __init__(self, most: float = math.inf) -> None:
        self.squared = 0.0
        self.is_cut = False
        self._most_squared = most * most

    def takes(self, size_squared: float) -> bool:
        """Count one more chunk, if the flow may have it."""
        if self.squared + size_squared > self._most_squared:
            self.is_cut = True
            return False
        self.squared += size_squared
        return True

    @property
    def norm(self) -> float:
        """l2 norm of the flow so far."""
        return float(np.sqrt(self.squared))


@dataclass(frozen=True, slots=True)
class MixResult:
    """What one message did, for the journal.

    Attributes:
        outcome: as in `events.Exchanged`.
        norm: size of the flow, complete once the mixing is over; None if none flowed.
        distance, reach: how far away a model was that was refused for it, and what was the most.
    """

    outcome: str
    weight: float = 0.0
    staleness: float = 0.0
    norm: FlowNorm | None = None
    distance: float = 0.0
    reach: float = 0.0


# --- how much flows -----------------------------------------------------------------------------


def staleness(
    *,
    version_lag_steps: int,
    cycle_steps: int,
    lag_cycles: float,
    rested_s: float,
    round_trip_s: float,
    cycle_s: float,
) -> float:
    """How old a received model is, in cycles: the largest of four local measurements.

    No clock of one node is compared with another's (PROTOCOL section 5).

    Args:
        version_lag_steps: newest own-step count known of the sender minus the message's.
        cycle_steps: the sender's K, >= 1.
        lag_cycles: own cycles the sender expects to take before it applies the answer.
        rested_s: time the data lay at its holders, each by its own clock.
        round_trip_s: mean round trip to the sender.
        cycle_s: the receiver's own mean cycle time; 0 while it has none.

    Returns:
        At most `STALENESS_MAX`: the sender chooses some of these numbers, and means are made of it.
    """
    ages = [max(version_lag_steps, 0) / max(cycle_steps, 1), lag_cycles]
    if cycle_s > 0:
        ages += [rested_s / cycle_s, round_trip_s / cycle_s]
    return min(max(ages), STALENESS_MAX)


def mixing_weight(tau: float, *, weight: float, fresh_cycles: float, exponent: float) -> float:
    """c = c0 s(tau), with s = 1 up to `fresh_cycles`, (tau / fresh_cycles)^-exponent beyond."""
    if tau <= fresh_cycles:
        return weight
    return float(weight * (tau / fresh_cycles) ** -exponent)


class MixingBudget:
    """How much of its model a node may promise, so that exchanges that cross do not diverge.

    An open exchange sets a share q of the model aside until its end is known; answering with weight
    c leaves 1 - c of what there was. With kappa, what is surely left of the model last spoken for,
    and Q, all that is set aside, every exchange keeps kappa (1 - c) >= Q. Then each model stays a
    convex combination of (possibly old) models, which converges for any bounded delay (Tsitsiklis,
    Bertsekas, Athans: Distributed asynchronous optimization, IEEE TAC 31(9), 1986).

    What is unresolved is not in the account: its flow comes late and once, which disturbs but
    cannot feed back, and a dead peer must not hold the node up.

    Args:
        weight: c0, the most that one exchange takes.
    """

    def __init__(self, weight: float) -> None:
        self._weight = weight
        self._left = 1.0

    def renew(self) -> None:
        """Nobody was promised anything: the account begins anew."""
        self._left = 1.0

    def request_weight(self, reserved: float) -> float:
        """q of the next exchange, 0 if it would not be worth it.

        At most half of what is free: if all asked with all they have, all would be BUSY for all,
        and nothing would ever mix.

        Args:
            set_aside: Q.
        """
        free = (self._left - reserved) / 2
        return min(self._weight, free) if free >= min(self._weight, WEIGHT_MIN) else 0.0

    def max_reply_weight(self, reserved: float) -> float:
        """The largest weight an answer may have now, 0 if it would not be worth it."""
        most = 1 - reserved / self._left if self._left > reserved else 0.0
        return most if most >= WEIGHT_MIN else 0.0

    def answered(self, weight: float) -> None:
        """An answer with this weight left less of our model."""
        self._left *= 1 - weight

    def settled(self, weight: float) -> None:
        """An exchange of ours was settled with this weight."""
        self._left = max(self._left - weight, 0.0)


# --- the arithmetic of one chunk ----------------------------------------------------------------


def squared(values: Vector) -> float:
    """|values|^2 of (n,) float32, infinite where the square of a huge one overflows."""
    with np.errstate(over="ignore", invalid="ignore"):
        return float(np.dot(values, values))


def add_flow_step(
    x: Vector, received: Encoded, weight: float, rng: np.random.Generator, norm: FlowNorm
) -> Step:
    """Mixes a received model into `x`, and turns the received bytes into the flow's bytes.

    The answer is written over the question, so an exchange costs no second buffer.

    Args:
        x: (d,) float32, changed in place.
        received: the other's model of d values, finite; becomes the encoded flow.
        weight: c.
        rng: for codecs that round by chance.
        norm: adds up the size of the flow, and may stop it.
    """
    codec = CODECS[received.codec]

    def step(at: slice) -> bool:
        data, size = received.chunk(at), at.stop - at.start
        flow = codec.decode(data, size)
        with np.errstate(over="ignore", invalid="ignore"):
            flow -= x[at]
            flow *= np.float32(weight)
            size_squared = float(np.dot(flow, flow))
            if not math.isfinite(size_squared):
                # what overflows, or is not a number here, does not flow: the other end is whole
                np.nan_to_num(flow, copy=False, nan=0.0, posinf=0.0, neginf=0.0)
                size_squared = float(np.dot(flow, flow))
            if not norm.takes(size_squared):
                return False
            if not codec.in_place:
                codec.encode(flow, rng, data)
                flow = codec.decode(data, size)
            x[at] += flow
        return True

    return step


def subtract_flow_step(x: Vector, flow: Encoded, norm: FlowNorm) -> Step:
    """Subtracts from `x`, (d,) float32, exactly what the responder added.

    Stopped by `norm`, what is beyond belief is not subtracted, whatever the other end did.
    """

    def step(at: slice) -> bool:
        values = flow.values(at)
        with np.errstate(over="ignore", invalid="ignore"):
            if not norm.takes(float(np.dot(values, values))):
                return False
            x[at] -= values
        return True

    return step


def consensus_distance(stack: NDArray[np.float32]) -> float:
    """Ξ, root of the mean squared distance to the mean model; `stack` is (n, d)."""
    wide = stack.astype(np.float64)
    wide -= wide.mean(axis=0)
    return float(np.sqrt((wide * wide).sum(axis=1).mean()))
