"""What gossip says when the members' running statistics differ."""

from __future__ import annotations

from collections.abc import Callable

from p2pfl.core.parameters import Layout
from p2pfl.core.parameters.running_statistics import UNCORRECTED, StatisticsWatch
from p2pfl.core.update.norm_layers import BYPASSED, FREEZING_MAY_HELP
from p2pfl.gossip.rules.update.batch_norm import PLAIN_CYCLES
from p2pfl.gossip.rules.update.rule import UpdateRule

_CORRECTED = (
    f"the members' BatchNorm statistics differ much, and are corrected after the first "
    f"{PLAIN_CYCLES} cycles. {FREEZING_MAY_HELP}"
)


def statistics_watch(
    layout: Layout, rule: UpdateRule, warn: Callable[[str], None]
) -> StatisticsWatch | None:
    """Return the watch that fits the rule; None if the layers are to be frozen anyway."""
    if (stage := rule.batch_norm) is None:
        return StatisticsWatch(layout, lambda: warn(UNCORRECTED))
    if (norms := stage.control.layers.batch_norms) is None or stage.freezes:
        return None
    return StatisticsWatch(
        layout, lambda: warn(BYPASSED if norms.is_bypassed else _CORRECTED), stage.of_statistics
    )
