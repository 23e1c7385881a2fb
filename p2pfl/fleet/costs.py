"""What an operator's decision would cost, in sentences; nothing here changes the node.

A command asks for them before it asks for the decision. They never keep it from being taken.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pfl.config import PrivacyConfig
from p2pfl.core.update.schedule import LEVEL_MIN
from p2pfl.runtime.privacy import is_half_spent
from p2pfl.support.text import one_line
from p2pfl.support.units import count_text, list_text

if TYPE_CHECKING:
    from p2pfl.node.node import Node

_MORE_BUDGET = "restart each private node with a higher --epsilon and --change-protection"


def of_losing(node: Node, member: str, name: str) -> list[str]:
    """Say whether private training stops without this member."""
    before = _shares_left(node)
    after = [left for one, left in before.items() if one != member]
    if not any(after) or is_half_spent(list(before.values())):  # it is not private, or has ended
        return []
    without = f"without {one_line(name)}"
    if is_half_spent(after):
        return [
            f"{without}, private training ends, since half of the others have spent their budget; "
            f"to go on, add a member, or {_MORE_BUDGET}"
        ]
    few = f"{without}, the swarm has {count_text(len(after), 'member')} with data"
    fix = f"add a member, or restart each with --set privacy.members={len(after)}"
    if node.learner.budget is None:  # members do not tell each other that key
        default = PrivacyConfig().members
        return [
            f"{few}, so private training stops wherever privacy.members is higher ({default} by "
            f"default); to go on there, {fix}"
        ]
    needed = node.config.privacy.members
    if len(after) >= needed:
        return []
    return [f"{few}, but privacy.members is {needed}, so training stops; to go on, {fix}"]


def of_beginning(node: Node) -> list[str]:
    """Say what may keep the initial weights from being trained."""
    costs = []
    rate, peak = node.state.rule.schedule.rates or (0.0, 0.0)
    if rate < LEVEL_MIN * peak:
        costs.append(
            f"no schedule begins anew, and this node's learning rate is down to {rate / peak:.0%} "
            "of its peak; to train at the full rate, give every node a new state directory"
        )
    if budget := _budget_for_beginning(node):
        costs.append(f"the privacy budget does not begin anew: {budget}")
    return costs


def _budget_for_beginning(node: Node) -> str:
    shares = _shares_left(node)
    private = [one for one, left in shares.items() if left is not None]
    if not private:
        return ""
    names = {one: node.peers.peer(one).name for one in private} | {node.id: node.config.name}
    named = one_line(list_text(sorted(names[one] for one in private)))
    if is_half_spent(list(shares.values())):
        if len(private) < len(shares):
            return f"the new model learns nothing from {named}, unless you {_MORE_BUDGET}"
        return (
            "no budget is left to train a new model, so the swarm will serve untrained weights; "
            f"undo the restore, or {_MORE_BUDGET}"
        )
    if (budget := node.learner.budget) is not None:
        return f"{budget.steps_left} of {budget.config.steps} steps are left here"
    return f"the new model gets only the steps that are left at {named}"


def _shares_left(node: Node) -> dict[str, float | None]:
    """Return each trainer's share of its private steps that is left; None if it is not private."""
    shares = {one: claim.budget_left for one, claim in node.peers.trainers().items()}
    if node.learner.has_data:
        budget = node.learner.budget
        shares[node.id] = None if budget is None else budget.share_left
    return shares
