"""A denied member is refused by all, until an operator lets it in again."""

import asyncio

import pytest

from p2pfl.cli.models import _trained_on_without
from p2pfl.core.results.node_state import Denial
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import AGE_MAX, Revocation
from p2pfl.errors import ConfigError
from p2pfl.fleet.member_commands import allow, deny, retire
from p2pfl.node.members.decision_table import KEPT_MAX
from p2pfl.node.status import describe
from tests.absence.test_absences import kept, play

pytestmark = pytest.mark.slow


def denied(host):
    denials = host.node.member_record.denied()
    assert sorted(denials.keys() - {host.node.id}) == describe(host.node)["denied"]
    return sorted(one.name for one in denials.values())


def company(host):
    return sorted(host.node.members.names().values())


async def deny_at(host, word, *, is_study=False):
    return await deny(host.node, word, is_study=is_study)


async def allow_at(host, word):
    return await allow(host.node, word, is_study=False)


@pytest.mark.extended
def test_a_live_member_is_shut_out_of_the_swarm_and_its_seals_and_is_let_in_at_another_node():
    async def story(world, a, b, c, d):
        assert a.node.sealer.sealing.ask_for_seal()
        await asyncio.sleep(3)
        answer = await deny_at(a, "c")
        assert (answer["told"], answer["fading_classes"]) == (["b"], [2])
        mixes = c.node.state.mixes
        await asyncio.sleep(5)
        assert (denied(b), company(b), kept(b), c.node.state.mixes) == (["c"], ["a"], [], mixes)
        assert b.node.member_record.denied()[c.node.id].by == "a"
        assert sorted(b.node.result().provenance.sealed.seal.candidate.roster.values()) == [*"ab"]
        with pytest.raises(ConfigError, match=r"[ab] refuses this node, so it may deny nobody"):
            await deny_at(c, "a")
        assert (await allow_at(b, "c"))["told"] == ["a"]
        await asyncio.sleep(7)
        assert (denied(a), company(c), c.node.trust.warnings()) == ([], ["a", "b"], [])
        assert c.node.state.mixes > mixes

    play(story, seal=True)


def test_it_survives_a_crash_of_a_node_that_was_only_told_and_reaches_a_newcomer():
    async def story(world, a, b, c, d):
        await deny_at(a, "c")
        await asyncio.sleep(1)
        world.kill(a)
        world.kill(b)
        world.start(b)
        assert denied(b) == ["c"]
        world.start(d)
        await asyncio.sleep(3)
        assert (denied(d), company(b)) == (["c"], ["d"])

    play(story)


@pytest.mark.extended
def test_it_survives_damage_to_the_newest_checkpoint():
    async def story(world, a, b, c, d):
        await deny_at(a, "c")
        await asyncio.sleep(1)
        world.kill(a)
        world.kill(b)
        b.disk.newest = None
        world.start(b)
        assert denied(b) == ["c"]

    play(story)


@pytest.mark.extended
def test_a_node_that_slept_through_the_allowance_does_not_undo_it_even_if_its_clock_is_ahead():
    async def story(world, a, b, c, d):
        a.node.today = lambda: 2e9
        await deny_at(a, "c")
        await world.stop(a)
        await allow_at(b, "c")
        world.start(a)
        await asyncio.sleep(6)
        assert (denied(a), denied(b), company(a)) == ([], [], ["b", "c"])

    play(story)


@pytest.mark.extended
def test_two_that_deny_each_other_are_both_out_once_the_others_have_heard_both():
    async def story(world, a, b, c, d):
        world.start(d)
        await asyncio.sleep(2)
        await world.stop(c)
        await world.stop(d)
        await deny_at(a, "c")
        await world.stop(a)
        await world.stop(b)
        world.start(c)
        world.start(d)
        await asyncio.sleep(1)
        await deny_at(c, "a")
        world.start(a)
        world.start(b)
        await asyncio.sleep(4)
        assert denied(b) == denied(d) == ["a", "c"]
        assert company(b) == ["d"]

    play(story)


