"""The averaging of two models, chunk by chunk as their bytes arrive.

One exchange moves one *flow* f = c (v - x): the responder adds it, the initiator subtracts exactly
the same decoded values, so the sum of the two models does not change, whatever the weight, clip or
codec (AD-PSGD's pairwise averaging, Lian et al., ICML 2018, arXiv:1710.06952). With unequal
masses, the heavier end takes only a share of f (`masses.py`).

    add_flow_step        the responder's half of the averaging
    subtract_flow_step   the initiator's half
    Mixing               runs either on one payload
    MixingBudget         bounds the total weight of concurrent exchanges

Each chunk is processed atomically and every invariant holds per coordinate, so other work may
interleave between chunks.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.codecs import Encoded, codec_of, near
from p2pfl.core.events import Outcome, Refusal
from p2pfl.core.parameters import Vector, squared
from p2pfl.core.parameters.parts import FlowWatcher, Part, Step, Values

STALENESS_MAX = 1e6
"""Upper bound on a model's delay, in cycles."""

WEIGHT_MIN = 0.05
"""Smallest mixing weight that justifies an exchange; below it the reply is `Busy`."""


class Mixing:
    """Incremental arithmetic on one payload: each chunk is processed once its bytes arrive.

    The owner must call `advance` until the payload is complete, or call `abort`.

    Args:
        payload: being received or produced.
        step: processes one chunk.
        finalize: called once at the end, with whether every chunk was processed and accepted.
        done: number of values that an earlier attempt processed.
        is_reply: the payload is sent back, so chunks that were not mixed are zeroed.

    Attributes:
        done: values that need no more work.
        is_over: it has completed or was aborted.
        check_chunk: optional hook that runs before `step` and can stop the flow likewise.
        on_done: optional hook that runs after `finalize`, with the exception if there was one.
    """

    __slots__ = (
        *("_finalize", "_is_reply", "_is_stopped", "_payload", "_step"),
        *("done", "is_over", "check_chunk", "on_done"),
    )

    def __init__(
        self,
        payload: Encoded,
        step: Step | None = None,
        finalize: Callable[[bool], None] | None = None,
        done: int = 0,
        *,
        is_reply: bool = False,
    ) -> None:
        self._payload = payload
        self._step = step
        self._finalize = finalize
        self._is_reply = is_reply
        self._is_stopped = False
        self.done = done
        self.is_over = False
        self.check_chunk: Step | None = None
        self.on_done: Callable[[Exception | None], None] | None = None

    def advance(self, received: int) -> int:
        """Process all complete chunks within the first `received` bytes of the payload.

        Returns:
            How many bytes of the payload are final: they may be sent back.
        """
        payload, codec = self._payload, codec_of(self._payload.codec)
        try:
            while not self.is_over:
                at = slice(self.done, min(self.done + codec.chunk, payload.size))
                if codec.nbytes(at.stop) > received:
                    break
                if self.check_chunk is not None and not self.check_chunk(at):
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
        """Skip the remaining chunks; does nothing after completion."""
        self._end(None)

    def __del__(self) -> None:
        # the owner may have failed before its first call of `advance`
        if not self.is_over:
            self.abort()

    def _end(self, error: Exception | None) -> None:
        if self.is_over:
            return
        self.is_over, payload = True, self._payload
        try:
            if self._is_reply and self.done < payload.size:
                payload.data[codec_of(payload.codec).nbytes(self.done) :] = 0
            if self._finalize is not None:
                self._finalize(self.done == payload.size and not self._is_stopped)
        finally:
            if self.on_done is not None:
                self.on_done(error)

    def __iter__(self) -> Iterator[None]:
        """Process the rest of a complete payload, one chunk per step."""
        codec, size = codec_of(self._payload.codec), self._payload.size
        while not self.is_over:
            self.advance(codec.nbytes(min(self.done + codec.chunk, size)))
            yield


def finish(mixing: Mixing | None) -> None:
    """Process the rest of a complete payload without yielding."""
    if mixing is not None:
        mixing.advance(sys.maxsize)


