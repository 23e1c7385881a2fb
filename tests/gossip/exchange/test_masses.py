"""Whose data count how much, among whole nodes.

Member i pulls towards the i-th unit vector, so the values of a result are the members' shares.
"""

import asyncio
import math

import numpy as np
import pytest

from p2pfl.config import PrivacyConfig
from p2pfl.core.exchange.masses import pack_ratio, unpack_ratio
from p2pfl.core.wire.messages import Busy, Exchange, Flow
from p2pfl.ports import Checkpoint
from tests.gossip.exchange.test_initiator import Faulty
from tests.node.sites import CountedBudget
from tests.node.swarm import NAMES, Quadratic, TransportProxy, virtual

ROWS = {"weighting": "rows"}


def site(swarm, place, rows, *, has_data=True, rate=0.005, **options):
    learner = Quadratic(np.eye(5, dtype=np.float32)[place], rate)
    learner.samples, learner.has_data = rows, has_data
    if "privacy" in options:
        learner.budget = CountedBudget(PrivacyConfig(**options["privacy"]), 1000)
    return swarm.start(NAMES[place], learner, **options)


@pytest.mark.extended
@pytest.mark.each_choice
@pytest.mark.parametrize("rows", [(7500, 2500), (10_000, 10), (8000, 500, 500, 500, 500)])
@pytest.mark.parametrize(("train", "power"), [(ROWS, 1), ({}, 0.5)])
@pytest.mark.parametrize(("corrects", "rate"), [(False, 0.001), (True, 0.005)])
@virtual(latency_s=0.001)
async def test_each_member_counts_by_its_mass(swarm, rows, train, power, corrects, rate):
    """Uncorrected drift adds an error that grows with the rate: 0.04 at a rate of 0.005."""
    train = train | {"drift_correction": corrects}
    nodes = [site(swarm, *one, rate=rate, train=train) for one in enumerate(rows)]
    await asyncio.sleep(60)
    masses = np.array(rows) ** power
    for node in nodes:
        assert node.result().weights[: len(rows)] == pytest.approx(masses / masses.sum(), abs=0.02)


@pytest.mark.parametrize("rows", [(300, 100), (100, 300)])
@virtual
async def test_a_flow_that_is_fetched_again_has_the_ratio_of_its_time(swarm, rows):
    nodes = []
    for place, count in enumerate(rows):
        saved = Checkpoint(np.full(5, place, np.float32), None, None, 1000, 1000, 10)
        nodes.append(site(swarm, place, count, train=ROWS, saved=saved, around=Faulty))
        nodes[-1].mode.train = asyncio.Event().wait
    await asyncio.sleep(2)
    a1, b2 = nodes
    a1.transport.kinds = Exchange
    await a1.initiator.exchange(b2.id)
    assert a1.state.x[0] == 0 < b2.state.x[0] < 1
    b2.learner.samples = 5000
    await asyncio.sleep(3)
    assert np.array(rows) @ swarm.vectors() == pytest.approx(rows[1])


@pytest.mark.parametrize("has_data", [False, True])
@virtual
async def test_a_host_and_a_member_without_a_count_have_the_mean_mass(swarm, has_data):
    small, large = site(swarm, 0, 100, train=ROWS), site(swarm, 1, 700)
    other = site(swarm, 2, 0, has_data=has_data)
    await asyncio.sleep(4)
    assert [one.masses.ratio(other.id) for one in (small, large)] == [1 / 4, 7 / 4]
    assert [other.masses.ratio(one.id) for one in (small, large)] == [4, 4 / 7]


@pytest.mark.slow
@pytest.mark.parametrize("weighting", ["linear", "sqrt", "older release"])
@virtual
async def test_beside_a_member_without_masses_the_linear_share_holds(swarm, weighting):
    small, large = site(swarm, 0, 100), site(swarm, 1, 900)
    is_older = weighting == "older release"
    other = site(swarm, 2, 500, train={"weighting": "linear" if is_older else weighting})
    if is_older:
        other.masses.rules.extensions_for = lambda *_: {}  # it states no rule
    await asyncio.sleep(4)
    assert large.masses.ratio(small.id) == large.masses.ratio(other.id) == 1
    assert small.state.rule.factors.share == pytest.approx(0.4)

    await swarm.stop("c3")
    site(swarm, 2, 500, incarnation=2)
    await asyncio.sleep(4)
    assert (large.masses.ratio(small.id), small.state.rule.factors.share) == (3, 1)


@pytest.mark.parametrize("guard", [{"privacy": {"epsilon": 3}}, {"fault_model": "byzantine"}])
@virtual
async def test_privacy_and_robust_mode_tell_neither_a_count_nor_a_ratio(swarm, guard):
    flows = []

    class Listening(TransportProxy):
        async def request(self, *args):
            reply = await self.inner.request(*args)
            if isinstance(reply.body, Flow):
                flows.append((reply.sender, unpack_ratio(reply.extensions)))
            return reply

    guarded = site(swarm, 0, 10, around=Listening, **guard)
    others = [site(swarm, n, 1000 * n, around=Listening, train=ROWS) for n in (1, 2)]
    await asyncio.sleep(10)
    assert {ratio for sender, ratio in flows if sender == guarded.id} == {1}
    assert {ratio for _, ratio in flows[len(flows) // 2 :]} == {1}
    assert [one.peers.claim_of(guarded.id).samples for one in others] == [0, 0]
    assert guarded.state.rule.factors.share == 1


@pytest.mark.parametrize("ratio", [math.nan, 0.0, -2.0])
def test_an_absurd_ratio_counts_as_equal_masses(ratio):
    assert unpack_ratio(pack_ratio(0.1)) == 0.1
    assert unpack_ratio(pack_ratio(ratio)) == unpack_ratio({"mass": b"x"}) == 1


@virtual
async def test_a_packet_without_a_recipient_takes_no_count_away(swarm, caplog):
    small, large = site(swarm, 0, 100, train=ROWS), site(swarm, 1, 900, train=ROWS)
    await asyncio.sleep(4)
    small.peers.on_packet(large.rpc.packet(Busy(0.1), to=None), small.clock())
    assert small.masses.ratio(large.id) == 1 / 9
    assert "lacks the rows" not in caplog.text
