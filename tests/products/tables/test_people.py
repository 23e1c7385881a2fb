"""Thresholds count people, so that nothing of one patient with many visits is published."""

import asyncio
import zlib
from pathlib import Path

import numpy as np
import pytest

from p2pfl.build.options import config_from_options
from p2pfl.config import TableConfig
from p2pfl.errors import ConfigError
from p2pfl.products.tables.analytics.drift import find_drifts
from p2pfl.products.tables.analytics.label_profile import label_profile
from p2pfl.products.tables.analytics.rehearsal import fit_and_check
from p2pfl.products.tables.cells.editions import OF_0_6
from p2pfl.products.tables.columns.people import People
from p2pfl.products.tables.model.figures.measuring import measure
from p2pfl.products.tables.model.memory import RowMemory
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.model.split import Split
from p2pfl.products.tables.spec.agreement import Offer, decide
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec_file import spec_text
from p2pfl.products.tables.spec.summary import summarize
from p2pfl.products.tables.task.second_look import SecondLook
from p2pfl.products.tables.task.task import TableTask
from tests.products.tables.made_up import learner, patients, site, trained, write
from tests.sim.sites import Sites, until

NAMES = [
    f"{first} {last}"
    for first in ("Anna", "Boris", "Clara", "David")
    for last in ("Meier", "Novak", "Okafor", "Petrov", "Quist")
]


