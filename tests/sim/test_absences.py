"""Table sites that are away for days, lose their identity, or start from a copied state."""

import asyncio

import pytest

from p2pfl.core.events import Fault, Started
from p2pfl.core.replication.documents import RETIRED
from tests.products.tables.made_up import patients
from tests.sim.backups import backup_of, forget_identity, restore_backup
from tests.sim.sites import Sites, until
from tests.tiers import extended_case

THREE_CLASSES = ("ill", "severe", "well")


@pytest.fixture
def sites(tmp_path):
    train = {"cycle_min_s": 1.0, "steps_max": 2}
    return Sites(tmp_path, label="state", ignore="cost", train=train, status={"enabled": False})


def rare(count=100):
    """Rows with a class, a level and a column that no others have."""
    rows = patients(count, 1, wards=["north"], severe=True)
    return [row | {"weight": 60 + at % 40} for at, row in enumerate(rows)]


def has_rare(spec):
    features = spec.features
    is_whole = "weight" in features and "north" in features["ward"].levels
    return is_whole and spec.classes == THREE_CLASSES


def counted(host):
    return set(host.node.documents.store.named("summary"))


def copy_warnings(sites, host):
    faults = (event for at, event in sites.events if at == host.place and type(event) is Fault)
    return [fault.detail for fault in faults if fault.kind == "copied"]


@pytest.mark.slow
@pytest.mark.parametrize("stays_first", [False, True])
def test_the_spec_keeps_all_that_an_absent_site_has_brought(sites, stays_first):
    hosts = {"stays": patients(100), "away": rare()}
    hosts = {name: sites.add(name, hosts[name]) for name in sorted(hosts, reverse=stays_first)}
    stays = hosts["stays"]

    async def script():
        sites.start()
        await until(sites.have_mixed)
        await sites.stop()
        sites.pass_days(3)
        sites.start(stays)
        await asyncio.sleep(10)
        assert counted(stays) == {stays.disk.node}
        assert has_rare(sites.spec(stays))
        sites.write(stays, patients(600))
        await until(lambda: sites.spec(stays).rows >= 600)
        assert has_rare(sites.spec(stays))

    sites.play(script)


def test_a_host_keeps_it_for_a_newcomer_while_all_sites_are_away(sites):
    away = sites.add("away", rare(), behind_nat=True)
    newcomer = sites.add("newcomer", patients(300), behind_nat=True)
    host = sites.add("host")

    async def script():
        sites.start(away, host)
        await until(lambda: sites.have_mixed() and sites.spec(host))
        await sites.stop()
        sites.pass_days(3)
        sites.start(host, newcomer)
        await until(sites.have_mixed)
        assert has_rare(sites.spec(newcomer))

    sites.play(script)


def test_a_class_that_its_site_corrects_goes_beside_a_host_too(sites):
    east = sites.add("east", patients(100, severe=True))
    host = sites.add("host")

    async def script():
        sites.start()
        await until(lambda: sites.have_mixed() and sites.spec(host))
        sites.write(east, patients(90))
        await until(lambda: sites.spec(host).classes == ("ill", "well") and sites.have_mixed())

    sites.play(script)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("loses", "rows", "name"),
    [("forget_identity", 110, "west"), ("wipe", 110, "west"), ("wipe", 100, "renamed")],
)
def test_a_site_counts_once_whatever_happened_to_its_identity(sites, loses, rows, name):
    east, west = sites.add("east", patients(100)), sites.add("west", patients(100, 1))

    async def script():
        sites.start()
        await until(sites.have_mixed)
        for _ in range(3):
            await sites.stop(west)
            (sites.world.wipe if loses == "wipe" else forget_identity)(west)
            sites.write(west, patients(rows, 1))
            west.name = name
            await asyncio.sleep(1)
            sites.start(west)
            await until(sites.have_mixed)
            await asyncio.sleep(4)
            assert counted(east) == counted(west) == {east.disk.node, west.disk.node}
            assert sites.spec(east).rows == 200
        assert {one.author for one in east.node.documents.store} == counted(east)

    sites.play(script)


def test_a_site_that_is_still_there_overrules_a_twin_that_took_it_for_itself(sites):
    first, twin = sites.add("first", patients(100)), sites.add("twin", patients(100))

    async def script():
        sites.start(first)
        await asyncio.sleep(3)
        sites.start(twin)
        await asyncio.sleep(15)
        assert first.node.documents.store.named(RETIRED)
        assert counted(first) == counted(twin) == {first.disk.node, twin.disk.node}

    sites.play(script)


@pytest.mark.slow
@pytest.mark.parametrize("behind_nat", [extended_case(False), True])
def test_a_copied_state_is_reported_and_the_spec_comes_to_rest(sites, behind_nat):
    third = sites.add("third", patients(100))
    original = sites.add("original", patients(100, 2), behind_nat=behind_nat)
    copy = sites.add("copy", patients(100, 1, severe=True), behind_nat=behind_nat)

    def starts():
        return sum(type(event) is Started for _, event in sites.events)

    async def script():
        sites.start(third, original)
        await until(sites.have_mixed)
        await sites.stop(original)
        restore_backup(sites.world, copy, original.disk)
        sites.start()
        await asyncio.sleep(30)
        before = starts()
        await asyncio.sleep(70)
        assert starts() == before
        assert copy_warnings(sites, copy) + copy_warnings(sites, original)
        assert not copy_warnings(sites, third)
        for warned in [host for host in (copy, original) if copy_warnings(sites, host)]:
            await sites.stop(warned)
            forget_identity(warned)
            sites.start(warned)
        await until(lambda: sites.have_mixed() and len(counted(third)) == 3)
        assert sites.spec(third).classes == THREE_CLASSES

    sites.play(script)


@pytest.mark.extended
def test_a_backup_is_reported_after_all_have_restarted_and_a_crash_is_not(sites):
    east, west = sites.add("east", patients(100)), sites.add("west", patients(100, 1))

    async def script():
        sites.start(west)
        await asyncio.sleep(3)
        backup = backup_of(west.disk)
        sites.start(east)
        await until(sites.have_mixed)
        for crash in range(3):
            west.node.documents.store.publish("note", b"never saved %d" % crash, west.node.clock())
            saved = west.disk.documents
            await asyncio.sleep(2)
            sites.world.kill(west)
            west.disk.documents = saved
            sites.start(west)
        await asyncio.sleep(5)
        assert not copy_warnings(sites, west)
        await sites.stop()
        restore_backup(sites.world, west, backup)
        sites.start()
        await until(lambda: copy_warnings(sites, west))

    sites.play(script)
