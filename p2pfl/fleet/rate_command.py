"""Answers `p2pfl rate` at a running node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from p2pfl.core.wire.fields import REAL_MAX
from p2pfl.errors import ConfigError
from p2pfl.fleet.authority import Refusals, refusal, save_decision
from p2pfl.node.members.reach import wait_for_peers
from p2pfl.node.members.swarm_rate import FACTOR_MAX
from p2pfl.support.text import one_line
from p2pfl.support.units import list_text

if TYPE_CHECKING:
    from p2pfl.node.node import Node

_BY_HAND = "restart each node with another --learning-rate"
_ASK = "`p2pfl status` of a member says why"
_REFUSALS = Refusals(
    study="all sites of a study have approved how they train; write a new study",
    robust=f"in robust mode no node takes a setting from another; {_BY_HAND}",
    own_run="a run by epochs follows its own schedule, and takes no other rate",
    peers_run="members of this swarm run by epochs or in robust mode, and take no "
    f"other rate; {_BY_HAND}",
)


async def set_rate(node: Node, rate: float, *, is_study: bool, by: str = "") -> dict[str, Any]:
    """Set the learning rate of the whole swarm, save that, and say who follows it.

    Args:
        rate: 0 gives each member its own rate back.
        by: names the device that asks, if it is another.

    Raises:
        ConfigError: the rate cannot be set, nobody follows it, or a later decision overrules it.
    """
    texts = _REFUSALS if rate else _REFUSALS._replace(peers_run="")  # it can always be undone
    if text := refusal(node, texts, is_study=is_study):
        raise ConfigError(text)
    if not 0 <= rate <= REAL_MAX:
        raise ConfigError(f"the rate is {rate:g}, expected a number above 0 and up to {REAL_MAX:g}")
    swarm_rate, own = node.decisions.rate, node.learner.base_rate
    if swarm_rate.is_too_high(rate):
        raise ConfigError(
            f"{rate:g} is over {FACTOR_MAX:g} times this node's own rate of {own:g}, which could "
            f"ruin the model everywhere; if you mean it, {_BY_HAND}"
        )
    before = swarm_rate.rate
    decision = swarm_rate.decide(rate, by)
    await save_decision(node)
    reach = await wait_for_peers(swarm_rate.reach)
    if (winner := swarm_rate.decision) is not None and winner.rate != decision.rate:
        raise ConfigError(
            f"the rate was changed at {one_line(winner.by)}, later or by a clock that is ahead; "
            "repeat the command"
        )
    keeping_own = swarm_rate.keeping_own()
    if keeping_own and not (swarm_rate.is_followed() or reach["pending"] or reach["indirect"]):
        why = swarm_rate.why_own()
        why = f"{node.config.name} keeps its own, since {why}" if why else _ASK
        raise ConfigError(
            f"the rate has no effect at {one_line(list_text(keeping_own))}, and no other member "
            f"here follows it: {why}; it holds for those who come later, until `p2pfl rate reset`"
        )
    return {
        "rate": rate or None,
        "before": before or None,
        "name": node.config.name,
        "own_rate": own or None,
        "keeping_own": keeping_own,
        "why_own": swarm_rate.why_own(),
        **reach,
        "told": [name for name in reach["told"] if name not in keeping_own],
    }
