import numpy as np
import pytest

from p2pfl.products.tables.analytics.columns import column_report
from p2pfl.products.tables.analytics.drift import find_drifts
from p2pfl.products.tables.model.carry_over import carry_over
from p2pfl.products.tables.model.figures.importance import importance
from p2pfl.products.tables.model.predictor import Predictor
from p2pfl.products.tables.reading.description import describe
from p2pfl.products.tables.spec.agreement import Offer, decide
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec import Spec
from tests.products.tables.made_up import learner, orders, site, trained


def coded(*spellings, rows=40):
    """A site where the last spelling alone means ill."""
    states = ["well"] * (len(spellings) - 1) + ["ill"]
    found = [{"code": one, "state": state} for one, state in zip(spellings, states, strict=True)]
    return site(found * rows, ignore=(), kind="code=category", holdout=0)


def with_buckets(spec, buckets):
    columns = [
        one.model_copy(update={"buckets": buckets}) if one.bucket_count else one
        for one in spec.columns
    ]
    return spec.model_copy(update={"columns": tuple(columns)})


@pytest.mark.slow
@pytest.mark.parametrize("label", ["state", "cost"])
def test_levels_that_are_too_rare_to_be_published_are_learnt_and_never_named(label):
    rows = orders(2000)
    here = site(rows, label)
    one = learner(here)
    counts = here.table.features["supplier"].level_rows()
    published = here.summary.model_dump_json() + one.spec.model_dump_json()
    assert all((f'"{level}"' in published) == (count >= 10) for level, count in counts.items())
    found = one.evaluate(trained(one)).metrics
    assert found["auc"] > 0.97 if label == "state" else found["r2"] > 0.15


def test_an_additive_model_can_have_buckets():
    here = site(orders(2000))
    one = learner(here, Spec(**dict(fit_spec([here.summary])) | {"hidden": ()}))
    carried = carry_over(one.network, trained(one, 300), one.network, one.initial())
    assert one.evaluate(carried).metrics["auc"] > 0.95


def test_the_gradient_of_buckets_is_that_of_the_loss():
    rows = [row | {"state": f"class {at % 3}"} for at, row in enumerate(orders(1000))]
    one = learner(site(rows))
    examples, views = one.examples, one.layout.views
    batch = examples.inputs(np.arange(200)), examples.encoder.buckets[:200], examples.targets[:200]
    weights = trained(one, 5)
    gradient, unused, step = (np.zeros_like(weights) for _ in range(3))
    one.network.gradient(views(weights), *batch, views(gradient))
    views(step)["buckets"][:] = 0.1 * views(gradient)["buckets"]
    up, down = (
        one.network.gradient(views(w), *batch, views(unused))
        for w in (weights + step, weights - step)
    )
    assert (up - down) / 2 == pytest.approx(step @ gradient, rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("buckets", [4096, 8192, 16_384])
def test_what_buckets_have_learnt_is_carried_over_to_another_number_of_them(buckets):
    here = site(orders(2000))
    old = learner(here, with_buckets(fit_spec([here.summary]), 8192))
    new = learner(here, with_buckets(old.spec, buckets))
    carried = carry_over(old.network, trained(old, 300), new.network, new.initial())
    assert new.evaluate(carried).metrics["auc"] > 0.95


def test_a_column_that_acts_only_through_its_buckets_is_found_important():
    one = learner(site(orders(700, suppliers=300)))
    assert not one.spec.features["supplier"].levels
    supplier, weight = importance(one.network, trained(one, 300), one.examples).values()
    assert supplier > 0.1 > 5 * weight


def test_many_classes_get_fewer_buckets_and_a_private_model_gets_none():
    rows = [row | {"state": f"class {at % 100}"} for at, row in enumerate(orders(2000))]
    spec = fit_spec([site(rows).summary])
    assert spec.features["supplier"].buckets == 1024
    assert (spec.for_privacy().version, spec.for_privacy().features["supplier"].buckets) == (1, 0)


@pytest.mark.parametrize(
    "codes", [("AA", "Aa", "aa"), ("AaBb", "aabb"), ("250.1", "250.10"), ("7", "007"), ("mA", "MA")]
)
def test_codes_that_differ_in_case_or_zeros_stay_different(codes):
    here = coded(*codes)
    one = learner(here)
    assert sorted(one.spec.features["code"].levels) == sorted(codes)
    assert f"  categories: code ({len(codes)})" in describe(here.table)
    assert column_report({"a": here.summary.columns[0]}).sites["a"].counts == (40,) * len(codes)
    assert not find_drifts(here.summary, here.table)
    model = Predictor(one.spec, trained(one, 200))
    predicted = [model.predict([{"code": code}])[0] for code in codes]
    assert predicted == ["well"] * (len(codes) - 1) + ["ill"]


@pytest.mark.parametrize(
    ("spellings", "rows"),
    [(("MALE", "Male", "male."), 40), (("No", "no"), 40), (("1", "1.0"), 40), (("M", "m"), 9)],
)
def test_spellings_of_one_word_or_number_are_one_level_and_that_is_said(spellings, rows):
    here = coded(*spellings, rows=rows)
    spec = fit_spec([here.summary])
    assert (spec.version, len(spec.features["code"].levels)) == (1, 1)
    named = " = ".join(map(repr, spellings))
    assert f"  spellings that count as one: {named} in code" in describe(here.table)


def test_classes_that_are_merged_are_named():
    rows = [{"age": at, "state": ["AA", "aa", "b"][at % 3]} for at in range(60)]
    notes = site(rows, ignore=(), kind="age=number").table.notes
    assert "spellings that count as one: 'AA' = 'aa' in state" in notes


def test_a_spelling_that_could_be_either_code_is_taken_for_neither():
    one = learner(coded("AA", "aa"))
    model = Predictor(one.spec, one.initial())
    assert "such as 'Aa'" in model.cautions(model.read([{"code": "Aa"}])[0])[0]


def test_sites_may_write_a_code_in_another_case_until_one_has_both():
    summaries = {"a": coded("F", "M", rows=400).summary, "b": coded("f", "m", rows=400).summary}
    offer = decide("a", summaries, [])
    assert len(offer.spec.features["code"].levels) == 2
    summaries["c"] = coded("M", "m", rows=10).summary
    offer = decide("a", summaries, [Offer.unpack(offer.pack())])
    assert offer.spec.features["code"].levels[1:] == ("M", "m")
