import numpy as np
import pytest

from p2pfl.core.parameters import CHUNK, Entry, Layout
from p2pfl.errors import LearnerError, WireError
from p2pfl.lockstep.rules import coding

SIZES = {"one": 1, "odd": 129, "none": 0, "long": CHUNK + 200, "norm.running_mean": 3}
LAYOUT = Layout(tuple(Entry(name, (size,)) for name, size in SIZES.items()))
ZEROS = np.zeros(LAYOUT.size, np.float32)


def encoded(delta):
    return coding.encode(LAYOUT, LAYOUT.views(delta).values(), ZEROS)


def added(*updates):
    x = ZEROS.copy()
    parts = [part.copy() for part in coding.add(LAYOUT, x, updates)]
    assert np.concatenate(parts).tobytes() == x.tobytes()
    return x


@pytest.mark.parametrize("density", [1.0, 0.003, 0.0])
def test_a_value_is_off_by_at_most_a_fourteenth_of_the_largest_in_its_array(density):
    rng = np.random.default_rng(0)
    delta = np.float32(rng.normal(size=LAYOUT.size) * (rng.random(LAYOUT.size) < density))
    delta[-4] = density  # in a block that is not full
    LAYOUT.views(delta)["odd"][:] *= 1e-6
    data = encoded(delta)
    coding.check(LAYOUT, data)
    x = added(coding.Weighted(data, 1.0, 1.0))
    for name, ours in LAYOUT.views(delta).items():
        bound = 1.0001 * np.abs(ours).max(initial=0) / 14
        assert (np.abs(LAYOUT.views(x)[name] - ours) <= bound).all()
    assert not x[delta == 0].any()
    assert coding.norm(LAYOUT, data) == pytest.approx(np.linalg.norm(x), rel=0.02)
    assert (data.size == coding.nbytes_max(LAYOUT)) == (density == 1)


def test_trained_values_and_statistics_have_their_own_factors():
    data = encoded(ZEROS + 7)
    x = added(coding.Weighted(data, 2.0, 0.5), coding.Weighted(data, 1.0, 0.0))
    assert set(x[:-3]) == {21}
    assert set(x[-3:]) == {3.5}


@pytest.mark.parametrize("value", [np.nan, np.inf, -1e30])
def test_weights_that_have_diverged_are_not_encoded(value):
    delta = ZEROS.copy()
    delta[500] = value
    with pytest.raises(LearnerError):
        encoded(delta)


@pytest.mark.parametrize("scale", [np.nan, np.inf, -1.0, 1e13, 0.0])
def test_a_wrong_scale_is_refused(scale):
    data = encoded(ZEROS + 1)
    data[:4].view("<f4")[0] = scale
    with pytest.raises(WireError):
        coding.check(LAYOUT, data)


@pytest.mark.parametrize("end", [0, 5, -1])
def test_a_short_update_is_refused(end):
    with pytest.raises(WireError, match="bytes, expected"):
        coding.check(LAYOUT, encoded(ZEROS + 1)[:end])
