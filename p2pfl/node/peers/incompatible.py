"""Tracks incompatible peers, and warns with a cause and a fix when this node stays alone.

The cause is recorded as a `Reason` where it arises; message texts are never parsed.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from difflib import SequenceMatcher
from functools import cached_property
from typing import NamedTuple

from p2pfl.core.limits import put_bounded
from p2pfl.core.membership import Membership
from p2pfl.core.membership.naming import name_tag
from p2pfl.core.parameters import Layout
from p2pfl.core.wire import VERSION, releases
from p2pfl.core.wire.messages import NO_MODEL, Packet, Reason, Refused, mismatch
from p2pfl.gossip.rules.exchange.reply_cache import SEQS_PER_INCARNATION
from p2pfl.ports import Clock, PeerAnnouncement
from p2pfl.runtime.recorder import Recorder
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

ALONE_S = 20.0
"""Delay before the warning; longer than two nodes that start together need to connect."""

_SWARMS_SHOWN = 3
_TYPO_LIKENESS = 0.8
_UPGRADE_THERE = "install the newer p2pfl there, and restart that node"

FIXES: Mapping[Reason, str] = {
    Reason.CLOCK: "`timedatectl set-ntp true` sets a clock",
    Reason.LAYOUT: "start both with the same TASK",
    Reason.VERSION: "install the newer p2pfl on both devices",
    Reason.UNREACHABLE: "`{doctor}` finds what blocks the connection, such as a firewall",
    Reason.KEY: "if they belong together, run `p2pfl pair` at one, and give the other its code",
    Reason.SWARM: "if they belong together, start both with the same --swarm",
}
"""The fix for each reason, by priority: problems within our own swarm come first."""


@dataclass(frozen=True, slots=True)
class IncompatiblePeer:
    """A peer that this node cannot exchange models with.

    Attributes:
        text: a human-readable explanation.
        swarm: the name of its swarm, where that is known.
        digests: the text with both layout digests, if a description has replaced it.
        name: what it calls itself, where that is known.
        fix: for its very difference, in place of that in `FIXES`.
    """

    reason: Reason
    text: str
    swarm: str = ""
    digests: str = ""
    name: str = ""
    fix: str = ""


class Outdated(NamedTuple):
    """A start of a peer whose release is too old to mix with this one."""

    incarnation: int
    name: str
    address: str


@dataclass(kw_only=True)
class Incompatible:
    """The list of incompatible peers, and the warnings derived from it.

    Attributes:
        me: this node's id.
        swarm, layout: this node's swarm name and model, which peers must match.
        is_keyed: our swarm has a key.
        limit: maximum number of addresses kept.
        first_seq: seq of this process's first exchange, which distinguishes it from a copy.
        home: path of the identity file, for messages.
        others: incompatible peers by address.
        copy: the warning about another process with this node's id; empty if there is none.
        is_superseded: a peer refuses this node, since it knows a later start of it.
        undescribed: addresses of peers with another model, which are yet to be asked for it.
        expects_other_layouts: the nodes are agreeing on a model, so another one is no mistake.
        outdated: the peers that must be upgraded, by id.
    """

    me: str
    swarm: str
    layout: Layout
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
    is_superseded: bool = False
    undescribed: dict[str, None] = field(default_factory=dict)
    expects_other_layouts: bool = False
    outdated: dict[str, Outdated] = field(default_factory=dict)

    @cached_property
    def description(self) -> bytes:
        """This node's model, described for peers that have another."""
        from p2pfl.core.wire import layout_diff  # most nodes never meet another model

        return layout_diff.describe(self.layout)

    def warnings(self) -> list[str]:
        """Return the current warnings for the user, one sentence each."""
        return [sentence for sentence in (self.copy, self.alone.why) if sentence]

    def mark(self, address: str, why: Refused, swarm: str | None = None, fix: str = "") -> None:
        """List the peer at `address` as incompatible, and log the reason if it is new."""
        known = self.others.get(address)
        other = IncompatiblePeer(
            why.reason, printable(why.detail) or why.reason.value, printable(swarm or ""), fix=fix
        )
        if known is not None and known.digests == other.text:
            return
        if known == other or (known is not None and other.reason is Reason.UNREACHABLE):
            return  # a timeout must not replace a more specific reason
        if known is None and len(self.others) >= self.limit:
            del self.others[next(iter(self.others))]
        self.others[address] = other
        if why.reason is Reason.LAYOUT:
            put_bounded(self.undescribed, address, None, self.limit)
        else:
            log.info("%s does not mix with us: %s", address, other.text)
            self.recorder.notice("incompatible", other.text, address)

    def on_description(self, address: str, description: bytes, name: str = "") -> None:
        """Warn of another model in our swarm, in words if the peer's description allows it."""
        other = self.others.get(address)
        if other is None or other.reason is not Reason.LAYOUT or other.digests:
            return
        blank = mismatch(self.swarm, self.layout.digest, None, NO_MODEL)
        if blank is not None and other.text == blank.detail:
            # A member without data had no model, and is probably restarting to take ours.
            del self.others[address]
            return
        from p2pfl.core.wire import layout_diff

        text = printable(layout_diff.difference(self.layout, description)) or other.text
        fix = printable(layout_diff.fix(self.layout, description)) or FIXES[other.reason]
        self.others[address] = replace(other, text=text, digests=other.text, name=name, fix=fix)
        if self.expects_other_layouts:
            return
        self.alone.reported.add(other.reason)
        log.warning("%s does not mix with us: %s; %s", named(name, address), text, fix)
        self.recorder.notice("incompatible", text, address)

    def refuse_outdated(self, packet: Packet) -> Refused | None:
        """Refuse a peer of our swarm whose release is too old, and warn once for each start."""
        if packet.swarm != self.swarm:
            return None
        known = self.outdated.get(packet.sender)
        if not (upgrade := releases.needed_upgrade(packet.capabilities)):
            if known is not None:
                self.unmark((self.outdated.pop(packet.sender).address,))
            return None
        peer = Outdated(packet.incarnation, printable(packet.name), packet.address)
        put_bounded(self.outdated, packet.sender, peer, self.limit)
        text = f"it runs an older p2pfl, and {upgrade}"
        other = IncompatiblePeer(Reason.VERSION, text, name=peer.name, fix=_UPGRADE_THERE)
        put_bounded(self.others, peer.address, other, self.limit)
        if known is None or known.incarnation != peer.incarnation:
            log.warning("%s is left out: %s", named(peer.name, peer.address), text)
            self.recorder.notice("incompatible", text, peer.address)
        return Refused(Reason.VERSION, f"p2pfl on this device {upgrade}")

    def of_fit_release(self, peers: tuple[str, ...]) -> tuple[str, ...]:
        """Return these members without those that are outdated."""
        return tuple(one for one in peers if one not in self.outdated) if self.outdated else peers

    def unmark(self, addresses: Iterable[str]) -> None:
        """Remove these addresses from the list."""
        for address in addresses:
            self.others.pop(address, None)

    def check(self, seen: PeerAnnouncement) -> Refused | None:
        """Return why an announced peer is incompatible, or None if it is compatible."""
        if seen.swarm is not None and seen.name_tag not in (None, name_tag(self.swarm)):
            return Refused(Reason.SWARM, f"its swarm is closed, with another name ({seen.swarm})")
        if seen.is_keyed and seen.swarm is not None:
            keys = "another key" if self.is_keyed else "a key, and this node has none"
            return Refused(Reason.KEY, f"its swarm has {keys} ({seen.swarm})")
        if self.is_keyed and seen.is_keyed is False and seen.swarm == self.swarm:
            return Refused(Reason.KEY, f"swarm '{self.swarm}' has no key there, and has one here")
        other = mismatch(self.swarm, self.layout.digest, seen.swarm, None)
        if other is None and seen.version not in (None, str(VERSION)):
            is_newer = not seen.version.isdecimal() or int(seen.version) > VERSION
            than = f"{'newer' if is_newer else 'older'} than {VERSION} here"
            return Refused(Reason.VERSION, f"it speaks protocol version {seen.version}, {than}")
        if seen.layout == NO_MODEL:  # it is sought until it answers, and then takes this node's
            return other
        return other or mismatch(self.swarm, self.layout.digest, None, seen.layout)

    def warn_if_alone(self) -> None:
        """Log a warning if peers are visible but none exchanges models with this node."""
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
        )
        if is_new:
            log.warning("%s", self.alone.why)
            self.recorder.notice("alone", self.alone.why)

    def on_own_id(self, packet: Packet, address: str) -> bool:
        """Handle a packet with this node's id; return True if a copy of this node sent it."""
        is_copy = packet.floor // SEQS_PER_INCARNATION != self.first_seq // SEQS_PER_INCARNATION
        if is_copy:
            how = f"{address} runs as this node too: its state was copied"
            self.report_copy(how, "on one of the two devices stop the node")
        return is_copy

    def report_copy(self, how: str, stop: str) -> None:
        """Warn once about a copied identity. No action follows, since the claim may be forged.

        Args:
            how: how the copy was detected.
            stop: the instruction that says which node to stop.
        """
        if not self.copy:
            fix = f"{stop}, delete {self.home} and start it again"
            self.copy = f"{how}; {fix}: it goes on as a new node, with its model"
            self.recorder.fault("copied", self.copy)


