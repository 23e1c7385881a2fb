"""The members of a run, and what each plans to do.

Seats spread between all members, whether or not they have the same model yet. Of two seats of one
member the greater is the newer, so they may arrive late, twice and by any route.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, NamedTuple

from p2pfl.core.results.seal import Name
from p2pfl.core.wire.fields import ADDED, count_to, many, matches, parsed
from p2pfl.core.wire.messages import Count, NodeId, Real
from p2pfl.epochs.rules.model.records import Proof, pack
from p2pfl.epochs.rules.model.snapshot import digest_of
from p2pfl.results.trainers import key_of

MEMBERS_MAX = 256
"""Further members are not counted."""


class Seat(NamedTuple):
    """One member.

    Attributes:
        incarnation: how often it has been started; a restart may bring another plan.
        successor: the key under which it goes on, if it has lost its state.
        rows: of its data; 0 if it does not tell.
        at_least: the share of its plan that it asks every member to do.
        proof: its signature of all but the successor.
        pass_batches, meets_every: if its trainer decides by scores, the batches of its plan in one
            pass through its loader, and between two evaluations; see `loop/trainer/plan.py`.
            A member in rounds states 1 and 0, as no trainer does.
        most: the batches that it may take in this run; 0 if it has no limit.
    """

    node: NodeId
    incarnation: Count
    successor: Annotated[str, matches("([0-9a-f]{8})?")]
    name: Name
    epochs: Annotated[int, count_to(40)]
    epoch_batches: Annotated[int, count_to(40)]
    rows: Count = 0
    at_least: Real = 0.0
    proof: Proof = b""
    pass_batches: Annotated[Count, ADDED] = 0
    meets_every: Annotated[Real, ADDED] = 0.0
    most: Annotated[Count, ADDED] = 0

    @property
    def key(self) -> str:
        """See `trainers.key_of`."""
        return key_of(self.node)

    @property
    def plan(self) -> int:
        """The batches that its script would take alone."""
        return self.epochs * self.epoch_batches

    @property
    def is_in_rounds(self) -> bool:
        """Whether it trains in rounds; see `rounds.py`."""
        return self.pass_batches > 0 and not self.meets_every


Seats = Annotated[tuple[Seat, ...], many(parsed(Seat), MEMBERS_MAX)]


def heir_of(key: str, seats: Mapping[str, Seat]) -> str:
    """Return the key under which a member goes on; it may have lost its state more than once."""
    for _ in seats:
        if key not in seats or not seats[key].successor:
            break
        key = seats[key].successor
    return key


class SeatTable:
    """The seats that one node knows.

    Attributes:
        seats: by key; replaced, and never changed in place.
        digest: equal for equal rosters.
    """

    def __init__(self, seats: Iterable[Seat] = ()) -> None:
        self.seats: dict[str, Seat] = {}
        self.digest = b""
        self.merge(seats)

    def merge(self, seats: Iterable[Seat]) -> None:
        """Take those that are new."""
        merged = dict(self.seats)
        for seat in seats:
            known = merged.get(seat.key)
            is_new = len(merged) < MEMBERS_MAX if known is None else seat[1:] > known[1:]
            if is_new and seat.plan:
                merged[seat.key] = seat
        self._keep(merged)

    def put(self, seat: Seat) -> None:
        """Replace a seat, even by an older one."""
        self._keep(self.seats | {seat.key: seat})

    def _keep(self, merged: dict[str, Seat]) -> None:
        if merged != self.seats:
            self.seats = dict(sorted(merged.items()))
            self.digest = digest_of(pack(tuple(self.seats.values())))[:8]

    @property
    def members(self) -> list[Seat]:
        """Those without a successor."""
        return [seat for seat in self.seats.values() if not seat.successor]
