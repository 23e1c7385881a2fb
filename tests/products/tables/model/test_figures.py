"""The figures in a table's receipt: that they are right, and that none describes a few rows."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.core.results.seal import FIGURES_BYTES_MAX
from p2pfl.errors import ConfigError
from p2pfl.products.tables.analytics import analyst
from p2pfl.products.tables.model.figures import grouping
from p2pfl.products.tables.model.figures.subgroups import check_subgroups
from p2pfl.report.figures import COLUMNS_MAX, Figures
from p2pfl.support.records import CELL_ROWS
from tests.products.tables.made_up import learner, patients, site, trained, write


def figures_of(one, weights):
    return Figures.unpack(one.examiner.examine(weights, in_detail=True).figures)


def with_analyst(one, monkeypatch, steps=250):
    monkeypatch.setattr(analyst, "STEPS_MIN", steps)
    found = analyst.Analyst(SimpleNamespace(latest=one), SimpleNamespace(name="here"))
    one.examiner.analytics = found
    return found


def reread(one, path, rows):
    write(path, rows)
    assert any(one.reload() for _ in range(3))


@pytest.mark.extended
@given(st.lists(st.integers(0, 30), min_size=CELL_ROWS, max_size=200), st.lists(st.integers(0, 30)))
def test_groups_by_value_ascend_and_are_large_enough_wherever_the_borders_lie(values, borders):
    values = np.array(values, float)
    groups = [values[rows] for rows in grouping.members(grouping.by_value(values, 20, borders))]
    assert min(map(len, groups)) >= CELL_ROWS
    assert all(low.max() < high.min() for low, high in pairwise(groups))


@given(st.lists(st.integers(0, 40), min_size=1, max_size=8).filter(any))
def test_neither_a_published_group_nor_the_withheld_rest_is_small(sizes):
    kept = grouping.publishable(np.repeat(np.arange(len(sizes)), sizes), [], most=5)
    rest = sum(sizes) - sum(sizes[at] for at in kept)
    assert all(sizes[at] >= CELL_ROWS for at in kept)
    assert not kept or rest == 0 or rest >= CELL_ROWS
    if min(sizes) >= CELL_ROWS:
        assert len(kept) == min(len(sizes), 5)


def test_a_column_that_differs_from_another_in_a_few_rows_gets_no_subgroups():
    rows = patients(600)
    for at, row in enumerate(rows):
        row["bed"] = "east" if at % 30 == 0 else row["ward"]
    one = learner(site(rows, subgroup=["ward", "bed"], holdout=0.5))
    wards, beds = figures_of(one, one.initial()).subgroups
    assert [group.level for group in wards.groups] == ["east", "west"]
    assert beds.groups == ()


def test_no_subgroup_has_a_recall_if_that_of_a_few_other_rows_would_follow():
    rows = patients(300, wards=("east",)) + patients(120, 1, wards=("north",), ages=(20, 54))
    one = learner(site(rows, subgroup="ward", holdout=0.5))
    east, north = figures_of(one, one.initial()).subgroups[0].groups
    assert 0 < north.rows * (1 - north.true) < CELL_ROWS
    assert (east.recalls, east.auc, north.recalls) == (None, None, None)


def test_subgroups_are_levels_or_ranges_with_their_own_exact_scores():
    one = learner(site(patients(900), subgroup=["WARD", "pulse", "ward"], holdout=0.5))
    weights = trained(one, 200)
    wards, pulses = figures_of(one, weights).subgroups
    examples = one.examples
    is_east = examples.table.features["ward"].codes[examples.held_out] == 0
    is_right = one.predict_held_out(weights).argmax(axis=1) == examples.truth
    assert wards.groups[0].rows == is_east.sum()
    assert wards.groups[0].score == pytest.approx(is_right[is_east].mean(), abs=1e-3)
    levels = ["under 66", "66 to under 73", "73 and over", "not recorded"]
    assert [group.level for group in pulses.groups] == levels


def test_a_subgroup_of_a_column_that_the_model_does_not_read_is_refused_with_those_it_does():
    with pytest.raises(ConfigError, match=r"--subgroup 'cost' .* name one of age, ward, pulse"):
        check_subgroups(site(patients(50)).table, ["ward", "cost"])


@pytest.mark.slow
@pytest.mark.parametrize("label", ["state", "cost"])
def test_a_changed_row_changes_no_figure_and_ten_do(tmp_path, monkeypatch, label):
    rows = patients(300)
    path = write(tmp_path / "site.csv", rows)
    one = learner(site(path, label, subgroup="ward"))
    with_analyst(one, monkeypatch)
    weights = trained(one, 100)
    before = one.examiner.examine(weights, in_detail=True)
    assert Figures.unpack(before.figures).gain is not None
    for at in (one.examples.held_out[0], one.examples.train[0]):
        rows[at] |= {"age": 1000.5, "cost": 1e6}
        reread(one, path, rows)
        assert one.examiner.examine(weights, in_detail=True) == before
    reread(one, path, rows + patients(60, 1))
    assert one.examiner.examine(weights, in_detail=True).figures != before.figures


def test_an_outlier_shows_only_as_a_tenth_of_itself_in_any_mean():
    rows = patients(300)
    usual = learner(site(rows, "cost", subgroup="ward"))
    rows[usual.examples.held_out[0]]["cost"] = outlier = 1e7
    found = figures_of(learner(site(rows, "cost", subgroup="ward"), usual.spec), usual.initial())
    means = [band.true for band in found.errors.bands]
    means += [-residual.error for residual in found.errors.residuals]
    means += [group.true for group in found.subgroups[0].groups]
    assert outlier / 20 < max(means) < 1.01 * outlier / CELL_ROWS


def test_a_class_of_a_few_rows_has_no_auc_and_no_row_in_the_confusion_matrix():
    one = learner(site(patients(300, ages=(20, 73), severe=True)))
    counts = np.bincount(one.examples.truth)
    assert 0 < counts[1] < CELL_ROWS
    told = figures_of(one, trained(one, 200)).confusion
    assert 1 not in [row.true for row in told]
    assert counts.sum() - sum(sum(row.answers.values()) for row in told) >= CELL_ROWS

    rare = learner(site(patients(300, ages=(20, 50), wards=("east",))))
    assert "auc" in rare.evaluate(rare.initial()).metrics
    assert not rare.examiner.examine(rare.initial(), in_detail=False).evaluation.metrics


def test_a_site_with_few_held_out_rows_has_no_figures_of_them():
    one = learner(site(patients(100), holdout=0.05))
    assert 0 < len(one.examples.held_out) < CELL_ROWS
    found = figures_of(one, one.initial())
    assert found == Figures(description=found.description, unsure_share=0)


def test_only_an_examination_in_detail_has_figures():
    one = learner(site(patients(200)))
    assert one.examiner.examine(one.initial(), in_detail=False).figures == b""


def test_the_columns_of_the_rule_matter_and_the_others_do_not():
    one = learner(site(patients(600)))
    age, pulse, ward = figures_of(one, trained(one)).importance.values()
    assert age > ward > 10 * abs(pulse)


@pytest.mark.slow
def test_of_a_wide_table_the_columns_that_matter_are_found_and_the_figures_stay_small():
    rng = np.random.default_rng(0)
    columns = {f"x{at}": rng.integers(4, size=600) for at in range(60)}
    state = np.where(columns["x50"] + rng.normal(0, 0.5, 600) > 1.5, "ill", "well")
    one = learner(site(columns | {"state": state}, ignore=(), subgroup=list(columns)[:8]))
    found = figures_of(one, trained(one, 100))
    assert len(found.importance) == COLUMNS_MAX
    assert one.spec.columns[max(found.importance, key=found.importance.get)].name == "x50"
    assert len(found.pack()) < FIGURES_BYTES_MAX / 8


def test_the_analysts_model_is_trained_once_for_the_comparison(monkeypatch):
    one = learner(site(patients(400)))
    found = with_analyst(one, monkeypatch)
    gain = figures_of(one, -trained(one, 100)).gain
    assert gain.alone > 0.95
    assert gain.alone - gain.together > gain.margin
    alone = found._alone
    figures_of(one, one.initial())
    assert (found._alone, alone.steps) == (alone, 250)


@pytest.mark.extended
def test_the_model_alone_follows_the_node_at_a_fifth_until_its_rows_are_learnt(monkeypatch):
    one = learner(site(patients(400)))
    found = with_analyst(one, monkeypatch, steps=500)
    taken = []
    for own_steps in (20, 3750, 50_000, 90_000):
        node = SimpleNamespace(state=SimpleNamespace(own_steps=own_steps))
        node.result = lambda sealed, x=one.initial: SimpleNamespace(weights=x())
        asyncio.run(found._score(node, one))
        taken.append(found._alone.steps)
    assert taken == [500, 750, 1000, 1000]


def test_a_column_that_gives_the_label_away_is_named():
    rows = [row | {"drug": "yes" if row["state"] == "ill" else "no"} for row in patients(200)]
    one = learner(site(rows))
    (warning,) = figures_of(one, one.initial()).warnings
    assert warning.startswith("'drug' gives the answer away")
