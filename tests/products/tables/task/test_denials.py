"""A site whose label is in another unit is denied, and so leaves the spec."""

import asyncio

import pytest

from p2pfl.core.results.provenance import HISTORY
from p2pfl.fleet.member_commands import allow, deny
from p2pfl.fleet.restore_command import restore
from p2pfl.products.tables.spec.agreement import UNKNOWN_SITE, Offer, decide
from p2pfl.products.tables.spec.denials import denied_sites
from p2pfl.products.tables.spec.fitting import fit_spec
from tests.products.tables.made_up import patients, site
from tests.sim.sites import Sites, until

COST = {"label": "cost", "ignore": "state"}


def rows_of(seed, unit=1, **options):
    rows = patients(200, seed, **options)
    return [row | {"cost": unit * row["cost"], "age": unit * row["age"]} for row in rows]


def summaries_of(**units):
    return {
        name: site(rows_of(seed, unit, wards=[name, "east"]), "cost").summary
        for seed, (name, unit) in enumerate(units.items())
    }


def is_sound(spec):
    return spec.label.deviation < 1000 and spec.features["age"].deviation < 100


@pytest.mark.parametrize("listed", [("a", "bad"), ("a", UNKNOWN_SITE), ("a", "away", "bad")])
def test_a_denied_site_is_left_out_once_and_an_absent_one_keeps_its_levels(listed):
    every = summaries_of(a=1, away=1, bad=1000)
    old = Offer(spec=fit_spec(every.values()), sites=listed, names_all=True)
    here = {"a": every["a"]}
    assert decide("a", here, [old]).spec == old.spec
    new = decide("a", here, [old], denied={"bad"})
    assert is_sound(new.spec)
    assert ("away" in new.spec.features["ward"].levels) == (listed != ("a", "bad"))
    assert decide("a", here, [old, new], denied={"bad"}) == new
    assert not is_sound(decide("a", every, [new]).spec)


def test_the_denial_of_a_node_that_had_no_part_in_the_spec_changes_nothing():
    here = summaries_of(a=1, b=1)
    offer = Offer(spec=fit_spec([here["a"]]), sites=("a",), names_all=True)
    assert decide("a", {"a": here["a"]}, [offer], denied={"relay"}) == offer


def test_the_latest_decision_in_any_offer_holds():
    stale, newer = (("a", 1, False), ("b", 2, False)), (("a", 2, True), ("b", 1, True))
    of_others = {"x": newer, "y": (("c", 1, True),), "z": (("c", 1, False),)}
    assert denied_sites(stale, of_others) == {"b"}


def test_a_newcomer_sides_with_one_of_two_sites_that_deny_each_other():
    told = {"a": (("b", 1, False),), "b": (("a", 2, False),)}
    assert denied_sites((), told) == {"b"}
    assert denied_sites((), told | {"c": told["b"]}) == {"a"}


def swarm(folder, *, has_relay=False):
    sites = Sites(folder, **COST, checkpoint_every_s=2.0)
    units = {"north": 1, "west": 1, "bad": 1000}
    hosts = [
        sites.add(name, rows_of(seed, unit), behind_nat=has_relay)
        for seed, (name, unit) in enumerate(units.items())
    ]
    if has_relay:
        sites.add("relay")
    return sites, *hosts


async def spoil(sites, north):
    sites.start()
    await until(sites.have_mixed)
    await asyncio.sleep(10)
    assert not is_sound(sites.spec(north))


async def check_rest(sites, *hosts):
    """They have one spec without the denied site, and keep it."""
    await until(lambda: is_sound(sites.spec(hosts[0])) and sites.have_mixed(*hosts))
    starts = [host.starts for host in hosts]
    await asyncio.sleep(20)
    assert [host.starts for host in hosts] == starts


@pytest.mark.ci_cases("True")
@pytest.mark.slow
@pytest.mark.parametrize("has_relay", [False, True])
def test_a_site_that_has_missed_the_denial_does_not_put_the_statistics_back(tmp_path, has_relay):
    sites, north, west, bad = swarm(tmp_path, has_relay=has_relay)

    async def script():
        await spoil(sites, north)
        await sites.stop(west)
        await deny(north.node, "bad", is_study=False)
        await until(lambda: is_sound(sites.spec(north)))
        sites.start(west)
        await check_rest(sites, north, west)
        assert list(west.node.member_record.denied()) == [bad.disk.node]
        await allow(north.node, "bad", is_study=False)
        await until(lambda: sites.have_mixed() and not is_sound(sites.spec(north)))

    sites.play(script)


@pytest.mark.slow
def test_a_restore_waits_for_the_new_spec_and_takes_a_model_of_the_old_one(tmp_path):
    sites, north, west, _ = swarm(tmp_path)

    async def script():
        await spoil(sites, north)
        node = north.node
        kept = next(one for one in north.disk.listing().models if one.reason == HISTORY)
        await deny(node, "bad", is_study=False)
        early = asyncio.get_running_loop().create_task(restore(node, "initial", is_study=False))
        await until(lambda: north.node is not node)
        assert early.cancel()
        await check_rest(sites, north, west)
        assert kept.layout != north.node.layout.digest
        assert (await restore(north.node, kept.id, is_study=False))["told"] == ["west"]

    sites.play(script)
