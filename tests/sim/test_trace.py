"""The trace tells runs apart, and nothing else."""

import pytest

from tests.sim.trace import trace_of


@pytest.mark.extended
def test_a_seed_has_one_trace_and_another_seed_has_another():
    first = trace_of("seal", 0)
    kinds = [part.split("=")[0] for part in first.split()]
    assert kinds == ["events", "models", "requests", "status", "weights"]
    assert trace_of("seal", 0) == first != trace_of("seal", 9)
