"""Runs by epochs over thin lines, topologies and hosts, with sleepers and in 16 bits."""

import asyncio
import re
from collections import Counter

import numpy as np
import pytest

from p2pfl.core.wire.messages import CopyModel, Exchange, Pull
from p2pfl.errors import PartialResultError, RunError
from p2pfl.node.peers.rpc import Rpc
from p2pfl.sim.threads import sleep
from tests.loop.epochs import Script, add_host, have_one_result, play
from tests.loop.programs import Loops, join

pytestmark = pytest.mark.slow

SIZE = 200_000


@pytest.fixture
def loops():
    return Loops()


@pytest.fixture
def models_sent(monkeypatch):
    """Counts the requests that move weights, other than as updates or snapshots."""
    counts, call = Counter(), Rpc.call

    def counting(self, peer, body, *arguments, **options):
        is_copy = isinstance(body, CopyModel) and (body.count or body.payload)
        if is_copy or isinstance(body, Exchange | Pull):
            counts[type(body).__name__] += 1
        return call(self, peer, body, *arguments, **options)

    monkeypatch.setattr(Rpc, "call", counting)
    return counts


class Walker:
    """A script whose many weights walk at random."""

    def __init__(self, name, batches=20, wait_for=2):
        self.name, self.batches, self.wait_for = name, batches, wait_for

    def __call__(self):
        rng, weights = np.random.default_rng(ord(self.name)), np.zeros(SIZE, np.float32)
        self.steps, noise = 0, rng.standard_normal(2 * SIZE, np.float32) / 100
        with join(weights, name=self.name) as swarm:
            for epoch in swarm.epochs(3, range(self.batches), wait_for=self.wait_for):
                for _ in epoch:
                    weights = swarm.mix(weights + noise[rng.integers(SIZE) :][:SIZE])
                    self.steps += 1
        self.result, self.end = swarm.result().tobytes(), swarm.status()["progress"]


@pytest.mark.extended
def test_the_size_of_updates_follows_the_line_and_the_end_copies_no_model(models_sent):
    found = {}
    for rate in None, 100_000:
        loops, a, b = Loops(), Walker("a"), Walker("b")
        loops.host("b").down_bytes_per_s = rate
        assert play(loops, a, b) < 60 * 0.02 + 1.5
        assert have_one_result(a, b)
        found[a.end["limited_by"]] = a.end["bytes_sent"]
    assert found["line"] < found["processor"] / 3
    assert not models_sent


@pytest.mark.extended
def test_a_host_passes_updates_on_at_the_pace_of_the_slowest_line(loops, models_sent):
    loops.host("a"), loops.host("b")
    loops.world.loop.call_at(0.1, add_host(loops, SIZE))
    loops.host("b").down_bytes_per_s = 100_000
    a, b = Walker("a", 60), Walker("b", 60)
    play(loops, a, b)
    assert have_one_result(a, b)
    assert a.end["limited_by"] == "line"
    assert not models_sent
    assert loops.host("host").disk.choose().saved.weights.tobytes() == a.result


@pytest.mark.extended
def test_three_members_behind_a_host_end_a_short_run_together(loops):
    scripts = [Script(loops.host(name).name, 8, wait_for=3) for name in "abc"]
    loops.world.loop.call_at(0.1, add_host(loops))
    play(loops, *scripts)
    assert have_one_result(*scripts)


@pytest.mark.extended
def test_updates_do_not_grow_while_no_call_gets_through(loops):
    sizes = []

    async def cut():
        await asyncio.sleep(0.4)
        pace = loops.host("a").node.current_run.member.pace
        loops.world.kill(loops.host("b"))
        for _ in range(10):
            sizes.append(pace.count)
            await asyncio.sleep(0.05)

    def survivor():
        with pytest.raises(PartialResultError, match="b did not sign"):
            Walker("a")()

    survivor.name = "a"
    loops.host("b").down_bytes_per_s = 50_000
    play(loops, survivor, Walker("b"), meanwhile=cut)
    assert max(sizes) == sizes[0] < 4000


@pytest.mark.extended
def test_a_late_member_fetches_the_model_while_the_others_train_on(loops):
    loops.host("a", 0.1), loops.host("b", 0.1)
    loops.host("c", 0.1).down_bytes_per_s = 400_000
    a, b, c = Walker("a", 30), Walker("b", 30), Walker("c", 30)
    a.wait_for = b.wait_for = c.wait_for = None
    play(loops, a, b, c, starts={"b": 0.5, "c": 2})
    assert have_one_result(a, b, c)
    assert 20 < c.steps < a.steps - 30


