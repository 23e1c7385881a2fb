"""What a report states of calibration, of the records, of the hold-out and of who took part."""

import numpy as np
import pytest

from p2pfl.core.results.seal import TRAINED, Unsigned, Why
from p2pfl.products.tables.model.figures.description import describe_rows
from p2pfl.products.tables.model.figures.measuring import of_two_classes
from p2pfl.products.tables.report.content import pool
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.outline import outlined_summary
from p2pfl.report.estimates import calibration_slope, chi_square_p
from p2pfl.report.figures import Confusion, Gain, Subgroup, Subgroups
from p2pfl.report.sites import read_sites
from p2pfl.results.seals.run_status import score_text
from tests.cli.commands import json_output, output
from tests.products.tables.made_up import patients, site
from tests.report.sealed import seal_of
from tests.report.test_command import model_of, page_of, swarm_of, with_figures

ROWS = {"north": patients(400, 1), "south": patients(300, 2, ages=(30, 60))}


@pytest.fixture(scope="module")
def clinics():
    return swarm_of({name: site(rows) for name, rows in ROWS.items()})


def with_all(swarm, **changes):
    return {name: with_figures(one, **changes) for name, one in swarm.stated.items()}


def cells_of(slope, rows=4000):
    rng = np.random.default_rng(0)
    log_odds = rng.normal(-0.5, 1.2, rows)
    truth = (rng.logistic(size=rows) < slope * log_odds).astype(int)
    return of_two_classes(truth, 1 / (1 + np.exp(-log_odds)))[0].cells


@pytest.mark.parametrize(
    ("statistic", "freedom"), [(3.841, 1), (5.991, 2), (11.07, 5), (18.307, 10)]
)
def test_the_chi_square_distribution_is_that_of_the_tables(statistic, freedom):
    assert chi_square_p(statistic, freedom) == pytest.approx(0.05, abs=1e-4)


@pytest.mark.parametrize("slope", [0.5, 1, 3])
def test_the_interval_of_the_calibration_slope_holds_the_true_one(slope):
    found = calibration_slope(cells_of(slope))
    assert 0.8 * slope < found.low < slope < found.high < 1.2 * slope


@pytest.mark.parametrize(("slope", "fault"), [(3, "too cautious"), (0.5, "too confident"), (1, "")])
def test_a_poor_calibration_stands_before_any_score(tmp_path, clinics, slope, fault):
    text = page_of(model_of(tmp_path, clinics, with_all(clinics, cells=cells_of(slope)))).text
    assert ("at face value" in text) == bool(fault)
    assert fault in text.partition("Right answers")[0]


@pytest.mark.parametrize("south", [{"calibration": "no rows"}, {}], ids=["new", "release 0.4"])
def test_it_says_if_the_test_records_were_used_for_calibration(tmp_path, clinics, south):
    facts = {"north": {"calibration": "test rows"}, "south": south}
    stated = {name: one | {"facts": facts[name]} for name, one in clinics.stated.items()}
    text = page_of(model_of(tmp_path, clinics, stated)).text
    assert ("adjusted to these very test records" in text) == bool(south)


def test_the_records_are_described_as_the_rows_have_it(tmp_path, clinics):
    rows = ROWS["north"] + ROWS["south"]
    ages = [row["age"] for row in rows]
    well = sum(row["state"] == "well" for row in rows)
    missing = np.mean([row["pulse"] == "" for row in rows])
    text = page_of(model_of(tmp_path, clinics)).text
    assert "Records700400300" in text
    assert f"state: well{well} ({well / 700:.0%})" in text
    assert f"age{np.mean(ages):.1f} ± {np.std(ages):.1f}" in text
    assert f"Values are missing for pulse ({missing:.0%})" in text
    assert "The rarer outcome, “well”, occurs in " in text
    assert "hidden layers of 64 and 64 units" in text


def test_a_column_of_zeros_and_ones_is_a_share_and_left_out_columns_are_named(tmp_path):
    rows = [row | {"smokes": int(at % 4 == 0)} for at, row in enumerate(patients(200))]
    swarm = swarm_of({"north": site(rows), "south": site(rows[:100])})
    stated = with_all(swarm, left_out=("'id' is left out at all sites.",))
    text = page_of(model_of(tmp_path, swarm, stated)).text
    assert "smokes: 125%25%25%" in text
    assert text.count("'id' is left out at all sites.") == 1


def test_a_description_does_not_tell_how_few_rows_have_a_class_or_lack_a_value():
    told = set()
    for few in (1, 8):
        rows = [{"state": "well", "ward": f"w{at % 2}"} for at in range(100)]
        rows[:few] = [{"state": "ill", "ward": ""}] * few
        one = site(rows, ignore=())
        found = describe_rows(one.summary, fit_spec([one.summary]), one.table)
        assert len(found.columns[0].levels) == 1
        told.add((*found.classes.values(), found.columns[0].missing))
    assert told == {(5, 95, 5)}


