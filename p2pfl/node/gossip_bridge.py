"""The only way in which a run by epochs changes the state of gossip.

Such a run needs gossip for its *guests*: peers that train without epochs, and so can only average
whole models. It also keeps the node's counts of steps current, since statuses, checkpoints and
guests read them. Without a guest, the node's weights are the run's common model, and no exchange
may touch them.
"""

from __future__ import annotations

from p2pfl.core.parameters import Vector
from p2pfl.core.weights import Cause
from p2pfl.core.wire.messages import AGE_MAX
from p2pfl.node.components import Components
from p2pfl.runtime.work import Spawn


class GossipBridge:
    """All methods run in the node's thread, and all weights are (d,) float32."""

    def __init__(self, node: Components, spawn: Spawn) -> None:
        self._node = node
        self._state = node.state
        self._weights = node.state.weights
        self._spawn = spawn
        self._before_mixing: Vector | None = None

    def take_weights(self) -> Vector:
        """End gossip's cycles, and return the weights that the run changes from now on."""
        self._state.end_training()
        self._node.calls.end_cycle()
        weights: Vector = self._weights.writable()
        return weights

    # --- guests ----------------------------------------------------------------------------------

    @property
    def is_mixing(self) -> bool:
        """Whether exchanges with guests may change the node's weights."""
        return self._before_mixing is not None

    def mix(self, weights: Vector) -> Vector | None:
        """Offer these weights to the guests; return what they have mixed in since the last call."""
        own, flows = self._weights, None
        if self._before_mixing is None:
            own.move_to(weights.copy())
        else:
            flows = own.read() - self._before_mixing
            weights += flows
            own.writable()[:] = weights
        self._before_mixing = weights
        own.on_written()
        self._spawn(self._node.initiator.after_cycle(), name="exchanges")
        return flows if flows is not None and flows.any() else None

    def stop_mixing(self, common: Vector) -> None:
        """Make the run's common model the node's weights again."""
        if self._weights.writable() is not common:
            self._before_mixing = None
            self._weights.replace(common, self._weights.age, Cause.COMMON_MODEL)

    # --- counts ----------------------------------------------------------------------------------

    def count_steps(self, steps: int, rate: float) -> None:
        """Add steps of the optimizer, taken at this learning rate, to the node's counts."""
        state = self._state
        state.rule.on_update(steps, rate)
        state.count_steps(steps, state.cycle_s)
        self._weights.age = min(self._weights.age + steps, AGE_MAX)

    def record_cycle(self, steps: int, loss: float, seconds: float, rate: float) -> None:
        """Count a script's steps, and write them to the status and the journal."""
        progress, now = self._node.progress, self._node.clock()
        self.count_steps(steps, rate)
        self._state.on_cycle(seconds, rate, now)
        progress.cycles_of_run += 1
        progress.record_cycle(steps, loss, seconds, now)

    def raise_age(self, age: int) -> int:
        """Raise the model's age in steps to at least this one, and return it."""
        self._weights.age = max(self._weights.age, age)
        return self._weights.age

    def on_changed(self) -> None:
        """Record that the common model has changed, so that no earlier copy is taken for it."""
        self._weights.on_written()

    def on_replaced(self) -> None:
        """Record that unrelated weights have replaced the model, so that a script is warned."""
        self._weights.begin_lineage()
