"""The estimate of the swarm's mean against its definition, in swarms whose true mean is known."""

from itertools import cycle, islice

import numpy as np
import pytest

from p2pfl.core.exchange.weighting import Pair
from p2pfl.core.generations import age_of
from p2pfl.core.parameters.parts import BLOCK, bitmap_of, values_of
from p2pfl.core.weights import Cause
from p2pfl.gossip.rules.exchange.swarm_mean import SwarmMean
from tests.core.world import gossip_state, initiate, normal, respond, settle

SIZE = 4 * BLOCK


def part(*units):
    return bitmap_of(SIZE, np.array(units))


def exchange(anna, ben, codec="float32", covered=b""):
    pending, request = initiate(anna, "bb", 0.0, codec, covered)
    settle(anna, pending, respond(ben, request)[0])


def full(value):
    return np.full(SIZE, value, np.float32)


def show(mean, sample, *, own=0.0, covered=b"", age=1000):
    """Give it a flow that shows this sample from the own model; return its value in each unit."""
    x = full(own)
    watcher = mean.watch(x, covered, reach=2.0, age=age)
    values = values_of(x, covered)
    at, flow = slice(0, values.size), full((sample - own) / 2)[: values.size]
    values[at] += flow
    watcher(at, flow, 1)
    return mean.weights[::BLOCK].tolist()


def seasoned():
    """An estimate of 0 from a checkpoint, which spans 25 models."""
    return SwarmMean(full(0), 1000, models_seen=1000)


@pytest.mark.parametrize("weight", [0.5, 0.2, 0.02])
@pytest.mark.parametrize("covered", [b"", part(1, 2), part(0, 3)])
def test_one_flow_of_any_weight_gives_both_ends_their_true_mean(weight, covered):
    models = normal(SIZE, 0), normal(SIZE, 1)
    states = [gossip_state(x, mixing_weight=weight) for x in models]
    exchange(*states, covered=covered)
    for state, before in zip(states, models, strict=True):
        expected = np.where(state.x == before, before, np.mean(models, axis=0))
        assert state.swarm_model() == pytest.approx(expected, abs=1e-5)
        assert state.mean.is_in_parts == bool(covered)
        assert state.mean.models_seen == (0.5 if covered else 1)


def test_a_ternary_flow_leads_as_far_on_average():
    own, distance = normal(16 * SIZE, 0), 0.01 * normal(16 * SIZE, 1)
    anna, ben = gossip_state(own), gossip_state(own + distance)
    for _ in range(60):  # the codec damps its flows until it has found the range
        anna.x[:], ben.x[:], anna.mean = own, own + distance, SwarmMean()
        exchange(anna, ben, "near")
    assert (anna.swarm_model() - own) @ distance / (distance @ distance) == pytest.approx(0.5, 0.06)


def test_a_tiny_weight_is_not_scaled_up_in_full():
    anna, ben = (gossip_state(full(value), mixing_weight=0.002) for value in (0, 1))
    exchange(anna, ben)
    assert anna.swarm_model() == pytest.approx(0.1)


class Four(Pair):
    def degrees(self, peer):
        return 3, 1

    def share_of_others(self, peer, nodes):
        return 1 - 1 / nodes


@pytest.mark.parametrize("parts", [[b""], [part(0, 2), part(1, 3)]])
def test_it_finds_the_mean_of_four_models_that_keep_leaning_to_their_own_data(parts):
    anna = gossip_state(full(0))
    anna.surroundings = Four()
    for value, covered in zip(islice(cycle([3, 4, 5]), 120), cycle(parts)):
        anna.x[:] = 0
        exchange(anna, gossip_state(full(value)), covered=covered)
    assert anna.swarm_model() == pytest.approx(3, abs=0.07)


def test_a_young_estimate_is_the_polynomial_decay_average_of_its_samples():
    mean, samples = SwarmMean(), normal(30)
    found = [show(mean, sample) for sample in samples][-1]
    weights = [np.prod(np.arange(at + 1, at + 6)) for at in range(30)]
    assert found == pytest.approx([np.average(samples, weights=weights)] * 4, abs=1e-5)


def test_after_a_restart_it_goes_on_with_its_full_horizon():
    found = show(seasoned(), 1, own=7, covered=part(1))
    assert found == pytest.approx([0, 1 / 25, 0, 0])


