import csv
import io

import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.products.tables.sums import newton
from p2pfl.products.tables.sums.arguments import Regress
from p2pfl.products.tables.sums.distributions import critical_value, p_value
from p2pfl.products.tables.sums.fit import Fit
from p2pfl.products.tables.sums.fit_sheet import fit_sheet
from tests.products.tables.sums.hospitals import COST, ILL, answer, refusal, sites, spec_of, tables

ALL = ("age", "pulse", "smoker", "pain")
EXTRA = {"kind": "number", "name": "extra", "range": [0, 100]}


def fit_of(rows, spec=None, columns=ALL, **arguments):
    outcome = answer(Regress(columns=columns, **arguments), sites(rows, spec))
    assert all(one == outcome.result for one in outcome.results)
    return Fit.model_validate(outcome.result.values)


def pooled(rows, *, is_linear=False, by_site=False, levels=("mild", "strong")):
    """statsmodels' coefficients, limits and p-values."""
    models = pytest.importorskip("statsmodels.api", reason="statsmodels is not installed")
    cases = [(at, row) for at, table in enumerate(rows) for row in table if row["pulse"] != ""]
    x = [
        [row["age"], row["pulse"], row["smoker"], *(row["pain"] == level for level in levels)]
        + ([at == site for site in range(len(rows))] if by_site else [1])
        for at, row in cases
    ]
    y = [row["cost"] if is_linear else row["state"] == "ill" for _, row in cases]
    x, y = np.array(x, float), np.array(y, float)
    found = models.OLS(y, x).fit() if is_linear else models.Logit(y, x).fit(disp=0, tol=1e-12)
    return np.c_[found.params, found.conf_int(), found.pvalues][: 5 if by_site else 6]


def figures(fit):
    terms = [term for term in fit.terms if not term.is_reference]
    return np.array([[term.coefficient, term.low, term.high, term.p] for term in terms])


def with_extra(rows, value):
    return [[row | {"extra": value(at, row)} for row in table] for at, table in enumerate(rows)]


