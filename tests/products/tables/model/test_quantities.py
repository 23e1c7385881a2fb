import numpy as np
import pytest

from p2pfl.products.tables.model.predictor import Predictor
from p2pfl.products.tables.spec.agreement import decide
from p2pfl.products.tables.spec.fitting import fit_spec
from tests.products.tables.made_up import learner, site, trained

X = np.random.default_rng(0).normal(size=300).round(3)


def quantity(values, x=X, **options):
    columns = {f"x{at}": one for at, one in enumerate(np.atleast_2d(x))}
    return site(columns | {"cost": values}, "cost", ignore=(), kind="cost=number", **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "bounds"),
    [
        (np.exp(5 + X), (0, None)),
        (1 / (1 + np.exp(X)), (0, 1)),
        (100 / (1 + np.exp(X)), (0, 100)),
        ((3 + 2 * X).clip(1, 5), (1, 5)),
        (X, (None, None)),
    ],
)
def test_predictions_stay_within_bounds_that_no_single_row_gives_away(values, bounds):
    here = quantity(values)
    one = learner(here)
    assert (one.spec.label.low, one.spec.label.high) == bounds
    assert (here.summary.withheld().low, here.summary.withheld().high) == (None, None)
    predicted = Predictor(one.spec, trained(one, 200)).predict({"x0": [-1e6, 1e6]})
    assert predicted.min() == bounds[0] if bounds[0] is not None else predicted.min() < X.min()
    assert predicted.max() == bounds[1] if bounds[1] else predicted.max() > values.max()


def test_bounds_widen_for_a_small_site_and_stay_wide_while_it_is_away():
    summaries = {"a": quantity(np.exp(5 + X)).summary}
    offer = decide("a", summaries, [])
    refunds = {"b": quantity(X[:20] - 5, X[:20]).summary}
    wider = decide("a", summaries | refunds, [offer])
    assert (offer.spec.label.low, wider.spec.label.low) == (0, None)
    grown = {"a": quantity(np.exp(5 + np.tile(X, 2)), np.tile(X, 2)).summary}
    later = decide("a", grown, [wider])
    assert (later.spec.rows, later.spec.label.low) == (600, None)


def test_labels_beyond_pinned_bounds_get_a_warning(caplog):
    spec = fit_spec([quantity(np.exp(5 + X)).summary])
    learner(quantity(X, pinned=spec), spec)
    assert "'cost' lies outside the spec's bounds, 0 to inf" in caplog.text


@pytest.mark.extended
def test_a_heavy_tail_is_not_learnt_by_heart():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(8, 4000)).round(2)
    costs = np.exp(4 + 0.4 * x[0] + rng.normal(0, 1.3, 4000))
    one = learner(quantity(costs, x, holdout=0.5))
    weights = one.initial()
    late = []
    for _ in range(60):
        weights = weights + one.step(weights, 40, None).delta
        late = [*late[-9:], weights]
    assert one.evaluate(np.mean(late, axis=0)).metrics["r2"] > 0
    assert np.std([one.evaluate(each).metrics["r2"] for each in late]) < 0.01  # whenever it stops
