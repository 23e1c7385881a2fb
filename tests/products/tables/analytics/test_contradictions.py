"""A site whose label contradicts that of the others mixes with nobody."""

import asyncio
from contextlib import AsyncExitStack

import numpy as np
import pytest

import p2pfl
from p2pfl.products.tables.analytics import analyst
from p2pfl.products.tables.analytics.contradictions import Contradictions, contradicting
from p2pfl.products.tables.analytics.sites import SiteReader
from tests.cli.commands import output
from tests.products.tables.analytics.published import changed, documents
from tests.products.tables.analytics.test_nodes import LOCAL, until
from tests.products.tables.made_up import patients, write

OTHER = {"ill": "well", "well": "ill"}


def inverted(rows):
    return changed(rows, "state", OTHER.get)


def known(tables, **options):
    each = (documents(name, rows, **options) for name, rows in tables.items())
    return SiteReader().read([one for site in each for one in site])


def test_of_two_sites_both_train_apart_and_of_three_the_odd_one():
    tables = {"a": patients(300), "odd": inverted(patients(300, 1))}
    assert contradicting(known(tables)).keys() == {"a", "odd"}
    assert contradicting(known(tables | {"b": patients(300, 2)})).keys() == {"odd"}


@pytest.mark.parametrize(
    ("names", "is_apart"), [(("1", "0"), True), (("severe", "mild"), False), (OTHER, False)]
)
def test_a_yes_or_no_in_another_spelling_trains_apart_but_other_classes_do_not(names, is_apart):
    odd = changed(patients(300, 1), "state", dict(zip(OTHER, names, strict=True)).get)
    found = contradicting(known({"a": patients(300), "b": patients(300, 2), "odd": odd}))
    assert list(found) == ["odd"] * is_apart


@pytest.mark.parametrize("overlap", [0, 10, 20])
def test_sites_on_two_sides_of_a_curve_mix(overlap):
    ages = {"young": (20, 50 + overlap), "old": (50 - overlap, 80)}
    tables = {name: patients(600, len(name), ages=one) for name, one in ages.items()}
    assert not contradicting(known(tables, label="cost"))


def test_chance_among_a_few_people_with_many_visits_is_no_contradiction():
    def clinic(seed):
        people = np.random.default_rng(seed).normal(size=(40, 3)).round(2)
        rows = [
            {"patient": f"P{at}", "x": x, "y": y, "state": "ill" if z > 0 else "well", "cost": 0}
            for at, (x, y, z) in enumerate(people)
        ]
        return rows * 30

    assert not contradicting(known({f"s{seed}": clinic(seed) for seed in (0, 1)}))
    assert not any(site.findings.profile for site in known({"a": clinic(2), "b": clinic(3)}))


def test_a_peer_is_waited_for_until_it_is_compared_but_not_for_ever():
    now, guard = 0.0, Contradictions()
    verdict = guard.objection("a", lambda: now)
    assert not (verdict("b").may_mix or verdict("silent").may_mix)
    guard.review(known({"a": patients(300), "b": patients(300, 1)}), {"relay"})
    assert [verdict(peer).may_mix for peer in ("b", "relay", "silent")] == [True, True, False]
    now = 11.0
    assert verdict("silent").may_mix


@pytest.mark.slow
def test_with_a_pinned_spec_nothing_is_mixed_until_the_file_is_corrected(tmp_path, monkeypatch):
    monkeypatch.setattr(analyst, "_POLL_S", 0.1)
    north = write(tmp_path / "north.csv", patients(300))
    south = write(tmp_path / "south.csv", inverted(patients(300, 1)))
    spec = tmp_path / "spec.toml"
    output("spec", north, "--label", "state", "--ignore", "cost", "--out", spec)

    async def run():
        async with AsyncExitStack() as stack:
            sites, peer = [], {}
            for table in (north, south):
                options = {"name": table.stem, "spec": spec, "state_dir": tmp_path / table.stem}
                start = p2pfl.start_node(task=str(table), **LOCAL, **options, **peer)
                sites.append(await stack.enter_async_context(start))
                peer = {"peer": sites[0].address}
            await until(lambda: all("does not mix" in str(one.status()) for one in sites))
            assert [one.node.state.mixes for one in sites] == [0, 0]
            write(south, patients(300, 1))
            await until(lambda: all(one.node.state.mixes for one in sites))

    asyncio.run(run())
