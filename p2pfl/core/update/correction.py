"""Drift correction: what mixing keeps undoing, a node stops doing.

The control variate of ProxSkip (Mishchenko, Malinovsky, Stich, Richtárik, ICML 2022,
arXiv:2202.09357), learnt from a node's flows. Each local step subtracts eta c; after a cycle, in
each block of values that had a flow F,

    c -= rate (LEAK c + GAIN p F / (eta K G))

- A flow changes its two ends oppositely, so the corrections cancel in the swarm's mean. That needs
  both ends to learn from it: flows with a peer that does not correct are left out (`exclude`).
- eta is that of the highest level (`schedule.py`), so both ends divide alike, and never by little.
- The rate falls from 1 as the swarm grows. So does 1 - beta, and momentum amplifies c like
  any other part of a step: at the full rate the two overshoot together.
- c leaks, so that crashes and departures leave no lasting bias.
- G is the gap between flows, in cycles, because parts mix a block rarely. It is the mean over all
  blocks: the gaps of one block differ between the ends, whose corrections would then not cancel.
- p is the node's pace relative to its fastest peer. A slow node corrects less and so yields less,
  and its data count as much as those of a fast one.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from p2pfl.core.limits import smoothed
from p2pfl.core.parameters import Vector, squared
from p2pfl.core.parameters.halves import Estimate, part_of, zeros
from p2pfl.core.parameters.parts import BLOCK, FlowWatcher
from p2pfl.core.update.stage import Factors, Stage, SwarmView
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Body, Exchange, Packet, QueryOutcome

GAIN = 0.15
FULL_RATE_NODES = 3
LEAK = 0.015
JUMP = 2.0
"""Flows count up to this multiple of the mean norm of a training update, or of earlier flows."""
RARE_GAPS = 3.0
"""A block that has waited for more than so many usual gaps gets a longer G, or would overshoot."""
OVERDUE_GAPS = 4.0
FADE = 0.8
"""A block without a flow for `OVERDUE_GAPS` usual gaps keeps this share of c in each cycle."""
PACE_MIN = 0.1
SETTLING_CYCLES = 2
"""After a start or a pause, flows make up for the absence and say nothing about the data."""

_LEAST_RATE_NODES = 10
"""From so many on, beta stays as it is."""
_FASTEST_KEPT = 0.95
_STEPPING_CYCLES = 4.0
_GAP_SMOOTHING = 0.2
_ROUNDING = np.float32(1e-3)
"""What rounding to 16 bits may leave of an excluded flow's square."""
_FADED_CYCLES = 50
"""Then c is cleared, before it reaches the slow range of denormal numbers."""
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


