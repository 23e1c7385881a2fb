"""Staleness by missed progress: recognises a model that stood still while the swarm went on.

Averaging such a model drags its peers halfway back to where it stopped, so it is replaced instead
(`catch_up.py`). A model has *missed* a peer's progress if

- its age trails the peer's by more than `gossip.missed_cycles` cycles of steps, and by far more
  than is usual between the two, which tells it from a slow or distant node; and
- it has trained for few cycles since the two last mixed, so it holds little that is new. This tells
  it from a node that was cut off and went on learning.

No clock is read: that of a laptop stands still while it sleeps.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pfl.core.limits import put_bounded, smoothed
from p2pfl.core.wire.messages import Exchange

FEW_CYCLES = 16
USUAL_GAPS = 8.0


@dataclass(slots=True)
class _LastFlow:
    """What was known at the latest flow with a peer.

    Attributes:
        own_cycles: of this node.
        peers_steps: the peer's own steps, as of its latest request; None before the first.
        cycle_steps: the largest K that it has had.
        usual_gap: mean difference of the two ages.
    """

    own_cycles: float = 0.0
    peers_steps: int | None = None
    cycle_steps: int = 1
    usual_gap: float = 0.0


class Absences:
    """Judges this node's model and those of its peers.

    Args:
        missed_cycles: see above; 0 finds no model stale.
        limit: how many peers are remembered.
        steps_apart: what the model had learnt away from the swarm before this start.
    """

    def __init__(self, missed_cycles: float, limit: int, steps_apart: int = 0) -> None:
        self._missed_cycles = missed_cycles
        self._limit = limit
        self._steps_apart = steps_apart
        self._cycles = 0.0
        self._cycle_steps = 1
        self._is_learning = False
        self._flows: dict[str, _LastFlow] = {}

    def on_cycle(self, steps: int, *, has_moved: bool, share: float = 1.0) -> None:
        """Record a cycle, or a share of one; where nothing moves, there is no progress to miss."""
        self._cycles += share
        self._cycle_steps = max(self._cycle_steps, steps)
        self._is_learning = has_moved

    def on_replaced(self) -> None:
        """The model was replaced, and the update under way dropped; it has to train first.

        Otherwise a node whose cycles last longer than many of a peer's would never finish one.
        """
        self._is_learning = False

    def on_flow(self, peer: str, age_gap: int, request: Exchange | None = None) -> None:
        """Record a flow and the difference of the ages; `request` if the peer initiated it."""
        last = self._flows.get(peer) or _LastFlow()
        put_bounded(self._flows, peer, last, self._limit)
        last.own_cycles = self._cycles
        self._steps_apart = 0
        last.usual_gap = smoothed(last.usual_gap, abs(age_gap))
        if request is not None:
            last.peers_steps = request.own_steps
            last.cycle_steps = max(last.cycle_steps, request.cycle_steps)

    def have_we_missed(self, peer: str, lead: int) -> bool:
        """Whether our model has missed the progress of a peer's, whose age is `lead` steps more."""
        last = self._flows.get(peer) or _LastFlow()
        trained = self._cycles - last.own_cycles + self._steps_apart / self._cycle_steps
        return trained <= FEW_CYCLES and self._is_far(last, lead)

    def should_offer(self, peer: str, request: Exchange, lead: int) -> bool:
        """Whether a request's model has missed the progress of ours, which leads by `lead`.

        It is true once for an absence: a peer that declines our model, as release 0.2 does, is
        averaged the next time.
        """
        last = self._flows.get(peer)
        if last is None or last.peers_steps is None:
            return False
        trained = request.own_steps - last.peers_steps
        if trained > FEW_CYCLES * last.cycle_steps or not self._is_far(last, lead):
            return False
        last.peers_steps = None
        return True

    def _is_far(self, last: _LastFlow, lead: int) -> bool:
        least = self._missed_cycles * max(self._cycle_steps, last.cycle_steps)
        return self._is_learning and 0 < least < lead and lead > USUAL_GAPS * last.usual_gap
