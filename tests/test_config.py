"""Configuration: frozen, bounded, and mistakes answered with one clear sentence."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ValidationError

from p2pfl.config import (
    DeviceConfig,
    GossipConfig,
    LimitsConfig,
    MembershipConfig,
    NodeConfig,
    StopConfig,
    TrainConfig,
)
from p2pfl.config.configuring import from_mapping
from p2pfl.core.codecs import CODECS
from p2pfl.errors import ConfigError
from p2pfl.node import check_config

PARTS = [TrainConfig, GossipConfig, MembershipConfig, LimitsConfig, StopConfig, NodeConfig]


def mistake(values: dict, kind: type[BaseModel] = NodeConfig) -> str:
    with pytest.raises(ConfigError) as caught:
        from_mapping(values, kind, where="node.toml")
    return str(caught.value)


# --- defaults -----------------------------------------------------------------------------------


def test_defaults_are_those_of_the_protocol():
    config = NodeConfig()
    assert (config.gossip.mixing_weight, config.gossip.max_in_flight) == (0.5, 2)
    assert (config.gossip.fresh_cycles, config.gossip.staleness_exponent) == (1.0, 0.5)
    assert config.gossip.catch_up_ratio == 0.1
    assert (config.train.momentum, config.train.steps_max) == (0.9, 20)
    assert config.train.cycle_min_s == 0.1
    assert config.membership.probe_interval_s == 1.0
    assert config.membership.indirect_probes == 3
    assert config.limits.header_bytes == 64 * 1024
    assert config.stop == StopConfig(cycles=None, minutes=None, target_accuracy=None)


@pytest.mark.parametrize("part", PARTS)
def test_every_field_has_a_description(part):
    undocumented = [
        name
        for name, field in part.model_fields.items()
        if not field.description and not isinstance(field.default, BaseModel)
    ]
    assert undocumented == []


def test_every_codec_can_be_configured_and_nothing_else():
    for codec in CODECS:
        check_config(NodeConfig(gossip=GossipConfig(codec=codec)))
    with pytest.raises(ConfigError, match=r"'int9': no such codec; did you mean 'int8'\? known: "):
        check_config(NodeConfig(gossip=GossipConfig(codec="int9")))


# --- frozen -------------------------------------------------------------------------------------


@pytest.mark.parametrize("part", PARTS)
def test_every_field_is_frozen(part):
    config = part()
    for name in part.model_fields:
        with pytest.raises(ValidationError, match="frozen"):
            setattr(config, name, getattr(config, name))


# --- relations ----------------------------------------------------------------------------------


@given(st.floats(0.01, 1), st.integers(1, 200))
def test_mixing_weight_times_max_in_flight_never_exceeds_one(weight, max_in_flight):
    values = {"mixing_weight": weight, "max_in_flight": max_in_flight}
    if weight * max_in_flight <= 1:
        assert from_mapping(values, GossipConfig).max_in_flight == max_in_flight
    else:
        assert "must be <= 1" in mistake(values, GossipConfig)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (
            {"gossip": {"max_in_flight": 16}},
            "gossip: mixing_weight x max_in_flight is 8, must be <= 1 (more diverges); "
            "lower one of them",
        ),
        (
            {"membership": {"probe_timeout_s": 2.0}},
            "membership: probe_timeout_s is 2, must be below probe_interval_s = 1",
        ),
        (
            {"limits": {"max_unresolved": 1}},
            "limits.max_unresolved is 1, must be at least gossip.max_in_flight = 2",
        ),
    ],
)
def test_conflicting_keys_are_named_with_the_value_and_the_bound(values, message):
    assert mistake(values) == f"node.toml: {message}"


def test_related_keys_can_be_changed_together():
    assert MembershipConfig(probe_timeout_s=2.0, probe_interval_s=2.1).probe_timeout_s == 2.0
    config = NodeConfig(limits={"max_unresolved": 1}, gossip={"max_in_flight": 1})
    assert config.limits.max_unresolved == 1


# --- bounds -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("train.momentum", 1.0),
        ("train.momentum", -0.1),
        ("train.steps_max", 0),
        ("train.cycle_target_s", 0.0),
        ("gossip.mixing_weight", 0.0),
        ("gossip.mixing_weight", 1.5),
        ("gossip.max_in_flight", 0),
        ("gossip.catch_up_ratio", 1.0),
        ("gossip.dedup_window_s", -1.0),
        ("membership.rumours_per_message", 65),
        ("limits.header_bytes", 10),
        ("limits.reply_cache_bytes", -1),
        ("limits.max_peers", 0),
        ("stop.target_accuracy", 1.01),
        ("stop.cycles", 0),
        ("swarm", ""),
        ("swarm", "x" * 65),
        ("train", 5),
        ("train.steps_max", "many"),
        ("train.steps_max", 2.5),
        ("gossip.codec", ["int8"]),
        ("stop.cycles", []),
    ],
)
def test_a_value_out_of_bounds_or_of_a_wrong_type_is_named_with_its_key(key, value):
    table, _, leaf = key.rpartition(".")
    text = mistake({table: {leaf: value}} if table else {key: value})
    assert text.startswith(f"node.toml: '{key}' is {value!r}: ")


@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
def test_infinite_and_undefined_numbers_are_refused(value):
    assert "'train.cycle_target_s'" in mistake({"train": {"cycle_target_s": value}})
    assert "'gossip.staleness_exponent'" in mistake({"gossip": {"staleness_exponent": value}})


# --- unknown keys and whole sentences -----------------------------------------------------------


@pytest.mark.parametrize(
    ("values", "sentence"),
    [
        ({"topologie": "ring"}, "unknown key 'topologie', did you mean 'topology'?"),
        (
            {"gossip": {"mixing_wieght": 1}},
            "unknown key 'gossip.mixing_wieght', did you mean 'mixing_weight'?",
        ),
        ({"train": {"cycle_min": 0}}, "unknown key 'train.cycle_min', did you mean 'cycle_min_s'?"),
        (
            {"stop": {"zzz": 1}},
            "unknown key 'stop.zzz'; known: cycles, members, minutes, next_run, run_number, sites, "
            "target_accuracy, "
            "wait_minutes",
        ),
    ],
)
def test_an_unknown_key_suggests_the_nearest_one(values, sentence):
    assert mistake(values) == f"node.toml: {sentence}"


def test_all_mistakes_are_reported_together():
    text = mistake({"gossip": {"max_in_flight": 0}, "trian": {}, "limits": {"max_peers": -1}})
    assert text.count("node.toml: ") == 3
    assert "'gossip.max_in_flight' is 0" in text
    assert "did you mean 'train'?" in text
    assert "'limits.max_peers' is -1" in text


def test_a_missing_task_is_named():
    assert mistake({}, DeviceConfig) == "node.toml: 'task' is missing"


def test_a_value_that_is_not_a_table_is_a_config_error():
    with pytest.raises(ConfigError, match=r"^node\.toml: "):
        from_mapping(["swarm"], NodeConfig, where="node.toml")


def test_a_device_takes_lists_of_peers_as_tuples():
    config = from_mapping({"task": "digits", "peers": ["10.0.0.1:4000"]}, DeviceConfig)
    assert config.peers == ("10.0.0.1:4000",)
    assert "'peers.0' is 5" in mistake({"task": "digits", "peers": [5]}, DeviceConfig)


KEYS = st.text(max_size=12)
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=8,
)
NAMES = st.sampled_from([*NodeConfig.model_fields, *GossipConfig.model_fields, "x"])


@pytest.mark.extended
@given(st.dictionaries(NAMES | KEYS, JSON | st.dictionaries(NAMES | KEYS, JSON)))
def test_any_input_gives_a_configuration_or_a_config_error(values):
    try:
        config = from_mapping(values, NodeConfig)
    except ConfigError as error:
        assert str(error)
    else:
        assert config.gossip.mixing_weight * config.gossip.max_in_flight <= 1


def test_names_are_unicode_normalised():
    composed, apart = "k\u00fcche", "ku\u0308che"
    assert NodeConfig(swarm=apart, name=apart) == NodeConfig(swarm=composed, name=composed)


def test_a_very_long_value_is_truncated_in_the_error():
    assert len(mistake({"name": "x" * 10**6})) < 300
