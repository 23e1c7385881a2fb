"""What ordinarily differs between Linux and Windows or macOS gets a warning only if it harms."""

import multiprocessing

import numpy as np
import pytest
from torch.utils.data import DataLoader

from tests.loop.programs import Loops, join


@pytest.mark.parametrize(("factor", "warnings"), [(1 + 2e-7, 0), (1.001, 1)])
def test_first_weights_may_differ_by_a_rounding(factor, warnings, caplog):
    def program(weights):
        with join(weights) as swarm:
            for _ in swarm.steps(5, wait_for=2):
                weights = swarm.mix(0.999 * weights)
        return swarm.result().tolist()

    first = np.linspace(-1, 1, 50, dtype=np.float32)
    a, b = Loops().together(a=lambda: program(first.copy()), b=lambda: program(factor * first))
    assert a == b
    assert caplog.text.count("first weights differ") == warnings


@pytest.mark.parametrize(
    ("default", "options", "is_told"),
    [
        ("spawn", {"num_workers": 1}, True),
        ("fork", {"num_workers": 1, "multiprocessing_context": "spawn"}, True),
        ("spawn", {"num_workers": 1, "persistent_workers": True}, False),
        ("spawn", {}, False),
        ("fork", {"num_workers": 1}, False),
    ],
)
def test_spawned_workers_are_named_before_any_batch(default, options, is_told, caplog, monkeypatch):
    monkeypatch.setattr(multiprocessing, "get_start_method", lambda allow_none: default)

    def program():
        with join(np.zeros(3, np.float32)) as swarm:
            swarm.epochs(1, DataLoader(range(4), **options))
            return "persistent_workers=True" in caplog.text

    assert list(Loops().together(a=program)) == [is_told]
