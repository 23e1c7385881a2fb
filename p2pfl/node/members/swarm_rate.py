"""Holds the learning rate that an operator has set for the whole swarm, and spreads it.

There is one decision, of which the higher version wins. At equal versions the reset wins, so no
member can make a rate final. Once a decision exists, every packet to a capable peer states it.

The rate takes the place of a learner's own as a factor on every step, so a schedule keeps its shape
and its position. A node that cannot follow still passes the decision on.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Annotated, Any

from p2pfl.core.limits import put_bounded
from p2pfl.core.results.node_state import RateDecision
from p2pfl.core.results.seal import pack, unpacker
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.fields import flag, parsed
from p2pfl.core.wire.messages import AGE_MAX, Packet
from p2pfl.errors import WireError
from p2pfl.node.members.owner import Owner
from p2pfl.node.members.reach import Reach, reach
from p2pfl.support.frozen import frozen
from p2pfl.support.text import one_line, printable
from p2pfl.support.units import list_text

log = logging.getLogger(__name__)

FACTOR_MAX = 10.0
"""No member can raise a node's rate further, since a slip by two digits would ruin every model."""
_EXTENSION = "swarm_rate"


@frozen
class _Told:
    decision: Annotated[RateDecision, parsed(RateDecision)]
    keeps_own: Annotated[bool, flag]


_unpack = unpacker(_Told)


def _rank(one: RateDecision | None) -> tuple[int, float, str]:
    """Order the decisions; a reset has the rate 0, and the name only breaks ties."""
    return (-1, 0.0, "") if one is None else (one.version, -one.rate, one.by)


class SwarmRate:
    """Keeps a node's decision equal to that of its peers.

    Attributes:
        decision: the latest that the node knows; None if no operator has ever set a rate.
    """

    def __init__(self, node: Owner, saved: RateDecision | None) -> None:
        self.decision = saved
        self._node = node
        self._told_by: dict[str, _Told] = {}
        self.is_unsaved = False

    @property
    def rate(self) -> float:
        """The rate that is set for the swarm; 0 if each member has its own."""
        return self.decision.rate if self.decision and self._node.config.shares_decisions else 0.0

    def is_too_high(self, rate: float) -> bool:
        """Return whether a rate is beyond what this node takes from anybody."""
        own = self._node.learner.base_rate
        return own > 0 and round(rate / own, 6) > FACTOR_MAX

    def why_own(self) -> str:
        """Say why this node trains at its own rate and not at the swarm's; else nothing."""
        learner = self._node.learner
        if not (self.rate and learner.has_data):
            return ""
        if learner.is_loop:
            return "a training loop's optimizer belongs to its script"
        if not learner.base_rate:
            return learner.why_fixed_rate or "its learner has no rate that p2pfl can set"
        if self.is_too_high(self.rate):
            return f"it takes at most {FACTOR_MAX:g} times its own rate of {learner.base_rate:g}"
        return ""

    def follow(self) -> None:
        """Give the learner its factor; no steps may be under way."""
        learner = self._node.learner
        if learner.base_rate or learner.why_fixed_rate:  # it may have had a factor until now
            is_set = self.rate and learner.base_rate and not self.why_own()
            factor = self.rate / learner.base_rate if is_set else 1.0
            learner.scale_rate(factor)
            self._node.state.rule.on_rate_factor(factor)

    def decide(self, rate: float, by: str = "") -> RateDecision:
        """Set the swarm's rate, or reset it with 0; return the decision, which may have lost.

        Args:
            by: names the device that asks, if it is another.
        """
        later = self.decision.version + 1 if self.decision else 0
        version = min(max(int(self._node.today()), later), AGE_MAX)
        new = RateDecision(rate, version, printable(by or self._node.config.name)[:64])
        self._enter(new)
        return new

    def _enter(self, new: RateDecision) -> None:
        if _rank(new) <= _rank(self.decision):
            return
        before, self.decision, self.is_unsaved = self.rate, new, True
        if new.rate != before:
            self._node.rest.wake(self._node.clock())
            text = self.text() or f"is this node's own again, as decided at {one_line(new.by)}"
            log.warning("the learning rate %s", text)
            self._node.recorder.notice("rate", text)

    def announce_saved(self) -> None:
        """Say at a start that a stored rate overrules that of the task and the options."""
        if text := self.text():
            log.warning("the learning rate %s", text)

    # --- packets ----------------------------------------------------------------------------------

    def extensions_for(self, peer: str) -> dict[str, bytes]:
        """State the decision, and whether this node follows it."""
        if self.decision is None or not self._node.peers.supports(peer, Capability.SWARM_RATE):
            return {}
        return {_EXTENSION: pack(_Told(self.decision, bool(self.why_own())))}

    def on_packet(self, packet: Packet) -> None:
        """Enter what a member states."""
        self._told_by.pop(packet.sender, None)
        if _EXTENSION in packet.extensions:
            with suppress(WireError):
                told = _unpack(packet.extensions[_EXTENSION])
                put_bounded(self._told_by, packet.sender, told, self._node.config.limits.max_peers)
                self._enter(told.decision)

    # --- for users --------------------------------------------------------------------------------

    def reach(self) -> Reach:
        """Sort the present members by whether they are known to have the same decision."""
        return reach(self._node, lambda one: self._agreeing(one) is not None, Capability.SWARM_RATE)

    def _agreeing(self, member: str) -> _Told | None:
        told = self._told_by.get(member)
        return told if told and told.decision == self.decision else None

    def keeping_own(self) -> list[str]:
        """Return the names of the members that are here, and have said that they do not follow."""
        node = self._node
        told = {one: self._agreeing(one) for one in node.peers.present()}
        names = [node.peers.peer(one).name for one, said in told.items() if said and said.keeps_own]
        return sorted([*names, *([node.config.name] if self.why_own() else ())])

    def is_followed(self) -> bool:
        """Return whether this node, or a member that trains here, is known to follow."""
        told = filter(None, map(self._agreeing, self._node.peers.trainers()))
        follows = self._node.learner.has_data and not self.why_own()
        return follows or any(not one.keeps_own for one in told)

    def text(self) -> str:
        """Say what the swarm's rate means here, after the words "the learning rate"; or nothing."""
        if self.decision is None or not self.rate:
            return ""
        text = f"is {self.rate:g} for the swarm, as set at {one_line(self.decision.by)}"
        if why := self.why_own():
            return f"{text}, but this node keeps its own, since {why}"
        own = self._node.learner.base_rate
        instead = f", in place of this node's {own:g}" if own else ""
        return f"{text}{instead}; `p2pfl rate reset` undoes that"

    def describe(self) -> dict[str, Any] | None:
        """Return the entry of the status; None while each member has its own rate."""
        if self.decision is None or not self.rate:
            return None
        return {"rate": self.rate, "by": self.decision.by, "text": self.text()}

    def warnings(self) -> list[str]:
        """Name the present members that train at another rate than the swarm's."""
        if not self.rate:
            return []
        peers = self._node.peers
        heard = filter(peers.was_heard, peers.trainers())
        unable = [peers.peer(one).name for one in peers.lacking(heard, Capability.SWARM_RATE)]
        if not (names := list_text(sorted([*self.keeping_own(), *unable]))):
            return []
        fix = "set the rate on that device, or run `p2pfl rate reset`"
        return [
            one_line(f"the swarm's learning rate of {self.rate:g} has no effect at {names}; {fix}")
        ]
