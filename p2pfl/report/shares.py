"""How much each site's records were meant to count, from the rules and rows in the receipts.

No site states a share, since that would give away the rows of one that withholds them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from p2pfl.core.exchange.shares import Stake, WeightingRule, intended_shares
from p2pfl.core.results.seal import WEIGHTING
from p2pfl.report.notation import names
from p2pfl.report.sites import Missing, Site

_ALIKE = {WeightingRule.EQUAL, WeightingRule.FULL, WeightingRule.ROUNDS}


@dataclass(frozen=True)
class Weighting:
    """The rule in words, and the shares by the sites' names; without them, `text` says why."""

    text: str
    shares: Mapping[str, float] = field(default_factory=dict)


def weighting_of(sites: Sequence[Site], missing: Sequence[Missing]) -> Weighting | None:
    """Return None unless several sites have trained the model."""
    sites = [site for site in sites if site.has_trained]
    stakes = {site.name: _stake(site) for site in sites}
    silent = [site.name for site in missing if site.has_trained]
    if len(stakes) + len(silent) < 2:
        return None
    silent += [name for name, one in stakes.items() if one.rule is WeightingRule.UNKNOWN]
    if silent:
        return Weighting(f"This is not known, since no statement on it comes from {names(silent)}.")
    rules, shares = {one.rule for one in stakes.values()}, intended_shares(stakes)
    if not shares:
        return Weighting("This is not known, since the sites state different rules.")
    if rules <= _ALIKE:
        return Weighting("All sites counted equally, whatever their number of records.", shares)
    text = "The sites counted equally, except that one with few records counted less."
    if WeightingRule.ROWS in rules:
        text = "Each site counted by its number of training records."
    elif WeightingRule.ROOT in rules:
        text = (
            "Each site counted by the square root of its number of training records, so that a "
            "large site does not drown out the small ones."
        )
    counted = [site for site in sites if stakes[site.name].rule is not WeightingRule.EQUAL]
    if withheld := [site.name for site in counted if not site.shares_statistics]:
        why = f"the number of records at {names(withheld)} is withheld"
        return Weighting(f"{text} The shares are not given, since {why}.")
    return Weighting(text, shares)


def _stake(site: Site) -> Stake:
    is_guarded = site.is_private or site.facts.get("fault_model") == "byzantine"
    rule = WeightingRule.EQUAL if is_guarded else WeightingRule(site.facts.get(WEIGHTING, ""))
    return Stake(rule, 0 if rule is WeightingRule.EQUAL else site.rows)
