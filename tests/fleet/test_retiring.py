"""A retired member is given up by all, until it is heard again."""

import asyncio

import pytest

from p2pfl.cli.inspect import format_status
from p2pfl.cli.models import describe_provenance
from p2pfl.core.results.node_state import Retirement
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Revocation
from p2pfl.errors import ConfigError
from p2pfl.fleet.member_commands import retire
from p2pfl.node.status import describe
from tests.absence.test_absences import MODEL, OwnLoss, kept, play


def retired(host):
    return sorted(describe(host.node)["retired"].values())


async def retire_at(host, word, *, is_study=False):
    return await retire(host.node, word, is_study=is_study)


async def seal(host):
    assert host.node.sealer.sealing.ask_for_seal()
    await asyncio.sleep(4)
    assert host.node.result().name == "sealed"


def test_nobody_waits_for_a_retired_member_and_the_next_seal_names_it():
    async def story(world, a, b, c, d):
        await seal(a)
        await world.stop(c)
        await asyncio.sleep(2)
        assert (kept(b), describe(b.node)["progress"]["state"]) == ([2], "waiting")
        answer = await retire_at(a, "c")
        assert (answer["fading_classes"], answer["told"], answer["unable"]) == ([2], ["b"], [])
        await asyncio.sleep(5)
        assert kept(a) == kept(b) == describe(b.node)["may_have_forgotten"] == []
        assert b.node.result(sealed=False).name == "mean"
        result, status = b.node.result(), describe(b.node)
        assert (result.name, result.provenance.retired) == ("sealed", ["c"])
        assert not result.provenance.sealed.seal.gap
        assert "of a, b, c (retired: c)" in format_status(status)

    play(story, seal=True)


@pytest.mark.extended
def test_it_survives_restarts_and_reaches_those_who_return_or_join_later():
    async def story(world, a, b, c, d):
        short_id = c.node.id[:8]
        await world.stop(c)
        await world.stop(b)
        assert (await retire_at(a, short_id))["told"] == []
        world.kill(a)
        world.start(a)
        world.start(d)
        await asyncio.sleep(3)
        await world.stop(a)
        world.start(b)
        await asyncio.sleep(5)
        assert retired(b) == retired(d) == ["c"]
        assert "c" not in [one["name"] for one in describe(b.node)["kept_classes"]]

    play(story)


@pytest.mark.extended
def test_a_return_ends_it_even_for_a_node_that_has_slept_through_that():
    async def story(world, a, b, c, d):
        await world.stop(c)
        await retire_at(a, "c")
        world.pause(b)
        world.start(c)
        await asyncio.sleep(3)
        assert retired(a) == []
        await world.stop(c)
        world.resume(b)
        await asyncio.sleep(8)
        assert (retired(a), retired(b), kept(a)) == ([], [], [2])
        await retire_at(b, "c")
        assert retired(a) == ["c"]

    play(story)


@pytest.mark.extended
def test_a_sleeper_that_still_takes_the_member_for_alive_does_not_undo_it():
    async def story(world, a, b, c, d):
        world.pause(b)
        await asyncio.sleep(1)
        await world.stop(c)
        await retire_at(a, "c")
        world.resume(b)
        await asyncio.sleep(10)
        assert retired(a) == retired(b) == ["c"]

    play(story)


def lock_out(lost, *hosts):
    ids = {*hosts[0].node.member_record.locked_out(), lost}
    for host in hosts:
        host.node.member_record.locked_out = lambda: ids


@pytest.mark.extended
def test_nobody_waits_for_a_locked_out_member_but_its_classes_are_kept():
    async def story(world, a, b, c, d):
        await seal(a)
        lost = c.node.id
        await world.stop(c)
        await asyncio.sleep(2)
        assert describe(b.node)["progress"]["state"] == "waiting"
        lock_out(lost, a, b)
        await asyncio.sleep(5)
        assert describe(b.node)["progress"]["state"] == "training"
        assert kept(a) == kept(b) == [2]
        assert lost not in b.node.result().provenance.sealed.seal.candidate.roster
        assert b.node.result(sealed=False).name == "mean"
        mean = describe_provenance("mean", b.node.result(sealed=False).provenance)
        assert "trained by a, b; earlier also by c (denied or locked out)" in mean

    play(story, seal=True)


@pytest.mark.extended
@pytest.mark.parametrize("how", ["retired", "denied", "locked out"])
def test_a_node_that_is_left_alone_gives_up_the_seal_of_all(how):
    async def story(world, a, b, c, d):
        await seal(a)
        for host in b, c:
            node = host.node.id
            await world.stop(host)
            if how == "retired":
                await retire_at(a, host.name)
            elif how == "locked out":
                lock_out(node, a)
            else:
                a.node.trust.deny(Revocation(node, 0, b""))
        await asyncio.sleep(2)
        return a.node.result().name

    assert play(story, seal=True) == "latest"


