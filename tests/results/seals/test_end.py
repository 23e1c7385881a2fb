"""A run ends with one model at every site."""

import asyncio
from dataclasses import replace

import pytest

from p2pfl.core.generations import age_of, steps_of
from p2pfl.core.results.seal import Why
from p2pfl.core.wire.capabilities import Capability
from p2pfl.results.seals.rules.sealing import PLATEAU
from tests.results.seals.runs import SLOW_STEP_S, Run, run_of, until_ended, until_sealed
from tests.sim.seal_checks import stored_seal
from tests.sim.sites import until
from tests.tiers import extended_case


def names(sites):
    return sorted(site.name for site in sites)


@pytest.mark.extended
def test_sites_behind_nats_wait_for_the_last_and_end_at_a_plateau(tmp_path):
    run = Run(tmp_path, members=3)
    east, north, west = run.add_sites(behind_nat=True)
    host = run.add("host")

    async def script():
        run.start(east, north, host)
        await until_sealed(east, north)
        assert run_of(east)["state"] == "waiting"
        assert run_of(east)["text"] == "waiting for 1 more site; here: east, north"
        steps = east.node.state.own_steps
        await asyncio.sleep(1)
        assert east.node.state.own_steps > steps
        run.start(west)
        seal = await until_ended(east, north, west)
        assert run_of(host)["state"] == "ended"
        assert stored_seal(host).model_id == seal.model_id
        return seal

    seal = run.play(script)
    assert seal.candidate.ending == PLATEAU
    assert names(seal.receipts) == ["east", "north", "west"]
    assert seal.defect(run.world.signer("").is_signed) == ""
    assert seal.mean_score("auc") > 0.95
    assert f"model {seal.model_id}" in run.reason(west)


@pytest.mark.extended
def test_finish_ends_a_run_without_members_and_never_the_next(tmp_path):
    run = Run(tmp_path)
    east, north = run.add_sites(2)

    async def script():
        run.start()
        await until(run.have_mixed)
        await north.node.sealer.finish()
        first = await until_ended(east, north)
        assert first.candidate.ending == "north asked for the end"
        steps = east.disk.load().own_steps
        run.start(east)
        await until_ended(east)
        assert run.reason(east).endswith("to train on, add --next-run")
        assert east.disk.load().own_steps == steps
        run.options(east)["next_run"] = True
        run.start()
        await until(lambda: stored_seal(north).candidate.run == 2)
        assert run_of(north)["state"] == "training"

    run.play(script)


@pytest.mark.extended
def test_the_run_ends_with_a_model_that_an_absent_site_has_signed_and_it_gets_that_later(tmp_path):
    run = Run(tmp_path, SLOW_STEP_S, members=3, wait_minutes=0.25)
    east, north, west = run.add_sites()
    host = run.add("host")

    async def script():
        run.start()
        await until_sealed(east, north, west)
        run.world.kill(west)
        await until(lambda: run_of(east)["text"].startswith("waiting for west, "))
        seal = await until_ended(east, north)
        assert seal.candidate.ending == "west stayed away for 15 s"
        assert [(one.name, one.why) for one in seal.candidate.unsigned] == [("west", Why.DROPPED)]
        assert names(seal.receipts) == ["east", "north", "west"]
        run.start(west)
        assert (await until_ended(east, west)).model_id == seal.model_id
        assert host.node is not None

    run.play(script)


@pytest.mark.extended
def test_the_first_stop_condition_ends_the_run_for_all_even_one_that_forgot_members(tmp_path):
    run = Run(tmp_path)
    east = run.site("east", members=3, minutes=0.1)
    north = run.site("north", 1)

    async def script():
        run.start()
        return await until_ended(east, north, within_s=20)

    candidate = run.play(script).candidate
    assert candidate.ending == "at east, 0.1 minutes are over"
    assert (candidate.members, len(candidate.sites)) == (3, 2)


@pytest.mark.extended
def test_sites_that_stop_one_after_another_without_members_have_one_result(tmp_path):
    run = Run(tmp_path, SLOW_STEP_S)
    sites = [run.site(name, at, minutes=0.1 + at / 15) for at, name in enumerate("abc")]

    async def script():
        run.start()
        await until(lambda: not any(site.node for site in sites))

    run.play(script)
    assert len({site.disk.choose().saved.weights.tobytes() for site in sites}) == 1
    assert not stored_seal(sites[0]).is_final
    assert run.reason(sites[0]) == "0.1 minutes are over"


@pytest.mark.slow
def test_a_node_that_does_not_seal_mixes_is_named_and_does_not_count(tmp_path):
    run = Run(tmp_path, SLOW_STEP_S)
    east, north = run.add_sites(2, members=3)
    old = run.site("old", 2, seal=False)

    async def script():
        run.start()
        await until_sealed(east, north)
        assert old.node.state.mixes
        assert "Not counted: old" in run_of(east)["text"]
        await east.node.sealer.finish()
        seal = await until_ended(east, north)
        assert [(one.name, one.why) for one in seal.candidate.unsigned] == [("old", Why.UNABLE)]
        assert old.node is not None

    run.play(script)


