"""What exact totals show although no mask is broken: the limits that node and manual state."""

import numpy as np
import pytest

from p2pfl.errors import SumError
from p2pfl.products.tables.sums.arguments import Regress, Stats, Train
from p2pfl.products.tables.sums.training import network_of
from tests.products.tables.sums.hospitals import (
    COST,
    answer,
    plans,
    refusal,
    sites,
    spec_of,
    tables,
)

EXTRA = {"kind": "number", "name": "extra", "range": [0, 100]}


def gain_for(rows):
    """By which the sums of a fit are scaled."""
    return 2.0 ** np.floor(np.log2(2**29 / rows))


def column_totals(outcome, name):
    """Of `stats`: the values of a column, and their sum."""
    column = next(one for one in outcome.result.values["columns"] if one["name"] == name)
    return np.array([column["values"], column["values"] * column["mean"]])


def test_totals_of_two_rosters_give_the_site_in_which_they_differ():
    members = sites(tables())
    whole, smaller = (
        column_totals(answer(Stats(), some), "age") for some in (members, members[:3])
    )
    assert whole - smaller == pytest.approx([120, sum(row["age"] for row in tables()[3])])


def test_all_other_sites_together_see_one_sites_part():
    programs = [one.start() for one in plans(Stats(), sites(tables()))]
    own, *others = (next(program) for program in programs)
    total = answer(Stats(), sites(tables())).totals[0]
    assert np.array_equal(total - np.sum(others, axis=0), own)


def test_two_fits_that_differ_by_one_row_give_that_row_and_their_plans_tell():
    rows = [[row | {"extra": row["cost"] % 100} for row in table] for table in tables()]
    rows[1][7]["extra"] = ""
    members = sites(rows, spec_of(more=[EXTRA]))
    questions = Regress(columns=("age",)), Regress(columns=("age", "extra"))
    first, second = (answer(question, members) for question in questions)
    age = 50 + 25 * (first.totals[3][0] - second.totals[3][0])
    is_ill = first.result.values["events"] - second.result.values["events"]
    assert (age, is_ill) == (pytest.approx(rows[1][7]["age"]), rows[1][7]["state"] == "ill")
    before, after = (plans(question, members)[1].rows["age"] for question in questions)
    assert len(np.setxor1d(before, after)) == 1
    same_rows = Regress(columns=("age",), complete=("extra",))
    assert np.array_equal(plans(same_rows, members)[1].rows["age"], after)


def test_a_column_of_one_site_shows_its_number_of_values_and_no_more():
    rows = [
        [row | {"extra": "" if at else row["age"]} for row in one]
        for at, one in enumerate(tables())
    ]
    text, sums = refusal(Regress(columns=("extra",)), sites(rows, spec_of(more=[EXTRA])))
    assert sums == 1
    assert text.endswith("leave out 'extra', which has no usable value in 270 of 420 rows")


def test_statistics_show_a_row_that_is_alone_in_its_bin():
    rows = tables()
    rows[2][0]["pulse"] = 98
    rows = [
        [row for row in one if row["pulse"] == "" or row["pulse"] < 90 or row is rows[2][0]]
        for one in rows
    ]
    members = sites(rows)
    histogram = answer(Stats(columns=("pulse",)), members).result.values["columns"][1]["histogram"]
    last = np.flatnonzero(histogram["counts"])[-1]
    assert (histogram["counts"][last], histogram["first"] + last * histogram["width"]) == (1, 98)
    assert "A level or a bin can hold a single row." in plans(Stats(), members)[0].words[2]


@pytest.mark.parametrize("state", ["ill", "well"])
def test_an_exact_gradient_shows_the_label_of_a_row_with_a_rare_value(state):
    rows = tables()
    rows[0][0] |= {"pain": "unbearable", "state": state}
    members = sites(rows, holdout=0)
    _, *gradient = answer(Train(steps=1), members).totals[2]
    of_level = network_of(spec_of(), is_private=False).inputs - spec_of().columns[3].width + 3
    assert 0.5 - 420 * gradient[of_level] == pytest.approx(float(state == "ill"), abs=1e-4)
    assert "Exact gradients can show single rows" in plans(Train(steps=1), members)[0].words[2]