class AloneWarning:
    """Explains why a node is alone, once that has lasted for `ALONE_S`.

    Attributes:
        why: the current warning, with every reason; empty if there is none.
        reported: the reasons that were logged last, which are not logged again.
    """

    def __init__(self) -> None:
        self.why = ""
        self.reported: set[Reason] = set()
        self._since = math.inf
        self._reasons: set[Reason] = set()

    def update(
        self,
        others: Mapping[str, IncompatiblePeer],
        swarm: str,
        now: float,
        *,
        is_alone: bool,
    ) -> bool:
        """Update `why`; return True if it should be logged now.

        Args:
            others: incompatible peers by address.
            swarm: this node's swarm name.
            is_alone: there is no other verified member.
        """
        reasons = FIXES.keys() & {other.reason for other in others.values()}
        if not (is_alone and reasons):
            self.why = ""
            self._since = math.inf
            self._reasons = set()
            return False
        self._since = min(self._since, now)
        if now - self._since < ALONE_S or reasons == self._reasons:
            return False
        self._since = now
        self._reasons = reasons
        ranked = _likeliest_first(reasons, others, swarm)
        first, *more = (_explain(reason, others, swarm) for reason in ranked)
        if ranked[0] is not Reason.SWARM:
            first = f"no other node mixes with this one; {first}"
        self.why = ". Also: ".join([first, *more])
        is_new = not reasons <= self.reported
        self.reported = set(reasons)
        return is_new