def test_it_approaches_a_model_by_a_share_unless_that_has_overflowed():
    mean = seasoned()
    for value in (2, np.inf):
        list(mean.approach(full(value), 0.25))
        assert mean.weights == pytest.approx(0.5)


@pytest.mark.parametrize("age", [2001, age_of(1, 10)])
def test_it_begins_anew_in_place_once_it_lacks_half_the_training_or_after_a_restore(age):
    mean = seasoned()
    array = mean.weights
    assert mean.is_current(2000) and not mean.is_current(age)
    assert show(mean, 1, own=7, covered=part(0), age=age) == [1, 7, 7, 7]
    assert mean.is_current(age) and mean.weights is array
    assert show(mean, 1, own=8, covered=part(0), age=age + 2)[1] == (7 if age == 2001 else 8)


def test_a_unit_that_lacks_half_the_training_is_set_to_the_own_model_once():
    mean = seasoned()
    assert show(mean, 0, own=7, covered=part(0), age=2000) == [0, 0, 0, 0]
    assert show(mean, 0, own=7, covered=part(1), age=2040) == [0, 0, 7, 7]
    assert (mean.weights[2 * BLOCK :] == 7).all()
    # a flow has brought each of the first two only 4 % of what it lacked
    assert show(mean, 0, own=9, covered=part(1), age=2300) == [9, 0, 7, 7]
    assert show(mean, 0, own=9, covered=part(1), age=4000) == [9, 0, 7, 7]


def test_whole_flows_keep_all_units_current():
    mean = seasoned()
    show(mean, 0, own=7, age=2000)
    assert show(mean, 0, own=7, covered=part(0), age=2040) == [0, 0, 0, 0]


def test_until_flows_have_covered_one_model_a_tenth_of_the_training_outdates_a_unit():
    mean = SwarmMean()
    assert not (mean.age or mean.models_seen or mean.is_in_parts or mean.is_current(0))
    show(mean, 1, own=5, covered=part(0))
    assert show(mean, 1, own=6, covered=part(0), age=1100) == [1, 5, 5, 5]
    assert show(mean, 1, own=7, covered=part(0), age=1120) == [1, 7, 7, 7]
    assert show(mean, 1, own=8, covered=part(0), age=1500) == [1, 7, 7, 7]


def test_a_model_that_has_overflowed_leaves_no_trace():
    mean = seasoned()
    assert show(mean, 1e30, age=1001) == [0, 0, 0, 0]
    assert show(mean, 1, age=1002)[0] == pytest.approx(0.04)


@pytest.mark.parametrize("importance", [0.5, 2])
def test_a_sample_counts_by_its_importance(importance):
    mean = seasoned()
    watcher = mean.watch(full(0.5), b"", reach=2.0, age=1000, importance=importance)
    watcher(slice(0, SIZE), full(0.5), 1)
    assert mean.weights == pytest.approx(importance / 25)


@pytest.mark.parametrize("cause", Cause)
def test_only_a_catch_up_keeps_the_estimate(cause):
    anna = gossip_state(full(0))
    anna.mean = seasoned()
    anna.weights.replace(full(7), 1500, cause)
    assert (anna.swarm_model() == (0 if cause is Cause.CATCH_UP else 7)).all()


@pytest.mark.parametrize(
    ("own_age", "age", "is_stranger", "served"),
    [
        pytest.param(1000, 1500, False, 0, id="a nap"),
        pytest.param(1000, 2500, False, 7, id="most of the training is missed"),
        pytest.param(1000, age_of(1, 1500), False, 7, id="a restore"),
        pytest.param(1000, 1500, True, 7, id="another training"),
        pytest.param(900, 1500, False, 7, id="a revocation has lowered the age"),
    ],
)
def test_a_peers_model_leaves_the_estimate_only_if_it_continues_it(
    own_age, age, is_stranger, served
):
    anna = gossip_state(full(0), age=own_age)
    anna.mean, anna.is_stranger = seasoned(), lambda _: is_stranger
    anna.take_over(full(7), age)
    assert (anna.swarm_model() == served).all()


@pytest.mark.parametrize("age", [1900, 9000], ids=["it goes on", "it begins anew"])
def test_steps_taken_without_a_flow_count_as_missed_until_many_flows_have_followed(age):
    mean = seasoned()
    show(mean, 1, age=age)
    assert mean.missed_steps == age - 1000
    for _ in range(75):
        show(mean, 1, age=age)
    assert mean.missed_steps < (age - 1000) / 20
