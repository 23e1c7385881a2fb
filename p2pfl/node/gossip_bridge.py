"""The only way in which a run by epochs changes the state of gossip.

Such a run needs gossip for its *guests*: peers that train without epochs, and so can only average
whole models. It also keeps the node's counts of steps current, since statuses, checkpoints and
guests read them. Without a guest, the node's weights are the run's common model, and no exchange
may touch them.
"""

from __future__ import annotations

import numpy as np

from p2pfl.core.exchange.replica import Cause
from p2pfl.core.exchange.swarm_mean import SwarmMean
from p2pfl.core.parameters import Vector
from p2pfl.core.wire.messages import AGE_MAX
from p2pfl.node.components import Components
from p2pfl.node.work import Spawn


class GossipBridge:
    """All methods run in the node's thread, and all weights are (d,) float32."""

    def __init__(self, node: Components, spawn: Spawn) -> None:
        self._node = node
        self._state = node.state
        self._spawn = spawn
        self._before_mixing: Vector | None = None

    def take_weights(self) -> Vector:
        """End the gossip, free its buffers, and return the weights that the run begins from."""
        state = self._state
        if state.mixes or list(state.open_exchanges):  # those under way end on the old array
            state.replace_model(state.x.copy(), state.age, Cause.COMMON_MODEL)
        state.mean, state.cues, state.directions = SwarmMean(), None, None
        state.rule.reset(state.mixes)
        if state.rule.batch_norm is not None:  # the run corrects the layers in its own way
            state.rule.batch_norm.end()
            state.rule.batch_norm = None
        state.rule.base.weights = np.empty(0, np.float32)
        self._node.calls.end_cycle()
        return state.x

    # --- guests ----------------------------------------------------------------------------------

    @property
    def is_mixing(self) -> bool:
        """Whether exchanges with guests may change the node's weights."""
        return self._before_mixing is not None

    def mix(self, weights: Vector) -> Vector | None:
        """Offer these weights to the guests; return what they have mixed in since the last call."""
        state, flows = self._state, None
        if self._before_mixing is None:
            state.x = weights.copy()
        else:
            flows = state.x - self._before_mixing
            weights += flows
            state.x[:] = weights
        self._before_mixing = weights
        state.on_written()
        self._spawn(self._node.initiator.after_cycle(), name="exchanges")
        return flows if flows is not None and flows.any() else None

    def stop_mixing(self, common: Vector) -> None:
        """Make the run's common model the node's weights again."""
        if self._state.x is not common:
            self._before_mixing = None
            self._state.replace_model(common, self._state.age, Cause.COMMON_MODEL)

    # --- counts ----------------------------------------------------------------------------------

    def count_steps(self, steps: int, rate: float) -> None:
        """Add steps of the optimizer, taken at this learning rate, to the node's counts."""
        state = self._state
        state.rule.on_update(steps, rate)
        state.count_steps(steps, state.cycle_s)
        state.adopt_age(min(state.age + steps, AGE_MAX))

    def record_cycle(self, steps: int, loss: float, seconds: float, rate: float) -> None:
        """Count a script's steps, and write them to the status and the journal."""
        progress, now = self._node.progress, self._node.clock()
        self.count_steps(steps, rate)
        self._state.on_cycle(seconds, rate, now)
        progress.cycles_of_run += 1
        progress.record_cycle(steps, loss, seconds, now)

    def raise_age(self, age: int) -> int:
        """Raise the model's age in steps to at least this one, and return it."""
        self._state.adopt_age(max(self._state.age, age))
        return self._state.age

    def on_changed(self) -> None:
        """Record that the common model has changed, so that no earlier copy is taken for it."""
        self._state.on_written()

    def on_replaced(self) -> None:
        """Record that unrelated weights have replaced the model, so that a script is warned."""
        self._state.lineage += 1