@pytest.mark.slow
@pytest.mark.parametrize("by_site", [False, True])
@pytest.mark.parametrize("label", [ILL, COST], ids=["logistic", "linear"])
def test_a_fit_is_that_of_the_pooled_rows(label, by_site):
    fit = fit_of(tables(), spec_of(label), by_site=by_site)
    expected = pooled(tables(), is_linear=label is COST, by_site=by_site)
    np.testing.assert_allclose(figures(fit), expected, rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("ends", [[0, 1e6], [1e4, 1e4 + 100], [50, 50.1]])
def test_a_poor_range_in_the_spec_costs_no_precision(ends):
    spec = spec_of().model_dump()
    spec["columns"] = [{"kind": "number", "name": "age", "range": ends}, *spec["columns"][1:]]
    fit = fit_of(tables(), type(spec_of()).model_validate(spec))
    np.testing.assert_allclose(figures(fit), pooled(tables()), rtol=0, atol=1e-6)


@pytest.mark.parametrize("by_site", [False, True])
@pytest.mark.parametrize(
    "cells",
    [(48, 950, 20, 50), (19, 950, 10, 50), (18, 900, 30, 100), (12, 1990, 5, 10), (9, 900, 1, 100)],
)
def test_a_rare_event_gets_the_odds_ratio_of_its_fourfold_table(cells, by_site):
    """A site's events and rows without and with the risk factor, which may be strong, or nil."""
    table = [
        {"smoker": smoker, "state": "ill" if at < events else "well"}
        for smoker, (events, rows) in enumerate([cells[:2], cells[2:]])
        for at in range(rows)
    ]
    spec = spec_of().model_copy(update={"columns": spec_of().columns[2:3]})
    term = fit_of([table] * 3, spec, ("smoker",), by_site=by_site).terms[0]
    counts = 3 * np.array([cells[0], cells[1] - cells[0], cells[2], cells[3] - cells[2]])
    assert term.coefficient == pytest.approx(np.log(counts) @ [-1, 1, 1, -1], abs=1e-7)
    assert term.standard_error == pytest.approx(np.sqrt((1 / counts).sum()), abs=5e-7)


@pytest.mark.slow
def test_another_reference_and_unit_are_those_of_a_new_fit():
    fit = fit_of(tables()).restated({"PAIN": "Strong"}, {"age": 10})
    expected = pooled(tables(), levels=("none", "mild"))
    expected[0, :3] *= 10
    np.testing.assert_allclose(figures(fit), expected, rtol=0, atol=1e-6)
    assert [term.level for term in fit.terms if term.is_reference] == ["strong"]
    with pytest.raises(ConfigError, match="its levels are none, mild, strong"):
        fit.restated({"pain": "unbearable"}, {})
    with pytest.raises(ConfigError, match="'pain' is no number"):
        fit.restated({}, {"pain": 2})


@pytest.mark.parametrize("freedom", [1, 2, 7, 100, 20_000, 10**8])
def test_the_t_distribution_is_scipys(freedom):
    t = pytest.importorskip("scipy.stats", reason="scipy is not installed").t(freedom)
    assert critical_value(0.05, freedom) == pytest.approx(t.isf(0.025), rel=1e-6)
    for statistic in (0, 0.01, 1, -1.7, 1.8, 4, 30):
        assert p_value(statistic, freedom) == pytest.approx(2 * t.sf(abs(statistic)), rel=1e-6)


@pytest.mark.slow
def test_the_table_names_references_and_counts_what_is_left_out():
    rows = tables()
    rows[0][0] |= {"pain": "dull", "pulse": 60}
    missing = sum(row["pulse"] == "" for table in rows for row in table)
    sheet = fit_sheet(fit_of(rows))
    used = [row for table in rows for row in table[table is rows[0] :] if row["pulse"] != ""]
    painless = [row["state"] == "ill" for row in used if row["pain"] == "none"]
    assert sheet.title.startswith("Odds ratios for state = ill (against well), at site 0, site 1")
    assert sheet.rows[3][:4] == ["pain = none", str(len(painless)), str(sum(painless)), "reference"]
    assert sheet.notes[0] == (
        f"Of 420 rows with a value of state, {len(used)} were used and {missing + 1} left out. "
        f"Missing values: pulse {missing}. Levels that the spec does not list: pain 1."
    )
    odds = np.exp(pooled([used])[2, :3])
    assert sheet.rows[2][3:6] == [f"{one:.2f}" for one in odds]


def test_names_stay_text_in_a_spreadsheet():
    name = '=HYPERLINK("x")'
    column = {"kind": "category", "name": name, "levels": ["1-2", "3\t4"]}
    rows = [[row | {name: column["levels"][row["smoker"]]} for row in one] for one in tables()]
    fit = fit_of(rows, spec_of(COST, [column]), columns=(name, "age"))
    cells = list(csv.reader(io.StringIO(fit_sheet(fit).delimited("\t")), delimiter="\t"))
    assert [row[0] for row in cells[1:3]] == [f"'{name} = 1-2", f"'{name} = 3?4"]
    assert all(float(cell) for cell in cells[2][1:5])


def test_rows_of_an_earlier_question_can_be_kept():
    large = fit_of(tables())
    assert fit_of(tables(), columns=("age",)).rows.used > large.rows.used
    assert fit_of(tables(), columns=("age",), complete=ALL).rows.used == large.rows.used


@pytest.mark.slow
def test_by_site_leaves_out_a_site_with_one_class():
    rows = tables()
    rows[3] = [row | {"state": "ill"} for row in rows[3]]
    fit = fit_of(rows, by_site=True)
    np.testing.assert_allclose(figures(fit), pooled(rows[:3], by_site=True), rtol=0, atol=1e-6)
    assert fit.rows.one_class == sum(row["pulse"] != "" for row in rows[3])
    assert "from 3 of the 4 sites" in fit_sheet(fit).notes[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "sentence", "sums"),
    [
        (
            lambda at, row: row["age"] if at < 2 else "",
            "only 2 sites have complete rows of 10 people",
            1,
        ),
        (lambda at, row: 1e9 if at == 1 else 1.5, "'extra' has values far outside the spec's", 3),
        (lambda at, row: 1e99, "'extra' has values far outside the spec's", 3),
        (lambda at, row: int(row["age"] > 79.5), "'extra' is 0 in all but fewer than 10", 3),
        (lambda at, row: 37.2, "'extra' has the same value in all complete rows", 5),
        (lambda at, row: 2 * row["age"] - row["smoker"], "'age', 'smoker' and 'extra' follow", 5),
        (
            lambda at, row: row["cost"] / 1000 + 20 * (row["state"] == "ill"),
            "the classes are separated, wholly or nearly, by 'extra'",
            None,
        ),
        (
            lambda at, row: 5 * (row["state"] == "ill" and row["smoker"]),
            "has not converged in 20 steps, most likely since some rows are separated by 'smoker'",
            4 + newton.STEPS_MAX,
        ),
    ],
    ids=["sites", "huge", "vast", "flag", "constant", "dependent", "separated", "partly"],
)
def test_a_column_that_allows_no_fit_gets_one_sentence(value, sentence, sums):
    members = sites(with_extra(tables(), value), spec_of(more=[EXTRA]))
    text, taken = refusal(Regress(columns=("age", "smoker", "extra")), members)
    assert sentence in text
    assert taken == sums if sums else taken < 12


def test_by_site_refuses_a_column_that_only_tells_the_site():
    members = sites(with_extra(tables(), lambda at, row: 10 * at + 5), spec_of(more=[EXTRA]))
    text, _ = refusal(Regress(columns=("age", "extra"), by_site=True), members)
    assert text.startswith("'extra' cannot be told from the sites")


def test_a_label_that_follows_from_a_column_has_no_intervals():
    rows = with_extra(tables(), lambda at, row: row["cost"] / 100)
    text, _ = refusal(Regress(columns=("extra",)), sites(rows, spec_of(COST, [EXTRA])))
    assert "follows exactly from these columns" in text


@pytest.mark.parametrize(
    ("count", "sentence", "sums"),
    [
        (9, "'pain' is 'unbearable' in fewer than 10 people's complete rows", 3),
        (10, "'state' is 'ill' in all complete rows in which 'pain' is 'unbearable'", 4),
    ],
)
def test_a_rare_or_a_deciding_level_stops_before_the_fit(count, sentence, sums):
    rows = tables()
    for at in range(count):
        rows[at % 2][at] |= {"pain": "unbearable", "state": "ill"}
    text, taken = refusal(Regress(columns=("age", "pain")), sites(rows))
    assert (sentence in text, taken) == (True, sums)


def test_too_few_rows_for_the_terms_are_refused():
    more = [{"kind": "number", "name": f"x{at}", "range": [0, 1]} for at in range(12)]
    rng = np.random.default_rng(0)
    rows = [
        [row | {one["name"]: rng.random() for one in more} for row in table]
        for table in tables((12, 12, 12))
    ]
    question = Regress(columns=[one["name"] for one in more])
    text, _ = refusal(question, sites(rows, spec_of(COST, more)))
    assert text.startswith("36 complete rows are too few for 13 terms")
