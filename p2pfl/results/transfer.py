"""The progress and the pace of one model's copy between this node and one member.

A part is given up only when its bytes have stopped moving, and then soon: after several losses in a
row TCP waits ever longer, while a new connection begins at once. The next part is smaller, so that
little is lost with it, and parts grow again while they are quick.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pfl.core.replication.blobs import FIRST_PART_BYTES, LEAST_PART_BYTES, next_part_size
from p2pfl.core.wire.messages import COPY_VALUES_MAX

_FIRST_VALUES, _LEAST_VALUES = FIRST_PART_BYTES // 4, LEAST_PART_BYTES // 4
_IDLE_S, _IDLE_MAX_S = 1.0, 16.0
_BREAKS_TOLD = 2


@dataclass(slots=True)
class Transfer:
    """Only the end that makes the requests uses the pace, and knows of failures.

    Attributes:
        is_incoming: this node receives the model.
        held: the values that the receiver is known to have.
        furthest: the most that it has ever had.
        at_holder: the most that the other end has had while it got the model, as a relay does.
        count: the values of the next part.
        idle_s: how long its bytes may stand still, beyond the usual time of a small request.
        failures: of the latest requests in a row.
        breaks: how often the copy has gone on after such failures.
    """

    is_incoming: bool
    held: int = 0
    furthest: int = 0
    at_holder: int = 0
    count: int = _FIRST_VALUES
    idle_s: float = _IDLE_S
    failures: int = 0
    breaks: int = 0

    @property
    def is_unsteady(self) -> bool:
        """Whether it breaks off and goes on again and again, as on a link that loses packets."""
        return self.breaks >= _BREAKS_TOLD

    def on_part(self, seconds: float) -> None:
        """A part has arrived, and took so much longer than a round trip."""
        self.count = next_part_size(self.count, seconds, COPY_VALUES_MAX)
        self.breaks += self.failures > 0
        self.failures, self.idle_s = 0, _IDLE_S

    def on_failure(self, *, has_stalled: bool) -> None:
        """A request got no reply. After a stall the next has longer, as the peer may be slow."""
        self.count = max(next_part_size(self.count, None, COPY_VALUES_MAX), _LEAST_VALUES)
        self.failures += 1
        if has_stalled:
            self.idle_s = min(2 * self.idle_s, _IDLE_MAX_S)

    def on_refusal(self) -> None:
        """One end was busy, or could not afford the part."""
        self.count = min(self.count, _FIRST_VALUES)
