"""Who is seen but does not mix with this node, and why it is alone: one line, with what to do.

Rule of the file: the reason was written down where it arose (`IncompatiblePeer`); no text is read back.
"""

from __future__ import annotations

import logging
import math
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from difflib import SequenceMatcher

from p2pfl.core.membership import Membership
from p2pfl.core.messages import Packet, Reason, Refused, mismatch
from p2pfl.core.reply_cache import SEQS_PER_INCARNATION
from p2pfl.core.wire import VERSION
from p2pfl.node.recorder import Recorder
from p2pfl.ports import Clock, PeerAnnouncement
from p2pfl.text import printable

log = logging.getLogger(__name__)

ALONE_S = 20.0
"""Longer than two nodes that start together need to meet."""

_SWARMS_SHOWN = 3

FIXES: Mapping[Reason, str] = {
    Reason.CLOCK: "`timedatectl set-ntp true` sets a clock",
    Reason.LAYOUT: "start both with the same TASK",
    Reason.VERSION: "install the newer p2pfl on both devices",
    Reason.UNREACHABLE: "`{doctor}` tells what is in the way, such as a firewall",
    Reason.KEY: "if they belong together, start both with the same --key-file",
    Reason.SWARM: "if they belong together, start both with the same --swarm",
}
"""The first that anybody is left out for is told: those of our swarm come first."""


@dataclass(frozen=True, slots=True)
class IncompatiblePeer:
    """Somebody that does not mix with us.

    Attributes:
        text: why, for people.
        swarm: the name of its swarm, where that is known.
    """

    reason: Reason
    text: str
    swarm: str = ""


@dataclass(kw_only=True)
class Incompatible:
    """Keeps who does not mix with this node, and what a person should mend.

    Attributes:
        me: own id.
        swarm, layout: ours; others do not mix with us.
        is_keyed: our swarm has a key.
        limit: addresses kept.
        first_seq: number of our first exchange, by which a copy of this node is told from it.
        home: the file that makes this node who it is, for people.
        others: who is left out, by address.
        copy: what people were told when somebody else was found to be this node too.
    """

    me: str
    swarm: str
    layout: str
    is_keyed: bool
    limit: int
    first_seq: int
    home: str
    members: Membership
    recorder: Recorder
    clock: Clock
    others: dict[str, IncompatiblePeer] = field(default_factory=dict)
    alone: AloneWarning = field(default_factory=lambda: AloneWarning())
    copy: str = ""

    def warnings(self) -> list[str]:
        """What a person should mend now, a sentence each."""
        return [sentence for sentence in (self.copy, self.alone.why) if sentence]

    def mark(self, address: str, why: Refused, swarm: str | None = None) -> None:
        """Somebody of another swarm or model: listed with the reason, never mixed with."""
        known = self.others.get(address)
        other = IncompatiblePeer(
            why.reason, printable(why.detail) or why.reason.value, printable(swarm or "")
        )
        if known == other or (known is not None and other.reason is Reason.UNREACHABLE):
            return  # silence is no news of somebody that is left out
        if known is None and len(self.others) >= self.limit:
            del self.others[next(iter(self.others))]
        self.others[address] = other
        # another swarm is its own business; our swarm with another model is somebody's mistake
        if why.reason is Reason.LAYOUT:
            fix, self.alone.reported = FIXES[why.reason], why.reason
            log.warning("%s does not mix with us: %s; %s", address, other.text, fix)
        else:
            log.info("%s does not mix with us: %s", address, other.text)
        self.recorder.notice("incompatible", other.text, address)

    def unmark(self, addresses: Iterable[str]) -> None:
        """Nobody is left out at these addresses any more."""
        for address in addresses:
            self.others.pop(address, None)

    def check(self, seen: PeerAnnouncement) -> Refused | None:
        """Why a node cannot mix with ours, by what it announces; None if it may."""
        if seen.is_keyed and seen.swarm is not None:
            keys = "another key" if self.is_keyed else "a key, and this node has none"
            return Refused(Reason.KEY, f"its swarm has {keys} ({seen.swarm})")
        if self.is_keyed and seen.is_keyed is False and seen.swarm == self.swarm:
            return Refused(Reason.KEY, f"swarm '{self.swarm}' has no key there, and has one here")
        other = mismatch(self.swarm, self.layout, seen.swarm, None)
        if other is None and seen.version not in (None, str(VERSION)):
            is_newer = not seen.version.isdecimal() or int(seen.version) > VERSION
            than = f"{'newer' if is_newer else 'older'} than {VERSION} here"
            return Refused(Reason.VERSION, f"it speaks protocol version {seen.version}, {than}")
        return other or mismatch(self.swarm, self.layout, None, seen.layout)

    def warn_if_alone(self) -> None:
        """One line for people where nobody that is seen takes part with us."""
        members, others = self.members.verified(), self.others
        if len(members) > 1 and self.recorder.counters.has_only_timeouts:
            peer = next(peer for peer in members if peer != self.me)
            lost = IncompatiblePeer(Reason.UNREACHABLE, "it answers, but models do not get through")
            others = {self.members.addresses(peer)[0]: lost}
        is_new = self.alone.update(
            others,
            self.swarm,
            self.clock(),
            is_alone=len(members) == 1 or others is not self.others,
            is_keyed=self.is_keyed,
        )
        if is_new:
            log.warning("%s", self.alone.why)
            self.recorder.notice("alone", self.alone.why)

    def on_own_id(self, packet: Packet, address: str) -> bool:
        """Our own id speaks at `address`: whether a copy of our state does, or we ourselves."""
        is_copy = packet.floor // SEQS_PER_INCARNATION != self.first_seq // SEQS_PER_INCARNATION
        if is_copy:
            how = f"{address} runs as this node too: its state was copied"
            self.report_copy(how, "on one of the two devices stop the node")
        return is_copy

    def report_copy(self, how: str, stop: str) -> None:
        """Tell people, once: in an open swarm anybody can say so, and nothing else comes of it.

        Args:
            how: it was found.
            stop: which node should become a new one.
        """
        if not self.copy:
            fix = f"{stop}, delete {self.home} and start it again"
            self.copy = f"{how}; {fix}: it goes on as a new node, with its model"
            self.recorder.fault("copied", self.copy)


