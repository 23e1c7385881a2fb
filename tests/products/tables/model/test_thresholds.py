import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.products.tables.model.thresholds import chosen_classes, parse_thresholds

THREE = np.array([[0.8, 0.15, 0.05], [0.8, 0.05, 0.15], [0.5, 0.3, 0.2], [0.02, 0.9, 0.08]])


@pytest.mark.parametrize(
    ("given", "chosen"),
    [
        ([], "aaab"),
        (["B=0.1"], "babb"),
        (["b=0.2", "c=0.1"], "accb"),
        (["a=0.9"], "bcbb"),
        (["a=1", "b=1", "c=1"], "aaab"),
    ],
)
def test_a_class_is_named_from_its_threshold_on_and_not_below(given, chosen):
    found = chosen_classes(THREE, parse_thresholds(given, "abc"))
    assert "".join("abc"[at] for at in found) == chosen


@pytest.mark.parametrize(
    ("given", "classes", "error"),
    [
        ("0.1", "abc", "expected CLASS=0.1 with one of a, b"),
        ("d=0.1", "ab", "expected CLASS=0.1"),
        ("5", "ab", "expected a probability"),
        ("a=nan", "ab", "expected a probability"),
        ("0", "ab", "expected a probability"),
        ("0.1", "", "predicts a number"),
    ],
)
def test_a_threshold_that_means_nothing_is_refused(given, classes, error):
    with pytest.raises(ConfigError, match=error):
        parse_thresholds([given], classes)
