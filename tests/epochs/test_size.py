"""What a run by epochs does about a model that is large for its line, or a member that is old."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import cycle

import numpy as np
import pytest

import p2pfl
from p2pfl.core import plan
from p2pfl.core.wire.capabilities import Capability
from p2pfl.errors import ConfigError, PartialResultError, RunError
from p2pfl.node.peers.rpc import Rpc
from p2pfl.sim.faults import Conditions
from p2pfl.testing import Swarm
from tests.epochs.test_sharing import Walker
from tests.loop.digits import Digits
from tests.loop.epochs import have_one_result, play
from tests.loop.programs import Loops, join
from tests.tiers import extended_case


def arrived(bytes_per_s, width):
    """The share that is in the result, of a movement just before the end."""
    loops, moved = (
        Loops(),
        np.random.default_rng(0).standard_normal((width, width), np.float32) / 100,
    )
    for name in "ab":
        loops.host(name, 0.2).up_bytes_per_s = bytes_per_s

    def member():
        weights, left = np.zeros_like(moved), [moved]
        jitter = cycle([moved.T / 4, -moved.T / 4])
        with join(weights, train={"guard": False}) as swarm:  # the movement dwarfs the weights
            for epoch in swarm.epochs(1, range(200), wait_for=2):
                for _ in epoch:
                    is_due = left and swarm.progress > 0.985
                    weights = swarm.mix(weights + (left.pop() if is_due else next(jitter)))
        return swarm.result()

    a, b = loops.together(a=member, b=member)
    assert np.array_equal(a, b)
    return np.vdot(a, moved) / np.vdot(moved, moved)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("bytes_per_s", "width", "is_told"),
    [(12_000, 512, True), (None, 128, False), extended_case(None, 512, False)],
)
def test_a_run_says_if_much_stays_unsent(bytes_per_s, width, is_told, caplog):
    assert (arrived(bytes_per_s, width) < 0.5) == is_told
    assert ("still unsent" in caplog.text) == ("a faster line" in caplog.text) == is_told


def refused(name, error, sentence):
    weights = np.zeros(5, np.float32)
    with pytest.raises(error, match=sentence), join(weights, name=name, wait_minutes=0.05) as swarm:
        swarm.epochs(1, range(10), wait_for=2)


def test_a_model_beyond_the_largest_is_refused(monkeypatch):
    monkeypatch.setattr(plan, "MODEL_VALUES_MAX", 4)
    Loops().together(a=lambda: refused("a", ConfigError, "5 shared values, but .* most 4; freeze"))


def test_a_member_of_an_earlier_release_is_refused_with_a_sentence(monkeypatch, caplog):
    packet = Rpc.packet

    def as_of_then(self, *arguments, **options):
        made = packet(self, *arguments, **options)
        return replace(made, capabilities=Capability.UPDATES.value) if made.name == "b" else made

    monkeypatch.setattr(Rpc, "packet", as_of_then)
    Loops().together(
        a=lambda: refused("a", RunError, "b cannot take part with an older p2pfl"),
        b=lambda: refused("b", RunError, "has not begun"),
    )
    assert "it runs an older p2pfl, and must be upgraded" in caplog.text


@pytest.mark.extended
def test_a_restart_from_an_old_checkpoint_fetches_updates_and_not_the_model(caplog):
    loops, a, b = Loops(), Walker("a", 15), Walker("b", 15)
    for name in "ab":
        loops.host(name, 0.3).up_bytes_per_s = 60_000

    async def crash():
        await asyncio.sleep(3)
        loops.world.kill(loops.host("b"))
        await loops.run("b", b)

    with caplog.at_level("INFO"):
        play(loops, a, b, meanwhile=crash)
    assert "took the common model" not in caplog.text
    assert have_one_result(a, b)


@pytest.mark.extended
@pytest.mark.parametrize("away_s", [extended_case(26), 33])
def test_a_member_that_returns_untrained_at_the_end_gets_each_update_once(away_s):
    def train(rank, world_size):
        first = np.random.default_rng(0).standard_normal((1024, 1024), np.float32) / 30
        step = np.random.default_rng(rank + 1).standard_normal(first.shape, np.float32) / 1e4
        weights = first
        with suppress(PartialResultError), p2pfl.join("l", first, quiet=True) as swarm:
            for epoch in swarm.epochs(1, range(24), wait_for=2):
                for _ in epoch:
                    weights = swarm.mix(weights + step)
        return float(np.abs(swarm.result() - first).mean())

    line = {"up_bytes_per_s": 20_000, "down_bytes_per_s": 20_000}
    nodes = Swarm(train, nodes=2, seed=0, compute={"step_s": 1}, network=line)
    nodes.run(seconds=7)
    nodes.kill("n2")
    nodes.run(seconds=away_s)
    nodes.heal()
    nodes.run()
    assert nodes.results["n1"] == nodes.results["n2"] > 1e-4
    assert max(nodes.sent_bytes.values()) < 1e6  # the model has 4.2 MB


@pytest.mark.extended
@pytest.mark.parametrize("latency_s", [extended_case(0.002), 0.03])
def test_a_member_that_returns_takes_no_step_on_half_of_what_it_has_missed(latency_s):
    loops, held = Loops(0, Conditions(latency_s=latency_s)), []
    loops.host("a", 0.3), loops.host("b", 0.3)
    a, b = Digits("a", 2), Digits("b", 2)

    def note_batches_of_a(name):
        work = loops.host(name).node.current_run.progress.work.values()
        held.extend(one.batches for one in work if one.seat.name == "a")

    async def crash():
        loops.world.loop.call_later(2, loops.world.kill, loops.host("b"))
        await loops.run("b", b)
        await asyncio.sleep(15)
        note_batches_of_a("a")
        b.before_step = lambda: note_batches_of_a("b")
        await loops.run("b", b)

    play(loops, a, meanwhile=crash)
    assert held[1] >= held[0] > 40
