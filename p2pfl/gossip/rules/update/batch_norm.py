"""BatchNorm in gossip: the flows tell how a member's batches differ from those of the swarm.

Each member normalises by its own batches, while the served model normalises by the statistics of
all. If those differ, nobody has trained the model that is served. So the layers are corrected by
the *offsets* d, which add up what flows f have done to their running means and deviations r:

    before a cycle    d = (1 - LEAK) d + f                       in the values that have had a flow
    in each step      r += momentum (own statistics + d - r)     and the layer normalises likewise

Then r - d follows the member's own batches. Flows conserve the sum of r, so r follows the members'
mean: this is dynamic average consensus. A member only tells that it has begun to correct.

A codec spreads its error over a block of values. Large statistics, as behind unscaled inputs, then
drown the small ones beside them. So d takes only a share of a compressed flow (`_trust`). An
exchange of low rank carries the statistics apart from its blocks, so its flow counts in full.

With `train.freeze_batchnorm = true` the layers are frozen instead, and only flows move r.

This file runs in the node's thread, and `norm_control.py` in the one that trains.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.generations import steps_of
from p2pfl.core.parameters import Layout, Vector
from p2pfl.core.parameters.arrays import HOST, Array, Arrays
from p2pfl.core.update.base import Delta
from p2pfl.core.update.norm_control import NormControl, NormPlan
from p2pfl.core.update.stage import Stage
from p2pfl.core.wire.messages import Body, Exchange, Flow, Packet

LEAK = 0.01
"""Forgets the members that have gone, and evens out those that began to correct later."""
PLAIN_CYCLES = 50
"""The layers stay plain for so many cycles with flows. In a young model the flows also hold the
differences of the weights, and correcting those ruins short runs on tables with raw columns."""
FROZEN_FROM_STEPS = 100
_EXTENSION = "batchnorm"
"""Empty; its sender corrects. Otherwise a newcomer would stay plain for `PLAIN_CYCLES`, and pull
the swarm's statistics to its own meanwhile."""
_ENTRY = "batchnorm"
"""Of a checkpoint's learner state: the cycles, then d, then the own deviations; 0 if unknown."""


