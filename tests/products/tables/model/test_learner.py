import os

import numpy as np
import pytest

from p2pfl.errors import TaskError
from p2pfl.products.tables.model.carry_over import carry_over
from p2pfl.products.tables.model.scores import auc
from p2pfl.products.tables.spec.fitting import fit_spec
from tests.products.tables.made_up import learner, patients, site, trained, write

KINDS = {
    "two classes": lambda **more: site(patients(400, **more)),
    "three classes": lambda **more: site(patients(400, severe=True, **more)),
    "quantity": lambda **more: site(patients(400, **more), "cost"),
}


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
def test_the_default_model_learns_and_a_new_spec_keeps_its_predictions(kind):
    here = KINDS[kind]()
    old = learner(here)
    weights = trained(old, 1000)
    found = old.evaluate(weights)
    assert found.metrics["r2" if kind == "quantity" else "auc"] > 0.9
    elsewhere = KINDS[kind](seed=1, wards=["north"], ages=(60, 120))
    new = learner(here, fit_spec([here.summary, elsewhere.summary]))
    assert new.layout != old.layout
    carried = carry_over(old.network, weights, new.network, new.initial())
    before, after = old.predict_held_out(weights), new.predict_held_out(carried)
    assert np.abs(after - before).mean() < 0.05 * before.std()


@pytest.mark.slow
def test_a_new_class_starts_unlikely_and_leaves_the_others_as_they_were():
    here = KINDS["two classes"]()
    old = learner(here)
    weights = trained(old)
    new = learner(here, fit_spec([here.summary, KINDS["three classes"]().summary]))
    carried = carry_over(old.network, weights, new.network, new.initial())
    assert new.spec.classes == ("ill", "severe", "well")
    assert np.abs(new.predict_held_out(carried)[:, ::2] - old.predict_held_out(weights)).max() < 0.1


@pytest.mark.parametrize("kind", KINDS)
def test_the_gradient_is_that_of_the_loss_and_the_private_sum_agrees_with_it(kind):
    here = KINDS[kind]()
    spec = fit_spec([here.summary])
    for one in (learner(here, spec), learner(here, spec.for_privacy())):
        x, y = one.examples.encoder.encode(np.arange(20)), one.examples.targets[:20]
        buckets = one.examples.encoder.buckets[:20]
        weights, views = trained(one, 5), one.layout.views
        gradient, unused = np.empty_like(weights), np.empty_like(weights)
        one.network.gradient(views(weights), x, buckets, y, views(gradient))
        step = 1e-3 * gradient / np.linalg.norm(gradient)
        up, down = (
            one.network.gradient(views(w), x, buckets, y, views(unused))
            for w in (weights + step, weights - step)
        )
        assert (up - down) / 2e-3 == pytest.approx(np.linalg.norm(gradient), rel=0.02)
    assert one.network.clipped_sum(views(weights), x, y, 1e9) == pytest.approx(
        20 * gradient, abs=1e-4
    )
    assert np.linalg.norm(one.network.clipped_sum(views(weights), x[:1], y[:1], 0.01)) <= 0.010001


def test_the_weekday_of_a_date_can_be_learnt():
    offsets = np.random.default_rng(0).integers(1500, size=500).astype("timedelta64[D]")
    days = np.datetime64("2020-01-01") + offsets
    rows = [{"day": str(day), "state": "open" if np.is_busday(day) else "shut"} for day in days]
    one = learner(site(rows, ignore=()))
    assert one.evaluate(trained(one)).accuracy == 1


def test_held_out_rows_depend_on_neither_order_nor_growth():
    def held_out(rows):
        examples = learner(site(rows)).examples
        return {rows[at]["cost"] for at in examples.held_out}

    rows = patients(300)
    assert 40 < len(held_out(rows)) < 80
    assert held_out([dict(reversed(row.items())) for row in reversed(rows)]) == held_out(rows)
    assert held_out(rows[:200]) == held_out(rows) & {row["cost"] for row in rows[:200]}


def test_equal_rows_are_not_all_held_out_together():
    rows = [{"ward": f"w{at % 10}", "state": ["ill", "well"][at % 2]} for at in range(500)]
    examples = learner(site(rows, ignore=())).examples
    assert (
        {at % 10 for at in examples.train} == {at % 10 for at in examples.held_out} == {*range(10)}
    )


def test_a_file_that_grows_is_read_again_and_a_broken_one_costs_nothing(tmp_path):
    path, rows = tmp_path / "site.csv", patients(120)
    one = learner(site(write(path, rows[:100]), holdout=0))

    def reload():
        os.utime(path, ns=(0, path.stat().st_size))
        assert one.reload() == ""  # it may still be being written
        return one.reload()

    write(path, rows[:101])
    assert reload() == "site.csv was read again: 101 rows, 1 new, 0 gone"
    assert (one.samples, one.site.summary.rows) == (101, 100)
    write(path, rows)
    reload()
    assert (one.samples, one.site.summary.rows) == (120, 120)
    path.write_text("")
    with pytest.raises(TaskError):
        reload()
    assert one.samples == 120


def test_a_class_that_a_pinned_spec_lacks_is_named_with_its_row(tmp_path):
    spec = fit_spec([site(patients(100)).summary])
    rows = patients(20)
    rows[4]["state"] = "dead"
    with pytest.raises(TaskError, match="row 6: 'state' is 'dead', but the spec has"):
        learner(site(write(tmp_path / "a.csv", rows), pinned=spec), spec)


def test_auc_counts_ties_half():
    assert auc(np.array([False, False, True, True]), np.array([0.1, 0.5, 0.5, 0.9])) == 0.875