class FlowNorm:
    """Accumulates the l2 norm of a flow and cuts the flow off at a limit.

    Args:
        limit: l2 norm beyond which no further chunk flows.

    Attributes:
        is_cut: the limit was exceeded.
    """

    def __init__(self, limit: float = math.inf) -> None:
        self.squared = 0.0
        self.is_cut = False
        self._limit_squared = limit * limit

    def try_add(self, size_squared: float) -> bool:
        """Add a chunk's squared norm; return False instead if that would exceed the limit."""
        if self.squared + size_squared > self._limit_squared:
            self.is_cut = True
            return False
        self.squared += size_squared
        return True

    @property
    def norm(self) -> float:
        """l2 norm of the flow so far."""
        return math.sqrt(self.squared)


@dataclass(slots=True)
class MixResult:
    """The result of one end of an exchange, for the journal.

    Attributes:
        norm: size of the flow, complete once the mixing is over; None if none flowed.
        distance, reach: of a model rejected for its distance, and the limit it exceeded.
    """

    outcome: Outcome | Refusal
    weight: float = 0.0
    staleness: float = 0.0
    norm: FlowNorm | None = None
    distance: float = 0.0
    reach: float = 0.0


# --- mixing weights ------------------------------------------------------------------------------


def staleness(
    *,
    version_lag_steps: int,
    cycle_steps: int,
    lag_cycles: float,
    residence_s: float,
    round_trip_s: float,
    cycle_s: float,
) -> float:
    """Return by how many cycles a received model is late: the largest of four local measurements.

    No clock of one node is compared with another's (PROTOCOL section 5).

    Args:
        version_lag_steps: newest own-step count known of the sender minus the message's.
        cycle_steps: the sender's K, >= 1.
        lag_cycles: cycles the sender expects to train before it applies the reply.
        residence_s: age of the snapshot when it was sent, by the sender's clock.
        round_trip_s: mean round trip to the sender.
        cycle_s: the receiver's own mean cycle time; 0 while it has none.

    Returns:
        At most `STALENESS_MAX`, because the sender controls some inputs and the result is averaged.
    """
    ages = [max(version_lag_steps, 0) / max(cycle_steps, 1), lag_cycles]
    if cycle_s > 0:
        ages += [residence_s / cycle_s, round_trip_s / cycle_s]
    return min(max(ages), STALENESS_MAX)


class MixingBudget:
    """Bounds the total weight of concurrent exchanges, so that they cannot diverge.

    An open exchange reserves a share q of the model; replying with weight c leaves 1 - c of it. Let
    kappa be the share that certainly remains of the model last sent, and Q the sum of reservations.
    Every exchange keeps kappa (1 - c) >= Q, so each model stays a convex combination of (possibly
    old) models, which converges for any bounded delay (Tsitsiklis, Bertsekas, Athans: Distributed
    asynchronous optimization, IEEE TAC 31(9), 1986).

    Unresolved exchanges reserve nothing: a late flow is applied once and cannot feed back, and a
    dead peer must not block the node.

    Args:
        weight: c0, the largest weight of one exchange.
    """

    def __init__(self, weight: float) -> None:
        self._weight = weight
        self._left = 1.0

    def renew(self) -> None:
        """Reset the budget; call it when no exchange is in flight."""
        self._left = 1.0

    def request_weight(self, reserved: float) -> float:
        """Return the share q to reserve for the next request; 0 if it is negligible.

        At most half of the free share: if every node reserved all of it, every reply would be
        `Busy`.

        Args:
            reserved: Q.
        """
        free = (self._left - reserved) / 2
        return min(self._weight, free) if free >= min(self._weight, WEIGHT_MIN) else 0.0

    def max_reply_weight(self, reserved: float) -> float:
        """Return the largest weight available for a reply; 0 if it is negligible."""
        limit = 1 - reserved / self._left if self._left > reserved else 0.0
        return limit if limit >= WEIGHT_MIN else 0.0

    def answered(self, weight: float) -> None:
        """Account for a reply that we mixed with `weight`."""
        self._left *= 1 - weight

    def settled(self, weight: float) -> None:
        """Account for a request of ours that was settled with `weight`."""
        self._left = max(self._left - weight, 0.0)


