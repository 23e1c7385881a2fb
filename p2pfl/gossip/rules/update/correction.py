"""Drift correction: what mixing keeps undoing, a node stops doing.

The control variate of ProxSkip (Mishchenko, Malinovsky, Stich, Richtárik, ICML 2022,
arXiv:2202.09357), learnt from a node's flows F. Each local step subtracts eta c; after a cycle,

    c -= rate GAIN p F / (eta K)
    c *= clamp(min(|u| / |c|, 2 c.u / c.c), 0, 1 - rate LEAK)       in each block of values

where u is what the user's steps alone have moved the weights, divided by eta K.

It is off by default. Each node shortens its own c, so the corrections no longer cancel, and what
remains pushes the swarm's mean one way for ever. Unshortened, they ruin a deep network too.

- The second line shortens c until neither c nor the corrected step u - c is longer than u. So a
  jump, a rare flow or a departure cannot wind it up. A c that may lengthen steps makes long runs
  swing, and costs a point in the race's fleet `wifi`. A tighter bound learns less under churn,
  since corrections cancel in the swarm only while none is cut.
- In a pair, or alone, the 2 is a 1, so c just takes steps back. Two real loops with disjoint
  classes then end a point higher, and swing less.
- Both ends must learn from a flow, or the data of the one that does would count less. A cycle that
  had any other flow teaches nothing.
- eta is that of the highest level (`schedule.py`), so both ends divide alike, and never by little.
- The rate falls from 1 as the swarm grows. So does 1 - beta, and momentum amplifies c like
  any other part of a step: at the full rate the two overshoot together.
- p is the node's pace relative to its fastest peer. A slow node corrects less and so yields less:
  at a tenth of the speed, one of two counts 0.35, and not 0.09.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from p2pfl.core.parameters.arrays import HOST, Array, Arrays
from p2pfl.core.parameters.halves import Estimate
from p2pfl.core.parameters.parts import BLOCK, block_products
from p2pfl.core.update.stage import PACE_MIN, Factors, Stage, SwarmView
from p2pfl.core.wire.messages import Body, Exchange, Packet, QueryOutcome

GAIN = 0.15
FULL_RATE_NODES = 3
LEAK = 0.015

_LEAST_RATE_NODES = 10
"""From so many on, beta stays as it is."""
_FASTEST_KEPT = 0.95
_STEPPING_S, _STEPPING_CYCLES = 1.0, 4.0
"""After a cycle, a node counts as training for so many seconds plus so many cycles. The seconds
cover a restart, whose first cycle is a single step."""
_NEGLIGIBLE = 1e-30
"""A block with a smaller square is cleared, before it reaches the slow denormal numbers."""
_PACE_EXTENSION = "pace"
_PACE_FORMAT = struct.Struct("<f")


def pack_pace(steps_per_s: float) -> dict[str, bytes]:
    """The extensions by which a node offers, or confirms, to learn from an exchange's flow."""
    return {_PACE_EXTENSION: _PACE_FORMAT.pack(steps_per_s)} if steps_per_s else {}


def unpack_pace(extensions: Mapping[str, bytes]) -> float:
    """The steps per second in a packet's extensions; 0 if its sender does not correct."""
    data = extensions.get(_PACE_EXTENSION, b"")
    if len(data) != _PACE_FORMAT.size:
        return 0.0
    steps_per_s: float = _PACE_FORMAT.unpack(data)[0]
    return steps_per_s if 0 < steps_per_s < math.inf else 0.0


class Speed:
    """The local steps per second of this node and of its fastest recent peer."""

    def __init__(self) -> None:
        self._own = 0.0
        self._fastest = 0.0
        self._valid_until = -math.inf

    def on_cycle(self, steps: int, cycle_s: float, now: float) -> None:
        """Record a cycle; 0 steps if it could not move the weights."""
        self._own = steps / cycle_s if cycle_s > 0 else 0.0
        self._fastest = max(_FASTEST_KEPT * self._fastest, self._own)
        self._valid_until = now + _STEPPING_S + _STEPPING_CYCLES * cycle_s

    def on_peer(self, steps_per_s: float) -> None:
        """Record a peer's claim, as far as it can matter."""
        self._fastest = max(self._fastest, min(steps_per_s, self._own / PACE_MIN))

    def steps_per_s(self, now: float) -> float:
        """This node's pace; 0 while it does not train."""
        return self._own if now <= self._valid_until else 0.0

    @property
    def relative(self) -> float:
        """p, from `PACE_MIN` to 1."""
        return max(self._own / self._fastest, PACE_MIN) if self._fastest else 1.0


