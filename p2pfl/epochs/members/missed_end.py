"""Tells a member that the others may have finished the run without it.

Members that have finished and left are as silent as those that are down for a while. So this member
cannot know, and says so: to its user at once, and in any seal that it makes without them.
"""

from __future__ import annotations

import logging

from p2pfl.epochs.members.member import EpochsMember
from p2pfl.epochs.members.namesakes import VOUCHING_S
from p2pfl.epochs.rules.plan.waits import ASLEEP_S
from p2pfl.node.components import Components
from p2pfl.results.seals.rules.sealing import Sealing
from p2pfl.support.text import printable
from p2pfl.support.units import list_text

log = logging.getLogger(__name__)

_SILENCE_S = 2.0
"""A member that has just started needs a moment to find those that are there."""
_FETCH = "press Ctrl-C, and run `p2pfl export` on their device for the model"


class MissedEnd:
    """Call `observe` regularly.

    Args:
        completes: the node was started to complete a run that it knows to have ended.

    Attributes:
        is_possible: this member's side is a minority, or it has been away and found nobody since.
    """

    def __init__(
        self, node: Components, member: EpochsMember, sealing: Sealing, *, completes: bool
    ) -> None:
        self.is_possible = False
        self._node = node
        self._member = member
        self._sealing = sealing
        self._has_told = completes
        self._has_met_nobody = True
        self._started_at = self._observed_at = self._heard_at = node.clock()
        self._batches_away = 0
        self._received_at_waking: int | None = None

    def observe(self, *, is_waiting: bool, has_begun: bool) -> None:
        """Follow who is away, and warn once for each time that this member loses them."""
        member, progress, now = self._member, self._member.progress, self._node.clock()
        is_alone, received = len(member.present) == 1, member.handoff.received
        if now - self._observed_at > ASLEEP_S:
            self._received_at_waking = received
        self._observed_at = now
        self._has_met_nobody &= is_alone
        absent = (one for key, one in progress.others.items() if key not in member.present)
        away = [one for one in absent if one.batches and not one.has_stopped]
        # through a relay, a member's updates arrive seconds before it counts as present
        if self._batches_away != (batches := sum(one.batches for one in away)):
            self._batches_away, self._heard_at = batches, now
        has_returned = self._has_met_nobody or received == self._received_at_waking
        is_apart = (is_alone and has_returned) or not progress.has_half(member.present)
        self.is_possible = bool(away) and is_apart
        self._has_told &= is_alone or self.is_possible
        if self._has_told or self._sealing.ending:
            return
        limit = f"for {self._sealing.terms.wait_s / 60:g} min"
        if self.is_possible and now - self._heard_at >= _SILENCE_S:
            can_train = progress.has_half(member.present) and not member.seat.most
            goes_on = "trains on" if can_train else f"waits {limit}"
            names = list_text(sorted(one.seat.name for one in away))
            self._tell(
                f"this member cannot reach {names}, so the run may be over. If they have ended the "
                f"run already, {_FETCH}. Otherwise this member {goes_on}, and any model that it "
                "ends with before they return is only its own copy"
            )
        elif self._has_met_nobody and is_waiting and now - self._started_at >= VOUCHING_S:
            has_limit = has_begun or self._node.learner.is_loop
            self._tell(
                "no other member has joined. This one cannot tell whether they are yet to come or "
                f"have finished, so it waits {limit if has_limit else 'without a limit'}. If "
                f"they have ended the run already, start them again; or {_FETCH}"
            )

    def _tell(self, doubt: str) -> None:
        self._has_told = True
        known = (
            "the others have ended this run with a partial result, and left. Start them again to "
            f"complete it; or {_FETCH}"
        )
        log.warning("%s", printable(known if self._has_ended_partial() else doubt))

    def _has_ended_partial(self) -> bool:
        """Whether a host that has stayed holds such a seal, which no later attempt has outdated."""
        ledger, attempt = self._sealing.ledger, self._member.gossip.replica.attempt
        ends = (seal.candidate for seal in ledger.seals() if seal.is_partial)
        return any(ledger.is_current(end) and end.number >= attempt for end in ends)
