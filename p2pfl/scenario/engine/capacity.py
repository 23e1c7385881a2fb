"""Refuses a scenario whose nodes cannot fit into memory, before any of them is started.

The sizes are lower bounds, so that no run is refused that would have fitted.
"""

from __future__ import annotations

from p2pfl.errors import ConfigError
from p2pfl.machine.device import memory
from p2pfl.scenario.engine.churn import initially_absent
from p2pfl.scenario.spec import Scenario
from p2pfl.support.units import size_text

_PROCESS_BYTES = 30_000_000
_NODE_BYTES = 60_000
_MET_BYTES, _RUMOURED_BYTES = 1500, 400
_ANNOUNCEMENT_BYTES = 8
_MEMBERS_PER_S = 16
"""A node hears of at least so many further members in a second, until its table is full."""


def check_capacity(scenario: Scenario, engine: str) -> None:
    """Raise `ConfigError` if the first nodes need more than is free, even without their models."""
    if scenario.churn.mode == "trace" or (found := memory()) is None:  # a trace may start few
        return
    nodes = scenario.nodes - len(initially_absent(scenario))
    if engine == "virtual":
        heard_of = _MEMBERS_PER_S * (scenario.duration.seconds or 1)
        member_bytes = _RUMOURED_BYTES if scenario.network.sees else _MET_BYTES
        each = _NODE_BYTES + member_bytes * min(nodes, scenario.node.limits.max_peers, heard_of)
        each += _ANNOUNCEMENT_BYTES * min(scenario.network.sees or nodes, nodes) / 2
        fix = "use fewer nodes, or lower node.limits.max_peers and network.sees"
    elif "ulimit" in found.limit:  # each process has that much
        return
    else:
        each, fix = _PROCESS_BYTES, "use fewer nodes, or the simulator"
    if nodes * each > found.free_bytes:
        raise ConfigError(
            f"{nodes:,} nodes need at least {size_text(nodes * each)} of memory, and "
            f"{size_text(found.free_bytes)} are free; {fix}"
        )
