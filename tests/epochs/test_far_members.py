"""A far member slows only itself, and all can see how its updates count."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.events import Outcome
from p2pfl.core.wire.messages import ShareUpdates
from p2pfl.epochs.rules.local import deferral
from p2pfl.epochs.rules.model.common import Move
from p2pfl.epochs.rules.network.window import Window
from p2pfl.node.peers.rpc import Rpc
from p2pfl.runtime.requests import RpcResult
from tests.epochs.test_sharing import Walker
from tests.loop.epochs import Script, add_host, have_one_result, play
from tests.loop.programs import STEP_S, Loops, join
from tests.tiers import slow_cases

slow = pytest.mark.slow


def run(far="c", steps=10, batches=20, has_host=False, **line):
    """Return the scripts, and how many updates each has made for a step."""
    loops, members = Loops(), {}
    scripts = [Script(loops.host(name).name, batches, wait_for=3) for name in "abc"]
    for name in far:
        for key, value in {"latency_s": steps * STEP_S, **line}.items():
            setattr(loops.host(name), key, value)
    if has_host:
        loops.world.loop.call_at(0.1, add_host(loops))

    async def look():
        await asyncio.sleep(1)
        members.update({name: loops.host(name).node.current_run.member for name in "abc"})

    play(loops, *scripts, meanwhile=look)
    assert have_one_result(*scripts)
    gossips = (members[one.name].gossip for one in scripts)
    counts = (one.replica.log.counts[one.stream] for one in gossips)
    return scripts, [count / len(one.seen) for count, one in zip(counts, scripts, strict=True)]


@pytest.mark.extended
@slow
def test_near_members_keep_their_pace_and_the_far_one_names_its_distance():
    (a, b, c), rates = run()
    assert min(rates[:2]) > 0.5 > rates[2] > 0.1
    assert [one.end["limited_by"] for one in (a, b, c)] == ["processor", "processor", "distance"]
    near, _, far = a.end["steps"]
    assert near["staleness"] < 2 < 10 < far["staleness"] < 30
    assert far["weight"] == pytest.approx(a.result[2] / len(c.seen), rel=0.02)


@pytest.mark.extended
@slow
def test_a_very_far_member_needs_no_snapshot_and_loses_no_step():
    scripts, rates = run(steps=30, batches=60)
    assert min(rates[:2]) > 0.5
    assert [one["steps"] for one in scripts[0].end["steps"]] == [len(one.seen) for one in scripts]


@pytest.mark.extended
@slow
def test_members_that_are_all_far_apart_send_a_few_times_in_a_round_trip():
    scripts, rates = run("abc")
    assert all(0.1 < rate < 0.3 for rate in rates)
    assert {one.end["limited_by"] for one in scripts} == {"distance"}


@pytest.mark.extended
@slow
def test_a_host_does_not_hold_near_members_back_for_a_far_one():
    _, rates = run(batches=60, has_host=True)
    assert min(rates[:2]) > 0.5


@slow
def test_overlapping_calls_that_are_lost_are_made_up_for():
    run(batches=80, loss_probability=0.03)


@pytest.mark.extended
@slow
def test_a_far_line_that_is_thin_is_not_flooded(monkeypatch):
    ends = []
    for has_window in True, False:
        if not has_window:
            monkeypatch.setattr(Window, "is_far", False)
        loops, scripts = Loops(), [Walker(name, 40, 3) for name in "abc"]
        loops.host("c").latency_s, loops.host("c").down_bytes_per_s = 0.1, 50_000
        ends.append(play(loops, *scripts))
        assert have_one_result(*scripts)
    assert ends[0] < 1.2 * ends[1]


@pytest.mark.parametrize(
    ("round_trip_s", "bytes_per_s", "updates"),
    [(0.25, 2**17, 32), (0.25, 2**13, 0), (0.01, 1e9, 0)],
)
def test_the_window_is_what_a_far_line_holds(round_trip_s, bytes_per_s, updates):
    window = Window()
    for nbytes in 0, 1024:
        window.on_call(round_trip_s + nbytes / bytes_per_s, nbytes)
    assert window.updates(1024) == updates


def test_a_third_of_a_stale_update_comes_later_as_far_as_memory_allows(monkeypatch):
    move, common = Move(np.array([1]), np.float32([3])), np.float32([5, 9])
    monkeypatch.setattr(deferral, "_LEAST_BYTES", move.nbytes)
    later = deferral.Deferral(2)
    at_once = later.admit([(move, 7), (move, 10), (move, 10)], 100)
    assert [one.values[0] for one in at_once] == [3, 2, 3]
    for _ in range(2):
        with later.left_out_of(common) as base:
            assert base.tolist() == [5, 8]
    assert not later.admit([], 109)
    assert [one.values[0] for one in later.admit([], 110)] == [1]
    assert not later.moves


@pytest.mark.ci_cases
@pytest.mark.parametrize("has_host", [False, *slow_cases(True)])
def test_far_members_see_a_step_in_parts_and_the_result_has_it_once(has_host):
    # Behind a host, one member begins a latency ahead, which lowers its weight early in the run.
    at = 250 if has_host else 100

    def program(jump):
        weights, seen = np.zeros(3, np.float32), []
        with join(weights) as swarm:
            for epoch in swarm.epochs(1, range(at + 70), wait_for=2):
                for _ in epoch:
                    weights = swarm.mix(weights + np.float32([jump * (len(seen) == at), 1, 1]))
                    seen.append(weights[0])
        levels = np.array(seen)[1:][np.abs(np.diff(seen)) > 0.3]
        return levels, swarm.result()[0]

    loops = Loops()
    loops.host("a").latency_s = 10 * STEP_S
    if has_host:
        loops.host("b")
        loops.world.loop.call_at(0.1, add_host(loops, 3))
    (own, _), (other, result) = loops.together(a=lambda: program(6), b=lambda: program(0))
    assert own[-2:] == pytest.approx([4.5, 3], abs=0.3)
    assert other == pytest.approx([2, 3], abs=0.3)
    assert result == pytest.approx(3, abs=0.3)


@pytest.mark.extended
@slow
def test_a_member_that_speaks_but_gets_no_updates_holds_nobody_back(monkeypatch):
    loops, call, counts = Loops(), Rpc.call, []
    scripts = [Script(name, 50, wait_for=3) for name in "abc"]

    async def losing(rpc, peer, body, *arguments, **options):
        if peer == loops.host("c").node.id and isinstance(body, ShareUpdates):
            await asyncio.sleep(0.3)
            return RpcResult(None, Outcome.TIMEOUT, 0.3)
        if isinstance(body, ShareUpdates):
            body = ShareUpdates(0, body.payload)  # nor do replies carry them
        return await call(rpc, peer, body, *arguments, **options)

    async def for_a_while():
        await asyncio.sleep(1)
        gossip = loops.host("a").node.current_run.member.gossip
        with monkeypatch.context() as patch:
            patch.setattr(Rpc, "call", losing)
            for _ in range(2):
                await asyncio.sleep(1)
                counts.append(gossip.replica.log.counts[gossip.stream])

    play(loops, *scripts, meanwhile=for_a_while)
    assert counts[1] - counts[0] > 0.7 / STEP_S
    assert scripts[0].result == scripts[2].result
