"""A member that takes no incoming connections shares as much as any other."""

import numpy as np
import pytest

import p2pfl
from p2pfl.epochs.rules.network.link import IDLE_S
from p2pfl.testing import Swarm
from tests.loop.epochs import Script, add_host, have_one_result, play
from tests.loop.programs import Loops, join
from tests.tiers import extended_case

pytestmark = pytest.mark.slow
STEPS = 60


def wander(rank, world_size):
    rng, weights = np.random.default_rng(rank), np.zeros(20_000, np.float32)
    with p2pfl.join("firewalls", weights, samples=10) as swarm:
        for _ in swarm.steps(STEPS, wait_for=world_size):
            weights = swarm.mix(weights + rng.standard_normal(weights.size, np.float32))
    return swarm.status()["progress"]


def run(nodes, seed=0, **network):
    """Only n1 can be called."""
    network["outbound_only"] = [f"n{number}" for number in range(2, nodes + 1)]
    swarm = Swarm(wander, nodes, seed, compute={"step_s": 0.02}, network=network)
    swarm.run()
    return swarm


@pytest.mark.extended
@pytest.mark.parametrize("latency_s", [extended_case(0.002), 0.01])
def test_the_wait_for_a_call_is_not_blamed_on_the_line(latency_s):
    swarm = run(2, latency_s=latency_s)
    assert swarm.sent_bytes["n1"] == pytest.approx(swarm.sent_bytes["n2"], rel=0.3)
    assert {end["limited_by"] for end in swarm.results.values()} == {"processor"}


def test_a_thin_line_still_shrinks_the_updates_of_both():
    swarm = run(2, up_bytes_per_s=100e3)
    assert {end["limited_by"] for end in swarm.results.values()} == {"line"}


@pytest.mark.extended
@pytest.mark.parametrize("seed", [0, extended_case(1)])
def test_a_member_that_relays_begins_and_ends_with_the_others(seed):
    swarm = run(3, seed, latency_s=0.01)
    steps = [member["steps"] for member in swarm.results["n1"]["steps"]]
    assert steps[0] <= max(steps[1:]) + 2
    assert max(steps) - min(steps) < IDLE_S / 0.02, "a caller hears of the start at its next call"
    assert swarm.seconds < 30


@pytest.mark.extended
@pytest.mark.parametrize(
    "starts",
    [{"b": 4.0, "c": 4.1}, {"b": 4.8, "c": 4.9}, {"b": 3.0, "c": 31.2}],
    ids=["while-dialled-back", "rumours-are-spent", "two-ask-seldom"],
)
def test_members_that_wait_at_a_host_begin_with_the_last_one(starts):
    loops = Loops()
    scripts = [Script(loops.host(name, 0.1).name, 5, wait_for=3) for name in "abc"]
    loops.world.loop.call_at(0.1, add_host(loops))
    play(loops, *scripts, starts=starts)
    assert have_one_result(*scripts)
    steps = [len(one.seen) for one in scripts]
    assert max(steps) - min(steps) <= 3


def test_members_with_different_first_weights_begin_behind_a_host_with_the_lowest_id():
    def script(first):
        weights = np.full(5, first, np.float32)
        with join(weights, wait_minutes=0.5) as swarm:
            for _ in swarm.steps(5, wait_for=2):
                weights = swarm.mix(weights)
        return swarm.result().tolist()

    loops = Loops(seed=4)
    loops.host("a"), loops.host("b")
    loops.world.loop.call_at(0.1, add_host(loops))
    assert min(loops.world.hosts, key=loops.world.id_of).name == "host"
    a, b = loops.together(a=lambda: script(1), b=lambda: script(2))
    assert a == b
    assert a in ([1] * 5, [2] * 5)
