"""What a stage of the update rule (`rule.py`) is told, and what it may do."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from p2pfl.core.membership.vouching import Claim
from p2pfl.core.parameters.halves import Estimate
from p2pfl.core.wire.messages import Body, Packet

PACE_MIN = 0.1


class SwarmView(NamedTuple):
    """The swarm as one node knows it when an update is ready.

    Attributes:
        trainers: the other members that train.
        has_masses: whether exchanges weight the members (`masses.py`).
    """

    trainers: Mapping[str, Claim]
    has_masses: bool = False


@dataclass(slots=True)
class Factors:
    """What the stages decide for one update; each begins at the value that changes nothing.

    Attributes:
        share: scales the whole update.
        rate: scales the learning rate by which m and c divide, and not the update.
        beta: of the momentum.
    """

    share: float = 1.0
    rate: float = 1.0
    beta: float = 0.0


class Stage(Protocol):
    """One stage with its state. A subclass overrides what it needs; the rest does nothing.

    `UpdateRule` calls `extensions` and `on_packet` only on the stages that it names there.
    """

    def adjust(self, factors: Factors, swarm: SwarmView) -> None:
        """Set this stage's factors, after those of the earlier stages."""
        return

    def on_cycle(self, steps: int, cycle_s: float, round_trip_s: float, now: float) -> None:
        """Record a cycle; 0 steps if it could not move the weights. The times are averages."""
        return

    def extensions(self, body: Body, request: Packet | None, now: float) -> dict[str, bytes]:
        """What this stage tells a peer along with `body`, which may be the reply to `request`."""
        return {}

    def on_packet(self, packet: Packet, now: float) -> None:
        """Read what the same stage of a peer has sent."""
        return

    def saved(self) -> dict[str, Estimate | None]:
        """This stage's arrays, (d,) float32, by their names in a `Checkpoint`."""
        return {}

    def reset(self) -> None:
        """Forget what was learnt from weights that have been replaced."""
        return
