"""Where a script is in its run, which names its meetings."""

from __future__ import annotations

from p2pfl.epochs.rules.collectives.meetings import NEVER, Board
from p2pfl.epochs.rules.model.notes import Call


class Place:
    """Moves `Board.place` on, in the script's thread.

    Attributes:
        may_meet: all members come to the present point.
        meetings: how often the script has used `Swarm.together`.
        was_left_out: the others have held its latest meeting without it.
    """

    def __init__(self, board: Board) -> None:
        self.may_meet = True
        self.meetings = 0
        self.was_left_out = False
        self._board = board

    @property
    def call(self) -> Call:
        """The id of the script's next collective call."""
        return self._board.place

    def reach(self, point: int, *, has_skipped: bool = False, may_meet: bool = True) -> None:
        """See `Counter.reach`."""
        self.may_meet = may_meet
        if has_skipped:
            self._board.skipped_to = point
        self._board.place = max(self.call, Call(point))

    def after_call(self) -> None:
        """Go on to the meeting's next call."""
        self._board.place = self.call._replace(number=self.call.number + 1)

    def after_meeting(self, first: Call) -> None:
        """Go on from the meeting that began with this call."""
        self._board.place = max(self.call, Call(first.point, first.meeting + 1))

    def on_absence(self) -> None:
        """Tell the others that calls which it misses at this point are no fault of its script."""
        self._board.skipped_to = self.call.point + 1

    def close(self, *, has_failed: bool) -> None:
        """Make no further call."""
        self.reach(NEVER.point, has_skipped=has_failed)
