from datetime import date, timedelta

import numpy as np
import pytest

from p2pfl.products.tables.sums.arguments import Stats
from p2pfl.products.tables.sums.statistics import Statistics
from p2pfl.products.tables.sums.statistics_sheet import statistics_sheet
from tests.products.tables.sums.hospitals import (
    COST,
    answer,
    plans,
    refusal,
    sites,
    spec_of,
    tables,
)


def with_extra(value, **column):
    rows = [[row | {"extra": value(at, row)} for row in one] for at, one in enumerate(tables())]
    return sites(rows, spec_of(more=[{"kind": "number", "name": "extra", **column}]))


def statistics(members, **arguments):
    return Statistics.model_validate(answer(Stats(**arguments), members).result.values)


def test_figures_are_those_of_the_pooled_rows():
    found = statistics(sites(tables(), spec_of(COST)))
    rows = [row for table in tables() for row in table]
    assert found.rows == 420
    for column in found.columns[:4]:
        values = np.array([row[column.name] for row in rows if row[column.name] != ""])
        assert (column.values, column.missing) == (len(values), 420 - len(values))
        assert column.mean == pytest.approx(values.mean(), rel=1e-9)
        assert column.deviation == pytest.approx(values.std(ddof=1), rel=1e-9)
        quartiles = np.quantile(values, [0.25, 0.5, 0.75], method="inverted_cdf")
        assert column.quartiles == pytest.approx(quartiles, abs=0.501 * column.histogram.width)
        assert column.histogram.width <= column.deviation / 10
        assert sum(column.histogram.counts) == len(values)
    pain = found.columns[4]
    assert pain.levels == {one: sum(row["pain"] == one for row in rows) for one in pain.levels}


def test_a_range_that_is_far_too_wide_costs_no_precision():
    found = statistics(with_extra(lambda at, row: row["age"], range=[0, 1e8]))
    age, extra = found.columns[1], found.columns[-1]
    assert (extra.mean, extra.deviation) == pytest.approx((age.mean, age.deviation), rel=1e-6)


def test_a_constant_column_and_dates_are_shown_as_such():
    constant = statistics(with_extra(lambda at, row: 37.2, range=[30, 45]), columns=("extra",))
    assert [float(cell) for cell in statistics_sheet(constant).rows[-1][4:]] == [
        37.2,
        0,
        *[37.2] * 3,
    ]
    days = with_extra(
        lambda at, row: str(date(2024, 3, 1) + timedelta(at)), kind="date", range=[19_000, 21_000]
    )
    assert statistics_sheet(statistics(days)).rows[-1][6:] == [f"2024-03-0{n}" for n in (1, 2, 4)]


def test_a_column_of_two_sites_enters_no_sum_but_that_of_counts():
    def totals(shift):
        members = with_extra(lambda at, row: row["age"] + shift if at < 2 else "", range=[0, 100])
        outcome = answer(Stats(), members)
        assert (
            "No figures of extra: only 2 sites have values of 10 people or more."
            in outcome.result.text
        )
        return np.concatenate(outcome.totals)

    assert np.array_equal(totals(0), totals(7))


def test_a_huge_value_costs_only_its_own_column():
    found = statistics(with_extra(lambda at, row: 1e99 if at else 1, range=[0, 100]))
    assert "far outside the spec's range" in found.columns[-1].withheld
    assert found.columns[1].mean == pytest.approx(50, abs=3)


def test_a_rare_level_is_printed_without_its_count():
    rows = tables()
    rows[0][0]["pain"] = "unbearable"
    sheet = statistics_sheet(statistics(sites(rows), columns=("pain",)))
    assert sheet.rows[-1][:3] == ["pain = unbearable", "<10", ""]


def test_two_sites_with_rows_get_no_statistics():
    text, sums = refusal(Stats(), sites(tables((50, 50, 9))))
    assert (text.split(",")[0], sums) == ("only 2 sites have rows of 10 people or more", 1)


def test_the_plan_has_the_rows_of_each_column():
    rows = plans(Stats(), sites(tables()))[0].rows
    assert len(rows["state"]) == 150
    assert len(rows["pulse"]) == sum(row["pulse"] != "" for row in tables()[0])


@pytest.mark.parametrize(
    "draw",
    [
        lambda rng: round(rng.lognormal(5, 2.5)) + 3,
        lambda rng: rng.lognormal(-3, 3),
        lambda rng: -rng.pareto(1.2),
        lambda rng: 0 if rng.random() < 0.4 else round(rng.lognormal(4, 2), 2),
    ],
    ids=["whole", "small", "negative", "zeros"],
)
def test_quartiles_of_a_skewed_column_are_within_a_few_rows_of_the_pooled_ones(draw):
    rng = np.random.default_rng(3)
    members = with_extra(lambda at, row: draw(rng), range=[-1e3, 1e6])
    values = np.concatenate([site.table.features["extra"].values for site in members])
    found = statistics(members, columns=("extra",)).columns[1]
    for share, quartile in zip((0.25, 0.5, 0.75), found.quartiles, strict=True):
        low, high = np.quantile(values, [share - 0.025, share + 0.025])
        assert low <= quartile <= high


def test_whole_numbers_need_one_further_sum_however_many_rows_share_them():
    members = with_extra(lambda at, row: round(row["age"] / 20), range=[0, 5])
    outcome = answer(Stats(columns=("extra",)), members)
    assert (outcome.result.values["columns"][1]["quartiles"], len(outcome.totals)) == ([2, 2, 3], 5)


def test_rows_without_a_label_are_its_missing_values():
    rows = tables()
    for row in (*rows[0][:20], *rows[2][:3]):
        row["state"] = ""
    found = statistics(sites(rows))
    assert (found.rows, found.columns[0].missing) == (397, 23)
    assert "The 23 rows without a value of state" in statistics_sheet(found).notes[0]


def test_a_result_that_0_4_has_stored_claims_no_more_than_was_summed():
    members = with_extra(lambda at, row: np.exp(row["age"] / 3) / 1e6, range=[0, 1e6])
    members[0].table.features["extra"].values[:9] = 2e6 * np.arange(1, 10)
    stored_by_0_4 = {**answer(Stats(columns=("extra",)), members).result.values}
    del stored_by_0_4["edition"], stored_by_0_4["columns"][1]["quartile_steps"]
    stored_by_0_4["columns"][0]["missing"] = 0
    sheet = statistics_sheet(Statistics.model_validate(stored_by_0_4))
    assert "lie too close together for that, and may be far off" in " ".join(sheet.notes)
    assert sheet.rows[0][3] == ""
