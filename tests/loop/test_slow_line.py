"""On a line that gets low rank, a loop's exchanges at its end give a peer all it has learnt."""

import numpy as np
import pytest

from p2pfl.sim.faults import Conditions
from tests.loop.programs import Loops, join, meet

pytestmark = pytest.mark.slow

STEPS = 40


def first_weights_and_ways(shape):
    return np.random.default_rng(0).standard_normal((3, *shape), np.float32) / 20


def beside_a_peer(program, shape=(100, 150)):
    """Run a program after some steps of full rank; return the share of them that its peer has."""
    loops, left = Loops(conditions=Conditions(shared_bytes_per_s=1e5)), []
    start, own, peers = first_weights_and_ways(shape)

    def leaving():
        with join(weights := start.copy(), train={"momentum": 0}) as swarm:
            meet(swarm)
            for _ in range(STEPS):
                weights = swarm.mix(weights + 0.1 * own)
            assert swarm.status()["members"][-1]["link"].startswith("low-rank")
            program(swarm, weights)
        left.append(True)

    def staying():
        with join(weights := start.copy(), train={"momentum": 0}) as swarm:
            meet(swarm)
            while not left:
                weights = swarm.mix(weights + 0.1 * peers)
            return swarm.sync()

    _, weights = loops.together(a=leaving, b=staying)
    ways = np.stack([own.ravel(), peers.ravel()], axis=1)
    return np.linalg.lstsq(ways, (weights - start).ravel(), rcond=None)[0][0] / (0.1 * STEPS)


@pytest.mark.extended
def test_a_loop_that_closes_leaves_its_peer_half_of_its_steps_in_all_directions():
    assert beside_a_peer(lambda *_: None) > 0.4


@pytest.mark.extended
def test_it_does_so_also_after_many_exchanges_without_a_step():
    """Those of `sync` carry only parts of a large model, so they are no substitute."""

    def program(swarm, _):
        for _ in range(5):
            swarm.sync()

    assert beside_a_peer(program, (300, 400)) > 0.4


def test_it_does_so_also_if_the_peer_claims_a_far_slower_line():
    def program(swarm, _):
        swarm._session.state.times.slowness = lambda peer: 1e9

    assert beside_a_peer(program) > 0.4


@pytest.mark.parametrize(("busy_s", "is_awaited"), [(3, True), (60, False)])
def test_it_waits_for_a_busy_peer_only_if_that_will_be_free_in_time(busy_s, is_awaited):
    waits_s = []

    def program(swarm, _):
        node = swarm._session.thread.node
        (peer,) = node.initiator.neighbours()
        swarm.sync()
        node.initiator.partners.backoff_until[peer] = (began := node.clock()) + busy_s
        swarm.close()
        waits_s.append(node.clock() - began)

    assert (beside_a_peer(program) > 0.4) == is_awaited
    assert (waits_s[0] > 3) == is_awaited


@pytest.mark.extended
def test_it_sends_more_than_two_parts_where_the_link_turns_out_faster_than_it_seemed():
    def program(swarm, _):
        node = swarm._session.thread.node
        (peer,) = node.initiator.neighbours()
        node.state.times.of(peer).rates = (1e3,) * 3

    assert beside_a_peer(program) > 0.4


@pytest.mark.extended
def test_it_does_not_wait_for_a_peer_that_it_cannot_call():
    def program(swarm, _):
        node = swarm._session.thread.node
        swarm.sync()
        node.peers.reachability.cannot_be_called = lambda: set(node.initiator.neighbours())
        began = node.clock()
        swarm.close()
        assert node.clock() - began < 3

    beside_a_peer(program)


@pytest.mark.extended
def test_sync_waits_for_exchanges_of_its_own_while_that_of_a_cycle_awaits_its_turn():
    def program(swarm, weights):
        _, own, _ = first_weights_and_ways(weights.shape)
        counters = swarm._session.thread.node.recorder.counters
        for _ in range(5):
            weights = swarm.mix(weights + 0.1 * own)
            before = counters.initiator.total()
            swarm.sync()
            assert counters.initiator.total() >= before + 2

    beside_a_peer(program)
