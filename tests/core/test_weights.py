"""The owner of the weights lends read-only views, and tells of each replacement."""

import re
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.core.weights import Cause, Weights


def test_a_view_follows_changes_in_place_and_a_copy_does_not():
    weights = Weights(np.zeros(3, np.float32))
    view, copy = weights.read(), weights.copy()
    weights.writable()[:] = 1
    assert (view.sum(), copy.sum()) == (3, 0)
    with pytest.raises(ValueError, match="read-only"):
        view[0] = 2


def test_a_replacement_begins_a_lineage_and_leaves_the_old_array_to_work_under_way():
    weights, seen = Weights(np.zeros(3, np.float32), age=5), []
    weights.before_replacement.append(lambda age, _: seen.append((weights.age, age)))
    weights.after_replacement.append(lambda cause: seen.append((weights.age, cause)))
    old = weights.read()
    weights.replace(np.ones(3, np.float32), 9, Cause.CATCH_UP)
    assert seen == [(5, 9), (9, Cause.CATCH_UP)]
    assert (old.sum(), weights.read().sum(), weights.lineage, weights.version) == (0, 3, 1, 1)


def test_only_gossips_state_machine_reaches_into_the_vector():
    package = Path(p2pfl.__file__).parent
    users = {
        file.relative_to(package).parent.as_posix()
        for file in package.rglob("*.py")
        if re.search(r"(state|mixed)\.x\b", file.read_text(encoding="utf-8"))
    }
    assert users <= {"core/exchange"}
