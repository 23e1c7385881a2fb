"""Which configuration key each option of `p2pfl node` and `start_node` sets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic.fields import FieldInfo

from p2pfl.config.device import DeviceConfig, TableConfig

OPTION_ALIASES = {"peer": "peers", "interface": "interfaces", "rate": "rate_bytes_per_s"}
"""Options of `p2pfl node` and `start_node` whose key has another name."""
OPTIONS_IN_TABLES: Mapping[str, str] = {
    "cycles": "stop.cycles",
    "minutes": "stop.minutes",
    "target_accuracy": "stop.target_accuracy",
    "members": "stop.members",
    "wait_minutes": "stop.wait_minutes",
    "next_run": "stop.next_run",
    "run_number": "stop.run_number",
    "epsilon": "privacy.epsilon",
    "data_plan": "throttle.data_plan",
    "codec": "gossip.codec",
    "rate_bytes_per_s": "throttle.rate_bytes_per_s",
    "quiet_hours": "throttle.quiet_hours",
    "only_on_ac": "throttle.only_on_ac",
    "only_when_load_below": "throttle.only_when_load_below",
    **{name: f"table.{name}" for name in TableConfig.model_fields},
}
"""Options of `p2pfl node` and `start_node` that are keys of a table."""


def field_of(option: str) -> FieldInfo:
    """The configuration field behind an option of `p2pfl node`: description, type and default."""
    *tables, name = OPTIONS_IN_TABLES.get(option, option).split(".")
    model: Any = DeviceConfig
    for table in tables:
        model = model.model_fields[table].annotation
    found: FieldInfo = model.model_fields[name]
    return found
