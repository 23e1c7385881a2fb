"""A model that has slept moves towards its peer's, and the peer's stays; others are averaged."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.config import GossipConfig, RobustConfig
from p2pfl.core.exchange import staleness_rules
from p2pfl.core.exchange.weighting import Pair
from p2pfl.core.generations import age_of
from p2pfl.core.parameters.parts import BLOCK, bitmap_of
from p2pfl.core.wire.messages import Cancelled, CatchUp, Flow
from p2pfl.errors import ConfigError
from p2pfl.gossip.rules.exchange.catch_up import Fetching
from p2pfl.gossip.rules.exchange.staleness import Staleness, TrainingTime
from tests.core.world import gossip_state, initiate, respond, run_all, settle

SIZE = 2 * BLOCK
HALF = bitmap_of(SIZE, np.array([0]))
PLACE = (40 / (40 + 55) - 0.1) / 0.7
"""Of 55 missed cycles, on the way from a newcomer to a fresh model."""
either_calls = pytest.mark.parametrize("order", [1, -1], ids=["younger calls", "older calls"])


class Crowd(Pair):
    def mass_share(self, peer):
        return 0.1


def exchange(caller, called, part=b""):
    pending, request = initiate(caller, "bb", 0.0, part=part)
    reply, _ = respond(called, request)
    settle(caller, pending, reply)
    return reply


def train(state, cycles, steps=10, update=0.0):
    for _ in range(cycles):
        run_all(state.apply(np.full(SIZE, update, np.float32), steps, 0.1, state.lineage))


def parted(*, steps=(10, 10), update=1.0, surroundings=Crowd, **options):
    """Two that met at the age of 450. One has stayed at 0; the other is at 1, aged 1000."""
    young, old = (gossip_state(np.full(SIZE, -update), age=450 - k, **options) for k in steps)
    for state, k in zip((young, old), steps, strict=True):
        state.surroundings = surroundings()
        train(state, 1, k, update)
    exchange(young, old)
    exchange(old, young)
    train(old, 55)
    old.x[:] = 1
    return young, old


@pytest.mark.parametrize("generation", [0, 3])
@pytest.mark.parametrize("steps", [10**4, 10**9])
def test_the_weight_falls_from_one_to_that_of_a_newcomer_without_a_step(generation, steps):
    staleness = Staleness(GossipConfig(), 4, trusts_one_peer=True)
    staleness.on_cycle(20)
    newest = age_of(generation, steps)
    weights = np.array([staleness.weight(newest - missed, newest) for missed in range(10_001)])
    assert set(weights[:201]) == {1}
    assert set(weights[7200:]) == {0}
    assert -0.01 < np.diff(weights[200:7201]).min() < np.diff(weights[200:7201]).max() < 0


@either_calls
@pytest.mark.parametrize(("exponent", "kept"), [(0.5, PLACE**4), (0.125, PLACE)])
def test_a_sleeper_keeps_its_share_and_its_peer_does_not_move(order, exponent, kept):
    young, old = pair = parted(staleness_exponent=exponent)
    exchange(*pair[::order])
    assert young.x == pytest.approx(1 - kept)
    assert (old.x == 1).all()
    assert young.age == old.age == 1000
    assert isinstance(exchange(*pair[::order]), Flow)


@either_calls
@pytest.mark.parametrize(
    "options",
    [
        {"staleness_exponent": 0},
        {"catch_up_ratio": 0},
        {"staleness_rule": "plain"},
        {"fresh_cycles": 13},
        {"surroundings": Pair},
        {"update": 0},
    ],
)
def test_it_counts_in_full_if_keys_say_so_or_the_peer_was_alone_or_learnt_nothing(order, options):
    young, old = pair = parted(**options)
    exchange(*pair[::order])
    assert young.x[0] == old.x[0] == 0.5


@either_calls
@pytest.mark.parametrize(("cycles", "steps"), [(55, 1), (1, 55)])
def test_a_slow_device_that_trained_apart_counts_in_full(order, cycles, steps):
    young, old = pair = parted(steps=(1, 10))
    train(young, cycles, steps)
    exchange(*pair[::order])
    assert young.x[0] == old.x[0] == 0.5


@either_calls
def test_a_peer_that_has_just_met_the_faster_side_of_a_split_makes_nobody_stale(order):
    _, old = pair = parted(steps=(10, 1))
    old.own_steps = 21
    assert isinstance(exchange(*pair[::order]), Flow)


@pytest.mark.parametrize("rule", ["catch-up", "hinge"])
def test_a_sleeper_that_ignores_the_offer_is_averaged_the_next_time(rule):
    young, old = parted(staleness_rule=rule)
    _, request = initiate(young, "bb", 0.0)
    assert isinstance(respond(old, request)[0], CatchUp)
    assert isinstance(respond(old, replace(request, seq=request.seq + 1))[0], Flow)


def test_in_robust_mode_no_claim_discounts_a_model():
    state = gossip_state(np.zeros(SIZE), age=450, robust=RobustConfig())
    pending, _ = initiate(state, "bb", 0.0)
    settle(state, pending, Cancelled(pending.seq, 1000))
    assert not state.catching_up.is_behind


@either_calls
def test_a_part_makes_the_sleeper_download_before_it_mixes_again(order):
    young, old = pair = parted()
    assert isinstance(exchange(*pair[::order], HALF), Cancelled)
    young.catching_up.on_current()
    assert (young.can_initiate(), old.can_initiate()) == (False, True)
    assert young.catching_up.take_older()[1] == 1000
    with young.catching_up.fetching(Fetching.PULL):
        young.catching_up.on_current()
        assert young.kept_share(1000) == pytest.approx(PLACE**4)
    assert isinstance(exchange(*pair[::order], HALF), Flow), "if the download has failed"


@either_calls
def test_nothing_is_kept_of_a_model_that_may_stem_from_a_revoked_node(order):
    young, old = pair = parted()
    exchange(*pair[::order], HALF)
    young.catching_up.fall_behind()
    young.x[:] = np.nan
    exchange(old, young)
    assert (young.x == 1).all()


class Timed:
    """Three nodes of some age that state their training time; a cycle takes a tenth of a second."""

    def __init__(self, age):
        self.now = 0.0
        self.nodes = {name: gossip_state(np.zeros(SIZE), age=age) for name in "abc"}
        for state in self.nodes.values():
            state.surroundings = Crowd()
        self.train(5, a=10, b=10, c=10)
        for pair in "ab", "ac", "bc":
            self.meet(pair)

    def train(self, cycles, **steps):
        for _ in range(cycles):
            for name, count in steps.items():
                self.nodes[name].staleness.time.tick(self.now)
                train(self.nodes[name], 1 if count else 0, count)
            self.now += 0.1

    def meet(self, pair, part=b""):
        caller, called = pair
        pending, request = initiate(self.nodes[caller], called, self.now, part=part)
        self._tell(caller, called)
        reply, _, work = self.nodes[called].on_request(
            caller, 1, request, newest_steps=0, now=self.now
        )
        run_all(work or ())
        self._tell(called, caller)
        settle(self.nodes[caller], pending, reply)
        return reply

    def _tell(self, sender, recipient):
        one, other = self.nodes[sender], self.nodes[recipient]
        told = one.staleness.time.extensions(recipient, one.age, self.now)
        other.staleness.time.on_weights(sender, told, other.age, self.now)


@either_calls
@pytest.mark.parametrize("age", [400, 10**8])
def test_two_sleepers_that_meet_first_are_both_discounted_at_any_age(order, age):
    swarm = Timed(age)
    a, b, c = swarm.nodes.values()
    swarm.train(55, c=10)
    c.x[:] = 1
    for pair in "ab", "bc", "ab":
        swarm.meet(pair[::order])
    assert (a.x[0], b.x[0], c.x[0]) == pytest.approx(((1 - PLACE**4) ** 2, 1 - PLACE**4, 1))


@either_calls
def test_a_device_that_is_amid_one_long_step_has_not_slept(order):
    swarm = Timed(10**8)
    swarm.train(200, a=0, c=10)
    assert isinstance(swarm.meet("ac"[::order]), Flow)


@either_calls
def test_all_of_a_side_that_has_trained_for_half_of_a_split_are_averaged_after_restarts(order):
    swarm = Timed(10**8)
    swarm.train(100, c=10)
    swarm.train(100, a=1, b=1, c=10)
    for state in swarm.nodes.values():
        saved = state.staleness.time.saved(state.age, swarm.now)
        state.staleness.time = TrainingTime(4)
        state.staleness.time.restore(*saved)
    swarm.train(1, a=1, b=1, c=10)
    assert [type(swarm.meet(pair[::order])) for pair in ("ab", "bc", "ab")] == [Flow] * 3


@either_calls
@pytest.mark.parametrize(("cycles", "reply"), [(30, Flow), (50, Cancelled)])
def test_a_nap_is_not_worth_a_download(order, cycles, reply):
    swarm = Timed(10**8)
    swarm.train(cycles, c=10)
    assert isinstance(swarm.meet("ac"[::order], HALF), reply)


@pytest.mark.parametrize("data", [b"", b"\x01" * 19, b"\xff" * 20])
def test_a_malformed_time_counts_as_none(data):
    time = TrainingTime(4)
    time.on_weights("aa", {"time": data}, 2**64, 0.0)
    assert (time.stated, time.read("aa", 2**64, 0.0).seconds) == ({}, 0)


@pytest.fixture
def own_rule():
    yield staleness_rules.rule("own")
    del staleness_rules.RULES["own"]


@either_calls
@pytest.mark.parametrize(
    ("rule", "kept"), [("polynomial", 56**-0.5), ("hinge", 1 / 511), ("own", 0)]
)
def test_another_rule_weights_by_the_55_missed_cycles_even_in_a_pair(order, rule, kept, own_rule):
    own_rule(lambda lag: float(lag.missed < 55))
    young, old = pair = parted(staleness_rule=rule, surroundings=Pair)
    exchange(*pair[::order])
    assert young.x == pytest.approx(1 - kept)
    assert (old.x == 1).all()


def test_a_function_is_told_the_missed_training_and_the_delay_and_scales_the_mixing(own_rule):
    told = []
    own_rule(lambda lag: told.append(lag[:3]) or 0.5)
    young, old = (gossip_state(np.zeros(SIZE), staleness_rule="own") for _ in range(2))
    train(young, 5)
    train(old, 10)
    _, request = initiate(young, "bb", 0.0)
    assert respond(old, replace(request, lag_cycles=2.0))[0].weight == 0.25
    assert told == [(3, 2, 1050 / 1100)]


@pytest.mark.parametrize("weight", [None, -0.1, 2, np.nan])
def test_a_function_that_returns_no_weight_is_named(own_rule, weight):
    own_rule(lambda lag: weight)
    with pytest.raises(ConfigError, match="staleness rule 'own' returned"):
        parted(staleness_rule="own")


@either_calls
@pytest.mark.parametrize(("keys", "after"), [({}, 0.5), ({"catch_up_ratio": 0.1}, 1)])
def test_plain_averaging_replaces_a_newcomer_only_if_that_is_asked_for(order, keys, after):
    pair = [
        gossip_state(np.full(SIZE, value), age=age, staleness_rule="plain", **keys)
        for value, age in ((0, 1), (1, 1000))
    ]
    exchange(*pair[::order])
    assert pair[0].x[0] == pair[1].x[0] == after


def test_the_record_of_a_catch_up_has_the_missed_cycles_and_the_weight():
    young, old = parted()
    _, mixed = respond(young, initiate(old, "bb", 0.0)[1])
    assert (mixed.staleness, mixed.weight) == pytest.approx((55, 1 - PLACE**4))