# --- the arithmetic of one chunk ----------------------------------------------------------------


def add_flow_step(
    x: Values,
    received: Encoded,
    weight: float,
    rng: np.random.Generator,
    norm: FlowNorm,
    watchers: Sequence[FlowWatcher] = (),
    taken: float = 1.0,
) -> Step:
    """Return the responder's step, which mixes a received model into `x`.

    The encoded flow overwrites the received model, so the reply needs no second buffer.

    Args:
        x: (d,) float32, changed in place.
        received: the other's model of d values, finite; becomes the encoded flow.
        weight: c.
        rng: for codecs with stochastic rounding.
        norm: adds up the size of the flow, and may stop it.
        watchers: see each chunk of the flow while it is in the CPU cache.
        taken: the share of the flow by which x moves; below 1 at the heavier end (`masses.py`).
    """
    codec = codec_of(received.codec)

    def step(at: slice) -> bool:
        data, size = received.chunk(at), at.stop - at.start
        flow = codec.decode(data, size)
        with np.errstate(over="ignore", invalid="ignore"):
            flow -= x[at]
            flow *= np.float32(weight)
            size_squared = squared(flow)
            if not math.isfinite(size_squared):
                # non-finite values do not flow, so they cannot corrupt the initiator's model
                np.nan_to_num(flow, copy=False, nan=0.0, posinf=0.0, neginf=0.0)
                size_squared = squared(flow)
            if not norm.try_add(size_squared):
                return False
            if not codec.in_place:
                codec.encode(flow, rng, data)
                flow = codec.decode(data, size)
            x[at] += _share(flow, taken)
        for watch in watchers:
            watch(at, flow, 1)
        return True

    return step


def add_near_flow_step(
    x: Part,
    received: Encoded,
    reply: Encoded,
    weight: float,
    ranges: near.Ranges,
    norm: FlowNorm,
    watchers: Sequence[FlowWatcher] = (),
    taken: float = 1.0,
) -> Step:
    """As `add_flow_step` for a request in the near codec; the flow goes into the zeroed `reply`."""

    def step(at: slice) -> bool:
        data = np.empty_like(reply.chunk(at))
        is_near = near.encode_reply(
            received.chunk(at).view(near.REQUEST), x[at], weight, data.view(near.REPLY)
        )
        flow = near.decode_reply(data, at.stop - at.start)
        if not norm.try_add(squared(flow)):
            return False
        ranges.update(x.blocks(at), data.view(near.REPLY), is_near)
        reply.chunk(at)[:] = data
        x[at] += _share(flow, taken)
        for watch in watchers:
            watch(at, flow, 1)
        return True

    return step


def subtract_flow_step(
    x: Values,
    flow: Encoded,
    norm: FlowNorm,
    watchers: Sequence[FlowWatcher] = (),
    taken: float = 1.0,
) -> Step:
    """Return the initiator's step, which subtracts the responder's flow from `x`, (d,) float32.

    Chunks beyond the limit of `norm` are not subtracted, even if the responder added them.
    """

    def step(at: slice) -> bool:
        values = flow.values(at)
        with np.errstate(over="ignore", invalid="ignore"):
            if not norm.try_add(squared(values)):
                return False
            x[at] -= _share(values, taken)
        for watch in watchers:
            watch(at, values, -1)
        return True

    return step


def _share(flow: Vector, taken: float) -> Vector:
    return flow if taken == 1 else flow * np.float32(taken)


def consensus_distance(stack: NDArray[np.float32]) -> float:
    """Ξ, root of the mean squared distance to the mean model; `stack` is (n, d)."""
    wide = stack.astype(np.float64)
    wide -= wide.mean(axis=0)
    wide *= wide
    return float(np.sqrt(wide.sum(axis=1).mean()))
