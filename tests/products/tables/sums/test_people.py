"""The guards of secure sums count people, where rows repeat them."""

import pytest

from p2pfl.products.sums.rules.accounts import Accounts
from p2pfl.products.tables.sums.arguments import Regress, Stats, Train
from tests.products.tables.sums.hospitals import (
    COST,
    ILL,
    answer,
    patients,
    plans,
    refusal,
    roster_of,
    sites,
    spec_of,
    tables,
)


def clinics(people=20, each=8):
    """At each of two, one patient has unbearable pain."""
    found = [patients(people * each, seed) for seed in range(3)]
    for place, rows in enumerate(found):
        for at, row in enumerate(rows):
            row["patient"] = f"P{at // each}"
            if at < each and place < 2:
                row["pain"] = "unbearable"
    return found


@pytest.mark.parametrize("question", [Stats(), Regress(columns=("age",)), Train(steps=2)])
def test_sites_with_many_rows_of_a_few_people_sum_only_counts(question):
    sentence, sums = refusal(question, sites(clinics(4, 30)))
    assert ("of 10 people" in sentence, sums) == (True, 1)


def test_a_level_of_two_people_stops_a_regression():
    sentence, _ = refusal(Regress(columns=("pain",)), sites(clinics()))
    assert "'unbearable' in fewer than 10 people's" in sentence


@pytest.mark.parametrize("by_site", [False, True])
@pytest.mark.parametrize("label", [ILL, COST])
def test_visits_that_repeat_a_person_do_not_narrow_the_intervals(label, by_site):
    def errors(copies):
        visits = [
            [row | {"patient": f"P{at}"} for at, row in enumerate(rows)] * copies
            for rows in tables()
        ]
        question = Regress(columns=("age", "pain"), by_site=by_site)
        result = answer(question, sites(visits, spec_of(label))).result
        assert ("are of 420 people" in result.text) == (copies > 1)
        return [term["standard_error"] for term in result.values["terms"]]

    assert errors(9) == pytest.approx(errors(2), rel=1e-4)
    assert errors(9) == pytest.approx(errors(1), rel=0.15)


def test_the_table_of_statistics_does_not_count_the_rows_of_two_people():
    text = answer(Stats(), sites(clinics())).result.text
    assert "<10 people" in next(line for line in text.splitlines() if "unbearable" in line)


def test_the_groups_of_a_models_score_are_no_more_than_its_people_can_fill():
    members = sites(clinics(80, 12))
    figures = answer(Train(steps=3), members).result.values["scores"]["figures"]
    assert len(figures["cells"]) > 1
    assert min(rows for rows, *_ in figures["cells"]) >= 10 * 12


def test_one_more_patient_with_many_visits_needs_a_warning():
    first, *others = clinics(21, 15)
    before, after = (plans(Stats(), sites([first[:n], *others]))[0] for n in (300, 315))
    accounts = Accounts(roster_of(3), None, lambda _: None)
    accounts.charge(before, 1, b"key")
    assert "single people" in accounts.warnings(after)[0]
