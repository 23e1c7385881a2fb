"""Runs the timer of `core/lateness.py`, and tells users of overloaded nodes.

A private node says it only in its own log: members can read its status and its events, and its
load may depend on its records.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from p2pfl.core.events import OVERLOADED
from p2pfl.support.text import printable

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

_NAME_MAX = 64
_RECENT_S = 60.0

WARNING = (
    "this node is overloaded: it stands still for over half of the time, so it trains little and "
    "answers late; check whether its device swaps, overheats or runs other programs"
)


class LoadWatch:
    """Measures the node's lateness during the pauses of its upkeep."""

    def __init__(self, node: Components) -> None:
        self._node = node
        self._has_warned = False

    async def sleep(self, seconds: float) -> None:
        """Sleep for so long, and warn the first time that the node is overloaded."""
        node, lateness = self._node, self._node.lateness
        due, left_s = node.clock() + seconds, seconds
        while left_s > 0:
            timer_s = lateness.start_timer(node.clock(), left_s)
            try:
                await asyncio.sleep(timer_s)
            finally:
                lateness.stop_timer(node.clock())
            left_s = due - node.clock() if timer_s < left_s else 0.0
        node.state.link_policy.meter.on_timer(node.clock() - due)
        if lateness.is_overloaded and not self._has_warned:
            self._has_warned = True
            log.warning("%s", WARNING)
            if tells_of_overload(node):
                node.recorder.notice(OVERLOADED, "it stands still for over half of the time")


def tells_of_overload(node: Components) -> bool:
    """Whether the node is overloaded, and members may know that."""
    return node.lateness.is_overloaded and not node.config.privacy.is_on


def overloaded_members(node: Components) -> list[str]:
    """Return the names of the members that have lately said so, this node among them.

    Such a member often counts as dead for a moment, so its standing does not matter.
    """
    reports = node.status.gossip.others() if node.status else ()
    others = [one.values for one in reports if node.clock() - one.written_at < _RECENT_S]
    names = [str(one.get("name")) for one in others if one.get("overloaded") is True]
    names += [node.config.name] if tells_of_overload(node) else []
    return sorted(printable(name[:_NAME_MAX]) for name in names)