@pytest.mark.slow
def test_a_run_with_members_ends_at_once_and_says_who_was_retired():
    async def story(world, a, b, c, d):
        await seal(a)
        sealer = b.node.sealer
        await world.stop(c)
        assert (await retire_at(a, "c"))["run_members"] == 3
        await asyncio.sleep(10)
        return sealer.final

    final = play(story, stop={"members": 3})
    assert (final.retired, final.is_final) == (["c"], True)


@pytest.mark.extended
def test_a_run_with_members_ends_at_once_without_one_that_is_locked_out():
    async def story(world, a, b, c, d):
        await seal(a)
        sealer, lost = b.node.sealer, c.node.id
        await world.stop(c)
        lock_out(lost, a, b)
        await asyncio.sleep(10)
        return sealer.final

    assert play(story, stop={"members": 3}).is_final


@pytest.mark.slow
def test_a_robust_member_keeps_no_other_from_retiring_and_is_named():
    async def story(world, a, b, c, d):
        b.node.rpc.announced &= ~Capability.RETIREMENTS.value
        b.node.rpc.announced |= Capability.ROBUST.value
        await world.stop(c)
        await asyncio.sleep(2)
        return (await retire_at(a, "c"))["unable"], retired(a)

    assert play(story) == (["b"], ["c"])


@pytest.mark.extended
def test_a_member_of_another_mode_is_named_and_unknown_classes_are_not_guessed():
    async def story(world, a, b, c, d):
        b.node.rpc.announced &= ~Capability.RETIREMENTS.value
        await world.stop(c)
        await asyncio.sleep(2)
        return await retire_at(a, "c"), retired(b)

    answer, of_b = play(story, OwnLoss(3, 3))
    assert (answer["unable"], answer["fading_classes"], of_b) == (["b"], None, [])


@pytest.mark.extended
def test_more_retirements_than_a_packet_holds_reach_a_peer():
    async def story(world, a, b, c, d):
        for number in range(30):
            a.node.decisions.retiring.spreading.enter(Retirement(f"{number:08}", "x", 1))
        await asyncio.sleep(3)
        return len(retired(b))

    assert play(story) == 30


def test_a_live_or_unknown_member_and_a_study_are_refused_with_the_reason():
    async def story(world, a, b, c, d):
        for word, reason in {
            "b": "b is a live member; stop it",
            "a": "a is a live member",
            "e": r"knows no member 'e', only a \(\w{8}\), b",
        }.items():
            with pytest.raises(ConfigError, match=reason):
                await retire_at(a, word)
        await world.stop(c)
        with pytest.raises(ConfigError, match="all sites of a study"):
            await retire_at(a, "c", is_study=True)
        a.node.mode.absences = None
        with pytest.raises(ConfigError, match="a run by epochs"):
            await retire_at(a, "c")
        return retired(a)

    assert play(story) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "reason"),
    [({"fault_model": "byzantine"}, "in robust mode"), ({"study": "0" * 32}, "of a study")],
)
def test_a_robust_node_and_a_site_of_a_study_take_no_retirement_from_anybody(keys, reason):
    async def story(world, a, b, c, d):
        await world.stop(c)
        with pytest.raises(ConfigError, match=reason):
            await retire_at(a, "c")
        b.node.rpc.announced |= (Capability.RETIREMENTS | Capability.DENIALS).value
        a.node.decisions.retiring.spreading.enter(Retirement("0" * 8, "x", 1))
        await asyncio.sleep(3)
        return retired(b)

    assert play(story, MODEL, **keys) == []


@pytest.mark.slow
def test_a_node_that_may_not_finish_may_not_retire():
    async def story(world, a, b, c, d):
        await world.stop(c)
        a.node.sealer = None
        with pytest.raises(ConfigError, match="neither finish nor retire; run the command at b"):
            await retire_at(a, "c")
        await world.stop(b)
        await world.stop(a)
        world.start(a)
        a.node.sealer = None
        with pytest.raises(ConfigError, match="neither finish nor retire; run the command at b"):
            await retire_at(a, "c")

    play(story, seal=True)


@pytest.mark.extended
def test_namesakes_are_listed_with_their_states():
    async def story(world, a, b, c, d):
        await world.stop(c)
        world.wipe(c)
        world.start(c)
        await asyncio.sleep(2)
        awaited = c.node.id
        await world.stop(c)
        d.name = "c"
        world.start(d)
        await asyncio.sleep(2)
        with pytest.raises(ConfigError, match=rf"\({awaited[:8]}: awaited since ") as refusal:
            await retire_at(a, "c")
        assert (str(refusal.value).count("c ("), ": live)" in str(refusal.value)) == (3, True)
        assert (await retire_at(a, awaited[:8]))["node"] == awaited

    play(story)
