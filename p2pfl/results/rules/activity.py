"""Which members train at present, and whether the swarm is one whose members come and go.

A member has stopped only if the failure detector misses it, or if it has itself told the same count
of steps for long. Not having heard from it says nothing, in a large swarm or on a slow line.

Where members come and go, some are always missing, and waiting for all would hand out old models.
That shows when several return. A goodbye is taken for good.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from p2pfl.core.membership.peer_table import Peer, PeerTable
from p2pfl.results.rules.contributors import QUORUM

_PATIENCE = 3
"""What a member has done once, to pause or to stay away, may next take so many times as long."""
_PAUSE_MIN_S = 0.3
_PAUSE_KEPT = 0.8
_RETURNS = 2
"""One site that restarts while another is away makes no fleet."""
_FLEET = 5
"""With fewer members, one has much of the data, so a return counts only while another is away.
Absences are noticed late: that test alone misjudges six sleeping devices a quarter of the time."""
_REMAINING = 1 / 3


@dataclass(slots=True)
class _Record:
    """One member; `pause_s` is the longest recent time between two of its counts."""

    steps: int
    advanced_at: float
    pause_s: float = _PAUSE_MIN_S
    was_away: bool = True
    returned_until: float = -math.inf


class Activity:
    """Follows the members of one node, and that node itself."""

    def __init__(self, me: str, peers: PeerTable, now: float) -> None:
        self._me = me
        self._peers = peers
        self._began_at = now
        self._records: dict[str, _Record] = {}
        self._training: set[str] = set()

    def observe(self, members: Sequence[Peer], now: float) -> None:
        """Take the present counts of all known members."""
        peers, known = self._peers, self._records
        here = peers.unsuspected()
        away = known.keys() - self._training - here
        self._records = {}
        for node, _, steps, _ in members:
            if not steps:
                continue
            record = self._records[node] = known.get(node) or _Record(0, self._began_at)
            if steps != record.steps:
                pause_s = now - record.advanced_at
                is_of_fleet = record.steps and len(known) >= _FLEET
                if record.was_away and (is_of_fleet or away - {node}):
                    record.returned_until = now + _PATIENCE * pause_s
                if not record.was_away:
                    record.pause_s = max(pause_s, _PAUSE_KEPT * record.pause_s, _PAUSE_MIN_S)
                record.steps, record.advanced_at, record.was_away = steps, now, False
            patient_until = record.advanced_at + _PATIENCE * record.pause_s
            has_stopped = now > patient_until and (
                node == self._me or peers.heard_at(node, now) > patient_until
            )
            is_here = node in here
            record.was_away |= not is_here
            if is_here and not has_stopped:
                self._training.add(node)
            else:
                self._training.discard(node)
        self._training &= self._records.keys()

    @property
    def has_company(self) -> bool:
        """Whether another member is here that has ever trained."""
        return any(node != self._me and self._peers.is_member(node) for node in self._records)

    def are_training(self, nodes: Collection[str]) -> bool:
        """Whether nearly all of these members train."""
        return len(self._training.intersection(nodes)) > QUORUM * len(nodes)

    def have_parted(self, nodes: Collection[str]) -> bool:
        """Whether so many of these members have said goodbye that the others are no quorum."""
        staying = sum(not self._peers.has_left(node) for node in nodes)
        return bool(nodes) and staying <= QUORUM * len(nodes)

    def come_and_go(self, nodes: Collection[str], now: float) -> bool:
        """Whether those of these members that are missing can be expected back."""
        returns = len([one for one in self._records.values() if now < one.returned_until])
        return (
            returns >= _RETURNS
            and bool(nodes)
            and not self.have_parted(nodes)
            and len(self._training) > _REMAINING * len(nodes)
        )
