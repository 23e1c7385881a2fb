"""The agreement on a spec among simulated table sites."""

import asyncio

import pytest

from p2pfl.core.events import Cycle, Stopped
from p2pfl.tables.spec.spec_file import spec_of_model
from tests.sim.sites import Sites, until
from tests.tables.made_up import patients

STATE = {"label": "state", "ignore": "cost"}


def classes(stored):
    return spec_of_model(stored.about, stored.path).classes


@pytest.fixture
def sites(tmp_path):
    return Sites(tmp_path, **STATE)


def test_sites_behind_nats_agree_through_a_member_without_data_and_resume(sites):
    east = sites.add("east", patients(100, wards=["east"]), behind_nat=True)
    west = sites.add("west", patients(100, 1, wards=["west"], severe=True), behind_nat=True)
    host = sites.add("host")

    async def script():
        sites.start()
        await until(sites.have_mixed)
        assert sites.spec(host).classes == ("ill", "severe", "well")
        summaries = east.node.documents.store.named("summary")
        assert summaries[west.disk.node].proof
        layout = east.node.layout
        sites.world.kill(east)
        sites.start(east)
        assert east.node.layout == layout

    sites.play(script)
    kept = {classes(east.disk.choose(model.id)) for model in east.disk.listing().models}
    assert kept == {("ill", "well"), ("ill", "severe", "well")}


def test_a_site_with_a_full_disk_takes_a_new_spec_all_the_same(sites):
    east = sites.add("east", patients(100))
    west = sites.add("west", patients(100, 1, severe=True))

    async def script():
        sites.start(east)
        await asyncio.sleep(10)
        east.disk.is_full = True
        sites.start(west)
        await until(sites.have_mixed)
        assert classes(east.disk.choose()) == ("ill", "well")
        east.disk.is_full = False
        await sites.world.stop(east)
        assert classes(east.disk.choose()) == ("ill", "severe", "well")

    sites.play(script)


def test_cycles_are_counted_on_after_a_new_spec(sites):
    east = sites.add("east", patients(100), cycles=30)
    west = sites.add("west", patients(100, 1, severe=True))

    async def script():
        sites.start(east)
        await until(lambda: east.node.trainer.cycles >= 10)
        sites.start(west)
        await until(lambda: east.node is None)

    sites.play(script)
    events = [event for place, event in sites.events if place == east.place]
    reasons = [event.reason for event in events if isinstance(event, Stopped)]
    assert reasons == ["cancelled", "30 cycles are done"]
    assert sum(isinstance(event, Cycle) for event in events) == 30