def described(rows):
    one = site(rows, ignore=())
    return describe_rows(one.summary, fit_spec([one.summary]), one.table)


@pytest.mark.parametrize(("usual", "rare"), [(1, 0), (0, 1), (1, 2), (0, 37.5)])
def test_a_mean_does_not_count_the_few_rows_that_differ(usual, rare):
    def told(few):
        values = [rare] * few + [usual] * (200 - few)
        return described([{"state": "ab"[at % 2], "x": x} for at, x in enumerate(values)]).columns

    assert told(1) == told(6) == told(9)
    assert told(10)[0].mean == pytest.approx(0.05 * rare + 0.95 * usual)


def test_a_rare_level_cannot_be_counted_beside_many_missing_values():
    wards = ["a"] * 100 + ["b"] * 80 + ["c"] * 2 + [""] * 18
    found = described([{"state": "ab"[at % 2], "ward": one} for at, one in enumerate(wards)])
    assert found.columns[0].levels == {"a": 100}


def test_a_class_of_the_study_that_a_site_lacks_gets_no_rows():
    spec = fit_spec([site(patients(300, severe=True)).summary])
    one = site(patients(200))
    summary = one.summary
    found = describe_rows(outlined_summary(spec, summary), spec, one.table)
    assert len(spec.classes) == 3
    assert {spec.classes[at]: rows for at, rows in found.classes.items()} == summary.label.levels


def test_a_count_that_a_site_has_blurred_is_not_printed_as_exact(tmp_path):
    def rows(well, women, gaps):
        return [
            {
                "state": "well" if at < well else "ill",
                "male": int(at >= women),
                "sex": 1 + (at < women),
                "pulse": "" if at < gaps else 60 + at % 30,
            }
            for at in range(200)
        ]

    tables = {"north": rows(100, 100, 0), "south": rows(8, 8, 1)}
    swarm = swarm_of({name: site(one, ignore=()) for name, one in tables.items()})
    text = page_of(model_of(tmp_path, swarm)).text
    assert "state: illabout 295 (74%)100 (50%)about 195 (97.5%)" in text
    assert "male: 1about 74%50%over 95%" in text
    assert "sex1.50 ± 0.50 (of 200 records)1.50 ± 0.50" in text
    assert "missing for pulse (under 10 records)" in text


@pytest.mark.parametrize(
    ("share", "words"),
    [
        (0.6, "The scores may be too good"),
        (0, "set aside and never"),
        (0.05, "a few test records"),
        (None, "p2pfl 0.4 did not"),
    ],
)
def test_it_says_where_it_is_not_known_that_test_records_are_new(tmp_path, clinics, share, words):
    text = page_of(model_of(tmp_path, clinics, with_all(clinics, unsure_share=share))).text
    assert words in text
    assert ("never trained on" in text) == (share == 0)


def test_a_later_run_whose_sites_state_no_earlier_ones_claims_nothing_of_them(tmp_path, clinics):
    text = page_of(model_of(tmp_path, clinics, run=2)).text
    assert "Not all earlier sites may be named" in text
    assert "never trained on" not in text


def test_a_class_is_not_called_absent_while_a_site_keeps_its_counts_to_itself(tmp_path):
    swarm = swarm_of({"north": site(ROWS["north"]), "south": site(patients(200, severe=True))})
    text = page_of(model_of(tmp_path, swarm, swarm.stated | {"south": {}})).text
    assert "Whether the model finds “severe”" in text
    assert "No site has a record" not in text


def test_sites_that_each_have_some_of_the_classes_are_better_together(tmp_path):
    def rows(*teams):
        return [
            {"state": f"t{team}", "word": f"w{team}", "n": at} for team in teams for at in range(90)
        ]

    teams = {"north": (0, 1), "south": (2, 3)}
    swarm = swarm_of({name: site(rows(*own), ignore=()) for name, own in teams.items()}, 30)
    file = model_of(tmp_path, swarm, with_all(swarm, gain=Gain(together=1, alone=1, margin=0.01)))
    text = page_of(file).text
    assert "Yes. The shared model knows 4 classes" in text
    assert json_output("report", file)["overall"]["comparison"]["verdict"] == "better"


@pytest.mark.parametrize(("together", "is_named"), [(0.889, False), (0.88, True)])
def test_the_verdict_on_one_site_allows_for_the_others(tmp_path, clinics, together, is_named):
    gains = {"north": together, "south": 0.9}
    stated = {
        name: with_figures(one, gain=Gain(together=gains[name], alone=0.9, margin=0.01))
        for name, one in clinics.stated.items()
    }
    text = page_of(model_of(tmp_path, clinics, stated)).text
    assert ("At north, the site's own model is the better one" in text) == is_named
    assert f"{together - 0.9:+.3f} ± 0.011" in text