def named(name: str, address: str) -> str:
    """A peer as messages call it: `'south' at 10.0.0.2:7000`."""
    return f"'{printable(name)}' at {address}" if name else address


def _likeliest_first(
    reasons: set[Reason], others: Mapping[str, IncompatiblePeer], swarm: str
) -> list[Reason]:
    """Order reasons as in `FIXES`, but a swarm name that looks like a typo of ours comes first."""
    ranked = [reason for reason in FIXES if reason in reasons]
    names = (other.swarm for other in others.values() if other.reason is Reason.SWARM)
    if any(_likeness(name, swarm) >= _TYPO_LIKENESS for name in names):
        ranked.sort(key=lambda reason: reason is not Reason.SWARM)
    return ranked


def _likeness(name: str, other: str) -> float:
    return SequenceMatcher(None, name.casefold(), other.casefold()).ratio()


def _explain(reason: Reason, others: Mapping[str, IncompatiblePeer], swarm: str) -> str:
    from p2pfl.support import shell

    doctor = f"p2pfl doctor --swarm {shell.quote(swarm)}"
    fix = FIXES[reason].format(doctor=doctor)
    if reason is Reason.SWARM:
        similar = _similar_swarms(others, swarm)
        return f"no other node is in swarm '{swarm}'; other swarms here: {similar}; {fix}"
    address, other = next((a, o) for a, o in others.items() if o.reason is reason)
    return f"{named(other.name, address)}: {other.text}; {other.fix or fix}"


def _similar_swarms(others: Mapping[str, IncompatiblePeer], swarm: str) -> str:
    """List other swarm names, most similar first, to reveal a typo."""
    names = {other.swarm for other in others.values() if other.reason is Reason.SWARM}
    shown = sorted(names, key=lambda name: (-_likeness(name, swarm), name))[:_SWARMS_SHOWN]
    texts = (f"a closed one ({name})" if name.startswith("key-") else f"'{name}'" for name in shown)
    return ", ".join(texts) + ", ..." * (len(names) > _SWARMS_SHOWN)
