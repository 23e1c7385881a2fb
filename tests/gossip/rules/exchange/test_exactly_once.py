"""An exchange takes effect at both ends or at neither, whatever the link does (PROTOCOL 1 and 4).

`Adversary` lets hypothesis control the link: it loses, repeats and reorders messages, breaks
connections in the middle of a flow, lets members train, time out and resolve in any order. The
seeded worlds are larger and longer; each has a twin that does not resolve, and must fail.
"""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from p2pfl.config import GossipConfig, LimitsConfig
from p2pfl.core.codecs import CODECS
from p2pfl.core.parameters import CHUNK
from p2pfl.core.parameters.parts import BLOCK, bitmap_of
from p2pfl.core.wire.messages import Busy, Cancelled, Flow, QueryOutcome, Reason, Refused
from tests.core.world import (
    World,
    copied,
    gossip_state,
    initiate,
    make_request,
    respond,
    run_all,
    settle,
)
from tests.tiers import seeds

LARGE = CHUNK + 257
INDEX = st.integers(0, 63)
MASSES = (0.3, 1.0, 0.07)


def start(n: int, size: int = 5, seed: int = 0) -> np.ndarray:
    return np.random.default_rng(seed).normal(size=(n, size)).astype(np.float32)


def assert_exactly_once(world: World) -> None:
    """What took effect at one end took effect at the other, once, and the mean is where it was."""
    assert len(world.added) == len(set(world.added)), "an exchange was answered twice"
    assert set(world.added) == world.subtracted
    assert (np.abs(world.drift()) <= world.rounding).all()


class Adversary(RuleBasedStateMachine):
    """Faults in any order; after draining, every exchange must have applied exactly once."""

    @initialize(
        n=st.integers(2, 3),
        codec=st.sampled_from(list(CODECS)),
        many=st.booleans(),
        weighted=st.booleans(),
    )
    def begin(self, n: int, codec: str, many: bool, weighted: bool) -> None:
        options = {"mixing_weight": 0.1, "max_in_flight": 8} if many else {}
        masses = MASSES[:n] if weighted else ()
        self.world = World.of(
            start(n, 5), codec=codec, masses=masses, config=GossipConfig(**options)
        )

    @rule(i=INDEX, j=INDEX)
    def request(self, i: int, j: int) -> None:
        n = len(self.world.members)
        self.world.request(i % n, (i + 1 + j % (n - 1)) % n)

    @rule(i=INDEX)
    def train(self, i: int) -> None:
        n = len(self.world.members)
        self.world.train(i % n, np.float32([1, -0.5, 0.25, 2, i / 64]))

    @rule(i=INDEX)
    def time_out(self, i: int) -> None:
        self.world.now += 0.5
        self.world.time_out(i % len(self.world.members), timeout_s=0.0)

    @precondition(lambda self: self.world.messages)
    @rule(at=INDEX)
    def deliver(self, at: int) -> None:
        self.world.deliver(at % len(self.world.messages))

    @precondition(lambda self: self.world.messages)
    @rule(at=INDEX)
    def repeat(self, at: int) -> None:
        self.world.repeat(at % len(self.world.messages))

    @precondition(lambda self: self.world.messages)
    @rule(at=INDEX)
    def drop(self, at: int) -> None:
        self.world.drop(at % len(self.world.messages))

    @precondition(lambda self: self.world.jobs)
    @rule(at=INDEX)
    def work(self, at: int) -> None:
        self.world.work(at % len(self.world.jobs))

    @precondition(lambda self: self.world.jobs)
    @rule(at=INDEX)
    def abort_job(self, at: int) -> None:
        self.world.abort_job(at % len(self.world.jobs))

    def teardown(self) -> None:
        if hasattr(self, "world"):
            self.world.drain()
            assert_exactly_once(self.world)
            for member in self.world.members:
                assert not member.state.open_exchanges.in_flight


Adversary.TestCase.settings = settings(max_examples=200, stateful_step_count=40)
TestAdversary = pytest.mark.slow(Adversary.TestCase)


def random_faults(
    seed: int,
    *,
    resolving: bool = True,
    n: int = 3,
    moves: int = 300,
    size: int = 5,
    codec: str = "float32",
    masses: tuple[float, ...] = (),
) -> World:
    """Apply seeded random faults, then drain."""
    rng = np.random.default_rng(seed)
    world = World.of(start(n, size, seed), resolving=resolving, codec=codec, masses=masses)
    return disturb(world, rng, moves)


def disturb(world: World, rng: np.random.Generator, moves: int) -> World:
    n, size = len(world.members), world.start.size
    delta = rng.normal(size=size).astype(np.float32)
    for _ in range(moves):
        i, messages, jobs = int(rng.integers(n)), len(world.messages), len(world.jobs)
        match rng.choice(["ask", "train", "wait", "deliver", "repeat", "drop", "work", "break"]):
            case "ask":
                world.request(i, int((i + rng.integers(1, n)) % n))
            case "train":
                world.train(i, delta)
            case "wait":
                world.now += 0.3
                world.time_out(i)
            case "deliver" if messages:
                world.deliver(int(rng.integers(messages)))
            case "repeat" if messages:
                world.repeat(int(rng.integers(messages)))
            case "drop" if messages and rng.random() < 0.5:
                world.drop(int(rng.integers(messages)))
            case "work" if jobs:
                for _ in range(3):
                    if world.jobs:
                        world.work(int(rng.integers(len(world.jobs))))
            case "break" if jobs:
                world.abort_job(int(rng.integers(jobs)))
    world.drain()
    return world


