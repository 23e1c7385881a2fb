"""The report gives each site's intended share, or says why it cannot."""

import pytest

from p2pfl.report.shares import weighting_of
from p2pfl.report.sites import Missing, Site, read_sites
from tests.products.tables.made_up import patients
from tests.results.seals.runs import Run, until_ended

ROOT, ROWS, LINEAR, EQUAL = ({"weighting": one} for one in ("root", "rows", "linear", "equal"))


def site(name, rows, facts):
    facts = {"statistics": "shared"} | facts
    return Site(name, name, "none", False, rows, 0, None, {}, facts, None, False)


@pytest.mark.parametrize(
    ("of_large", "of_small", "share"),
    [
        (ROOT, ROOT, 0.25),
        (ROWS, ROWS, 0.1),
        (LINEAR, LINEAR, 0.4 / 1.4),
        (EQUAL, LINEAR, 0.5),
        ({"epsilon": "3"}, LINEAR, 0.5),
        ({"weighting": "lockstep"}, {"weighting": "lockstep"}, 0.5),
    ],
)
def test_shares_follow_from_the_receipts(of_large, of_small, share):
    found = weighting_of([site("large", 900, of_large), site("small", 100, of_small)], [])
    assert found.shares == pytest.approx({"large": 1 - share, "small": share})


@pytest.mark.parametrize(
    ("facts", "missing", "why"),
    [
        ({}, [], "no statement on it comes from small"),
        (ROOT, [Missing("1", "loop", "unable")], "no statement on it comes from loop"),
        (ROWS, [], "different rules"),
        (ROOT | {"statistics": "withheld"}, [], "at small is withheld"),
    ],
)
def test_shares_that_the_receipts_do_not_show_are_not_given(facts, missing, why):
    found = weighting_of([site("large", 900, ROOT), site("small", 0, facts)], missing)
    assert not found.shares
    assert why in found.text


@pytest.mark.extended
def test_sites_sign_the_rule_in_force_and_not_their_setting(tmp_path):
    run = Run(tmp_path, members=2, minutes=0.1)
    hosts = run.site("large", rows=patients(450), train=ROWS), run.site("small", 1)

    async def script():
        run.start()
        return await until_ended(*hosts)

    found = weighting_of(*read_sites(run.play(script)))
    assert found.shares["large"] == pytest.approx(0.75, abs=0.03)
