"""A key that is "auto" differs from one that is set to its usual value, in every copy."""

import copy
import json

import pytest

from p2pfl.config import GossipConfig, NodeConfig, TrainConfig
from p2pfl.config.configuring import from_mapping
from p2pfl.errors import ConfigError
from p2pfl.scenario.load import load
from p2pfl.scenario.sweep.sweep_ids import scenario_digest

KEYS = [
    *(("train", key) for key in TrainConfig.AUTO_KEYS),
    *(("gossip", key) for key in GossipConfig.AUTO_KEYS),
]
COPIES = {
    "dump": lambda config: NodeConfig(**config.model_dump()),
    "json": lambda config: NodeConfig(**json.loads(config.model_dump_json())),
    "no defaults": lambda config: NodeConfig(**config.model_dump(exclude_defaults=True)),
    "given": lambda config: NodeConfig(**config.model_dump(exclude_unset=True)),
    "copy": lambda config: config.model_copy(update={"name": "node"}),
    "deep copy": copy.deepcopy,
}


@pytest.mark.parametrize("how", COPIES)
@pytest.mark.parametrize(("table", "key"), KEYS)
def test_no_copy_loses_whether_a_key_is_auto(table, key, how):
    usual = getattr(getattr(NodeConfig(), table), key)
    for value in ("auto", usual):
        config = from_mapping({table: {key: value}}, NodeConfig)
        copied = COPIES[how](config)
        assert getattr(copied, table).is_auto(key) is (value == "auto")
        assert getattr(getattr(copied, table), key) == usual
        assert copied == config
        assert hash(copied) == hash(config)
        assert (copied == NodeConfig()) is (value == "auto")


def test_a_dump_has_only_the_keys_that_were_asked_for():
    train = TrainConfig(momentum=0.9)
    assert train.model_dump(include={"cycle_target_s"}) == {"cycle_target_s": "auto"}
    assert "momentum" not in train.model_dump(exclude={"momentum"})


def test_a_private_configuration_reads_its_own_dump():
    config = NodeConfig(privacy={"epsilon": 3})
    assert NodeConfig(**config.model_dump()).momentum == 0


def test_other_keys_cannot_be_auto():
    with pytest.raises(ConfigError, match="rest_s' is 'auto'"):
        from_mapping({"train": {"rest_s": "auto"}}, NodeConfig)


@pytest.mark.parametrize(
    ("setting", "digest"),
    [
        ("nodes=3", "2608130b"),
        ("train.momentum=0.9", "80511d8f"),
        ("train.momentum=0", "659eb862"),
        ("train.share_schedule=true", "e20a01c6"),
        ("train.weighting=linear", "4b7c9f1d"),
    ],
)
def test_sweeps_know_their_runs_of_release_0_3(tmp_path, setting, digest):
    path = tmp_path / "tiny.toml"
    path.write_text('nodes = 3\ntask = "digits-numpy"\nduration.seconds = 1\n')
    assert scenario_digest(load(str(path), [setting])) == digest


def test_a_momentum_of_zero_switches_off_all_that_changes_a_step():
    config = NodeConfig(train={"momentum": 0})
    assert not (config.corrects_drift or config.shares_schedule or config.shares_moments)
    assert config.weighting == "equal"


def test_a_key_that_is_set_holds_beside_a_momentum_of_zero():
    config = NodeConfig(train={"momentum": 0, "share_moments": True, "weighting": "linear"})
    assert config.shares_moments
    assert config.weighting == "linear"


def test_a_copy_can_be_updated_from_a_dump():
    given = TrainConfig(momentum=0.5, drift_correction=False)
    copied = given.model_copy(update=TrainConfig(weighting="sqrt").model_dump())
    assert copied.momentum == 0.9
    assert copied == TrainConfig(weighting="sqrt")
    assert not given.is_auto("momentum")