@pytest.mark.parametrize("seed", range(20))
def test_under_random_faults_every_exchange_applies_at_both_ends_or_neither(seed):
    world = random_faults(seed)
    assert len(world.added) > 5, "some exchanges must succeed"
    assert_exactly_once(world)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("seed", seeds(quick=1, slow=2))
@pytest.mark.parametrize("masses", [(), MASSES[:2]])
def test_exchanges_apply_exactly_once_when_flows_abort_between_chunks(seed, codec, masses):
    world = random_faults(seed, n=2, moves=150, size=LARGE, codec=codec, masses=masses)
    assert len(world.added) > 2
    assert_exactly_once(world)


@pytest.mark.slow
@pytest.mark.each_choice
@pytest.mark.parametrize("codec", [*CODECS, "near"])
@pytest.mark.parametrize("seed", range(3))
def test_the_weighted_sum_is_kept_through_faults_parts_and_restarts(seed, codec):
    rng, size = np.random.default_rng(seed), 3 * BLOCK + 7
    world = World.of(start(3, size, seed), codec=codec, masses=MASSES)
    parts = [b"", *(bitmap_of(size, np.array(units)) for units in ([1, 2], [0, 3]))]
    world.part = lambda: parts[rng.integers(3)]
    for i in range(3):
        for member in world.members:
            member.state.ranges.of_blocks[:] = 16  # or `near` would carry nothing at first
        disturb(world, rng, 200).restart(i)
    assert len(world.added) > 10
    assert_exactly_once(world)


def test_without_outcome_queries_the_same_faults_move_the_mean():
    lost = 0
    for seed in range(10):
        world = random_faults(seed, resolving=False)
        lost += bool((np.abs(world.drift()) > 1000 * world.rounding).any())
        assert (set(world.added) != world.subtracted) >= (
            np.abs(world.drift()) > world.rounding
        ).any()
    assert lost >= 8


# --- invariant 4 ---------------------------------------------------------------------------------


def mean_drift(*, resolving: bool, seed: int = 1) -> tuple[float, float]:
    """Twenty nodes, no training, 30% loss, 30% away at any time, delay of about a cycle."""
    n, rng = 20, np.random.default_rng(seed)
    # the invariant holds within the window; here a few exchanges outlast the default of 120 s
    config = GossipConfig(dedup_window_s=600.0)
    world = World.of(start(n, 16, seed), resolving=resolving, config=config)
    world.delay_s = lambda: float(rng.uniform(0.0, 1.0))
    away = rng.random(n) < 0.3
    for cycle in range(400):
        away ^= rng.random(n) < np.where(away, 0.14, 0.06)
        for i in np.flatnonzero(~away):
            for _ in range(2):
                world.request(int(i), int((i + rng.integers(1, n)) % n))
            world.time_out(int(i), timeout_s=4.0)
        for message in list(world.messages):  # each once: no delay exceeds a cycle
            if away[message.source] or away[message.target] or rng.random() < 0.3:
                world.messages.remove(message)
        world.now += 1.0
        world.deliver_due()
        assert cycle < 5 or world.added
    world.drain(200.0)
    return float(np.linalg.norm(world.drift()) / n), len(world.added)


@pytest.mark.extended
def test_the_mean_stays_under_30_percent_loss_and_churn_as_in_section_7_invariant_4():
    drift, exchanges = mean_drift(resolving=True)
    assert exchanges > 500
    assert drift < 1e-3


@pytest.mark.extended
def test_without_outcome_queries_loss_and_churn_move_the_mean():
    drift, _ = mean_drift(resolving=False)
    assert drift > 0.01


# --- one case at a time --------------------------------------------------------------------------


def requested(size: int = 5) -> World:
    """Two members, and a request from the first in transit."""
    world = World.of(start(2, size))
    world.request(0, 1)
    return world


def replied(size: int = 5) -> World:
    """Two members, and the reply to the first in transit."""
    world = requested(size)
    world.deliver(0)
    world.work_all()
    return world


def test_a_lost_request_is_cancelled_permanently_and_may_come_late():
    world = requested()
    late = world.messages.pop()
    world.now += 2
    world.drain()
    assert world.outcomes == ["cancelled"]
    late.deliver()
    world.drain()
    assert world.added == []
    assert_exactly_once(world)


def test_a_lost_reply_is_given_again_and_applied_once():
    world = replied()
    world.drop(0)
    world.now += 2
    world.drain()
    assert world.outcomes == ["flow", "flow"]
    assert_exactly_once(world)


def test_a_reply_that_comes_twice_while_the_first_is_subtracted_is_applied_once():
    world = replied()
    world.repeat(0)
    world.repeat(0)
    world.deliver(0)
    world.work_all()
    world.drain()
    assert_exactly_once(world)


