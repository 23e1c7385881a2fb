"""Values outside the spec's range, levels of a single site, and levels that look like no value."""

from datetime import date

import pytest
from pydantic import ValidationError

from p2pfl.products.tables.sums.arguments import Regress, Stats
from tests.products.tables.sums.hospitals import answer, plans, refusal, sites, spec_of, tables

WARD = {"kind": "category", "name": "extra", "levels": ["a", "b", "NA", "?"]}
FLAG = {"kind": "number", "name": "extra", "range": [0, 1]}


def with_extra(value, column, **options):
    rows = [[row | {"extra": value(at, row)} for row in one] for at, one in enumerate(tables())]
    return sites(rows, spec_of(more=[column]), **options)


@pytest.mark.slow
@pytest.mark.parametrize("question", [Stats(), Regress(columns=("age", "smoker"))])
@pytest.mark.parametrize("stand_in", [999, -1])
def test_values_outside_the_range_are_named_to_their_site_and_counted_for_all(question, stand_in):
    rows = tables()
    for row in rows[1][:7]:
        row["age"] = stand_in
    members = sites(rows)
    told = ["--missing" in " ".join(plan.words) for plan in plans(question, members)]
    assert told == [False, True, False, False]
    text = answer(question, members).result.text
    assert "outside the spec's range were used as they are: age 7." in text
    assert "outside" not in answer(question, sites(rows, missing=[f"age={stand_in}"])).result.text


@pytest.mark.parametrize(
    ("value", "column", "sentence"),
    [
        (lambda at, row: "b" if at == 2 else "a", WARD, "'extra' is 'b' at one site only"),
        (lambda at, row: "b" if at == 2 and row["smoker"] else "a", WARD, "is 'b' at one site"),
        (lambda at, row: int(at == 2), FLAG, "'extra' is other than 0 at one site only"),
    ],
)
def test_a_fit_stops_before_it_counts_what_one_site_alone_has(value, column, sentence):
    text, sums = refusal(Regress(columns=("age", "extra")), with_extra(value, column))
    assert (sentence in text, sums) == (True, 2)


def test_statistics_withhold_only_the_column_that_tells_a_site():
    members = with_extra(lambda at, row: "b" if at == 2 else "a", WARD)
    *_, pain, extra = answer(Stats(), members).result.values["columns"]
    assert (extra["levels"], pain["withheld"]) == (None, "")
    assert "only one site has the level 'b'" in extra["withheld"]
    assert "it is not summed" in " ".join(plans(Stats(), members)[2].words)


@pytest.mark.slow
@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize("level", ["NA", "?"])
def test_a_level_that_the_spec_lists_is_no_missing_value_unless_the_user_says_so(level, is_private):
    def value(at, row):
        return level if row["smoker"] else "a" if row["age"] > 25 else "null"

    for options, is_level in (({}, True), ({"missing": [f"extra={level}"]}, False)):
        members = with_extra(value, WARD, is_private=is_private, **options)
        extra = answer(Stats(), members).result.values["columns"][-1]
        smokers = sum(row["smoker"] for table in tables() for row in table)
        assert extra["levels"][level] == (smokers if is_level else 0)
        assert extra["others"] == 0


def test_a_class_that_the_spec_lists_is_no_missing_label():
    rows = [
        [row | {"state": row["state"].replace("well", "NA")} for row in one] for one in tables()
    ]
    spec = spec_of({"kind": "category", "name": "state", "classes": ["NA", "ill"]})
    assert answer(Stats(), sites(rows, spec)).result.values["rows"] == 420


@pytest.mark.parametrize(
    "ends", [["2020-01-01", "2024-12-31"], [date(2020, 1, 1), date(2024, 12, 31)], [18_262, 20_088]]
)
def test_the_range_of_a_date_takes_dates(ends):
    knots = spec_of(more=[{"kind": "date", "name": "seen", "range": ends}]).columns[-1].knots
    assert (knots[0], knots[-1]) == (18_262, 20_088)


@pytest.mark.parametrize("ends", [["1.2.2020", "2024-12-31"], ["2024-01-01", "2020-01-01"], [None]])
def test_another_range_of_a_date_gets_an_example(ends):
    with pytest.raises(ValidationError, match=r'as in \["2015-01-01"'):
        spec_of(more=[{"kind": "date", "name": "seen", "range": ends}])