class DriftCorrection(Stage):
    """The stage that keeps c.

    Args:
        size: d, values of the model.
        term: c from a checkpoint.
        is_halved: whether new vectors have 16 bits.

    Attributes:
        term: c, (d,); None until a flow was counted. It is replaced or dropped, and changed
            in place only between cycles.
    """

    def __init__(self, size: int, term: Estimate | None = None, *, is_halved: bool = False) -> None:
        self._is_halved = is_halved
        self._arrays = HOST
        self.speed = Speed()
        self._size = size
        self._rate = 1.0
        self._is_pair = True
        self.reset()
        self.term = term

    def place_on(self, arrays: Arrays) -> None:
        """Move to these arrays, between cycles."""
        if self.term is not None:
            values = self._arrays.get(self.term)[:]
            self.term = arrays.estimate_of(values, is_halved=self._is_halved)
        self._arrays = arrays

    def reset(self) -> None:
        """Start anew after the weights were replaced."""
        self.term = None
        self._has_counted = self._has_excluded = False

    def adjust(self, factors: Factors, swarm: SwarmView) -> None:
        """Choose the rate."""
        nodes = min(1 + len(swarm.trainers), _LEAST_RATE_NODES)
        self._rate = min(FULL_RATE_NODES / nodes, 1)
        self._is_pair = nodes <= 2

    def on_cycle(self, steps: int, cycle_s: float, round_trip_s: float, now: float) -> None:
        """Measure the pace."""
        self.speed.on_cycle(steps, cycle_s, now)

    def extensions(self, body: Body, request: Packet | None, now: float) -> dict[str, bytes]:
        """The pace: an initiator offers to learn from the flow, and a responder confirms."""
        is_offered = request is not None and unpack_pace(request.extensions) > 0
        if is_offered or isinstance(body, Exchange | QueryOutcome):
            return pack_pace(self.speed.steps_per_s(now))
        return {}

    def saved(self) -> dict[str, Estimate | None]:
        """c."""
        return {"correction": None if self.term is None else self._arrays.get(self.term)}

    def on_flow(self, peers_pace: float) -> None:
        """Note a flow; `peers_pace` is the peer's steps per second if it learns from it, else 0."""
        if peers_pace:
            self.speed.on_peer(peers_pace)
            self._has_counted = True
        else:
            self._has_excluded = True

    def begin_update(self, rates: float) -> CorrectionUpdate | None:
        """Return the work of learning from a cycle; None while there is nothing to learn.

        Args:
            rates: eta K, times the share of its update that the node applies.
        """
        learns = self._has_counted and not self._has_excluded and rates > 0
        self._has_counted = self._has_excluded = False
        if self.term is None:
            if not learns:
                return None
            self.term = self._arrays.estimate(self._size, is_halved=self._is_halved)
        gain = self._rate * GAIN * self.speed.relative / rates if learns else 0.0
        return CorrectionUpdate(self.term, gain, 1 - self._rate * LEAK, self._is_pair, self._arrays)


class CorrectionUpdate(NamedTuple):
    """One cycle's update of c; `kept` is the share that does not leak."""

    term: Estimate
    gain: float
    kept: float
    is_pair: bool
    arrays: Arrays = HOST

    def learn(self, at: slice, flow: Array, own: Array) -> Array:
        """Return a batch of the new c, which the caller stores; `flow` is overwritten.

        Args:
            own: the movement by the user's steps alone, divided by eta K.
        """
        term, arrays, xp = self.term[at], self.arrays, self.arrays.xp
        flow *= float(self.gain)
        term -= flow
        squares = block_products(term, term, arrays)
        with np.errstate(all="ignore"):
            share = block_products(term, own, arrays) / squares
            if not self.is_pair:
                share = xp.minimum(2 * share, xp.sqrt(block_products(own, own, arrays) / squares))
        share = xp.where((squares > _NEGLIGIBLE) & (share > 0), share, 0)
        _scale_blocks(term, xp.where(share < self.kept, share, self.kept))
        return term


def _scale_blocks(values: Array, factors: Array) -> None:
    """Multiply each block in place by its factor."""
    whole = len(values) // BLOCK
    table = values[: whole * BLOCK].reshape(whole, BLOCK)
    table *= factors[:whole, None]
    rest = values[whole * BLOCK :]
    rest *= factors[-1]
