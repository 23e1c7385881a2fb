"""A model is not discounted if its node has much of the swarm's data, or is merely distant."""

from types import SimpleNamespace

import pytest

from p2pfl.config import GossipConfig
from p2pfl.core.exchange.staleness import Reading, Staleness, Steps


@pytest.mark.parametrize("sleeper", ["peer", None], ids=["the peer", "this node"])
@pytest.mark.parametrize(
    ("mass", "others_mass", "keeps_classes", "is_discounted"),
    [
        (0.1, 0.6, False, True),
        (0.4, 0.1, False, False),
        (0.4, 0.1, True, True),
        (0.6, 0.1, True, False),
    ],
)
def test_the_sleepers_own_mass_decides(sleeper, mass, others_mass, keeps_classes, is_discounted):
    swarm = SimpleNamespace(mass_share=lambda peer: mass if peer == sleeper else others_mass)
    staleness = Staleness(GossipConfig(), 8, trusts_one_peer=True)
    staleness.has_learnt, staleness.keeps_classes = True, keeps_classes
    asleep = Steps(1000, 1000, 10)
    for awake in asleep, Steps(1600, 1600, 10):
        ours, theirs = (awake, asleep) if sleeper else (asleep, awake)
        weight = staleness.judge("peer", ours, theirs, swarm, share=1, delay=0, delay_s=0, now=0)
    assert (weight < 1) == is_discounted


@pytest.mark.parametrize(("delay_s", "is_discounted"), [(0, True), (6, False)])
def test_time_in_transit_is_no_sleep(delay_s, is_discounted):
    staleness = Staleness(GossipConfig(), 8, trusts_one_peer=True)
    staleness.time.restore(100, {"peer": 6})
    staleness.time.stated = {"peer": Reading(1000, 94, 6)}
    steps = Steps(1600, 1600, 10), Steps(1000, 1000, 10)
    swarm = SimpleNamespace(mass_share=lambda _: 0.1)
    weight = staleness.judge("peer", *steps, swarm, share=1, delay=0, delay_s=delay_s, now=0)
    assert (weight < 1) == is_discounted
