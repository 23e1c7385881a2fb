"""The agreement on a spec among simulated table sites."""

import asyncio
import json

import pytest

from p2pfl.core.events import Cycle, Stopped
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.products.tables.spec.spec_file import spec_of_model
from tests.products.tables.made_up import patients
from tests.sim import link_faults
from tests.sim.sites import Sites, until

pytestmark = pytest.mark.slow

STATE = {"label": "state", "ignore": "cost"}
SCALED_TASK = """
import numpy as np
from p2pfl.learning.numpy_learner import MLP
swarm_scaling = True
x = np.random.default_rng(0).normal({mean}, 1, (100, 2))
def model(): return MLP(2, 2)
def train_data(): return x, (x[:, 0] > 1000).astype(int)
test_data = train_data
"""


def classes(stored):
    return spec_of_model(stored.about, stored.path).classes


@pytest.fixture
def sites(tmp_path):
    return Sites(tmp_path, **STATE)


@pytest.mark.extended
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
        await until(lambda: east.node.progress.cycles >= 10)
        sites.start(west)
        await until(lambda: east.node is None)

    sites.play(script)
    events = [event for place, event in sites.events if place == east.place]
    reasons = [event.reason for event in events if isinstance(event, Stopped)]
    assert reasons == ["cancelled", "30 cycles are done"]
    assert sum(isinstance(event, Cycle) for event in events) == 30


def test_the_shared_model_stays_the_result_when_a_site_left_alone_takes_a_new_spec(sites):
    east = sites.add("east", patients(100))
    west = sites.add("west", patients(100, 1))

    async def script():
        sites.start()
        await until(lambda: sites.have_mixed() and east.node.keeper.has("shared"))
        await sites.world.stop(west)
        await asyncio.sleep(10)
        shared, before = east.disk.listing().shared, east.node.layout
        sites.write(east, patients(100) + patients(100, 2, wards=["north"]))
        await until(lambda: east.node.layout != before)
        after = east.disk.listing().shared
        assert after.layout == east.node.layout.digest
        assert after.provenance.age == shared.provenance.age
        assert after.provenance.contributors == shared.provenance.contributors

    sites.play(script)


@pytest.mark.extended
def test_a_host_carries_the_model_to_a_new_spec_for_a_laptop_that_comes_later(sites, caplog):
    east = sites.add("east", patients(200, 0, ["east"]))
    west = sites.add("west", patients(200, 1, ["west"]), step_s=0.5)
    host = sites.add("host")

    async def script():
        sites.start(east, host)
        await until(lambda: sites.have_mixed() and sites.spec(host) and host.node.state.age > 200)
        await sites.world.stop(east)
        age, before = host.node.state.age, host.node.layout
        sites.start(west)
        await until(lambda: west.node.state.age >= age and sites.have_mixed())
        assert west.node.state.own_steps < age
        assert host.node.layout != before

    sites.play(script)
    assert "does not mix" not in caplog.text


def test_a_second_host_follows_the_spec_of_a_site_that_it_has_only_heard_of(sites):
    east = sites.add("east", patients(200, 0, ["east"]))
    west = sites.add("west", patients(200, 1, ["west"]))
    first, second = sites.add("first"), sites.add("second")

    async def script():
        sites.start(east, first)
        await until(lambda: sites.have_mixed() and sites.spec(first))
        await sites.world.stop(east)
        before = first.node.layout
        sites.invite(second, Invitation("default", before.digest, before.size))
        sites.start(second)
        await until(lambda: second.node.state.age)
        link_faults.partition(sites.world.network.links, [west.address], [second.address])
        sites.start(west)
        await until(sites.have_mixed)
        assert second.node.layout.digest != before.digest

    sites.play(script)


def test_task_files_agree_on_one_scaling_that_a_host_follows_and_resume_with_it(sites, tmp_path):
    for mean in (990, 1010):
        (tmp_path / f"task{mean}.py").write_text(SCALED_TASK.format(mean=mean))
    low = sites.add("low", task=tmp_path / "task990.py")
    high = sites.add("high", task=tmp_path / "task1010.py")
    host = sites.add("host")

    async def script():
        sites.start(low, host)
        await until(sites.have_mixed)
        sites.start(high)
        await until(sites.have_mixed)
        layout = low.node.layout
        await sites.world.stop(low)
        sites.start(low)
        assert low.node.layout == layout
        return json.loads(layout.facts["scaling"])

    scaling = sites.play(script)
    assert scaling["mean"] == pytest.approx([1000, 1000], abs=0.3)
    assert scaling["deviation"] == pytest.approx([10, 10], abs=0.3)


@pytest.mark.extended
def test_a_slow_site_finds_a_host_that_has_taken_the_model_of_another_meanwhile(sites):
    quick = sites.add("quick", patients(100), behind_nat=True)
    slow = sites.add("slow", patients(100, 1), behind_nat=True)
    slow.latency_s = 0.2
    host = sites.add("host")

    async def script():
        sites.start(slow, host)
        await asyncio.sleep(0.3)  # the host is telling the slow site that it has no model
        lost = link_faults.cut(sites.world.network.links, [slow.address], [host.address])
        sites.start(quick)
        await asyncio.sleep(12)
        sites.world.network.links.repair(lost)
        await until(lambda: sites.have_mixed() and sites.spec(host), within_s=40)

    sites.play(script)