class BatchNormStage(Stage):
    """The stage that keeps d, and tells the learner's layers what to do in each cycle.

    Args:
        saved, age: the learner's state in the checkpoint, and the age of its model.

    Attributes:
        freezes: the layers are not corrected, but frozen once the model is old enough.
        offsets: d, (2, channels) float32. It is replaced, and never changed in place.
    """

    def __init__(
        self,
        control: NormControl,
        layout: Layout,
        saved: Mapping[str, NDArray[Any]],
        age: int,
        *,
        freezes: bool,
    ) -> None:
        self.control = control
        self.freezes = freezes
        self._span = slice(layout.trained_size, layout.size)
        self._places = control.layers.places
        self._without_flows: Vector | None = None
        self._steps = self._block = self._latest_block = 1
        state = saved.get(_ENTRY)
        if state is None or state.shape != (1 + 3 * self._places.shape[1],):
            state = np.zeros(1 + 3 * self._places.shape[1], np.float32)
        rows = state[1:].reshape(3, -1)
        self._cycles = int(state[0])
        self.offsets: Vector = np.zeros_like(rows[:2]) if freezes else rows[:2]
        self._deviations: Vector = np.where(rows[2] > 0, rows[2], np.nan)
        self._plan(age)  # a loop may take a step before the first cycle

    @property
    def is_frozen(self) -> bool:
        """Whether the present cycle leaves the running statistics alone."""
        return self.control.plan.is_frozen

    def begin_cycle(self, x: Vector, age: int) -> None:
        """Add the flows since the previous cycle to d, and plan the one that starts from x."""
        before, self._without_flows = self._without_flows, x[self._span].copy()
        if before is not None and (self._without_flows != before).any():
            self._cycles = min(self._cycles + 1, PLAIN_CYCLES + 1)
            if self._corrects:
                self._add_flows(self._without_flows, before)
        self._block = self._latest_block  # that flow may still be arriving
        self._plan(age)

    def _plan(self, age: int) -> None:
        first_age = max(FROZEN_FROM_STEPS, self.control.layers.warm_up_batches)
        self.control.plan = NormPlan(
            offsets=self.offsets if self._corrects else None,
            steps=self._steps,
            deviations=self._deviations,
            will_freeze=self.freezes,
            is_frozen=self.freezes and self._cycles > 0 and steps_of(age) >= first_age,
        )

    @property
    def _corrects(self) -> bool:
        return self._cycles > PLAIN_CYCLES and not self.freezes

    def _add_flows(self, now: Vector, before: Vector) -> None:
        with np.errstate(all="ignore"):  # x may have overflowed, and is then rolled back
            moved = now - before
            flows = self._by_channel(moved)
            trusted = flows if self._block == 1 else flows * self._trust(moved)
            offsets = np.where(flows != 0, (1 - LEAK) * self.offsets + trusted, self.offsets)
        self.offsets = np.nan_to_num(offsets, nan=0, posinf=0, neginf=0)

    def _by_channel(self, statistics: NDArray[Any]) -> Vector:
        return np.concatenate((statistics, [0]), dtype=np.float32)[self._places]

    def _trust(self, moved: Vector) -> Vector:
        """Return the share of a compressed flow that counts in each channel, (2, channels).

        It weighs the error, which is about the flow's rms in its block, against what the leak takes
        from the channel's variance. Where that is far less, d fades, and the layer is a plain one.
        """
        blocks = np.arange(self._span.start, self._span.stop) // self._block
        blocks -= blocks[0]
        errors = np.bincount(blocks, np.square(moved, dtype=float)) / np.bincount(blocks)
        leaked = LEAK * self.control.deviations_after(self._deviations) ** 2
        return np.nan_to_num(leaked / (leaked + self._by_channel(errors[blocks])))

    def on_flow(self, block: int) -> None:
        """Note a flow whose codec encodes so many values together."""
        self._block, self._latest_block = max(self._block, block), block

    def admitted(self, delta: Delta, arrays: Arrays = HOST) -> Delta:
        """Return an update without what a script has written into frozen statistics."""
        return _OnlyParameters(delta, self._span.start, arrays) if self.is_frozen else delta

    def on_added(self, delta: Delta) -> None:
        """Note an update that is being added to x, so that it does not pass for a flow."""
        if self._without_flows is not None:
            self._without_flows += delta[self._span]

    def on_cycle(self, steps: int, cycle_s: float, round_trip_s: float, now: float) -> None:
        """Note the own K."""
        self._steps = max(steps, 1)

    def extensions(self, body: Body, request: Packet | None, now: float) -> dict[str, bytes]:
        """Tell along with the weights that the model is mixed enough to be corrected."""
        return {_EXTENSION: b""} if self._corrects and isinstance(body, Exchange | Flow) else {}

    def on_packet(self, packet: Packet, now: float) -> None:
        """Begin to correct if the sender does."""
        if _EXTENSION in packet.extensions:
            self._cycles = PLAIN_CYCLES + 1

    def on_replaced(self, x: Vector, *, keeps_offsets: bool, is_peers_model: bool) -> None:
        """Go on from other weights, whose distance from the old ones is no flow."""
        self._without_flows = x[self._span].copy()
        if is_peers_model:
            self._cycles = max(self._cycles, 1)
        if not keeps_offsets:
            self.offsets = np.zeros_like(self.offsets)
            self._deviations = np.full_like(self.offsets[0], np.nan)

    def end(self) -> None:
        """Ask nothing more of the layers."""
        self.control.plan = NormPlan()

    def of_statistics(self) -> Vector:
        """Return d in the order of the layout's running statistics."""
        found = np.zeros(self._span.stop - self._span.start + 1, np.float32)
        found[self._places] = self.offsets
        return found[:-1]

    def learner_state(self) -> dict[str, Vector]:
        """What a checkpoint keeps; nothing for a node that has always been alone."""
        if not self._cycles:
            return {}
        own = np.nan_to_num(self.control.deviations_after(self._deviations))
        return {_ENTRY: np.concatenate([[self._cycles], *self.offsets, own], dtype=np.float32)}


@dataclass(frozen=True, slots=True)
class _OnlyParameters:
    """A `Delta` that is zero from `size` on."""

    delta: Delta
    size: int
    arrays: Arrays

    def __getitem__(self, at: slice) -> Array:
        part = self.delta[at]
        if at.stop > self.size:
            part = self.arrays.copy(part)
            part[max(self.size - at.start, 0) :] = 0
        return part
