"""Checks of a configuration that need the registries, the model or the device."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator

from p2pfl.config import GossipConfig, NodeConfig
from p2pfl.config.node import PRESETS
from p2pfl.config.sections import CLIP
from p2pfl.core.codecs import AUTO, round_trip_nbytes, standalone
from p2pfl.core.exchange import staleness_rules, weighting
from p2pfl.core.exchange.staleness_rules import STALE_AGE
from p2pfl.core.parameters import Layout
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.core.topology import parse_rule
from p2pfl.errors import ConfigError
from p2pfl.node.exchange import partners
from p2pfl.ports import DeviceMonitor, Learner, QuotaStore

log = logging.getLogger(__name__)


def check_config(config: NodeConfig) -> None:
    """Check the names in a configuration against the registries, before anything starts.

    Raises:
        ConfigError: the codec or a rule is unknown, or does not fit the table `[robust]`.
    """
    standalone(config.gossip.codec)
    parse_rule(config.topology)
    if config.robust.rule != CLIP:
        from p2pfl.core import aggregation

        aggregation.check(config)
    partners.RULES.find(config.gossip.partner_rule)
    staleness = staleness_rules.RULES.find(config.gossip.staleness_rule)
    if config.fault_model == "byzantine" and staleness is not staleness_rules.catch_up:
        raise ConfigError(
            'gossip.staleness_rule does nothing with fault_model = "byzantine", where a peer may '
            "lie about its training; remove one of them"
        )
    rule = weighting.RULES.find(config.gossip.mixing_rule)
    is_aggregated = config.fault_model == "byzantine" and config.robust.rule != "clip"
    if is_aggregated and rule is not weighting.by_staleness:
        raise ConfigError(
            f"gossip.mixing_rule does nothing with robust.rule = '{config.robust.rule}', which "
            "aggregates many models at once; remove one of them"
        )


def drop_unusable_plan(
    config: NodeConfig, learner: Learner, store: object, *, keeps_models: bool
) -> None:
    """Take a task's plan away, with a warning, if the node's settings rule it out.

    It is no error, since task files of earlier releases may use the name `epochs` for themselves.
    """
    plan, budget = learner.plan, learner.budget
    if plan is None:
        return
    from p2pfl.core.plan import obstacle

    why = obstacle(config, keeps_models=keeps_models)
    if budget is not None and not budget.steps_left and not _has_quota(store):
        why = why or "its privacy budget was spent before it, so this node only gossips"
    if why:
        log.warning("the task's epochs = %d do not end this run: %s", plan.epochs, why)
        learner.plan = None


def _has_quota(store: object) -> bool:
    """Whether the node has taken private steps in a run by epochs, which it may have to finish."""
    try:
        return isinstance(store, QuotaStore) and store.load_quota() is not None
    except OSError:
        return True  # the run says what is wrong with the file


def with_draws(config: NodeConfig) -> NodeConfig:
    """Return the configuration with the S exchanges a cycle of `random-S`, unless it sets them."""
    gossip, draws = config.gossip, parse_rule(config.topology).draws or 0
    if draws <= gossip.exchanges_per_cycle or not gossip.is_auto("exchanges_per_cycle"):
        return config
    gossip = gossip.model_copy(update={"exchanges_per_cycle": draws})
    return config.model_copy(update={"gossip": gossip})


def overruled(config: NodeConfig) -> Iterator[str]:
    """Yield a warning for each key that another setting caps or leaves without effect.

    The drift correction gets one too, since nothing else would show the harm that it can do.
    """
    if config.corrects_drift:
        yield (
            "train.drift_correction can ruin a long run of gossip where nodes have few classes "
            "each; remove the key unless it gains on your data"
        )
    gossip = config.gossip
    wanted, draws = gossip.exchanges_per_cycle, parse_rule(config.topology).draws
    if draws is not None and wanted > draws and not gossip.is_auto("exchanges_per_cycle"):
        yield (
            f"gossip.exchanges_per_cycle is {wanted}, but the topology {config.topology} allows "
            f"only {draws}; set topology to random-{wanted}"
        )
    if gossip.mixing_weight > 0.5:  # see `MixingBudget.request_weight`
        yield f"gossip.mixing_weight is {gossip.mixing_weight:g}, but no exchange gets over 0.5"
    for (table, key), value in PRESETS[config.preset].items():
        if (given := getattr(config, table).model_dump()[key]) != value:
            yield f"{table}.{key} is {given}, where the preset {config.preset} has {value}"
    yield from idle_warnings(config, _idle_keys(config))


def unused_by(learner: Learner, config: NodeConfig) -> Iterator[str]:
    """Yield a warning for each key that asks for something that this learner lacks."""
    if learner.plan is None and not learner.is_loop:
        yield from idle_in_gossip(config, learner)
    cannot_keep = learner.class_rows is None and not (learner.plan or learner.awaits_data)
    if config.may_keep_classes and cannot_keep:
        without = "without a classifier whose loss the node computes itself"
        yield from idle_warnings(config, [("train.keep_classes", without)])
    if config.shares_moments and learner.moments is None:
        without = "without an Adam optimizer of torch" + ", given to join()" * learner.is_loop
        yield from idle_warnings(config, [("train.share_moments", without)])


def idle_without_epochs(config: NodeConfig) -> Iterator[str]:
    """Yield a warning for each key that concerns only a run by epochs."""
    yield from idle_warnings(config, [("train.common_steps", "outside a run by epochs")])


def idle_in_gossip(config: NodeConfig, learner: Learner) -> Iterator[str]:
    """Yield those warnings, and one if gossip cannot do as `train.freeze_batchnorm` says."""
    yield from idle_without_epochs(config)
    key, control, train = "train.freeze_batchnorm", learner.norm_control, config.train
    if train.is_auto("freeze_batchnorm"):
        return
    if control is None:
        yield f"{key} does nothing without shared statistics of torch's own norm layers"
    elif train.freeze_batchnorm and not config.treats_batchnorm:
        yield f"{key} does nothing in gossip with privacy or in robust mode"
    elif train.freeze_batchnorm and not control.layers.can_freeze:
        yield (
            f"{key} does nothing, since not all shared buffers belong to torch's own norm layers; "
            "BatchNorm is corrected instead"
        )


def idle_in_run_by_epochs(config: NodeConfig, *, is_loop: bool) -> Iterator[str]:
    """Yield a warning for each key that concerns only the mixing of whole models."""
    why = "in a run by epochs, whose members add updates instead of mixing models"
    keys = ["train.momentum train.drift_correction train.keep_classes train.share_schedule"]
    keys.append("train.wait_for_slow")
    keys += [f"gossip.{key}" for key in GossipConfig.model_fields]
    if config.preset != "default":
        yield f"the preset does not give {config.preset} {why}"
    if is_loop:
        keys.append("train.cycle_target_s train.steps_max")
    if config.train.weighting == "linear" and not config.train.is_auto("weighting"):
        yield f'train.weighting = "linear" counts as "rows" {why}'
    yield from idle_warnings(config, ((key, why) for key in keys))


def idle_warnings(config: NodeConfig, idle: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Word a warning for each idle key that departs from its default.

    Args:
        idle: dotted keys with spaces between them, and when they do nothing.
    """
    changed = config.model_dump(exclude_defaults=True)
    for keys, when in idle:
        for key in keys.split():
            table, _, name = key.rpartition(".")
            if name in (changed.get(table, ()) if table else changed):
                yield f"{key} does nothing {when}"


