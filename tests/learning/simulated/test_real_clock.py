"""What a task's learner times on a device must not enter a simulated run."""

from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest
import torch

from p2pfl import Scenario
from p2pfl.learning.datasets import digits


@pytest.mark.extended
def test_a_run_with_adam_repeats_however_slow_the_machine_is(monkeypatch):
    task = SimpleNamespace(
        model=partial(torch.nn.Linear, 64, 10),
        train_data=digits().train,
        test_data=digits().test,
        optimizer=partial(torch.optim.Adam, lr=0.01),
    )
    scenario = Scenario(nodes=3, task={"name": task}, duration={"seconds": 1})
    first = scenario.run().trace.event_hash
    monkeypatch.setattr("time.thread_time", partial(next, count(0.0, 0.05)))
    assert first
    assert scenario.run().trace.event_hash == first
