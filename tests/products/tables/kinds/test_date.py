import numpy as np

from p2pfl.products.tables.model.carry_over import carry_over
from p2pfl.products.tables.spec.fitting import fit_spec
from tests.products.tables.made_up import learner, site, trained

STORMS = np.random.default_rng(0).random(2000) < 0.5


def flights(count, days, **options):
    """A site whose flights are late on the days of a storm."""
    found = np.random.default_rng(1).integers(days, size=count)
    rows = [
        {
            "day": str(np.datetime64("2020-01-01") + np.timedelta64(at, "D")),
            "gate": gate % 50,
            "state": int(STORMS[at]),
        }
        for gate, at in enumerate(found)
    ]
    return site(rows, ignore=(), **options)


def test_single_days_are_learnt_and_carried_over_to_a_longer_time():
    here = flights(3000, 250)
    old = learner(here)
    weights = trained(old, 300)
    new = learner(here, fit_spec([flights(7000, 600).summary]))
    assert new.spec.features["day"].buckets > old.spec.features["day"].buckets
    carried = carry_over(old.network, weights, new.network, new.initial())
    assert min(old.evaluate(weights).accuracy, new.evaluate(carried).accuracy) > 0.98


def test_a_day_far_ahead_never_gets_the_weight_of_a_past_one():
    here = flights(3000, 250)
    spec = fit_spec([here.summary]).features["day"]
    past = here.table.features["day"]
    ahead = type(past)("day", np.r_[past.values.max() + np.arange(1, 5000), np.nan])
    assert not set(spec.bucket_of(ahead)) & set(spec.bucket_of(past))


def test_days_get_no_buckets_with_few_rows_or_for_a_quantity():
    assert not fit_spec([flights(3000, 250, kind="state=number").summary]).features["day"].buckets
    assert fit_spec([flights(500, 2000).summary]).version == 1
