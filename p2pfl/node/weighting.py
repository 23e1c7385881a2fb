"""What a node tells its peers and its user about whose data count how much."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from p2pfl.core.exchange.shares import POWERS, Stake, WeightingRule, intended_shares
from p2pfl.core.wire.messages import Body, Packet
from p2pfl.support.text import printable
from p2pfl.support.units import list_text

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

_CHECK_EVERY_S = 2.0
_NAMES_SHOWN = 4


class WeightingRider:
    """The `Rider` that carries the members' rules; it logs each of `warnings` when it arises."""

    def __init__(self, node: Components) -> None:
        self._node = node
        self._due = -math.inf
        self._told: set[str] = set()

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> Mapping[str, bytes]:
        """See `StatedRules.extensions_for`."""
        return self._node.masses.rules.extensions_for(peer, self._node.learner.samples)

    def on_packet(self, packet: Packet) -> None:
        """Note the rules that a member states."""
        self._node.masses.rules.on_packet(packet)
        if (now := self._node.clock()) >= self._due:
            self._due = now + _CHECK_EVERY_S
            self._node.speeds.check()
            found = set(warnings(self._node))
            for text in sorted(found - self._told):
                log.warning("%s", text)
            self._told = found or self._told  # a member that comes and goes is named once


def warnings(node: Components) -> Iterator[str]:
    """Say where `rows` does not hold as this node has asked, or holds although it has not."""
    if _is_in_rounds(node):
        return
    masses = node.masses
    if masses.rules.own is WeightingRule.ROWS and masses.now.dissenters:
        yield (
            f'train.weighting = "rows" does not hold beside {names(node, masses.now.dissenters)}, '
            'so "linear" is used; every member needs "rows", without privacy, robust mode or '
            "rounds"
        )
    if masses.rule is not WeightingRule.ROWS:
        return
    if masses.rules.own is WeightingRule.ROOT:
        askers = [
            peer for peer, rule in masses.rules.of_members().items() if rule is WeightingRule.ROWS
        ]
        yield (
            f'members count by their rows, since train.weighting is "rows" at '
            f"{names(node, askers)}; set it here too, or remove it there"
        )
    uncounted = [
        member
        for member, one in _stakes(node).items()
        if not one.rows and (member == node.id or node.peers.knows_claim(member))
    ]
    if uncounted:
        yield (
            f'train.weighting = "rows" lacks the rows of {names(node, uncounted)}, and takes them '
            "to be the members' mean; give join() samples=, or a task's data a length"
        )


def describe(node: Components) -> tuple[dict[str, Any] | None, dict[str, float]]:
    """Return the weighting in force for the status, and the shares of the present trainers."""
    if not (stakes := _stakes(node)):
        return None, {}
    shares, rules = intended_shares(stakes), {one.rule for one in stakes.values()}
    rule = next(iter(rules)).value if len(rules) == 1 else "mixed"
    uncounted = [member for member, one in stakes.items() if not one.rows]
    if not shares:
        silent = (member for member, one in stakes.items() if one.rule is WeightingRule.UNKNOWN)
        text = f"shares are not known: no rule is stated by {names(node, silent)}"
    elif rules <= POWERS.keys() and len(uncounted) < len(stakes):
        by = "their rows" if WeightingRule.ROWS in rules else "the root of their rows"
        text = f"members count by {by}"
        if uncounted:
            text += f"; without a count, and so taken as average: {names(node, uncounted)}"
    elif len(set(shares.values())) == 1:
        text = "members count equally"
    else:
        text = "members count equally, but those with few rows shorten their updates"
    if shares and rules & {WeightingRule.LINEAR} and node.masses.now.dissenters:
        text += f", to suit {names(node, node.masses.now.dissenters)}"
    if slower := node.speeds.waits_for():
        text += f"; {printable(node.config.name)} waits for {names(node, slower)}"
    return {"rule": rule, "text": text}, shares


def intended(node: Components) -> dict[str, float]:
    """Return the shares that the present trainers are meant to have; none if they are unknown."""
    return intended_shares(_stakes(node))


def _stakes(node: Components) -> dict[str, Stake]:
    """Only counts that were told to peers go in, so the shares reveal no other."""
    masses = node.masses
    rows = {peer: claim.samples for peer, claim in node.peers.trainers().items()}
    if node.learner.has_data and not node.learner.awaits_data:
        rows[node.id] = node.learner.samples if node.config.tells_samples else 0
    if _is_in_rounds(node):
        return dict.fromkeys(rows, Stake(WeightingRule.ROUNDS, 0))
    asked = masses.rules.of_members() | {node.id: masses.rules.own}
    common = masses.rule if masses.are_in_force else WeightingRule.LINEAR
    return {
        member: Stake(common if asked[member] in POWERS else asked[member], count)
        for member, count in rows.items()
    }


def _is_in_rounds(node: Components) -> bool:
    return node.learner.plan is not None and node.learner.plan.is_in_rounds


def names(node: Components, members: Iterable[str]) -> str:
    """List the first few names of these members, of which this node may be one."""
    found = (node.config.name if one == node.id else node.peers.peer(one).name for one in members)
    return list_text(sorted(map(printable, found)), _NAMES_SHOWN)
