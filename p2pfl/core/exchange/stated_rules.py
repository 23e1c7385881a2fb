"""The rule of weighting that each member asks for.

Capabilities tell the rules with masses, and an extension the others. A member that vouches for
others passes their rules on, so that sites which meet only through a host use the same masses.
"""

from __future__ import annotations

from p2pfl.core.exchange.shares import WeightingRule
from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.membership.vouching import MAX_VOUCHES
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Packet

_EXTENSION = "weighting"
"""ASCII words: the sender's rule, then `ID=rule` for each member whose rule is not `root`."""
_ID_DIGITS = 8
_BYTES_MAX = 32 * MAX_VOUCHES
_SENDER = ""


class StatedRules:
    """One node's knowledge of the rules.

    Args:
        own: the rule that this node asks for.
        limit: how many peers are remembered.
    """

    def __init__(self, own: WeightingRule, peers: PeerTable, limit: int) -> None:
        self.own = own
        self._peers = peers
        self._limit = limit
        self._stated: dict[str, tuple[int, dict[str, WeightingRule]]] = {}

    def of_members(self) -> dict[str, WeightingRule]:
        """Return the rules of the other members, heard or vouched for, with data or without."""
        found = {peer: self._of_heard(peer) for peer in self._peers.alive_first_hand()}
        for peer, indirect in self._peers.reachability.indirect.items():
            stated = self._stated_by(indirect.via)
            passes_on = stated or self._peers.supports(indirect.via, Capability.MASSES)
            found[peer] = stated.get(
                peer[:_ID_DIGITS], WeightingRule.ROOT if passes_on else WeightingRule.UNKNOWN
            )
        return found

    def extensions_for(self, peer: str, samples: int) -> dict[str, bytes]:
        """Return what a member cannot tell from the rest of a packet with this count."""
        others = []
        if self._peers.reachability.relies_on_us(peer):
            others = [
                f"{member[:_ID_DIGITS]}={rule}"
                for member, rule in self.of_members().items()
                if rule is not WeightingRule.ROOT and member != peer
            ]
        elif not samples or self.own in (
            WeightingRule.ROOT,
            WeightingRule.ROWS,
            WeightingRule.EQUAL,
        ):
            return {}
        return {_EXTENSION: " ".join([self.own, *others[:MAX_VOUCHES]]).encode()}

    def on_packet(self, packet: Packet) -> None:
        """Keep what a member states until it states something else, or is started again."""
        if data := packet.extensions.get(_EXTENSION):
            words = data[:_BYTES_MAX].decode("ascii", "replace").split()[: MAX_VOUCHES + 1]
            rules = {
                node: WeightingRule(rule)
                for node, _, rule in (one.rpartition("=") for one in words)
            }
            put_bounded(self._stated, packet.sender, (packet.incarnation, rules), self._limit)

    def _stated_by(self, peer: str) -> dict[str, WeightingRule]:
        incarnation, rules = self._stated.get(peer, (-1, {}))
        return rules if incarnation == self._peers.incarnation_of(peer) else {}

    def _of_heard(self, peer: str) -> WeightingRule:
        peers = self._peers
        if peers.supports(peer, Capability.MASSES):
            return (
                WeightingRule.ROWS
                if peers.supports(peer, Capability.MASS_BY_ROWS)
                else WeightingRule.ROOT
            )
        if not peers.claim_of(peer).samples:
            return WeightingRule.EQUAL
        stated = self._stated_by(peer).get(_SENDER, WeightingRule.UNKNOWN)
        return (
            stated
            if stated in (WeightingRule.LINEAR, WeightingRule.SQRT, WeightingRule.FULL)
            else WeightingRule.UNKNOWN
        )
