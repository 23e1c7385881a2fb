"""A download takes parts only from models that are about as old as the one that it wants."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import encode
from p2pfl.core.events import Outcome
from p2pfl.core.parameters.parts import size_of
from p2pfl.core.wire.messages import Model
from p2pfl.gossip.exchange.download import Download
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.exchange.catch_up import FIRST_VALUES
from tests.core.world import gossip_state
from tests.loop.programs import Loops

SIZE, AGE = 3 * FIRST_VALUES, 1000


class Downloading(GossipState):
    is_downloading = True


def download(
    *ages,
    own_age=0,
    blocked="",
    asleep="",
    slow="",
    metered=(),
    kind=Downloading,
    meanwhile=lambda state: None,
):
    """Pull from "a" and "b", whose answers have these ages in turn, and the last one from then on.

    All values of an answer equal its age; at age 0 the request times out. Returns the state, and
    each (peer, codec, size) asked.
    """
    state, asked = gossip_state(np.zeros(SIZE), age=own_age, kind=kind), []
    suspects = set()
    peers = SimpleNamespace(metered=metered, is_alive=lambda peer: peer not in suspects)

    async def call(peer, request, timeout_s):
        if peer == asleep:
            await asyncio.sleep(2.2)
            suspects.add(peer)
            await asyncio.sleep(1)
        age, size = ages[min(len(asked), len(ages) - 1)], size_of(SIZE, request.part)
        meanwhile(state)
        asked.append((peer, request.codec, size))
        payload = encode("float32", np.full(size, age, np.float32), np.random.default_rng(0))
        body, failure = (Model(age, payload), None) if age else (None, Outcome.TIMEOUT)
        return SimpleNamespace(body=body, failure=failure, seconds=3.1 * (peer == slow))

    rpc = SimpleNamespace(
        call=call,
        timeout_s=lambda peer, _: state.link_policy.timeout_s(peer, 0),
        latency_s=lambda peer: state.times.of(peer).latency_s,
        state=state,
        peers=peers,
        config=NodeConfig(),
        shuns=lambda peer: False,
        first_weights=SimpleNamespace(differs=lambda peer: False),
        trust=SimpleNamespace(is_blocked=lambda peer: peer == blocked),
        throttle=SimpleNamespace(
            plan=None, can_afford=lambda _: True, transfer_s=lambda _: 0, on_download=lambda: None
        ),
    )
    pulling = Download(state, peers, rpc, lambda: ["a", "b"])
    Loops().play(lambda: pulling.run("a", AGE))
    return state, asked


@pytest.mark.parametrize(
    ("own_age", "age", "is_taken"), [(0, 500, True), (0, 499, False), (600, 599, False)]
)
def test_a_part_needs_half_the_wanted_age_and_all_of_the_own(own_age, age, is_taken):
    state, _ = download(age, AGE, own_age=own_age)
    assert (set(state.x), state.age) == ({age, AGE} if is_taken else {AGE}, AGE)


def test_after_a_failure_the_next_neighbour_is_asked_for_less():
    _, asked = download(0, AGE)
    assert asked[:2] == [("a", "float32", FIRST_VALUES), ("b", "int8", FIRST_VALUES // 4)]


def test_after_a_slow_part_the_next_neighbour_is_asked_for_less_and_then_for_more():
    _, asked = download(AGE, slow="a")
    sizes = [(peer, size / FIRST_VALUES) for peer, _, size in asked]
    assert sizes == [("a", 1), ("b", 0.5), ("b", 1), ("b", 0.5)]


@pytest.mark.parametrize(("metered", "source"), [("a", ("b", "float32")), ("ab", ("a", "int8"))])
def test_a_peer_with_a_data_plan_is_spared_or_asked_for_fewer_bytes(metered, source):
    _, asked = download(AGE, metered=metered)
    assert {(peer, codec) for peer, codec, _ in asked} == {source}


def test_only_six_failures_in_a_row_end_a_download_and_change_nothing():
    state, asked = download(0, 0, AGE, 0)
    assert (len(asked), state.age, state.x.any()) == (3 + 6, 0, False)


def test_nothing_is_taken_from_a_peer_that_was_blocked_meanwhile():
    assert set(download(900, AGE, blocked="a")[0].x) == {AGE}


@pytest.mark.parametrize("by_own_steps", [True, False])
def test_only_an_exchange_and_no_own_step_makes_a_download_needless(by_own_steps):
    def gain_age(state):
        state.weights.age = AGE - 100
        state.own_steps = state.age if by_own_steps else 0

    state, _ = download(AGE, kind=GossipState, meanwhile=gain_age)
    assert set(state.x) == {AGE if by_own_steps else 0}


@pytest.mark.parametrize(("metered", "source"), [("", "b"), ("b", "a")])
def test_a_suspected_source_is_left_if_there_is_a_better_one(metered, source):
    state, answered = download(AGE, asleep="a", metered=metered)
    assert ({peer for peer, *_ in answered}, state.age) == ({source}, AGE)