def test_a_member_of_another_mode_is_named_and_is_sent_nothing_that_it_could_misread(caplog):
    async def story(world, a, b, c, d):
        b.node.rpc.announced &= ~(Capability.DENIALS | Capability.RETIREMENTS).value
        await asyncio.sleep(1)
        answer = await deny_at(a, "c")
        await asyncio.sleep(1)
        return answer["unable"], a.node.decisions.extensions_for(b.node.id, None, None)

    assert play(story) == (["b"], {})
    assert caplog.text.count("b follows no denials") == 1


def test_what_cannot_be_decided_is_refused_with_the_reason():
    async def story(world, a, b, c, d):
        with pytest.raises(ConfigError, match="cannot deny itself"):
            await deny_at(a, "a")
        with pytest.raises(ConfigError, match="all sites of a study"):
            await deny_at(a, "c", is_study=True)
        enter = a.node.decisions.denying.spreading.enter
        enter(Denial(c.node.id, "c", AGE_MAX, "c", is_lifted=True))
        with pytest.raises(ConfigError, match="no denial can follow; restart each node"):
            await deny_at(a, "c")
        for number in range(KEPT_MAX):
            enter(Denial(f"{number:08}", "x", 1, "a"))
        with pytest.raises(ConfigError, match="256 members are denied, which is the limit"):
            await deny_at(a, "b")
        a.node.trust.deny(Revocation(b.node.id, 0, b""))
        with pytest.raises(ConfigError, match="this node still refuses it"):
            await allow_at(a, "b")

    play(story)


def test_a_robust_node_takes_no_denial_from_anybody_and_can_lift_one_from_before():
    async def story(world, a, b, c, d):
        for decide in deny_at, allow_at:
            with pytest.raises(ConfigError, match="in robust mode"):
                await decide(a, "c")
        b.node.rpc.announced |= Capability.DENIALS.value
        a.node.decisions.denying.decide(c.node.id, "c", is_lifted=False)
        await asyncio.sleep(2)
        assert (denied(a), denied(b)) == (["c"], [])
        assert not (await allow_at(a, "c"))["spreads"]
        assert denied(a) == []

    play(story, fault_model="byzantine")


@pytest.mark.extended
def test_a_node_that_is_shutting_down_confirms_no_denial_that_it_cannot_save():
    async def story(world, a, b, c, d):
        a.node.responder.is_leaving = True
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(deny_at(a, "c"), 20)

    play(story)


def test_a_name_is_refused_that_a_lost_device_shares_with_its_replacement():
    async def story(world, a, b, c, d):
        lost = c.node.id
        await world.stop(c)
        world.wipe(c)
        world.start(c)
        await asyncio.sleep(3)
        assert a.node.member_record.known[lost].is_given_up
        for command in (deny, retire):
            with pytest.raises(ConfigError, match=f"{lost[:8]}: gone since") as refusal:
                await command(a.node, "c", is_study=False)
            assert f"{c.node.id[:8]}: live" in str(refusal.value)
        assert (await deny_at(a, lost[:8]))["node"] == (await allow_at(a, "c"))["node"] == lost

    play(story)


@pytest.mark.extended
@pytest.mark.parametrize(("command", "seal"), [(deny, True), (deny, False), (retire, True)])
def test_a_model_that_has_trained_on_without_a_member_says_whose_classes_it_may_lack(command, seal):
    async def lacking(host):
        if seal:
            host.node.sealer.sealing.ask_for_seal()
        await asyncio.sleep(4)
        await host.node.prepare_export()
        provenance = host.disk.choose(host.node.result().name).saved.provenance
        assert (provenance.sealed is not None) == seal
        return _trained_on_without(provenance, host.disk.choose("latest").saved.provenance)

    async def story(world, a, b, c, d):
        gone = c.node.id
        assert await lacking(a) == []
        await world.stop(c)
        assert await lacking(a) == []
        await command(a.node, "c", is_study=False)
        await asyncio.sleep(2)
        assert await lacking(b) == [f"c ({gone[:8]})"]

    play(story, seal=seal, train={"keep_classes": False})  # so that an earlier model is served
