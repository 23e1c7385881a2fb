"""The CPU time that gossip takes besides the steps, as a simulated node is charged for it.

The costs are those of real nodes in a closed swarm; `benchmarks/engines.py costs` sets them beside
what this machine measures. A node's `Pace` times only some of that work, and gets the same part
here. The learner loses all of it, as on a device with one core: the next steps begin later.
Messages are not delayed. A real learner goes on while its node exchanges, so these charges do not
rank two paces as real processes do.

Runs by epochs are not charged.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import LOW_RANK, LOW_RANK_FLOW, NEAR, TERNARY, Encoded
from p2pfl.core.durations import Stopwatch
from p2pfl.gossip.rules.links.budget import RANK
from p2pfl.gossip.rules.low_rank.shapes import rank_in
from p2pfl.node import Node
from p2pfl.node.gossip_mode import GossipMode


class Cost(NamedTuple):
    """CPU seconds: a fixed part, one for each value of a payload, and one for each weight."""

    fixed_s: float = 0.0
    value_s: float = 0.0
    weight_s: float = 0.0


UPDATE = Cost(0.3e-3, weight_s=4.4e-9)
REQUEST_S, ANSWER_S = 4.3e-3, 0.7e-3
CODECS = {
    "float32": Cost(value_s=14.5e-9),
    "float16": Cost(value_s=65e-9),
    "int8": Cost(value_s=13e-9),
    NEAR: Cost(1e-3, value_s=36e-9),
    TERNARY: Cost(1e-3, value_s=36e-9),
    LOW_RANK: Cost(1.3e-3, weight_s=8e-9),
    LOW_RANK_FLOW: Cost(1e-3, weight_s=5.5e-9),
}
"""What one end of an exchange adds to those, by the codec that it sends. A codec whose flow moves
the whole model, whatever its payload, has a `weight_s`; those of low rank are for rank 12."""
FLOW = Cost(0.27e-3, value_s=1.2e-9)
"""For taking a flow into a learner with cues."""

_HAND_OVER = Cost(0.75e-3, weight_s=1.8e-9)
"""Only a loop times this; to a task it seems a part of its steps."""
_REST_OF_CYCLE = Cost(5.2e-3, weight_s=4.2e-9)
"""Not timed: the roll call, copies of the model, the journal, and changes of thread."""
LEAST_CYCLE_S = UPDATE.fixed_s + _HAND_OVER.fixed_s + _REST_OF_CYCLE.fixed_s

_REST_OF_ANSWER_S = 1.7e-3
"""Not timed: all before the mixing begins, such as HTTP and the check of a signature."""


def factor_of(given: float | None, config: NodeConfig) -> float:
    """Return the given factor; without one, only our own gossip is charged.

    A preset stands for a published method. It exchanges at every step, so the costs of our
    implementation would decide each comparison with it.
    """
    return float(config.preset == "default") if given is None else given


class Overhead:
    """Charges one node.

    Args:
        factor: multiplies all costs; see `factor_of`.

    Attributes:
        idle_since: when the learner's latest steps ended, in virtual time.
        lost_s, queued_s: for how long the learner has waited for all work, and for the timed part.
    """

    def __init__(self, node: Node, factor: float | None) -> None:
        self.idle_since = self.lost_s = self.queued_s = 0.0
        self._node = node
        self._factor = factor = factor_of(factor, node.config)
        self._weights = weights = node.layout.size
        update_s, hand_over_s, rest_s = (
            factor * (cost.fixed_s + cost.weight_s * weights)
            for cost in (UPDATE, _HAND_OVER, _REST_OF_CYCLE)
        )
        self._cycle_s = update_s + hand_over_s + rest_s
        self._timed_of_cycle_s = update_s + hand_over_s * node.learner.is_loop
        self._owed_s = self._timed_s = 0.0
        if (cues := node.learner.cues) is not None and not node.learner.is_loop:
            cues.work = Stopwatch()  # a task's own reads this machine's clock, so no run repeats

    def on_cycle(self) -> None:
        """The learner has handed an update over."""
        if type(self._node.mode) is GossipMode:
            self._node.pace.work.seconds += self._timed_of_cycle_s
            self._timed_s += self._timed_of_cycle_s
            self._owed_s += self._cycle_s

    def on_exchange(self, sent: Encoded, is_request: bool) -> None:
        """The node sends this payload, as one end of an exchange."""
        node = self._node
        if type(node.mode) is not GossipMode:
            return
        cost = CODECS.get(sent.codec, CODECS["int8"])  # a user's codec is not known
        timed_s = REQUEST_S if is_request else ANSWER_S
        timed_s += cost.fixed_s + cost.value_s * sent.size
        if sent.shapes:  # four times the rank takes about twice the time
            rank = rank_in(sent.shapes)
            timed_s += cost.weight_s * self._weights * (rank / RANK) ** 0.5
        if node.state.cues is not None:
            moved = self._weights if cost.weight_s else sent.size
            timed_s += FLOW.fixed_s + FLOW.value_s * moved
        timed_s *= self._factor
        node.pace.work.seconds += timed_s
        self._timed_s += timed_s
        self._owed_s += timed_s + (0.0 if is_request else self._factor * _REST_OF_ANSWER_S)

    def take_delay_s(self, now: float) -> float:
        """Return the wait before steps that are due now, for the work since the previous ones.

        What fitted into the learner's idle time delays nothing.
        """
        delay_s = max(self._owed_s - (now - self.idle_since), 0.0)
        if type(self._node.mode) is not GossipMode:  # a script gossips until it states its epochs
            delay_s = 0.0
        self.lost_s += delay_s
        self.queued_s += min(self._timed_s, delay_s)
        self._owed_s = self._timed_s = 0.0
        return delay_s