def _idle_keys(config: NodeConfig) -> Iterator[tuple[str, str]]:
    train, gossip, is_robust = config.train, config.gossip, config.fault_model == "byzantine"
    in_mode = 'with fault_model = "byzantine"' if is_robust else "with privacy"
    in_use = {
        "drift_correction": config.corrects_drift,
        "keep_classes": config.may_keep_classes,
        "share_schedule": config.shares_schedule,
        "share_moments": config.shares_moments,
        "weighting": config.weighting,
    }
    for key, value in in_use.items():
        if value != getattr(train, key) and not train.is_auto(key):
            yield f"train.{key}", in_mode
    if not config.may_wait:
        yield "train.wait_for_slow", in_mode
    with_rule = f'to the mixing with robust.rule = "{config.robust.rule}"'
    if config.robust.rule == CLIP:
        yield "robust.window robust.byzantine_fraction", with_rule
    else:
        yield "robust.max_distance robust.quantile robust.rescue_after", with_rule
        yield "gossip.mixing_weight gossip.fresh_cycles gossip.staleness_exponent", with_rule
    with_staleness = f'with gossip.staleness_rule = "{gossip.staleness_rule}"'
    if gossip.mixing_rule != "staleness":
        pass  # a user's function may read any key
    elif gossip.staleness_rule == "plain":
        yield "gossip.staleness_exponent gossip.fresh_cycles", with_staleness
    elif gossip.staleness_rule == "hinge":
        yield "gossip.staleness_exponent", with_staleness
    elif gossip.staleness_rule == "catch-up" and config.robust.rule == CLIP:
        keys = "gossip.staleness_exponent gossip.fresh_cycles"
        if not gossip.staleness_exponent:
            yield "gossip.fresh_cycles", "with gossip.staleness_exponent = 0"
        elif is_robust:
            yield keys, in_mode
        elif not 0 < gossip.catch_up_ratio < STALE_AGE:
            yield keys, "with this gossip.catch_up_ratio"
    if config.privacy.is_on:
        yield "train.steps_max train.cycle_target_s", "with privacy, where a cycle is one step"
    elif train.steps_max == 1:
        yield "train.cycle_target_s", "with train.steps_max = 1"
    if config.stop.cycles and train.rest_s:
        yield "train.rest_s", "with stop.cycles"
    if config.may_keep_classes and getattr(config, "kept_models_bytes", None) == 0:
        yield "train.keep_classes", "with kept_models_bytes = 0"
    if not config.status.enabled:
        yield "status.reports_per_message", "with status.enabled = false"
    if not config.seal:
        yield "stop.wait_minutes stop.run_number stop.next_run", "without seal = true"
    if not parse_rule(config.topology).links:
        yield "repair_topology", "unless the topology lists its links"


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
