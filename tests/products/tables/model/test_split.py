"""Rows that belong together are held out together."""

import os

import numpy as np
import pytest

from p2pfl.config import TableConfig
from p2pfl.errors import TaskError
from p2pfl.products.tables.model import holdout
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.model.split import Split
from p2pfl.products.tables.spec.fitting import fit_spec
from tests.products.tables.made_up import patients, write

SPEC = fit_spec([Site(patients(300), TableConfig(label="state")).summary])


def visits(name="patient_id", each=4, count=400, spell=str):
    return [{name: spell(at // each), **row} for at, row in enumerate(patients(count))]


def site(rows, *, earlier=None, pinned=None, is_private=False, **options):
    config = TableConfig(label="state", **options)
    return Site(rows, config, earlier=earlier, pinned=pinned, is_private=is_private)


def sides(one, rows, name, spec=None):
    """The values of a column among the training rows, and among the held-out ones."""
    examples = one.examples(spec or one.pinned or fit_spec([one.summary]))
    return [{rows[at][name] for at in side} for side in (examples.train, examples.held_out)]


def assert_apart(one, rows, name, spec=None):
    train, held_out = sides(one, rows, name, spec)
    assert held_out
    assert not train & held_out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "each", "spell", "options"),
    [
        ("patient_id", 4, str, {}),
        ("patient_id", 20, int, {}),
        ("Patient", 4, "P{}".format, {}),
        ("idcode", 4, int, {}),
        ("patient_nbr", 4, int, {}),
        ("order_id", 2, int, {}),
        ("x", 1, lambda at: f"t{at % 300}", {}),
        ("patient_id", 4, str, {"ignore": "patient_id"}),
        ("patient_id", 4, str, {"pinned": SPEC}),
        ("farm", 20, "f{}".format, {"group": "Farm"}),
        ("farm", 20, "f{}".format, {"group": "farm", "pinned": SPEC, "is_private": True}),
    ],
)
def test_the_rows_of_a_group_stay_on_one_side(name, each, spell, options):
    rows = visits(name, each, spell=spell)
    one = site(rows, **options)
    assert_apart(one, rows, name)
    assert list(one.summary.features) == ["age", "ward", "pulse", "cost"]
    assert one.table.notes[-1].startswith(f"rows are held out by '{name}'")
    is_too_few = each == 20 and not options.get("is_private")
    assert ["a report needs 10" in text for text in one.table.warnings] == [True] * is_too_few


def test_a_person_goes_before_other_identifiers_and_a_ward_is_none():
    rows = [
        row | {"visit_id": at, "doctor_id": at % 70, "ward_id": at % 12}
        for at, row in enumerate(visits())
    ]
    assert site(rows).split.group == "patient_id"
    assert site(visits("ward_id", 30)).split.group is None


def test_groups_depend_on_neither_order_nor_growth_nor_spelling():
    rows = visits()
    _, held_out = sides(site(rows), rows, "patient_id")
    assert 10 < len(held_out) < 30
    fewer = rows[:200][::-1]
    respelled = [row | {"patient_id": f"00{row['patient_id']}"} for row in fewer]
    assert sides(site(respelled), fewer, "patient_id")[1] == {
        one for one in held_out if int(one) < 50
    }


def test_rows_without_a_group_are_drawn_one_by_one():
    rows = visits(spell=lambda at: at if at < 50 else "")
    assert all("" in side for side in sides(site(rows), rows, "patient_id"))


def test_rows_without_a_label_do_not_shift_the_groups():
    rows = [row | {"state": ""} if at % 3 == 0 else row for at, row in enumerate(visits())]
    assert_apart(site(rows), [row for row in rows if row["state"]], "patient_id")


@pytest.mark.parametrize("options", [{}, {"pinned": SPEC, "is_private": True}])
def test_equal_rows_stay_on_one_side(options):
    rows = patients(100) * 4
    assert_apart(site(rows, **options), rows, "cost")


def test_a_spec_of_another_site_does_not_make_the_group_a_feature():
    rows = visits("patient", 20, spell="P{}".format)
    spec = fit_spec([site(rows, kind="patient=category").summary])
    assert "patient" in spec.features
    one = site(rows)
    assert "patient" not in one.examples(spec).table.features
    assert_apart(one, rows, "patient", spec)


@pytest.mark.parametrize(
    ("rows", "options"),
    [
        (visits(), {"pinned": SPEC, "is_private": True}),
        (visits(), {"kind": "patient_id=category"}),
        (visits(each=60), {}),
    ],
    ids=["private", "feature", "few"],
)
def test_an_identifier_that_is_not_taken_by_itself_gets_a_warning(rows, options):
    one = site(rows, **options)
    assert one.split.group is None
    [warning] = [text for text in one.table.warnings if "both sides of the hold-out" in text]
    assert warning.endswith("give --group patient_id")
    for silenced in ({"group": ""}, {"holdout": 0}):
        assert not any(
            "hold-out" in text for text in site(rows, **options, **silenced).table.warnings
        )


@pytest.mark.parametrize("group", [None, "patient_id"])
def test_with_privacy_one_row_moves_no_other(group):
    def trained(rows):
        one = site(rows, pinned=SPEC, is_private=True, group=group)
        return sides(one, rows, "cost")[0]

    rows = visits(each=1, count=100)
    assert trained([rows[0] | {"cost": 1}, *rows]) - {1} == trained(rows)


@pytest.mark.parametrize(
    ("rows", "words"),
    [(visits(), "this run keeps its split"), (patients(100) * 4, "equal rows lie on both sides")],
    ids=["groups", "copies"],
)
def test_a_run_of_release_0_3_keeps_its_split_and_warns(rows, words):
    one = site(rows, earlier=Split(edition=1))
    expected = holdout.is_held_out(holdout.row_hashes(one.table), 0.2)
    assert one.examples(SPEC).held_out.tolist() == np.flatnonzero(expected).tolist()
    assert words in one.table.warnings[-1]


def test_a_resumed_run_keeps_its_groups_though_they_no_longer_repeat():
    rows = visits()
    first = site(rows)
    again = site(rows[::4], earlier=first.split)
    assert sides(again, rows[::4], "patient_id") == sides(first, rows, "patient_id")
    assert not again.table.warnings


@pytest.mark.parametrize(
    ("before", "options", "words"),
    [
        (visits(), {}, "the column 'patient_id' is gone"),
        (visits(), {"group": ""}, "the groups have changed"),
        (patients(400), {"ignore": "pulse"}, "the columns have changed"),
    ],
    ids=range(3),
)
def test_a_resumed_run_whose_split_cannot_be_kept_warns(before, options, words):
    assert words in site(patients(400), earlier=site(before).split, **options).table.warnings[0]


def test_an_identifier_that_begins_to_repeat_moves_no_row_and_gets_a_warning(tmp_path, caplog):
    rows = [row | {"patient_id": at % 100} for at, row in enumerate(patients(200))]
    path = write(tmp_path / "a.csv", rows[:100])
    one = site(path)
    before = one.examples(SPEC).held_out.tolist()
    os.utime(write(path, rows), ns=(0, 1))
    assert one.refresh() or one.refresh()
    assert [at for at in one.examples(SPEC).held_out if at < 100] == before
    assert "this run keeps its split" in caplog.text


def test_too_few_groups_for_a_score_get_a_warning():
    assert (
        "no group is held out" in site(patients(99), group="ward", holdout=0.01).table.warnings[0]
    )


@pytest.mark.parametrize(("group", "words"), [("state", "is the label"), ("wart", "mean 'ward'")])
def test_a_wrong_group_is_refused(group, words):
    with pytest.raises(TaskError, match=words):
        site(patients(20), group=group)


def test_what_a_patient_has_at_every_visit_is_not_taken_for_a_leak():
    rows = [row | {"patient_id": at} for at, row in enumerate(patients(100))] * 8
    assert not site(rows).table.warnings
