"""The weights z that a loop trains, and how their movement reaches the node's weights x.

In a *hand-over*,

    delta = z - start        goes to the node, which adds it to x
    z = start = x + delta    so the loop goes on from all that was mixed in meanwhile

That happens in one of two ways:

- The loop *gives* a delta, and goes on at once. `start` and the delta are copies of the model.
- A lean model in float32 needs neither, on the CPU or where the node computes on its device. It
  starts from the node's base (`core/update/base.py`), and is *lent*: it stands still while the node
  reads z - base from it.

The loop reads x while exchanges change it, which does no harm, because each value of x is valid by
itself and z is set anew every time.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from p2pfl.core.parameters import Vector, chunks, is_finite
from p2pfl.core.parameters.arrays import HOST, Arrays
from p2pfl.core.update.base import Base, Movement
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.loop.background.timing import Channel, Timing

if TYPE_CHECKING:
    from p2pfl.learning.pytorch.weights import ModuleWeights

type Weights = "ModuleWeights | ArrayWeights"


class WorkingCopy:
    """z and its `start`; all but `close` runs in the loop's thread.

    Args:
        accept: is told whether z is finite; False if the steps have diverged.
        send: passes an update to the node; None stands for one that was not accepted.
    """

    def __init__(
        self,
        weights: Weights,
        timing: Timing,
        accept: Callable[[bool], bool],
        send: Callable[[Vector | Movement | None], None],
        *,
        is_lean: bool,
    ) -> None:
        self._weights = weights
        self._accept = accept
        self._send = send
        self._start = Base()
        self._shares_base = is_lean
        self._delta: Vector | None = None
        # The lineage of x that z stems from. None while z and `start` disagree, so that after an
        # interrupt the loop starts again from x. It is read before x, which is replaced first.
        self._origin: int | None = None
        self._mixes = 0
        self._wake: Channel[None] = timing.channel()
        self._is_lent = self._is_closed = False

    def load(self, mixed: GossipState) -> None:
        """Set z to x; requires that the node has all steps."""
        lineage, x = mixed.weights.lineage, mixed.weights.writable()
        self._origin, self._mixes = None, mixed.mixes
        is_own = not (mixed.age or mixed.mixes)  # x is the model itself, rounded to float32
        if self._shares_base:
            self._start = mixed.rule.base
        self._leave_base_if_moved(mixed)
        for _ in self._start.restart(x):
            pass
        if is_own:
            self._weights.read(self._start.weights)
        else:
            self._weights.load(self._start.weights, in_place=True)
        self._origin = lineage

    def stems_from(self, mixed: GossipState) -> bool:
        """False if the node's weights were replaced since z was set, so that its steps are lost."""
        return mixed.weights.lineage == self._origin

    def arrays(self) -> Arrays:
        """Return where the node is to compute; it asks while the model is lent."""
        weights = cast("ModuleWeights", self._weights)
        return weights.placement.choose() if self._shares_base else HOST

    def refresh(self, mixed: GossipState, has_changed: Callable[[slice], bool]) -> None:
        """Move z and `start` by what was mixed into x; the delta stays as it is."""
        x, lineage = mixed.weights.writable(), mixed.weights.lineage
        if lineage != self._origin:
            return
        self._origin = None
        self._leave_base_if_moved(mixed)
        if self._weights.is_exact or self._start.arrays is not HOST:
            weights = cast("ModuleWeights", self._weights)
            weights.move(partial(self._start.follow, x), has_changed, self._start.arrays)
        else:  # what z's type rounds away must not count as steps
            z = self._delta = self._weights.read(self._delta)
            delta = np.subtract(z, self._start.weights, out=self._start.weights)
            self._weights.write(np.add(x, delta, out=z), read_back=True)
            np.subtract(z, delta, out=self._start.weights)
        self._origin = lineage

    def edits(self) -> dict[str, Any]:
        """The parameters of a module that differ from `start`, each with its move."""
        return {} if self._origin is None else self._weights.edits(self._start.weights)

    def is_current(self, mixed: GossipState) -> bool:
        """Whether nothing was mixed into x since z was set."""
        return self.stems_from(mixed) and mixed.mixes == self._mixes

    def hand_over(self, mixed: GossipState, *, is_alone: bool, keeps_own: bool) -> None:
        """Give or lend.

        Args:
            keeps_own: z stays as it is; only for arrays.
        """
        self._leave_base_if_moved(mixed)
        if self._shares_base:
            self._lend(mixed, is_alone=is_alone)
        else:
            self._give(mixed, is_alone=is_alone, keeps_own=keeps_own)

    def release(self) -> None:
        """Give up the copies, since no further hand-over follows."""
        self._start, self._delta, self._origin = Base(), None, None

    def close(self) -> None:
        """Let a lent model go on as it is, since the node has stopped."""
        self._is_closed = True
        self._wake.put(None)

    def _leave_base_if_moved(self, mixed: GossipState) -> None:
        """A model that lies elsewhere than the node computes needs a start of its own."""
        if not self._shares_base or self._start.arrays is not HOST or self._weights.is_viewable:
            return
        placement = cast("ModuleWeights", self._weights).placement
        if not (mixed.may_use_device and placement.may_use_device):
            own = Base()
            own.weights = self._start.weights.copy()
            self._start, self._shares_base = own, False

    # --- giving a delta ---------------------------------------------------------------------------

    def _give(self, mixed: GossipState, *, is_alone: bool, keeps_own: bool) -> None:
        lineage, x, start = mixed.weights.lineage, mixed.weights.read(), self._start.weights
        is_current = is_alone and self.is_current(mixed)
        # the node has asked again, so it is done with the previous delta
        delta = self._delta = self._weights.read(self._delta)
        origin, self._origin, mixes = self._origin, None, mixed.mixes
        if not (is_valid := self._accept(is_finite(delta))):
            origin = None
        if origin == lineage:
            self._subtract_start(delta, None if is_current or keeps_own else x)
        else:
            delta[:], start[:], is_current = 0, x, False
        self._send(delta if is_valid else None)
        if keeps_own:
            self._origin = origin
        else:
            if not is_current:
                self._weights.write(start, read_back=True)
            self._origin, self._mixes = lineage, mixes

    def _subtract_start(self, z: Vector, x: Vector | None) -> None:
        """Turn z into the delta, and `start` into x + delta (z if x is None), in one pass."""
        for at in chunks(z.size):
            start = self._start.weights[at]
            if x is None:
                delta = z[at] - start
                start[:] = z[at]
                z[at] = delta
            else:
                z[at] -= start
                np.add(x[at], z[at], out=start)

    # --- lending the model ------------------------------------------------------------------------

    def _lend(self, mixed: GossipState, *, is_alone: bool) -> None:
        weights = cast("ModuleWeights", self._weights)
        arrays = self._start.arrays
        z = weights.finite_parts(arrays)
        is_valid = self._accept(z is not None)
        if not (is_valid and self.stems_from(mixed)):
            self.load(mixed)
            z = [self._start.weights]
        if z is None or not is_valid:
            self._send(None)
            return
        movement = Movement(z, self._start.weights, self._release, arrays)
        is_current = is_alone and self.is_current(mixed)
        take_back = partial(self._take_back, mixed, self._origin, is_current=is_current)
        self._origin, self._mixes, self._is_lent = None, mixed.mixes, True
        self._send(movement)
        try:
            take_back()
        except KeyboardInterrupt, SystemExit:
            take_back()  # the program's handler may change the model, or train on
            raise

    def _release(self) -> None:
        self._is_lent = False
        self._wake.put(None)

    def _take_back(self, mixed: GossipState, origin: int | None, *, is_current: bool) -> None:
        """Wait until the node has read z, and set it; this may be repeated."""
        while self._is_lent:
            if self._is_closed:
                return
            self._wake.get()
        if self._start.keeps_flows:  # the node has moved the base to x + delta
            self._weights.write(self._start.weights)
            self._origin = origin
        elif is_current:  # z stays, so a loop alone takes exactly the steps of a plain one
            self._weights.read(self._start.weights)
            self._origin = origin
        else:
            self.load(mixed)
