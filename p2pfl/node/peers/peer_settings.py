"""Compares the model's settings with those of each peer, and keeps differing models apart.

Settings ride on exchanges and probes to a peer that has been heard, and on a probe's answer, for
a peer behind a NAT. A peer whose settings differ stays a member, but no weights go to it or from
it. A member without data has the settings of those that train, so that differing models do not mix
through it either. A private member that withholds its classes mixes with nobody.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters.settings import CLASSES, ROUNDS, RUN, Kind, Settings, Verdict, compare
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Packet, ShareUpdates
from p2pfl.errors import WireError
from p2pfl.node.peers.incompatible import named
from p2pfl.ports import Learner
from p2pfl.runtime.recorder import Recorder
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

EXTENSION = "settings"
_UNLISTED_CLASSES = Verdict(
    may_mix=False,
    text="this private member does not send its classes, since they may come from its records, "
    "and a member that numbers them differently would spoil the model; list them in one order at "
    "every member, as classes=[...] in join or in the task file",
)
_NO_OBJECTION = Verdict()


def unlisted_classes(learner: Learner) -> str:
    """Say why a private learner can mix with nobody; empty if it can.

    Peers see the effect, so this depends on whether it has names of classes, and not on which.
    """
    if not (learner.budget or learner.has_own_noise) or "classes" in learner.layout.facts:
        return ""
    has_names = any(one.kind is Kind.NAMES for one in learner.settings.items)
    return _UNLISTED_CLASSES.text if has_names else ""


@dataclass(slots=True)
class _Peer:
    incarnation: int
    address: str
    name: str
    has_data: bool
    encoded: bytes
    settings: Settings
    compared_with: Settings | None = None
    verdict: Verdict = field(default_factory=Verdict)


class PeerSettings:
    """The settings that peers announced last.

    Args:
        learner: has this node's settings, which change when it has trained or resumed.
        table: tells who is a member.
        recorder: gets each difference once.
        limit: how many peers are remembered.

    Attributes:
        objection: the verdict on a peer by what is known beside settings, such as its statistics.
    """

    def __init__(self, learner: Learner, table: PeerTable, recorder: Recorder, limit: int) -> None:
        self._learner = learner
        self._is_private = bool(learner.budget or learner.has_own_noise)
        self._table = table
        self._adopted = Settings()
        self._recorder = recorder
        self._limit = limit
        self._has_told = self._has_warned_of_names = False
        self.objection: Callable[[str], Verdict] | None = None
        self._peers: dict[str, _Peer] = {}
        self._reported: dict[str, str] = {}

    def extensions(self) -> dict[str, bytes]:
        """This node's settings for a packet; nothing if its model never had any."""
        ours = self._ours()
        self._has_told |= bool(ours.items)
        return {EXTENSION: ours.encoded} if self._has_told else {}

    def for_first_updates(self) -> dict[str, bytes]:
        """Return the settings for a run's first call to a peer, if the script has added any.

        The script gives its loader after `join`, when the peers may have compared their settings
        already. The next probe could come after the run, since busy peers are not probed.
        """
        has_added = any(one.name in (CLASSES, ROUNDS, RUN) for one in self._ours().items)
        return self.extensions() if has_added else {}

    def for_reply_to(self, request: Packet) -> dict[str, bytes]:
        """Return the settings that answer a peer's `for_first_updates`, so that both compare."""
        is_asked = isinstance(request.body, ShareUpdates) and EXTENSION in request.extensions
        return self.extensions() if is_asked else {}

    def on_packet(self, packet: Packet) -> None:
        """Note the sender's settings; without any, the last ones hold until it restarts."""
        if self._is_private and not self._has_warned_of_names and unlisted_classes(self._learner):
            self._has_warned_of_names = True
            log.warning("nothing is mixed: %s", _UNLISTED_CLASSES.text)
        known = self._peers.get(packet.sender)
        if known is not None and known.incarnation != packet.incarnation:
            del self._peers[packet.sender]
            known = None
        encoded = packet.extensions.get(EXTENSION)
        if encoded is None:
            return
        if known is None or known.encoded != encoded:
            self._note(packet, encoded)
        elif self.differs(packet.sender):
            self._adopt(packet.sender)

    def _objection_to(self, peer: str) -> Verdict:
        if self._is_private and unlisted_classes(self._learner):
            return _UNLISTED_CLASSES
        return _NO_OBJECTION if self.objection is None else self.objection(peer)

    def _objections(self, members: Iterable[str]) -> list[str]:
        texts = filter(None, (self._objection_to(one).text for one in members))
        return [f"a member does not mix with us: {text}" for text in texts][:1]

    def _note(self, packet: Packet, encoded: bytes) -> None:
        try:
            settings = Settings.decode(encoded)
        except WireError as error:
            self._recorder.counters.count_peer_fault(packet.sender, str(error))
            return
        has_data = not packet.capabilities & Capability.NO_DATA.value
        peer = _Peer(packet.incarnation, packet.address, packet.name, has_data, encoded, settings)
        put_bounded(self._peers, packet.sender, peer, self._limit, self._table.kept)
        self._adopt(packet.sender)
        self._verdict(packet.sender)

    def _adopt(self, sender: str) -> None:
        """Without data, keep to the settings of the first trainers for as long as one is left."""
        if self._learner.has_data or not self._peers[sender].has_data:
            return
        trainers = [
            peer.settings
            for node, peer in self._peers.items()
            if peer.has_data and (node == sender or self._table.is_member(node))
        ]
        if alike := [one for one in trainers if compare(self._adopted, one).may_mix]:
            self._adopted = max(alike, key=lambda one: (one.is_trained, len(one.items)))
            return
        peer = self._peers[sender]
        if text := compare(self._adopted, peer.settings).text:
            text = f"{named(peer.name, peer.address)} takes over a model of earlier members: {text}"
            log.warning("%s", printable(text))
        self._adopted = peer.settings

    def differs(self, peer: str) -> bool:
        """Whether this peer's weights mean something else than ours, or may do so."""
        if (self._is_private or self.objection) and not self._objection_to(peer).may_mix:
            return True
        return peer in self._peers and not self._verdict(peer).may_mix

    def agreeing(self, peers: tuple[str, ...]) -> tuple[str, ...]:
        """These peers without those that differ."""
        if not (self._peers or self.objection or self._is_private):
            return peers
        return tuple(peer for peer in peers if not self.differs(peer))

    def warnings(self, members: Iterable[str]) -> list[str]:
        """The first difference to one of these members, as a sentence; those that matter first."""
        members = tuple(members)
        if objections := self._objections(members):
            return objections
        differing = [one for one in members if one in self._peers and self._verdict(one).text]
        differing.sort(key=self.differs, reverse=True)
        return [self._sentence(self._peers[one]) for one in differing[:1]]

    def obstacle(self, members: Iterable[str]) -> str:
        """Say what keeps one of these members apart, also if training might yet remove it."""
        members = tuple(members)
        if objections := self._objections(members):
            return objections[0]
        known = (one for one in members if one in self._peers)
        for peer in (self._peers[one] for one in known if not self._verdict(one).may_mix):
            both = (replace(one, is_trained=True) for one in (self._ours(), peer.settings))
            return self._sentence(replace(peer, verdict=compare(*both)))
        return ""

    def _ours(self) -> Settings:
        if not self._learner.has_data:
            return self._adopted
        settings = self._learner.settings
        return settings.without_data if self._is_private else settings

    def _verdict(self, node: str) -> Verdict:
        peer = self._peers[node]
        ours = self._ours()
        if peer.compared_with is not ours:
            peer.compared_with = ours
            peer.verdict = compare(ours, peer.settings)
            text = printable(peer.verdict.text)
            if text and self._reported.get(node) != text:
                put_bounded(self._reported, node, text, self._limit)
                log.warning("%s", self._sentence(peer))
                if not peer.verdict.may_mix:
                    self._recorder.notice("incompatible", text, peer.address)
        return peer.verdict

    @staticmethod
    def _sentence(peer: _Peer) -> str:
        how = "mixes with us, but has" if peer.verdict.may_mix else "does not mix with us:"
        return printable(f"{named(peer.name, peer.address)} {how} {peer.verdict.text}")