class Pace:
    """The local steps per second of this node and of its fastest recent peer."""

    def __init__(self) -> None:
        self._own = 0.0
        self._fastest = 0.0
        self._valid_until = -math.inf
        self._cycles = 0

    def on_cycle(self, steps: int, cycle_s: float, now: float) -> None:
        """Record a cycle; 0 steps if it could not move the weights."""
        self._cycles = self._cycles + 1 if now <= self._valid_until else 1
        self._own = steps / cycle_s if cycle_s > 0 else 0.0
        self._fastest = max(_FASTEST_KEPT * self._fastest, self._own)
        self._valid_until = now + _STEPPING_CYCLES * cycle_s

    def on_peer(self, steps_per_s: float) -> None:
        """Record a peer's claim, as far as it can matter."""
        self._fastest = max(self._fastest, min(steps_per_s, self._own / PACE_MIN))

    def steps_per_s(self, now: float) -> float:
        """This node's pace; 0 while it does not train, and for `SETTLING_CYCLES` afterwards."""
        is_steady = now <= self._valid_until and self._cycles > SETTLING_CYCLES
        return self._own if is_steady else 0.0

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
        self.pace = Pace()
        self._size = size
        self._rate = 1.0
        self._updates_at_full_rate = 0
        self._resets = 0
        self.reset()
        self.term = term

    def reset(self) -> None:
        """Start anew after the weights were replaced."""
        blocks = -(-self._size // BLOCK)
        self._resets += 1
        self.term = None
        self._waited = np.zeros(blocks, np.float32)
        self._gap = np.ones(blocks, np.float32)
        self._flow_norm = 0.0
        self._excluded: Estimate | None = None
        self._has_counted = False
        self._has_excluded = False

    def adjust(self, factors: Factors, swarm: SwarmView) -> None:
        """Choose the rate. Corrections cancel while they grow only if neighbours have the same."""
        if self._updates_at_full_rate:
            self._updates_at_full_rate -= 1
            self._rate = 1.0
        else:
            nodes = min(1 + len(swarm.trainers), _LEAST_RATE_NODES)
            self._rate = min(FULL_RATE_NODES / nodes, 1)

    def on_packet(self, packet: Packet, now: float) -> None:
        """Match a peer of release 0.5 or earlier, for as long as c remembers its flow."""
        is_scaled = packet.capabilities & Capability.SCALED_CORRECTION.value
        if not is_scaled and _PACE_EXTENSION in packet.extensions:
            self._updates_at_full_rate = round(1 / LEAK)

    def on_cycle(self, steps: int, cycle_s: float, round_trip_s: float, now: float) -> None:
        """Measure the pace."""
        self.pace.on_cycle(steps, cycle_s, now)

    def extensions(self, body: Body, request: Packet | None, now: float) -> dict[str, bytes]:
        """The pace: an initiator offers to learn from the flow, and a responder confirms."""
        is_offered = request is not None and unpack_pace(request.extensions) > 0
        if is_offered or isinstance(body, Exchange | QueryOutcome):
            return pack_pace(self.pace.steps_per_s(now))
        return {}

    def saved(self) -> dict[str, Estimate | None]:
        """c."""
        return {"correction": self.term}

    def watch_flow(self, part: bytes, peers_pace: float) -> FlowWatcher | None:
        """Return what excludes a flow into a part of x; None if both ends learn from it.

        Args:
            peers_pace: the peer's steps per second if they do; else 0.
        """
        if peers_pace:
            self.count(peers_pace)
            return None
        resets = self._resets

        def excluding(at: slice, flow: Vector, sign: int) -> None:
            if self.term is not None and resets == self._resets:
                self.exclude(part, at, flow if sign > 0 else -flow)

        return excluding

    def count(self, peers_steps_per_s: float) -> None:
        """Note a flow with a peer that learns from it too."""
        self.pace.on_peer(peers_steps_per_s)
        self._has_counted = True

    def exclude(self, part: bytes, at: slice, flow: Vector) -> None:
        """Do not learn from this flow into the values `at` of a part."""
        if self.term is None:
            return
        if self._excluded is None:
            self._excluded = zeros(self._size, is_halved=self._is_halved)
        part_of(self._excluded, part)[at] += flow
        self._has_excluded = True

    def begin_update(self, rates: float) -> CorrectionUpdate | None:
        """Return the work of learning from a cycle; None while there is nothing to learn.

        Args:
            rates: eta K, times the share of its update that the node applies.
        """
        if not self._has_excluded:
            self._excluded = None  # it costs a model of memory
        self._has_excluded = False
        if self.term is None:
            if self._has_counted:  # from the next cycle on, flows are told apart
                self.term = zeros(self._size, is_halved=self._is_halved)
            return None
        self._waited += 1
        gain = self._rate * GAIN * self.pace.relative / rates if rates > 0 else 0.0
        return CorrectionUpdate(self, self.term, gain)


class _Flow(NamedTuple):
    """What exchanges have added to one chunk of the weights since the last update.

    Attributes:
        values: the part from which the correction learns.
        squares: the squared l2 norm of `values` in each block.
        excluded: the part that came from peers which do not correct; None without any.
    """

    values: Vector
    squares: Vector
    excluded: Vector | None


class CorrectionUpdate:
    """One cycle's update of a `DriftCorrection`, in the steps of `base.Learning`."""

    def __init__(self, owner: DriftCorrection, term: Estimate, gain: float) -> None:
        self.term = term
        self._owner = owner
        self._gain = gain
        self._after_leak = np.float32(1 - owner._rate * LEAK)
        self._waited = owner._waited
        self._gap = owner._gap
        least = np.minimum.reduce(self._waited)
        gaps = self._gap[self._waited <= least + _FADED_CYCLES]  # unused embeddings never flow
        usual = max(np.add.reduce(gaps) / np.float32(gaps.size), least)
        self._span = np.maximum(usual, self._waited / RARE_GAPS)
        self._flow_squared = 0.0

    def measure(self, at: slice, flow: Vector) -> None:
        """Add a chunk's flow per cycle to the norm that `clip` limits."""
        excluded = None if self._owner._excluded is None else self._owner._excluded[at]
        if excluded is not None:
            flow -= excluded
        squares = _block_squares(flow)
        self._flow = _Flow(flow, squares, excluded)
        self._flow_squared += float(np.add.reduce(squares / self._span[_blocks(at)] ** 2))

    def clip(self, update_norm: float) -> None:
        """Limit the measured flow (`JUMP`); `update_norm` is a training update's mean l2 norm."""
        norm = math.sqrt(self._flow_squared)
        limit = JUMP * max(update_norm, self._owner._flow_norm)
        if norm > limit:
            self._gain *= limit / norm
        self._owner._flow_norm = smoothed(self._owner._flow_norm, min(norm, limit))

    def learn(self, at: slice) -> Vector:
        """Update c in the chunk that was measured last, and return that."""
        blocks = _blocks(at)
        waited = self._waited[blocks]
        gap = self._gap[blocks]
        term = self.term[at]
        flow, squares, excluded = self._flow
        least: Vector | float = 0.0
        if excluded is not None and self._owner._excluded is not None:
            least = _ROUNDING * _block_squares(excluded)
            self._owner._excluded[at] = np.zeros_like(excluded)
        has_flow = squares > least
        if np.count_nonzero(has_flow) == has_flow.size:
            gap += _GAP_SMOOTHING * (waited - gap)
            waited[:] = 0
            term *= self._after_leak
        else:
            kept = np.where(has_flow, self._after_leak, np.float32(1))
            overdue = np.where(has_flow, 0, waited - OVERDUE_GAPS * gap)
            kept[overdue > 0] = FADE
            kept[overdue > _FADED_CYCLES] = 0
            gap += _GAP_SMOOTHING * np.where(has_flow, waited - gap, 0)
            waited[has_flow] = 0
            _scale_blocks(term, kept)
        _scale_blocks(flow, np.divide(self._gain, self._span[blocks], dtype=np.float32))
        term -= flow
        self.term[at] = term
        return term


def _blocks(at: slice) -> slice:
    return slice(at.start // BLOCK, -(-at.stop // BLOCK))


def _block_squares(values: Vector) -> Vector:
    """The squared l2 norm of each block."""
    whole = values.size // BLOCK
    table = values[: whole * BLOCK].reshape(whole, BLOCK)
    squares = np.empty(-(-values.size // BLOCK), np.float32)
    np.einsum("ij,ij->i", table, table, out=squares[:whole])
    squares[whole:] = squared(values[whole * BLOCK :])
    return squares


def _scale_blocks(values: Vector, factors: Vector) -> None:
    """Multiply each block in place by its factor."""
    whole = values.size // BLOCK
    table = values[: whole * BLOCK].reshape(whole, BLOCK)
    table *= factors[:whole, None]
    rest = values[whole * BLOCK :]
    rest *= factors[-1]
