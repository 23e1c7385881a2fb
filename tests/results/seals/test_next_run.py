"""A later run is begun without a number, and credits only those who train in it."""

import asyncio

import pytest

from p2pfl.core.results.seal import SINCE
from p2pfl.results.seals.rules.wording import SPENT
from tests.products.tables.made_up import patients
from tests.results.seals.runs import NAMES, SLOW_STEP_S, Run, run_of, until_ended, until_sealed
from tests.results.seals.test_protection import spec  # noqa: F401
from tests.sim.sites import until
from tests.tiers import extended_case

pytestmark = pytest.mark.slow


@pytest.mark.extended
def test_a_late_site_with_its_old_command_joins_the_next_run_and_trains_its_result(tmp_path):
    run = Run(tmp_path, members=3)
    east, north, west = sites = [
        run.add(name, patients(150, at), behind_nat=True) for at, name in enumerate(NAMES)
    ]
    run.add("host")

    def trainers():
        return sorted(east.node.sealer.trained_by().values())

    async def script():
        run.start()
        await asyncio.sleep(15)
        await east.node.sealer.finish()
        first = await until_ended(*sites)
        run.pass_days(30)
        run.write(east, patients(900))
        run.options(east)["next_run"] = True
        run.start(east)
        await until(lambda: east.node.layout.digest != first.candidate.layout)
        run.start(north)
        await until(lambda: len(trainers()) > 1, 30)
        await run.stop(east, north)
        del run.options(east)["next_run"]
        run.start(east, north)
        await asyncio.sleep(5)
        assert trainers() == ["east", "north"]
        assert run_of(east)["text"] == "waiting for 1 more site to join run 2; here: east, north"
        run.start(west)
        await until(lambda: len(trainers()) == 3, 30)
        await asyncio.sleep(5)
        await east.node.sealer.finish()
        return await until_ended(*sites)

    seal = run.play(script)
    assert (seal.candidate.run, seal.is_complete) == (2, True)


def test_private_sites_spend_nothing_on_a_double_and_begin_no_run_once_spent(tmp_path, spec):  # noqa: F811
    privacy = {"epsilon": 3, "members": 2, "steps": 12, "hours": 0}
    stop = {"members": 2, "sites": ["east", "north"], "minutes": 5}
    run = Run(tmp_path, spec=spec, privacy=privacy, stop=stop)
    east, north, double = run.add_sites()
    double.name = run.options(double)["name"] = "east"

    async def script():
        run.start(east, double)
        await asyncio.sleep(10)
        assert "several nodes are called east and none north" in run_of(east)["text"]
        assert run_of(east)["outlook"] == "time left: at most 5 min, by the time limit"
        assert east.node.state.own_steps == double.node.state.own_steps == 0
        await run.stop(double)
        run.start(north)
        await until(lambda: run_of(east)["outlook"].startswith("time left: about 1 min, if"))
        assert (await until_ended(east, north)).shortfall == ""
        spent = min(east, north, key=lambda site: run.task(site).latest.budget.steps_left)
        run.start(spent)
        await until_ended(spent)
        assert run.reason(spent).endswith(SPENT)

    run.play(script)


@pytest.mark.ci_cases("hours0-seconds0")
@pytest.mark.parametrize(
    ("hours", "seconds"), [((0, 1 / 120), (20, 50)), ((9, 1 / 120), (20, 50)), ((0, 0), (0, 15))]
)
def test_a_studys_pace_changes_only_if_all_sites_change_it(tmp_path, spec, hours, seconds):  # noqa: F811
    run = Run(tmp_path, spec=spec, study="5" * 32, stop={"members": 2, "minutes": 1})
    sites = run.add_sites()[:2]
    for site, own in zip(sites, hours, strict=True):
        run.options(site)["privacy"] = {"epsilon": 3, "members": 2, "steps": 20, "hours": own}

    async def script():
        clock = asyncio.get_running_loop().time
        began = clock()
        run.start(*sites)
        assert "budget is spent" in (await until_ended(*sites)).candidate.ending
        assert seconds[0] < clock() - began < seconds[1]
        assert max(run.task(site).latest.budget.steps_left for site in sites) <= 2

    run.play(script)


def test_a_run_number_begins_only_the_next_run_of_a_study(tmp_path, caplog):
    run = Run(tmp_path, study="5" * 32, stop={"members": 2, "minutes": 0.08})
    east, north, _ = run.add_sites()
    run.options(east)["run_number"] = 7

    async def script():
        for number in (1, 2):
            run.start(east, north)
            assert (await until_ended(east, north)).candidate.run == number
            assert f"--run-number 7 is taken as {number}" in caplog.text

    run.play(script)


@pytest.mark.extended
@pytest.mark.parametrize("is_next_run", [extended_case(False), True])
def test_a_date_in_the_future_does_not_outlast_the_wrong_clock(tmp_path, is_next_run):
    run = Run(tmp_path, SLOW_STEP_S, members=2)
    east, _ = sites = run.add_sites(2)

    async def script():
        run.pass_days(3653)
        run.start()
        await until_sealed(*sites)
        if is_next_run:
            await east.node.sealer.finish()
            await until_ended(*sites)
            for site in sites:
                run.options(site)["next_run"] = True
        else:
            await run.stop(*sites)
        ahead = east.disk.choose().saved.provenance
        run.pass_days(-3653)
        run.start()
        await asyncio.sleep(10)
        await east.node.sealer.finish()
        seal = await until_ended(*sites)
        result = east.disk.choose().saved.provenance
        assert (result.sealed.model_id, result.run) == (seal.model_id, 1 + is_next_run)
        dates = result.date, seal.candidate.at, *(int(one.fact(SINCE)) for one in seal.receipts)
        assert {round((ahead.date - date) / 86_400) for date in dates} == {3653}

    run.play(script)
