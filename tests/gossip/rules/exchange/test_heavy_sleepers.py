"""A frozen node is discounted, but none that has much of the mass, or is merely distant or slow."""

from types import SimpleNamespace

import pytest

from p2pfl.config import GossipConfig
from p2pfl.gossip.rules.exchange.staleness import Reading, Staleness, Steps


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


@pytest.mark.parametrize(("age", "is_discounted"), [(1000, True), (10**6, False)])
def test_without_a_stated_time_a_long_step_counts_as_sleep_only_far_behind(age, is_discounted):
    staleness = Staleness(GossipConfig(), 8, trusts_one_peer=True)
    staleness.has_learnt = True
    swarm, slow = SimpleNamespace(mass_share=lambda _: 0.1), Steps(age, 50, 1)
    for fast in Steps(age, 1000, 10), Steps(age + 600, 1600, 10):
        weight = staleness.judge("peer", fast, slow, swarm, share=1, delay=0, delay_s=0, now=0)
    assert (weight < 1) == is_discounted


@pytest.mark.parametrize(("cycles", "is_discounted"), [(1, True), (30, False)])
def test_a_frozen_node_that_made_up_half_of_the_time_is_told_by_its_cycles(cycles, is_discounted):
    staleness = Staleness(GossipConfig(), 8, trusts_one_peer=True)
    staleness.has_learnt = True
    swarm, met = SimpleNamespace(mass_share=lambda _: 0.1), Steps(10**6, 1000, 10)
    staleness.judge("peer", met, met, swarm, share=1, delay=0, delay_s=0, now=0)
    staleness.time.restore(100, {"peer": 6})
    steps = [Steps(met.age + 10 * ran, met.own + 10 * ran, 10) for ran in (60, cycles)]
    staleness.time.stated = {"peer": Reading(steps[1].age, 97, 3)}
    weight = staleness.judge("peer", *steps, swarm, share=1, delay=0, delay_s=0, now=0)
    assert (weight < 1) == is_discounted