@pytest.mark.slow
def test_behind_a_host_that_does_not_seal_sites_say_so(tmp_path):
    run = Run(tmp_path, members=2)
    east, north = run.add_sites(2, behind_nat=True)
    host = run.add("gate", seal=False)

    async def script():
        run.start()
        await until(lambda: run_of(east)["text"].endswith("pass gate, which does not seal"))
        assert not east.node.peers.supports(host.disk.node, Capability.SEALS)
        assert stored_seal(north) is None

    run.play(script)


@pytest.mark.extended
def test_a_site_with_a_full_disk_states_no_result_and_ends_once_it_has_room(tmp_path):
    run = Run(tmp_path)
    east, north = run.add_sites(2)

    async def script():
        run.start()
        await until(run.have_mixed)
        north.disk.is_full = True
        await east.node.sealer.finish()
        await asyncio.sleep(8)
        assert run_of(north)["result"] is None
        assert "disk is full; make room" in run_of(north)["text"]
        north.disk.is_full = False
        await until_ended(east, north)

    run.play(script)
    assert "disk" not in run.reason(north)


@pytest.mark.ci_cases("None-1")
@pytest.mark.slow
@pytest.mark.parametrize(("members", "place"), [(2, 0), extended_case(2, 1), (None, 1)])
def test_a_site_whose_disk_stays_full_ends_by_naming_it(tmp_path, members, place):
    """One of the two sites is the proposer, which must let the other one end too."""
    run = Run(tmp_path, SLOW_STEP_S, cycles=20, members=members)
    sites = run.add_sites(2)
    full, other = sites[place], sites[1 - place]

    async def script():
        run.start()
        await until(run.have_mixed)
        full.disk.is_full = True
        departure = full.node.sealer.departure
        await until(lambda: not full.node)
        assert departure.is_partial
        assert "is not stored, since this site's disk is full" in run.reason(full)
        if members:
            assert stored_seal(other).is_final
            full.disk.is_full = False
            run.start()
            await asyncio.sleep(1)
            await until_ended(full, other)

    run.play(script)


@pytest.mark.parametrize("trained_on", [extended_case(1), 10**6])
@pytest.mark.extended
def test_a_restored_model_replaces_the_others_whatever_their_age(tmp_path, trained_on):
    run = Run(tmp_path)
    east, north = run.add_sites(2)

    async def script():
        run.start()
        await until(run.have_mixed)
        await run.world.stop(east)
        saved = east.disk.load()
        east.disk.save(replace(saved, age=age_of(2, saved.age)), east.disk.newest_layout)
        north.node.state.weights.age = age_of(1, trained_on)
        lineage = north.node.state.lineage
        run.start(east)
        await until(lambda: stored_seal(north) and stored_seal(north).candidate.epoch == (1, 2))
        assert north.node.state.lineage > lineage
        assert steps_of(north.node.state.age) < 10**5

    run.play(script)


def test_a_result_stays_while_the_next_run_has_none(tmp_path):
    run = Run(tmp_path)
    east = run.site("east")

    async def script():
        run.start()
        await asyncio.sleep(1)
        await east.node.sealer.finish()
        first = await until_ended(east)
        run.options(east).update(run_number=2, minutes=0.02)
        run.start()
        await until(lambda: not east.node)
        assert east.disk.choose().saved.provenance.sealed.seal == first
        del run.options(east)["run_number"]  # the raised number can be taken back
        run.start()
        await until_ended(east)
        assert f"has ended with model {first.model_id}" in run.reason(east)

    run.play(script)


@pytest.mark.extended
def test_a_site_that_asked_for_the_end_and_was_stopped_does_not_end_alone(tmp_path):
    run = Run(tmp_path)
    east, north = run.add_sites(2)

    async def script():
        run.start()
        await until(lambda: len(north.node.sealer.sealing.roster.sites) == 2)
        run.world.kill(east)
        await north.node.sealer.finish()
        north.node.sealer._publish()
        await run.world.stop(north)
        run.start(north)
        await asyncio.sleep(3)
        assert run_of(north)["text"] == "waiting for east, to end the run"
        run.start(east)
        await until_ended(east, north)

    run.play(script)


@pytest.mark.extended
def test_a_site_that_is_restarted_without_sealing_holds_nobody_up(tmp_path):
    run = Run(tmp_path)
    east, north = run.add_sites(2)

    async def script():
        run.start()
        await until_sealed(east, north)
        await run.world.stop(north)
        run.options(north)["seal"] = False
        run.start(north)
        await asyncio.sleep(2)
        await east.node.sealer.finish()
        await until_ended(east, within_s=10)

    run.play(script)


@pytest.mark.slow
def test_a_member_without_data_stops_at_its_time_after_the_end(tmp_path):
    run = Run(tmp_path, members=1, minutes=0.05)
    east, host = run.site("east"), run.add("host", minutes=0.25)

    async def script():
        run.start()
        await until_ended(east)
        await until(lambda: not host.node, 20)

    run.play(script)
