"""Checks of a configuration that need the registries, the model or the device."""

from __future__ import annotations

from p2pfl.compat.notice import deprecated
from p2pfl.config import GossipConfig, NodeConfig
from p2pfl.core import aggregation
from p2pfl.core.codecs import AUTO, round_trip_nbytes, standalone
from p2pfl.core.exchange import weighting
from p2pfl.core.parameters import Layout
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.core.topology import parse_rule
from p2pfl.errors import ConfigError
from p2pfl.ports import DeviceMonitor


def check_config(config: NodeConfig) -> None:
    """Check the names in a configuration against the registries, before anything starts.

    Raises:
        ConfigError: the codec or a rule is unknown, or does not fit the table `[robust]`.
    """
    if config.gossip.last_mix_s != GossipConfig.model_fields["last_mix_s"].default:
        deprecated("the key gossip.last_mix_s", "it has no effect, as exports need no last mix")
    standalone(config.gossip.codec)
    parse_rule(config.topology)
    aggregation.check(config)
    rule = weighting.RULES.find(config.gossip.mixing_rule)
    is_aggregated = config.fault_model == "byzantine" and config.robust.rule != "clip"
    if is_aggregated and rule.function is not weighting.by_staleness:
        raise ConfigError(
            f"gossip.mixing_rule does nothing with robust.rule = '{config.robust.rule}', which "
            "aggregates many models at once; remove one of them"
        )


def with_draws(config: NodeConfig) -> NodeConfig:
    """Return the configuration with the S exchanges a cycle of `random-S`, unless it sets them."""
    gossip, draws = config.gossip, parse_rule(config.topology).draws or 0
    if draws <= gossip.exchanges_per_cycle or not gossip.is_auto("exchanges_per_cycle"):
        return config
    gossip = gossip.model_copy(update={"exchanges_per_cycle": draws})
    return config.model_copy(update={"gossip": gossip})


def capped_exchanges(config: NodeConfig) -> str:
    """Return a warning if `random-S` allows fewer exchanges than were asked for; else nothing."""
    wanted, draws = config.gossip.exchanges_per_cycle, parse_rule(config.topology).draws
    if draws is None or wanted <= draws or config.gossip.is_auto("exchanges_per_cycle"):
        return ""
    return (
        f"gossip.exchanges_per_cycle is {wanted}, but the topology {config.topology} allows only "
        f"{draws}; set topology to random-{wanted}"
    )


def check_throttle(config: NodeConfig, layout: Layout, monitor: DeviceMonitor | None) -> None:
    """Check that the node can keep to its throttle.

    Raises:
        ConfigError: it needs a `monitor` and there is none, or one exchange would take too long.
    """
    if config.throttle.needs_monitor and monitor is None:
        raise ConfigError(
            "throttle.quiet_hours, only_on_ac and only_when_load_below need a real device, and "
            "this node has none: remove them"
        )
    rate = config.throttle.rate_bytes_per_s
    most = config.gossip.dedup_window_s / 2
    codec = config.gossip.codec
    size = layout.size
    if config.fault_model == "crash":
        size = 0 if codec == AUTO else int(min(config.gossip.part * size, PART_VALUES))
    takes_s = round_trip_nbytes("float32" if codec == AUTO else codec, size) / rate if rate else 0.0
    if takes_s > most:
        raise ConfigError(
            f"throttle.rate_bytes_per_s is {rate:g}; one exchange of this model takes "
            f"{takes_s:.0f} s, expected at most {most:g}: raise it or gossip.dedup_window_s, or "
            "choose a smaller gossip.codec"
        )