def test_a_request_repeated_while_it_is_answered_is_answered_once():
    world = requested(LARGE)
    world.repeat(0)
    world.repeat(0)
    world.work(0)
    world.repeat(0)
    world.drain()
    assert world.outcomes.count("repeated") >= 2
    assert len(world.added) == 1
    assert_exactly_once(world)


@pytest.mark.parametrize("steps", [0, 1])
def test_the_rest_of_an_aborted_request_flows_at_neither_end(steps):
    world = requested(LARGE)
    models = [m.state.x.copy() for m in world.members]
    world.deliver(0)
    for _ in range(steps):
        world.work(0)
    world.abort_job(0)
    world.now += 2
    world.drain()
    assert_exactly_once(world)
    for member, before in zip(world.members, models, strict=True):
        changed = member.state.x != before
        assert changed[:CHUNK].any() == (steps > 0)
        assert not changed[CHUNK:].any()


def test_an_aborted_reply_is_resumed_where_it_stopped():
    world = replied(LARGE)
    world.deliver(0)
    world.work(0)
    world.abort_job(0)
    (pending,) = world.members[0].state.open_exchanges
    assert pending.settled == CHUNK
    world.drain()
    assert world.outcomes == ["flow", "flow", "flow"]
    assert_exactly_once(world)


def test_an_outcome_query_gets_busy_during_mixing_and_the_flow_afterwards():
    initiator, responder = gossip_state(np.zeros(LARGE)), gossip_state(np.ones(LARGE))
    pending, request = initiate(initiator, "j", 0.0)
    flow, _, mixing = responder.on_request("i", 1, request, newest_steps=0, now=0.0)
    work = iter(mixing or ())
    next(work)
    initiator.unanswered(pending, 1.0)
    busy = responder.on_query_outcome("i", 1, QueryOutcome(pending.seq), 1.0)
    assert isinstance(busy, Busy)
    assert initiator.settle(pending, busy)[0].outcome == "busy"
    assert initiator.open_exchanges.is_open(pending)
    run_all(work)
    outcome = responder.on_query_outcome("i", 1, QueryOutcome(pending.seq), 2.0)
    assert outcome is flow
    settle(initiator, pending, copied(outcome))
    assert np.array_equal(initiator.x, responder.x)
    assert len(initiator.open_exchanges) == 0


def test_replays_of_old_packets_after_the_floor_passed_change_nothing():
    state = gossip_state(np.zeros(3))
    requests = [make_request(np.ones(3), seq=seq) for seq in range(4)]
    for request in requests[:3]:
        respond(state, copied(request))
    state.refuse("aa", 1, 3)
    x, kept = state.x.copy(), state.reply_cache.nbytes
    for request in requests[:3]:
        reply, mixed = respond(state, copied(request))
        assert reply == Refused(Reason.STALE_SEQ, f"{request.seq} is finished")
        assert mixed.outcome == "repeated"
        assert state.on_query_outcome("aa", 1, QueryOutcome(request.seq), 0.0) == Cancelled(
            request.seq
        )
    assert np.array_equal(state.x, x)
    assert state.reply_cache.nbytes == kept == 0
    assert isinstance(respond(state, requests[3])[0], Flow)


def test_a_restart_resets_seqs_and_requests_of_the_old_incarnation_change_nothing():
    world = requested()
    world.repeat(0)
    world.work_all()
    old = world.messages[0]
    world.messages.clear()
    world.restart(0)
    world.request(0, 1)
    world.drain()
    x = world.members[1].state.x.copy()
    old.deliver()
    world.drain()
    assert np.array_equal(world.members[1].state.x, x)
    assert world.added == [("00000000", 1, 0), ("00000000", 2, 0)]


def test_a_full_reply_cache_has_no_room_until_replies_are_acknowledged():
    limits = LimitsConfig(reply_cache_bytes=0)
    state = gossip_state(np.zeros(1000), limits=limits)
    nbytes = 4000
    for seq in range(2):
        assert state.reply_cache.has_room(nbytes)
        respond(state, make_request(np.ones(1000), seq=seq))
    assert not state.reply_cache.has_room(nbytes), "two of our own models, however small the limit"
    state.refuse("aa", 1, 1)
    assert state.reply_cache.has_room(nbytes)


def test_queries_about_unknown_exchanges_use_bounded_memory():
    limits = LimitsConfig(max_peers=10)
    state = gossip_state(np.zeros(3), limits=limits)
    for k in range(100):
        for seq in range(300):
            state.on_query_outcome(f"{k:08x}", 1, QueryOutcome(seq), 0.0)
    assert len(state.reply_cache) <= 10 * 256
    assert isinstance(state.on_query_outcome("ff", 1, QueryOutcome(0), 0.0), Busy)
    assert isinstance(respond(state, make_request(np.ones(3)), peer="ff")[0], Busy)
    assert not state.x.any()
    state.expire(1000.0)
    assert isinstance(respond(state, make_request(np.ones(3)), peer="ff")[0], Flow)