def test_by_site_among_three_can_give_the_counts_of_the_other_two_sites():
    rows = tables((150, 97, 61))
    members = sites(rows, spec_of(COST))
    question = Regress(columns=("smoker",), by_site=True)
    totals = answer(question, members).totals
    counts = [(len(one), sum(row["smoker"] for row in one)) for one in rows]
    (all_rows, smokers), (own_rows, own_smokers) = np.sum(counts, axis=0), counts[0]
    _, information, _ = totals[4] / gain_for(all_rows)
    # the sum of smokers² / rows over the sites; whole numbers fit it in hardly another way
    squares = smokers - information * smokers / all_rows * (1 - smokers / all_rows)
    rest, rest_smokers = all_rows - own_rows, smokers - own_smokers
    first, first_smokers = np.mgrid[1:rest, : rest_smokers + 1]
    guesses = first_smokers**2 / first + (rest_smokers - first_smokers) ** 2 / (rest - first)
    fits = np.abs(own_smokers**2 / own_rows + guesses - squares) < 1e-6
    assert set(zip(first[fits], first_smokers[fits], strict=True)) == set(counts[1:])
    assert "can give away a single site's counts" in plans(question, members)[0].words[2]


def test_the_first_weights_of_odds_by_site_depend_on_more_than_counts():
    totals = answer(Regress(columns=("age",), by_site=True), sites(tables())).totals
    assert 0.1 < 420 / 4 - totals[4][-1] / gain_for(420) < 0.07 * 420 / 4


def test_two_fits_give_the_figures_of_a_site_that_lacks_a_column():
    rows = [[row | {"extra": row["age"] % 7} for row in table] for table in tables()]
    rows[3] = [row | {"extra": ""} for row in rows[3]]
    members = sites(rows, spec_of(more=[EXTRA]))
    questions = Regress(columns=("age",)), Regress(columns=("age", "extra"))
    first, second = (answer(question, members).result.values for question in questions)
    assert first["events"] - second["events"] == sum(row["state"] == "ill" for row in rows[3])
    assert [len(plans(question, members)[3].rows["age"]) for question in questions] == [120, 0]


def test_a_question_before_and_after_one_site_adds_rows_gives_their_totals():
    rows = tables()
    before = column_totals(answer(Stats(), sites([rows[0][30:], *rows[1:]])), "age")
    after = column_totals(answer(Stats(), sites(rows)), "age")
    assert after - before == pytest.approx([30, sum(row["age"] for row in rows[0][:30])])


def test_edits_of_other_cells_do_not_hide_an_added_row_from_the_plans():
    rows = tables()
    edited = [[row | {"pulse": 61} for row in rows[0]] + rows[1][:1], *rows[1:]]
    before, after = (plans(Stats(columns=("age",)), sites(one))[0].rows for one in (rows, edited))
    assert min(len(np.setxor1d(before[key], after[key])) for key in before) == 1


def test_a_site_that_lies_about_the_count_of_sites_lifts_the_guard():
    rows = [[row | {"extra": ""} for row in table] for table in tables()]
    rows[0][0]["extra"] = 83
    members = sites(rows, spec_of(more=[EXTRA]))
    programs = [one.start() for one in plans(Stats(columns=("extra",)), members)]
    total = np.sum([next(program) for program in programs], axis=0) + np.array([0, 3, 0, 0, 0, 0])
    total = np.sum([program.send(total) for program in programs], axis=0)
    first, *_ = np.sum([program.send(total) for program in programs], axis=0)
    assert 50 + 25 * first == pytest.approx(83)


def test_a_site_that_lies_reads_rows_of_a_logistic_fit():
    """It answers last, and so chooses each total; steep coefficients leave one row any weight."""
    rows = tables()
    members = sites(rows)
    question = Regress(columns=("age", "pulse"))
    cases = np.array(
        [[row["age"], row["pulse"]] for one in rows for row in one if row["pulse"] != ""]
    )
    mean, deviation = cases.mean(axis=0), cases.std(axis=0)
    gain = gain_for(len(cases))
    programs = [one.start() for one in plans(question, members)[:3]]
    for program in programs:
        next(program)
    for total in answer(question, members).totals[:4]:
        vectors = [program.send(total) for program in programs]
    rng = np.random.default_rng(0)
    coefficients, read = np.zeros(3), set()
    with pytest.raises(SumError, match="has not converged"):
        while True:
            *_, age, _, pulse, weight, _ = np.sum(vectors, axis=0) / gain
            if weight > 1e-6:
                row = mean + deviation * np.array([age, pulse]) / weight
                read.update(np.flatnonzero(np.abs(cases - row).max(axis=1) < 0.01))
            wanted = 2000 * rng.normal(size=3) * [1, 1, 0.5]
            forged = np.r_[wanted - coefficients, np.eye(3)[np.triu_indices(3)], 100]
            coefficients = wanted
            vectors = [program.send(gain * forged) for program in programs]
    assert len(read) >= 3
