"""Whether the swarm learns from a column that some sites take for an identifier."""

import asyncio

import numpy as np
import pytest

from p2pfl.config import DeviceConfig
from p2pfl.products.tables.spec.agreement import Offer
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.published import OFFER
from p2pfl.products.tables.task import follower
from p2pfl.products.tables.task.resuming import last_checkpoint, last_site
from p2pfl.products.tables.task.second_look import SecondLook
from p2pfl.products.tables.task.task import TableTask
from tests.products.tables.analytics.published import document, documents, report_on
from tests.products.tables.made_up import patients, site, write
from tests.products.tables.spec.test_agreement import one_spec, settle
from tests.products.tables.test_nodes import STATE, mix


def coded(rows, codes, name="part", prefix="K", seed=0):
    """Rows in which so many codes take turns; fewer than two rows a code look like identifiers."""
    return [row | {name: f"{prefix}{at % codes}"} for at, row in enumerate(patients(rows, seed))]


def after_a_second_look(*sites):
    first_guesses = [one.summary for one in sites]
    for one in sites:
        SecondLook(one).take(first_guesses)
    return one_spec(settle({str(at): one.summary for at, one in enumerate(sites)}))


def test_sites_that_see_a_code_seldom_learn_from_it_once_another_site_has_the_same_values():
    sites = [site(coded(450, 150)), site(coded(250, 150, seed=1)), site(coded(250, 140, seed=2))]
    assert "part" not in fit_spec([one.summary for one in sites]).features
    held_out = sites[1].examples(fit_spec([sites[1].summary])).held_out
    spec = after_a_second_look(*sites)
    assert not spec.features["part"].optional
    examples = sites[1].examples(spec)
    assert len(examples.table.features["part"].levels) == 150
    assert examples.held_out.tolist() == held_out.tolist()


def test_a_small_site_recognises_the_levels_and_numbers_that_another_has_published():
    def wards(rows):
        return [row | {"unit_id": at % 20} for at, row in enumerate(coded(rows, 20, "room_id"))]

    small = site(wards(30))
    assert {"room_id", "unit_id"} < set(small.summary.left_out)
    after_a_second_look(site(wards(400)), small)
    assert small.adopted == {"room_id": "category", "unit_id": "number"}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "prefix"), [("chart", "B"), ("patient", "K"), ("surname", "K")])
@pytest.mark.parametrize("options", [{}, {"negative": "well"}])
def test_identifiers_stay_out_of_the_model_though_another_site_learns_from_its_own(
    name, prefix, options
):
    careless = site(coded(450, 150, name), kind=f"{name}=category", **options)
    careful = site(coded(500, 300, name, prefix, seed=1))
    spec = after_a_second_look(careless, careful)
    assert spec.features[name].optional
    assert name not in careful.examples(spec).table.features
    assert name not in careful.summary.features


@pytest.mark.parametrize(("name", "is_read"), [("part", True), ("patient", False)])
def test_a_spec_that_a_peer_has_pinned_overrules_a_guess_but_not_about_persons(
    tmp_path, name, is_read
):
    pinned = fit_spec([site(coded(450, 150, name), kind=f"{name}=category").summary])
    table = write(tmp_path / "a.csv", coded(300, 300, name, prefix="B"))
    config = DeviceConfig(task=str(table), table={"label": "state", "ignore": ("cost",)})
    task = TableTask(config, 0, None)
    assert (name in task.learner(pinned).examples.table.features) == is_read
    assert (name in task.summary.features) == is_read


def test_a_pinned_spec_decides_what_the_model_is_said_to_learn_from():
    offer = Offer(spec=fit_spec([site(patients(100)).summary]), is_pinned=True)
    small = [*documents("a", patients(100)), document("a", OFFER, offer.pack())]
    report = report_on(small, documents("b", patients(300), ignore=("cost", "pulse")))
    assert report.notes[0].endswith("at b (by --ignore), so the model learns from it only at a.")


def test_it_takes_the_guesses_of_two_sites_or_the_word_of_a_user_to_drop_a_column():
    using = site(coded(450, 150)).summary
    first, second = (site(coded(600, 600, prefix=prefix)).summary for prefix in "AB")
    ignoring = site(coded(600, 150), ignore=("cost", "part")).summary
    assert "part" in fit_spec([using, first]).features
    assert "part" not in fit_spec([using, first, second]).features
    assert "part" not in fit_spec([using, ignoring]).features


def test_a_site_that_shares_no_statistics_tells_its_reasons_and_no_sketch():
    withheld = site(coded(450, 150)).summary.withheld()
    assert (withheld.left_out_reasons, withheld.sketches) == ({"cost": "ignored"}, {})


def test_the_reason_never_quotes_a_cell():
    rows = [row | {"weight": f"{at}.5 kg"} for at, row in enumerate(patients(100))]
    assert site(rows).summary.left_out_reasons["weight"] == "unreadable"


def test_all_that_is_left_out_is_told_and_a_guess_that_may_cost_something_is_a_warning():
    def numbered(rows):
        return [row | {"patient": f"P{at}"} for at, row in enumerate(rows)]

    report = report_on(
        documents("a", numbered(coded(450, 150))),
        documents("b", numbered(coded(600, 600, prefix="B")), ignore=("cost", "pulse")),
    )
    assert set(report.notes) > {
        "'patient' is left out at a, b (taken for an identifier).",
        "'pulse' is left out at b (by --ignore), so the model does without it, also at a.",
    }
    (warning,) = report.warnings
    assert warning.text == (
        "'part' is left out at b (taken for an identifier), so the model learns from it only at a"
    )
    assert "give b --kind part=category" in warning.fix


def test_repeating_values_that_all_sites_take_for_identifiers_get_a_warning():
    report = report_on(*(documents(name, coded(250, 150)) for name in "ab"))
    (warning,) = report.warnings
    assert "at a, b (taken for an identifier, though its values repeat)" in warning.text


@pytest.mark.slow
def test_a_node_adopts_a_column_and_keeps_it_at_a_restart_unless_it_is_ignored(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(follower, "_QUIET_S", 0.2)
    often = write(tmp_path / "often.csv", coded(450, 150))
    seldom = write(tmp_path / "seldom.csv", coded(250, 150, seed=1))

    def is_used_by_all(node):
        return node.state.mixes and '"optional":true' not in node.layout.facts["table-spec"]

    _, node = asyncio.run(mix(often, seldom, until=is_used_by_all, **STATE))

    def restarted(*ignored):
        config = DeviceConfig(task=str(seldom), table={"label": "state", "ignore": ignored})
        return TableTask(config, 0, last_checkpoint(tmp_path / "seldom"))

    learner = restarted("cost").first_learner(None)
    assert learner.layout == node.layout
    assert np.ptp(learner.examples.encoder.buckets) > 0
    for_mistakes = last_site(tmp_path / "seldom").examples(learner.spec)
    assert len(for_mistakes.table.features["part"].levels) == 150
    assert "part" not in restarted("cost", "part").summary.features
