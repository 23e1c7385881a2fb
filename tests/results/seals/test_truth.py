"""Off the happy path, an end says what has happened."""

import asyncio

import pytest

from p2pfl.core.results.seal import SINCE
from tests.products.tables.made_up import patients
from tests.results.seals.runs import SLOW_STEP_S, Run, run_of, until_ended, until_sealed
from tests.sim.seal_checks import stored_seal
from tests.sim.sites import until


def names(nodes):
    return sorted(nodes.values())


def test_a_finished_site_keeps_its_result_on_a_later_day_and_names_its_new_rows(tmp_path):
    run = Run(tmp_path, members=1, minutes=0.03)
    east = run.site("east")

    async def script():
        run.start()
        first = await until_ended(east)
        run.pass_days(2)
        run.write(east, patients(300))
        run.start()
        assert await until_ended(east) == first

    run.play(script)
    assert east.disk.listing().default == "sealed"
    assert "the new data (" in run.reason(east)
    assert run.reason(east).endswith("are unused; to train on, add --next-run")


@pytest.mark.extended
def test_a_site_that_ends_alone_has_a_partial_result_which_ends_nobody_else(tmp_path):
    run = Run(tmp_path, members=2)
    early, late = run.site("early", minutes=0.1), run.site("late", 1)

    async def script():
        run.start(early)
        alone = await until_ended(early)
        assert alone.shortfall == "only 1 of 2 sites signed it"
        assert run.reason(early).startswith("the result is partial")
        run.start(late)
        await asyncio.sleep(1)
        run.start(early)
        return await until_ended(early, late)

    seal = run.play(script)
    assert seal.is_complete
    assert names(seal.trainers) == ["early", "late"]


@pytest.mark.slow
def test_a_new_spec_does_not_take_away_what_an_absent_site_has_signed(tmp_path):
    run = Run(tmp_path, SLOW_STEP_S, members=3, wait_minutes=0.2)
    east, north, west = run.add_sites()

    async def script():
        run.start()
        await until_sealed(east, north, west)
        run.world.kill(west)
        await run.stop(east)
        run.write(east, patients(900))
        run.start(east)
        await until(lambda: east.node.layout.digest != stored_seal(east).candidate.layout)
        return await until_ended(east, north)

    seal = run.play(script)
    assert seal.is_complete
    assert names(seal.signers) == ["east", "north", "west"]
    assert east.disk.choose().about["layout"] == seal.candidate.layout


@pytest.mark.slow
def test_a_site_that_misses_the_end_ends_partially_and_gets_the_result_from_a_finished_one(
    tmp_path,
):
    run = Run(tmp_path, SLOW_STEP_S, members=3, wait_minutes=0.1)
    east, north, west = run.add_sites()

    async def script():
        run.start()
        await until_sealed(east, north, west)
        run.world.kill(west)
        seal = await until_ended(east, north)
        run.pass_days(2)
        run.start(west)
        await until(lambda: "ask one of them to start its node again" in run_of(west)["text"])
        assert "may have ended with another model" in (await until_ended(west)).shortfall
        run.start(east)
        await asyncio.sleep(20)
        assert run_of(east)["text"].endswith("keeping it ready for west, until Ctrl-C")
        run.start(west)
        assert await until_ended(east, west) == seal

    run.play(script)


@pytest.mark.extended
def test_a_replacement_that_signs_at_the_end_is_not_credited(tmp_path):
    run = Run(tmp_path, members=2, wait_minutes=0.3)
    main, old, new = run.site("main"), run.site("old", 1), run.site("new", 2, rows=patients(20, 2))

    async def script():
        run.start(main, old)
        await until_sealed(main, old)
        run.world.kill(old)
        await asyncio.sleep(2)
        run.start(new)
        return await until_ended(main, new)

    seal = run.play(script)
    assert names(seal.trainers) == names(main.disk.choose().saved.provenance.contributors)
    assert names(seal.trainers) == ["main", "old"]
    since = {one.name: float(one.fact(SINCE)) for one in seal.receipts}
    assert since["main"] == since["old"] < since["new"]


@pytest.mark.extended
def test_a_node_with_another_label_is_not_awaited_and_its_finish_ends_nothing_here(tmp_path):
    run = Run(tmp_path)
    east, north = run.add_sites(2, members=2)
    other = run.site("other", 2, label="cost", ignore="state")

    async def script():
        run.start()
        await until_sealed(east, north)
        await other.node.sealer.finish()
        await until_ended(other)
        assert run_of(east)["state"] == "training"
        await east.node.sealer.finish()
        return await until_ended(east, north)

    seal = run.play(script)
    assert seal.is_complete
    assert names(seal.candidate.named) == ["east", "north"]


