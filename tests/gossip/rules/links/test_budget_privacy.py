"""A node whose steps have noise sends no directions of its updates, as SECURITY.md promises."""

import pytest

from p2pfl.config import DeviceConfig, NodeConfig, PrivacyConfig
from p2pfl.core.parameters import Entry, Layout
from p2pfl.gossip.rules.links.budget import budget_of

LAYOUT = Layout((Entry("weight", (128, 784)),))


def test_with_an_epsilon_a_node_has_no_budget():
    assert budget_of(NodeConfig(), LAYOUT) is not None
    assert budget_of(NodeConfig(privacy=PrivacyConfig(epsilon=3)), LAYOUT) is None


def test_nor_has_one_whose_noise_comes_from_opacus():
    pytest.importorskip("torch")
    from p2pfl.loop.watching.opacus import OpacusConfig

    plain = DeviceConfig(task="a training loop")
    assert budget_of(plain, LAYOUT) is not None
    assert budget_of(OpacusConfig.of(plain, {}), LAYOUT) is None
