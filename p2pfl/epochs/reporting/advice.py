"""Sends this member's notes on its training, and warns of what the members' notes reveal."""

from __future__ import annotations

import logging
from collections.abc import Callable

from p2pfl.epochs.members.member import EpochsMember
from p2pfl.epochs.rules.collectives.comparison import Comparison
from p2pfl.epochs.rules.model.notes import SPANS, Note, Wild
from p2pfl.epochs.training.guard import CURE
from p2pfl.support.text import printable

log = logging.getLogger(__name__)


class Advice:
    """All methods run in the node's thread."""

    def __init__(self, member: EpochsMember, warn_in_status: Callable[[str], None]) -> None:
        self._warn_in_status = warn_in_status
        self._member = member
        self._comparison = Comparison()
        self._told: set[str] = set()
        member.on_note.append(self._on_note)

    def share(self, note: Note) -> None:
        """Send a report of divergence now, and any other note with this member's next update."""
        member = self._member
        if note.wild is not None:
            self._warn_of_divergence(member.seat.key, note.wild)
            member.publish_note(note)
            return
        earlier = member.next_note or Note()
        if not (note.rates or note.first_step):
            member.next_note = earlier._replace(counting=note.counting)
            return
        member.next_note = Note(
            rates=(earlier.rates + note.rates)[-SPANS:],
            first_step=earlier.first_step or note.first_step,
        )
        self._comparison.on_note(member.seat.key, note)
        for key in member.progress.others if note.first_step else ():
            self._compare_with(key)

    def _on_note(self, author: str, note: Note) -> None:
        if note.wild is not None:
            self._warn_of_divergence(author, note.wild)
        if (note.rates or note.first_step) and author in self._member.progress.others:
            self._comparison.on_note(author, note)
            self._compare_with(author)

    def _warn_of_divergence(self, author: str, wild: Wild) -> None:
        name = self._member.gossip.roster.seats[author].name
        if wild.is_dropped:
            self._warn_in_status(
                f"{name} has taken wild steps, and has dropped them; at that member, {CURE}"
            )
        if wild.is_kept:
            self._warn_in_status(
                f"{name} goes on taking wild steps, as do most members that are present, so they "
                "count as intended, and the model has them now; check its score"
            )

    def _compare_with(self, key: str) -> None:
        me, name = self._member.seat.key, self._member.progress.others[key].seat.name
        if self._comparison.have_same_batches(me, key):
            self._warn(
                "batches",
                f"{name} has taken the same first step as this member, so both seem to train the "
                "same batches, and gain nothing from each other; give each its own rows, as with "
                "DistributedSampler(data, num_replicas=n, rank=r), or its own seed after join",
            )
        if apart := self._comparison.rates_apart(me, key):
            own, theirs = apart
            self._warn(
                "rates",
                f"the learning rates stay apart: at {theirs.span / SPANS:.0%} of the run, this "
                f"member has {own.high:.3g} and {name} has {theirs.high:.3g}, so the data at the "
                "lower rate count less. Give a plateau schedule the result of swarm.mean(), inside "
                "swarm.together(), and give any other to each_step= or each_epoch=, with its "
                "lengths as shares of all steps",
            )

    def _warn(self, kind: str, text: str) -> None:
        if kind not in self._told:
            self._told.add(kind)
            log.warning("%s", printable(text))