@pytest.mark.extended
@pytest.mark.parametrize(
    "label", [pytest.param({}, marks=pytest.mark.extended), {"label": "cost", "ignore": "state"}]
)
def test_a_host_serves_the_next_study_and_still_has_the_end_for_who_missed_it(tmp_path, label):
    run = Run(tmp_path)
    east, north, west = run.add_sites(behind_nat=True, members=3, wait_minutes=0.1)
    host = run.add("host")
    nexts = [run.site(f"next{at}", 5 + at, behind_nat=True, members=2, **label) for at in (0, 1)]

    async def script():
        run.start(east, north, west, host)
        await until_sealed(east, north, west)
        await asyncio.sleep(0.5)
        await run.stop(west)
        first = await until_ended(east, north)
        run.start(*nexts)
        await until_sealed(*nexts)
        run.pass_days(0.5)
        run.start(west)
        assert await until_ended(west) == first
        assert west.disk.node not in {one.author for one in nexts[0].node.documents_of_run()}
        await host.node.sealer.finish()
        return await until_ended(*nexts)

    seal = run.play(script)
    assert seal.is_complete
    assert names(seal.trainers) == names(seal.candidate.named) == ["next0", "next1"]


@pytest.mark.slow
def test_each_run_keeps_its_name_and_the_last_one_stands_until_the_next_has_ended(tmp_path):
    run = Run(tmp_path, members=1)
    east = run.site("east")

    async def script():
        ids = []
        for number in (1, 2, 3):
            run.options(east)["run_number"] = number
            run.start()
            await until(lambda: stored_seal(east) and stored_seal(east).candidate.run == number)  # noqa: B023
            if ids:
                assert east.disk.listing().default == f"run-{number - 1}"
            await east.node.sealer.finish()
            ids.append((await until_ended(east)).model_id)
        return ids

    ids = run.play(script)
    results = east.disk.listing().results()
    assert [results[f"run-{number}"].id for number in (1, 2, 3)] == ids


@pytest.mark.extended
def test_the_best_model_outlives_a_new_spec(tmp_path):
    run = Run(tmp_path, train={"cycle_min_s": 0.25, "evaluate_every_s": 0.5, "steps_max": 100})
    other = {"ill": "well", "well": "ill"}
    inverted = [row | {"state": other[row["state"]]} for row in patients(1500, 1)]
    east, large = run.site("east"), run.site("large", rows=inverted)

    async def script():
        run.start(east)
        await asyncio.sleep(3)
        await run.stop(east)
        before = east.disk.listing().best
        run.start()
        await until(run.have_mixed)
        await asyncio.sleep(4)
        await run.stop(east, large)
        return before, east.disk.listing().best

    before, after = run.play(script)
    assert after.layout != before.layout
    kept, first = after.provenance.score, before.provenance.score
    assert kept.loss <= first.loss
    assert (first.accuracy - kept.accuracy) * kept.samples <= 1, "a lower loss may cost a row"


@pytest.mark.slow
def test_finish_is_partial_if_a_site_has_left_before_the_first_seal(tmp_path):
    run = Run(tmp_path)
    east, north = run.add_sites(2)

    async def script():
        run.start()
        await until(lambda: len(east.node.sealer.trained_by()) == 2)
        await run.stop(north)
        await asyncio.sleep(1)
        await east.node.sealer.finish()
        return await until_ended(east)

    assert run.play(script).shortfall == "north did not sign it"


@pytest.mark.extended
def test_a_study_that_was_given_up_has_no_part_in_the_next_through_its_host(tmp_path):
    run = Run(tmp_path, SLOW_STEP_S)
    east, north = run.add_sites(2, behind_nat=True, members=2)
    host = run.add("host")
    following = run.site("next", 5, behind_nat=True, members=1)

    async def script():
        run.start(east, north, host)
        await until_sealed(east, north, host, by=2)
        await run.stop(east, north)
        await asyncio.sleep(25)
        run.start(following)
        await until_sealed(following, host, by=1)
        await host.node.sealer.finish()
        return await until_ended(following)

    seal = run.play(script)
    assert seal.is_complete
    assert names(seal.candidate.named) == ["next"]


@pytest.mark.extended
def test_a_site_that_runs_alone_days_later_keeps_the_model_of_both_even_without_a_seal(tmp_path):
    run = Run(tmp_path, seal=False)
    east, north = run.add_sites(2)

    async def script():
        run.start()
        await until(run.have_mixed)
        await asyncio.sleep(2)
        await run.stop()
        run.pass_days(3)
        run.start(east)
        await asyncio.sleep(2)
        await run.stop(east)

    run.play(script)
    result = east.disk.choose().saved.provenance
    assert result.is_shared
    assert north.disk.node in result.contributors


@pytest.mark.extended
def test_the_cycles_of_an_early_site_count_from_when_all_have_met(tmp_path):
    run = Run(tmp_path, members=2, cycles=12)
    early, late = run.site("early"), run.site("late", 1)

    async def script():
        run.start(early)
        await asyncio.sleep(5)
        assert early.node.progress.cycles > 12
        run.start(late)
        return await until_ended(early, late)

    assert run.play(script).is_complete
