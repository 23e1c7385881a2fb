"""Configuration and scenario files with the keys of 0.1 mean what they did."""

from pathlib import Path

import click
import pytest

import p2pfl
from p2pfl.cli import cli
from p2pfl.cli.node import load_config
from p2pfl.config import GossipConfig, NodeConfig
from p2pfl.config import old_keys as keys
from p2pfl.errors import ConfigError
from p2pfl.scenario.load import load
from tests.cli.commands import written

HERE = Path(__file__).parent


def node_config(*words):
    """The configuration that `p2pfl node digits` would run with."""
    root = click.Context(cli)
    name, command, rest = cli.resolve_command(root, ["node", "digits", *map(str, words)])
    given = command.make_context(name, rest, root).params
    options = {key: given[key] for key in ("task", "swarm", "fault_model", "page")}
    return load_config(given["config_file"], given["settings"], options)


def test_each_old_key_is_named_once_with_its_successor(caplog):
    keys.warned_of.clear()
    for _ in range(2):
        NodeConfig(run="a", gossip={"weight": 0.25})
    assert caplog.messages == [
        "the key run of p2pfl 0.1 is deprecated: use swarm",
        "the key gossip.weight of p2pfl 0.1 is deprecated: use gossip.mixing_weight",
    ]


@pytest.mark.parametrize("key", ["last_mix_s", "missed_cycles"])
@pytest.mark.parametrize("is_typed", [False, True])
def test_a_key_without_effect_is_named_and_dropped(tmp_path, caplog, key, is_typed):
    keys.warned_of.clear()
    file = written(tmp_path / "node.toml", f"gossip.{key} = 5\n")
    given = ("--set", f"gossip.{key}=5") if is_typed else ("--config", file)
    assert node_config(*given).gossip == GossipConfig()
    assert caplog.messages == [f"the key gossip.{key} has no effect; remove it"]


def test_an_address_for_the_page_is_refused_with_the_fix():
    with pytest.raises(ConfigError, match="`p2pfl page`"):
        node_config("--set", "page=127.0.0.1:8000")


@pytest.mark.parametrize("in_file", ["weight", "mixing_weight"])
@pytest.mark.parametrize("typed", ["weight", "mixing_weight"])
def test_the_command_line_overrides_a_file_in_either_spelling(tmp_path, in_file, typed):
    text = f'run = "a"\ngossip.{in_file} = 0.1\ncourtesy.quiet = ["22:00-07:00"]\n'
    file = written(tmp_path / "node.toml", text)
    changes = ("--set", f"gossip.{typed}=0.2", "--set", "throttle.only_on_ac=true")
    config = node_config("--config", file, "--swarm", "b", *changes)
    assert (config.swarm, config.gossip.mixing_weight) == ("b", 0.2)
    assert (config.throttle.quiet_hours, config.throttle.only_on_ac) == (("22:00-07:00",), True)


def test_a_key_under_both_names_is_an_error():
    with pytest.raises(ValueError, match="'trust' is the old name of 'fault_model'; give only one"):
        NodeConfig(trust="byzantine", fault_model="crash")


def test_no_old_key_has_got_a_new_meaning():
    for name, table in keys.TABLES.items():
        assert not keys.KEYS[table].keys() & getattr(p2pfl.config, name).model_fields.keys()


def test_old_keys_are_read_in_tables_and_in_scenarios():
    config = NodeConfig(run="a", gossip=GossipConfig(weight=0.25), figures={"partners": 8})
    assert config == NodeConfig(swarm="a", gossip={"mixing_weight": 0.25})
    node = load(str(HERE / "0.1/tiny.toml"), ["trust=byzantine", "robust.rule=centred-clip"]).node
    assert (node.fault_model, node.robust.rule) == ("byzantine", "centered-clipping")
