"""Defences against members in runs by epochs; see also `test_authorship.py`."""

import asyncio

import pytest

from p2pfl.core.results.provenance import decode_seal
from p2pfl.core.wire.messages import Probe
from tests.epochs.test_authorship import id_of, revoke
from tests.loop.epochs import Script
from tests.loop.programs import Loops
from tests.loop.rounds import assert_one_model, loop, until_round


@pytest.fixture
def loops():
    return Loops(signs=True)


def three(loops, mode, meanwhile):
    """Run a, b and c, and return what they return."""

    def program(name):
        if mode == "epochs":
            return Script(name, 8, wait_for=3, options={"wait_minutes": 0.1})
        target = [1.0, 100.0 * (name == "c")]
        return loop(target, 30, name=name, members=3, round_steps=2, wait_minutes=0.1)

    async def script():
        async with asyncio.timeout(600):
            programs = [loops.run(loops.host(name, 0.1).name, program(name)) for name in "abc"]
            return (await asyncio.gather(*programs, meanwhile()))[:3]

    return loops.play(script)


def faults_at(loops, name):
    return loops.host(name).node.recorder.counters.by_peer


@pytest.mark.parametrize("mode", ["epochs", "rounds"])
@pytest.mark.extended
def test_a_flood_is_refused_and_the_run_ends(loops, mode):
    async def flood():
        await asyncio.sleep(2)
        c = loops.host("c").node
        await asyncio.gather(*(c.rpc.call(id_of(loops, "a"), Probe(), 1) for _ in range(500)))
        assert faults_at(loops, "a")[c.id]["rate"] > 10
        assert id_of(loops, "b") not in faults_at(loops, "a")

    assert all(three(loops, mode, flood))


@pytest.mark.extended
@pytest.mark.parametrize("mode", ["epochs", "rounds"])
def test_a_receipt_without_its_sites_signature_is_in_no_seal(loops, mode):
    async def spoil():
        await asyncio.sleep(1)
        signer = loops.host("c").node.trust.signer
        honest = signer.sign
        signer.sign = lambda text: honest(text + b"?" * (b"receipt" in text[:20]))
        await asyncio.sleep(10)
        loops.world.kill(loops.host("c"))

    three(loops, mode, spoil)
    sealed = loops.host("a").disk.choose().saved.provenance.sealed
    assert sealed.shortfall
    assert "c" not in decode_seal(sealed.record).signers.values()


def test_rounds_end_without_a_revoked_member(loops):
    async def exclude():
        await until_round(loops.host("a"), 3, round_steps=2)
        revoke(loops, "c", at="a")
        await asyncio.sleep(3)
        loops.world.kill(loops.host("c"))

    a, b, _ = three(loops, "rounds", exclude)
    assert_one_model([a, b])
    assert a.signers == ["a", "b"]
    assert a.seal.is_partial