@pytest.mark.extended
def test_updates_cross_a_ring(loops):
    scripts = [Script(name, 8, wait_for=5, options={"topology": "ring"}) for name in "abcde"]
    play(loops, *scripts)
    assert have_one_result(*scripts)
    assert scripts[0].result == pytest.approx([len(one.seen) / 5 for one in scripts], rel=0.1)


def sleeper(loops, since, until, **given):
    """Run a and b, of which b stands still from one time until another."""
    a, b = (Script(name, 40, wait_for=2, **given) for name in "ab")

    async def lid():
        await asyncio.sleep(since)
        loops.world.pause(loops.host("b"))
        await asyncio.sleep(until - since)
        loops.world.resume(loops.host("b"))

    play(loops, a, b, meanwhile=lid)
    return a, b


@pytest.mark.extended
def test_a_short_sleep_loses_no_step(loops, caplog):
    a, b = sleeper(loops, 1, 1.5)
    assert have_one_result(a, b)
    assert [one["steps"] for one in a.end["steps"]] == [len(a.seen), len(b.seen)]
    assert not caplog.text


@pytest.mark.extended
def test_a_sleep_beyond_the_wait_is_named_in_time_and_makes_the_run_partial(loops, caplog):
    a, b = sleeper(loops, 1, 6.6, options={"wait_minutes": 0.01})
    assert have_one_result(a, b, is_partial=True)
    assert "at_least=0.5" in caplog.text
    for error in a.partial, b.partial:
        assert re.search(r"the result is partial, as b took no step from \d+% to [89]\d%", error)
        assert f"Steps: a {len(a.seen)} (planned 200); b " in error


@pytest.mark.extended
def test_with_at_least_the_schedule_waits_for_a_sleeper(loops):
    a, b = sleeper(loops, 1, 9, at_least=0.5)
    assert have_one_result(a, b)
    assert len(b.seen) >= 100
    assert len(a.seen) > 450


@pytest.mark.extended
def test_the_wait_of_at_least_has_a_limit(loops):
    a = Script("a", wait_for=2, options={"wait_minutes": 0.1}, at_least=0.5)
    loops.world.loop.call_at(0.5, loops.world.kill, loops.host("b"))
    play(loops, a, Script("b", wait_for=2))
    assert have_one_result(a, is_partial=True)
    assert a.end["share"] < 0.6


def test_the_wait_for_a_large_member_that_hangs_has_a_limit(loops):
    large = Script("a", wait_for=2, after_epoch=lambda swarm, epoch: epoch == 0 and sleep(400))
    small = Script("b", 4, wait_for=2, options={"wait_minutes": 0.1})
    loops.world.loop.call_at(20, loops.world.kill, loops.host("a"))
    play(loops, large, small)
    assert have_one_result(small, is_partial=True)
    assert "a took no step for 6 s" in small.partial


@pytest.mark.extended
def test_small_updates_are_not_lost_in_half_precision(loops):
    def program(step):
        weights = np.full(4, 8, np.float16)  # which counts in 128ths
        with join(weights) as swarm:
            for epoch in swarm.epochs(1, range(100), wait_for=2):
                for _ in epoch:
                    weights = swarm.mix(weights + np.float16(step))
        return swarm.result().tolist()

    a, b = loops.together(a=lambda: program(1 / 128), b=lambda: program(0))
    assert a == b == pytest.approx([8 + 100 / 256] * 4, abs=0.03)


@pytest.mark.extended
def test_a_member_whose_steps_diverge_leaves_and_spoils_nothing(loops):
    def diverging():
        weights = np.zeros(5, np.float32)
        with pytest.raises(RunError, match="not finite 10 times"), join(weights, name="b") as swarm:
            for epoch in swarm.epochs(5, range(20), wait_for=2):
                for _ in epoch:
                    weights = swarm.mix(weights + np.nan)

    a = Script("a", wait_for=2)
    play(loops, a, meanwhile=lambda: loops.run("b", diverging))
    assert have_one_result(a, is_partial=True)
    assert a.result[0] > 50


def test_a_member_without_epochs_mixes_with_the_run(loops):
    loops.host("a", 0.1), loops.host("b", 0.1)
    a, held = Script("a"), []

    def plain():
        weights = np.zeros(5, np.float32)
        with join(weights, name="b") as swarm:
            for _ in range(80):
                weights = swarm.mix(weights + np.eye(5, dtype=np.float32)[1])
        held.extend(weights)

    play(loops, a, meanwhile=lambda: loops.run("b", plain))
    assert held[0] > 10
    assert a.result[1] > 10


def test_keys_of_the_mixing_load_and_say_that_they_do_nothing(loops, caplog):
    play(loops, Script("a", options={"train": {"momentum": 0.5}, "gossip": {"codec": "int8"}}))
    for key in "train.momentum", "gossip.codec":
        assert f"{key} does nothing in a run by epochs" in caplog.text