def test_no_class_is_called_the_hardest_if_all_are_recognised_alike(tmp_path):
    swarm = swarm_of({"north": site(patients(300, severe=True))})
    matrix = tuple(Confusion(at, {at: 20}) for at in range(3))
    text = page_of(model_of(tmp_path, swarm, with_all(swarm, confusion=matrix))).text
    assert "It recognised 100% of the records of each class." in text
    assert "Did working together help?" not in text


def test_subgroups_name_their_sites_and_what_is_withheld(tmp_path, clinics):
    def told(*levels):
        groups = [Subgroup(level=level, rows=20, score=0.9) for level in levels]
        return (Subgroups(column="sex", groups=groups),)

    stated = {
        "north": with_figures(clinics.stated["north"], subgroups=told("f", "m")),
        "south": with_figures(clinics.stated["south"], subgroups=told("f")),
    }
    total = sum(one["test_rows"] for one in stated.values())
    text = page_of(model_of(tmp_path, clinics, stated)).text
    assert f"{total - 60} of {total} test records are withheld" in text
    assert "m20 only north" in text
    assert text.index("are withheld here") < text.index("In the records shown, its share of")
    assert "These shares come from different sites" in text


def test_a_score_of_some_sites_counts_only_their_rows(clinics):
    def told(stated):
        return score_text(seal_of(clinics.layout, clinics.weights, stated))

    north, south = clinics.stated["north"], clinics.stated["south"]
    rows = f"{south['test_rows']} to {north['test_rows']}"
    assert told(clinics.stated).endswith(f"the sites' mean on {rows} held-out rows each")
    assert told({"a": north, "b": north}).endswith(f"on {north['test_rows']} held-out rows each")
    text = told({"north": north, "south": south | {"scores": {"accuracy": 0.9}}})
    auc = north["scores"]["auc"]
    assert text == f"AUC {auc:.3f}, on {north['test_rows']} held-out rows of north"


def test_a_test_set_that_sites_share_counts_once(tmp_path, clinics):
    north = with_figures(clinics.stated["north"], gain=Gain(together=0.8, alone=0.7, margin=0.12))
    spec = fit_spec([site(rows).summary for rows in ROWS.values()])

    def overall(**stated):
        return pool(read_sites(seal_of(clinics.layout, clinics.weights, stated))[0], spec)

    alone = overall(a=north)
    shared = overall(a=north, b=north | {"loss": north["loss"] * (1 + 1e-7)})
    assert (shared.test_rows, shared.scores) == (alone.test_rows, alone.scores)
    assert shared.comparison.margin == pytest.approx(alone.comparison.margin)
    apart = overall(a=north, b=north | {"loss": north["loss"] * 1.001})
    assert apart.test_rows == 2 * alone.test_rows
    assert "They count once" in page_of(model_of(tmp_path, clinics, {"a": north, "b": north})).text


def test_a_partial_end_is_the_first_thing_that_a_report_says(tmp_path, clinics):
    unsigned = (Unsigned("b" * 32, "east", Why.DROPPED),)
    text = page_of(model_of(tmp_path, clinics, unsigned=unsigned, members=3)).text
    assert "validPartial result. This is not the result of the whole run, since east" in text
    assert "At 3 sites (east, north and south)" in text


def test_a_site_that_has_only_signed_is_not_said_to_have_trained(tmp_path, clinics):
    stated = {name: one | {"facts": {TRAINED: "10"}} for name, one in clinics.stated.items()}
    text = page_of(model_of(tmp_path, clinics, stated)).text
    assert "At 1 site" in text
    assert "It was signed, but not trained, by" in text


def test_export_prints_the_score_of_the_report_and_whose_rows_it_is_of(tmp_path, clinics):
    file = model_of(tmp_path, clinics)
    accuracy = json_output("report", file)["overall"]["scores"]["accuracy"]["value"]
    said = output(
        "export", tmp_path / f"state of {file.name}", tmp_path / "again.npz", "--model", "latest"
    )
    assert f"accuracy {accuracy:.3f} on the test data of north, south" in said


@pytest.mark.parametrize(("of_south", "total"), [(200, "500"), (0, "\N{EN DASH}")])
def test_training_rows_are_summed_only_if_all_scored_sites_tell_theirs(
    tmp_path, clinics, of_south, total
):
    rows = {"north": 300, "south": of_south}
    stated = {name: one | {"rows": rows[name]} for name, one in clinics.stated.items()}
    text = page_of(model_of(tmp_path, clinics, stated)).text
    assert text.partition("Tested on")[2].partition("All sites")[2].startswith(total)