class AloneWarning:
    """Knows why a node is alone, once it was for `ALONE_S`.

    Attributes:
        why: a sentence for people while it is alone, else empty.
        reported: what people were told last; only another reason is news.
    """

    def __init__(self) -> None:
        self.why = ""
        self.reported: Reason | None = None
        self._since = math.inf
        self._reason: Reason | None = None

    def update(
        self,
        others: Mapping[str, IncompatiblePeer],
        swarm: str,
        now: float,
        *,
        is_alone: bool,
        is_keyed: bool,
    ) -> bool:
        """Whether `why` is news that people should be told now.

        Args:
            others: who is left out, by address.
            swarm: name of ours.
            is_alone: no member is there that has ever spoken to us.
            is_keyed: our swarm has a key.
        """
        reasons = {other.reason for other in others.values()} if is_alone else set()
        reason = next((reason for reason in FIXES if reason in reasons), None)
        if reason is None:
            self.why, self._since, self._reason = "", math.inf, None
            return False
        self._since = min(self._since, now)
        if now - self._since < ALONE_S or reason is self._reason:
            return False
        self._since, self._reason = now, reason
        self.why = _explain(reason, others, swarm, is_keyed=is_keyed)
        is_new, self.reported = reason is not self.reported, reason
        return is_new


def _explain(
    reason: Reason, others: Mapping[str, IncompatiblePeer], swarm: str, *, is_keyed: bool
) -> str:
    doctor = f"p2pfl doctor --swarm {shlex.quote(swarm)}" + " --key-file FILE" * is_keyed
    fix = FIXES[reason].format(doctor=doctor)
    if reason is Reason.SWARM:
        return f"no other node is in swarm '{swarm}'; other runs here: {_similar_swarms(others, swarm)}; {fix}"
    address, other = next((a, o) for a, o in others.items() if o.reason is reason)
    return f"no other node mixes with this one; {address}: {other.text}; {fix}"


def _similar_swarms(others: Mapping[str, IncompatiblePeer], swarm: str) -> str:
    """Names of other runs, those first that are most like ours: one of them may be mistyped."""
    names = {other.swarm for other in others.values() if other.reason is Reason.SWARM}

    def unlike(name: str) -> tuple[float, str]:
        return -SequenceMatcher(None, name.casefold(), swarm.casefold()).ratio(), name

    shown = sorted(names, key=unlike)[:_SWARMS_SHOWN]
    return ", ".join(f"'{name}'" for name in shown) + ", ..." * (len(names) > _SWARMS_SHOWN)
