"""Many members share one line without choking it, under any topology."""

import asyncio
from collections import Counter

import numpy as np
import pytest

from p2pfl.core.membership import Membership
from p2pfl.core.wire.messages import SharedUpdates, ShareUpdates, Status
from p2pfl.epochs.rules.model.update import unpack_update
from p2pfl.epochs.rules.network.link import unpack_message
from p2pfl.sim.bandwidth import Bandwidth
from p2pfl.sim.faults import Conditions
from p2pfl.sim.network import Network
from tests.loop.epochs import have_one_result, play
from tests.loop.programs import Loops, join
from tests.sim import link_faults

pytestmark = pytest.mark.slow
extended = pytest.mark.extended

STEP_S = 0.2
OTHERS = "random-2", "exponential", "torus", "small-world", "random-regular"


class Member:
    """A script whose weights walk at random."""

    def __init__(self, rank, members, size, steps, options):
        self.name, self.terms = f"n{rank}", (rank, members, size, steps, options)

    def __call__(self):
        rank, members, size, steps, options = self.terms
        rng, weights = np.random.default_rng(rank), np.ones(size, np.float32)
        self.steps, noise = 0, rng.standard_normal(2 * size, np.float32) / 100
        with join(weights, name=self.name, **options) as swarm:
            for _ in swarm.steps(steps, wait_for=members):
                weights = swarm.mix(weights + noise[rng.integers(size) :][:size])
                self.steps += 1
        self.result, self.end = swarm.result().tobytes(), swarm.status()["progress"]


def crowd(members, bytes_per_s=None, size=50, steps=20, step_s=STEP_S, seed=0, **options):
    loops = Loops(seed, Conditions(shared_bytes_per_s=bytes_per_s))
    scripts = [Member(rank, members, size, steps, options) for rank in range(members)]
    for script in scripts:
        loops.host(script.name, step_s)
    return loops, scripts


class Line:
    """Watches what the members put on their line, and whom they suspect."""

    def __init__(self, monkeypatch):
        self.under_way = self.peak = 0
        self.copies, self.suspicions = Counter(), []
        begin, receive, transition = Bandwidth.begin, Network._receive, Membership._transition

        def beginning(bandwidth, nbytes, lines, on_done):
            def done():
                self.under_way -= nbytes
                on_done()

            self.under_way += nbytes
            self.peak = max(self.peak, self.under_way)
            begin(bandwidth, nbytes, lines, done)

        def receiving(network, packet, source):
            if isinstance(packet.body, ShareUpdates | SharedUpdates):
                updates = map(unpack_update, unpack_message(packet.body.payload.data.data).updates)
                self.copies.update((packet.recipient, u.entry) for u in updates if u.content.size)
            return receive(network, packet, source)

        def changing(members, member, status, reason, now, *, left=False):
            if status is Status.DEAD and not left:
                self.suspicions.append((now, reason))
            transition(members, member, status, reason, now, left=left)

        monkeypatch.setattr(Bandwidth, "begin", beginning)
        monkeypatch.setattr(Network, "_receive", receiving)
        monkeypatch.setattr(Membership, "_transition", changing)


@pytest.mark.extended
@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=() if n == 6 else extended) for n in range(12)]
)
def test_the_bytes_under_way_fit_the_line_none_go_twice_and_nobody_seems_gone(seed, monkeypatch):
    rng, line = np.random.default_rng(seed), Line(monkeypatch)
    members, size = int(rng.integers(3, 13 if seed < 2 else 17)), int(10 ** rng.uniform(3, 6))
    bytes_per_s = members * 10 ** rng.uniform(4, 5.3)
    loops, scripts = crowd(members, bytes_per_s, size, seed=seed)
    play(loops, *scripts)
    assert have_one_result(*scripts)
    assert line.peak < 2 * bytes_per_s
    assert set(line.copies.values()) == {1}
    assert not line.suspicions
    # updates that are late by half of the 20 steps cannot be told from a split
    assert not any(one.end["caveat"] for one in scripts) or min(one.steps for one in scripts) > 30


@pytest.mark.extended
def test_no_call_is_repeated_when_the_line_becomes_a_hundred_times_slower(monkeypatch):
    line, (loops, scripts) = Line(monkeypatch), crowd(3, 5e6, 200_000, steps=80)

    async def slow_down():
        await asyncio.sleep(2)
        loops.world.network.conditions = Conditions(shared_bytes_per_s=5e4)

    play(loops, *scripts, meanwhile=slow_down)
    assert have_one_result(*scripts)
    assert line.peak > 4 * 5e4
    assert set(line.copies.values()) == {1}
    assert not line.suspicions


@pytest.mark.extended
def test_the_start_and_the_seal_cost_a_member_about_as_much_for_each_further_one():
    each = []
    for members in 6, 12:
        loops, scripts = crowd(members, 1e8, steps=2)
        play(loops, *scripts)
        assert have_one_result(*scripts)
        each.append(loops.world.network.shared_bytes / members / (members - 1))
    assert each[1] < 1.2 * each[0]


@pytest.mark.extended
@pytest.mark.parametrize(
    "topology",
    ["star", "ring", *(pytest.param(one, marks=extended) for one in OTHERS)],
)
def test_all_members_train_throughout_under_a_topology(topology):
    loops, scripts = crowd(7, 5e5, 5000, steps=40, step_s=0.1, topology=topology)
    play(loops, *scripts)
    assert have_one_result(*scripts)
    assert all(one.steps >= 38 and not one.end["caveat"] for one in scripts)


@pytest.mark.extended
def test_a_third_member_passes_updates_on_while_a_link_fails_one_way():
    loops, scripts = crowd(3, steps=100, step_s=0.1)
    first, _, last = (host.address for host in loops.world.hosts)
    loops.world.loop.call_at(2, link_faults.cut, loops.world.network.links, [last], [first])
    play(loops, *scripts)
    assert have_one_result(*scripts)
    assert min(one.steps for one in scripts) > 85


@pytest.mark.extended
@pytest.mark.parametrize(
    ("bytes_per_s", "warnings"), [(1e5, 6), pytest.param(3e6, 0, marks=extended)]
)
def test_members_are_told_if_their_line_is_too_small_for_them(bytes_per_s, warnings, caplog):
    loops, scripts = crowd(6, bytes_per_s, 400_000, steps=200, step_s=0.02)
    play(loops, *scripts)
    assert caplog.text.count("the line is too small for 6 members, and would serve") == warnings


def test_members_that_are_too_many_for_a_seal_end_with_one_model(monkeypatch):
    for module in "sealer", "rules.sealing":
        monkeypatch.setattr(f"p2pfl.results.seals.{module}.SITES_MAX", 5)
    loops, scripts = crowd(7, 1e5, 5000)
    assert play(loops, *scripts) < 3 * 20 * STEP_S
    assert len({one.result for one in scripts}) == 1
    assert not any(one.end["result"] for one in scripts)
