"""Node configuration: every key with its default, unit and bounds.

Models are frozen and reject unknown keys; each component gets only the table that it needs. Nothing
here reads files or the environment: `configuring` builds these models from options and TOML.

Relations that must hold (checked where both are known):
    gossip.mixing_weight * gossip.max_in_flight <= 1      two-sided averaging diverges beyond it
    membership.probe_timeout_s < membership.probe_interval_s
    limits.max_unresolved >= gossip.max_in_flight         what is in flight must not be given up
    fault_model = "byzantine"  =>  train.momentum = 0  it would gather an attacker's bias
"""

from p2pfl.config.base import Count, Name, NonNegative, Positive
from p2pfl.config.device import NO_TASK, DeviceConfig, TableConfig
from p2pfl.config.node import NodeConfig
from p2pfl.config.options import OPTION_ALIASES, OPTIONS_IN_TABLES, field_of
from p2pfl.config.sections import (
    RATE_LEAST_BYTES_PER_S,
    GossipConfig,
    LimitsConfig,
    MembershipConfig,
    PrivacyConfig,
    ReputationConfig,
    RobustConfig,
    StatusConfig,
    StopConfig,
    ThrottleConfig,
    TrainConfig,
)

__all__ = [
    "NO_TASK",
    "OPTIONS_IN_TABLES",
    "OPTION_ALIASES",
    "RATE_LEAST_BYTES_PER_S",
    "Count",
    "DeviceConfig",
    "GossipConfig",
    "LimitsConfig",
    "MembershipConfig",
    "Name",
    "NodeConfig",
    "NonNegative",
    "Positive",
    "PrivacyConfig",
    "ReputationConfig",
    "RobustConfig",
    "StatusConfig",
    "StopConfig",
    "TableConfig",
    "ThrottleConfig",
    "TrainConfig",
    "field_of",
]