def visits(people=20, each=15, column="patient", **of_person):
    """Each further keyword is a column, with a function of the patient's number."""
    rows = patients(people * each)
    for at, row in enumerate(rows):
        row |= {column: f"P{at // each:03}"} if column else {}
        row |= {name: value(at // each) for name, value in of_person.items()}
    return rows


def published(one):
    return (one.summary.model_dump_json() + fit_spec([one.summary]).model_dump_json()).lower()


@pytest.mark.parametrize("name", ["next_of_kin", "k"])
@pytest.mark.parametrize(
    ("column", "options"),
    [
        ("patient", {"group": "patient"}),
        ("patient", {}),
        ("patient", {"group": ""}),
        ("patient", {"ignore": ["cost", "patient"]}),
        ("code", {"group": "code"}),
        ("", {}),
    ],
)
def test_no_name_of_a_patient_with_many_visits_is_published(name, column, options):
    one = site(visits(column=column, **{name: NAMES.__getitem__}), **options)
    assert not [text for text in NAMES if text.lower() in published(one)]
    assert "west" in published(one)


@pytest.mark.parametrize("in_study", [False, True])
def test_names_tell_the_people_where_no_column_is_called_so(in_study, tmp_path):
    rows = visits(column="kuerzel", k=NAMES.__getitem__, job=lambda at: "nurse" if at else "mayor")
    options = {}
    if in_study:
        options["outline"] = str(tmp_path / "outline.toml")
        Path(options["outline"]).write_text(spec_text(fit_spec([site(rows).summary])))
    one = site(rows, **options)
    assert "k" in one.table.features
    assert not [text for text in ("mayor", "p001", "meier") if text in published(one)]


def test_a_category_with_a_level_for_each_person_gets_no_buckets():
    rows = visits(k=lambda at: f"x{at}")
    rows[0]["k"] = "a slip"
    one = site(rows)
    assert "k" in one.table.left_out
    assert not any(column.bucket_count for column in fit_spec([one.summary]).columns)


def test_another_site_that_learns_from_such_a_category_does_not_bring_it_back():
    rows = visits(120, 4, k=lambda at: f"x{at}")
    one = site(rows)
    SecondLook(one).take([site(rows, kind="k=category").summary])
    assert not one.adopted


def test_a_name_that_the_user_calls_a_category_names_no_people():
    rows = visits(6, 50, column="", name=lambda at: f"model {at}")
    assert site(rows).table.people.names == ("name",)
    one = site(rows, kind="name=category")
    assert len(one.summary.features["name"].levels) == 6


def test_a_level_a_class_and_a_bound_need_ten_people():
    rows = visits(40, job=lambda at: "mayor" if at == 0 else "nurse")
    for row in rows[:15]:
        row |= {"state": "dead", "cost": 99_999}
    one = site(rows)
    assert one.summary.features["job"].levels == {"nurse": 585}
    assert one.summary.label.levels["dead"] == 0
    assert learner(one).class_rows[0] in (0, 10)
    assert site(rows, "cost").summary.high is None
    assert "mayor" not in str(label_profile(learner(one).examples, learner(one).spec.classes))


def test_each_group_of_a_number_has_ten_people():
    groups = site(visits(40, height=lambda at: 150.5 + at)).summary.features["height"].groups
    assert [group.rows for group in groups] == [150] * 4


def test_a_new_patient_shows_neither_in_the_summary_nor_as_drift():
    rows = visits(41, job=lambda at: "mayor" if at == 40 else "nurse")
    before, after = site(rows[:600]), site(rows)
    memory = RowMemory(before.history, before.summary, *before._summarized)
    assert Site(rows, after.config, memory=memory).summary == before.summary
    new = after.table.take(np.arange(600, 615))
    assert "mayor" not in str(find_drifts(before.summary, new))


def test_the_figures_of_a_report_cover_ten_people_each():
    one = learner(site(visits(150, 12, height=lambda at: 150.5 + at), holdout=0.2))
    weights, examples = trained(one, 100), one.examples
    predicted = one.predict_held_out(weights)
    cells = measure(one.network, weights, examples, predicted, ()).cells
    order = np.argsort(predicted[:, 1])
    groups = np.split(order, np.cumsum([cell.rows for cell in cells])[:-1])
    assert len(groups) > 1
    assert min(map(examples.tested.count, groups)) >= 10


def test_a_few_held_out_patients_give_no_score():
    one = learner(site(visits()))
    assert len(one.examples.held_out) >= 10
    assert one.examiner.examine(one.initial(), in_detail=False).evaluation.samples == 0


def test_the_shares_of_any_rows_add_up_to_no_more_than_their_people():
    rng = np.random.default_rng(0)
    people = People(tuple(rng.integers(count, size=200).astype(np.uint64) for count in (30, 50)))
    for rows in rng.random((50, 200)) < rng.random((50, 1)):
        assert people.shares(200)[rows].sum() <= people.count(rows) + 1e-9


def test_a_run_of_0_17_keeps_its_columns_and_loses_the_names_in_its_spec():
    rows = visits(address=NAMES.__getitem__)
    config = TableConfig(label="state", ignore="cost")
    one = Site(rows, config, earlier=Split(edition=OF_0_6, group="patient"))
    by_rows = site(visits(column="", address=NAMES.__getitem__), kind="address=category")
    old = fit_spec([summarize(by_rows.table)])
    assert len(old.features["address"].levels) == 20
    offer = decide("a", {"a": one.summary}, [Offer(spec=old, sites=("a",), names_all=True)])
    assert offer.spec.features["address"].levels == ()


def test_a_table_of_a_few_people_is_refused_unless_its_numbers_are_scaled_elsewhere(tmp_path):
    options = {"task": write(tmp_path / "few.csv", visits(4)), "label": "state"}
    with pytest.raises(ConfigError, match=r"only 4 people \(by 'patient'\).*--no-share-stats"):
        TableTask(config_from_options(options, {}, where="few"), 0, None)
    with pytest.raises(ConfigError, match="Write the spec by hand"):
        fit_and_check({"few": site(visits(4))})
    quiet = config_from_options(options | {"share_stats": False}, {}, where="few")
    assert TableTask(quiet, 0, None).summary.rows == 60


@pytest.mark.slow
@pytest.mark.parametrize("is_used_there", [False, True])
def test_an_ignored_column_is_named_only_if_another_site_has_named_it(tmp_path, is_used_there):
    sites = Sites(tmp_path, label="state")
    rows = [row | {"hiv": at % 2} for at, row in enumerate(patients(200))]
    here = sites.add("here", rows, ignore=["cost", "hiv"])
    sites.add("there", rows[:100] if is_used_there else patients(100, 1), ignore="cost")

    async def script():
        sites.start()
        await until(sites.have_mixed)
        await asyncio.sleep(5)
        await until(sites.have_mixed)
        assert "hiv" not in sites.spec(here).features
        own = [one for one in here.node.documents.store if one.author == here.node.id]
        return next(zlib.decompress(one.data) for one in own if one.name == "summary")

    summary = sites.play(script)
    assert (b'"hiv"' in summary, b'"cost"' in summary) == (is_used_there, False)
