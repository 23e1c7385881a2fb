"""What ordinarily differs between Linux and Windows or macOS gets a warning only if it harms."""

import multiprocessing
from dataclasses import replace

import numpy as np
import pytest
from torch.utils.data import DataLoader

from p2pfl.learning.task import build_learner, find_task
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
        join(np.zeros(3, np.float32)).epochs(1, DataLoader(range(4), **options))
        return "persistent_workers=True" in caplog.text

    assert list(Loops().together(a=program)) == [is_told]


def test_a_run_by_steps_finds_such_loaders_and_warns_once(caplog, monkeypatch):
    monkeypatch.setattr(multiprocessing, "get_start_method", lambda allow_none: "spawn")

    def program():
        _loaders = [DataLoader(range(4), num_workers=count) for count in (0, 1, 1)]
        join(np.zeros(3, np.float32)).steps(1)

    Loops().together(a=program)
    assert caplog.text.count("spawns its workers anew") == 1


@pytest.mark.slow
def test_a_task_with_epochs_is_warned_of_spawned_workers(caplog):
    task = find_task("digits")
    samples = list(zip(*task.train_data(), strict=True))
    loader = DataLoader(samples, 32, num_workers=1, multiprocessing_context="spawn")
    build_learner(replace(task, train_data=lambda: loader, epochs=3), swarm="it", seed=0)
    assert caplog.text.count("spawns its workers anew") == 1
    assert "at_least" not in caplog.text, "a task has no such setting"
