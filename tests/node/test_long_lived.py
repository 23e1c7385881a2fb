"""What must not change as a swarm grows old, and what its absent members cost in memory."""

from itertools import count

import numpy as np
import pytest

from p2pfl.build.memory_check import estimate_memory
from p2pfl.config import DeviceConfig
from p2pfl.learning.task import Task, build_learner
from p2pfl.machine import device
from p2pfl.node.memory import needed_bytes
from tests.absence.test_absences import MODEL, X, Y, learner_of


def test_a_stream_slowly_forgets_a_class_that_has_ceased_to_arrive(monkeypatch):
    torch = pytest.importorskip("torch")
    monkeypatch.setattr("p2pfl.learning.pytorch.learner._STREAM_ROWS", 64)

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return ((torch.ones(3), int(row >= 256)) for row in count())

    data = {"train_data": Stream, "test_data": lambda: (X, Y), "batch_size": 32}
    task = Task(name="drift", model=lambda: torch.nn.Linear(3, 3), **data)
    learner, counts = build_learner(task, swarm="drift", seed=0), []
    for steps in 3, 8, 20:
        while steps:
            steps -= learner.step(np.zeros(12, np.float32), steps, None).steps
        counts.append(learner.class_rows.tolist())
    first, soon_after, long_after = counts
    assert first == [64, 0, 0]
    assert 0 < soon_after[0] < soon_after[1]
    assert long_after == [0, 127, 0]


@pytest.mark.parametrize(("keys", "copies"), [({}, 4), ({"kept_models_bytes": 0}, 0)])
def test_teachers_count_in_the_estimate_but_only_warn(keys, copies, tmp_path, monkeypatch, caplog):
    config, learner = DeviceConfig(task="digits", **keys), learner_of(lambda: MODEL, (X, Y))
    need = needed_bytes(config, learner, has_files=False)
    monkeypatch.setattr(device, "memory", lambda: device.Memory(0, need, "this device"))
    assert estimate_memory(config, learner, tmp_path) == need + copies * 4 * learner.layout.size
    assert ("absent members' classes" in caplog.text) == bool(copies)
