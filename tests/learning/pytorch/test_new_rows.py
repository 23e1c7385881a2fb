"""Whatever the rows of a reload make fail, the learner goes on with the data that it had."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset, TensorDataset

from p2pfl.errors import LearnerError, TaskError
from p2pfl.learning.task import build_learner
from p2pfl.learning.task.task_loader import task_in_memory
from tests.build import test_service
from tests.build.test_arriving_data import until

start = test_service.start
IDS = np.arange(40) % 9
GOOD, MORE, BAD = IDS[:20], IDS, np.append(IDS, 9)


class Computed(Dataset):
    def __init__(self, ids):
        self.ids = ids

    def __len__(self):
        return len(self.ids)

    def __getitem__(self, row):
        return self.ids[row], self.ids[row] % 3


class Unreadable(Computed):
    def __getitem__(self, row):
        if self.ids[row] == 9:
            raise OSError("the file is cut off")
        return super().__getitem__(row)


def pair(ids):
    return ids, ids % 3


def loader(ids):
    return DataLoader(TensorDataset(*map(torch.tensor, pair(ids))), 4, drop_last=True)


def task_of(train, **names):
    def model():
        return nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 3))

    usual = {"model": model, "train_data": train, "test_data": pair(GOOD), "batch_size": 4}
    return SimpleNamespace(**usual | names)


def learner_of(task):
    return build_learner(replace(task_in_memory(task), is_embedded=True), swarm="shop", seed=0)


def two_passes(learner):
    return learner.step(learner.initial(), 22, None)


@pytest.mark.parametrize("form", [pair, loader, lambda ids: {"x": ids, "labels": ids % 3}])
def test_a_new_row_in_memory_is_refused_at_once_and_its_id_is_named(form):
    learner = learner_of(task := task_of(form(GOOD)))
    task.train_data = form(BAD)
    with pytest.raises(TaskError, match="the id 9, but the embedding '0' has 9 rows"):
        learner.reload()
    assert (learner.samples, two_passes(learner).steps) == (20, 22)


def test_a_single_new_row_is_tried_in_a_whole_batch():
    def step(model, batch):
        assert len(batch[0]) == 4
        return cross_entropy(model(batch[0]), batch[1])

    learner = learner_of(task := task_of(pair(np.arange(8)), step=step))
    task.train_data = pair(np.arange(9))
    assert learner.reload() == "9 training samples: 1 new, 0 forgotten"


def test_a_new_row_whose_loss_is_not_finite_is_refused():
    def rows(last):
        return {"x": np.append(np.zeros(8), last)[:, None], "y": np.zeros(9)}

    task = task_of(rows(1.0), test_data=rows(1.0), model=lambda: nn.Linear(1, 1))
    learner = learner_of(task)
    task.train_data = rows(np.nan)
    with pytest.raises(TaskError, match="loss is not finite"):
        learner.reload()


@pytest.mark.parametrize("form", [pair, Computed, Unreadable])
def test_test_data_with_a_bad_last_row_are_refused(form):
    learner = learner_of(task := task_of(pair(GOOD)))
    task.test_data = form(BAD)
    learner.reload()
    assert "test_data()" in learner.reloaded.fault
    assert learner.evaluate(learner.initial()).samples == 20


@pytest.mark.parametrize(("form", "cause"), [(Computed, "IndexError"), (Unreadable, "cut off")])
def test_a_late_failure_costs_one_cycle_and_brings_the_previous_data_back(form, cause):
    learner = learner_of(task := task_of(form(GOOD), shared=lambda name: name[0] == "1"))
    for ids in (MORE, BAD):
        task.train_data = form(ids)
        learner.reload()
    before = learner.state()["model:0.weight"]
    with pytest.raises(LearnerError):
        two_passes(learner)
    assert cause in learner.reloaded.fault
    np.testing.assert_array_equal(learner._module[0].weight.detach(), before)
    assert (learner.samples, two_passes(learner).steps) == (40, 22)


def test_the_first_data_return_if_the_previous_ones_fail_too():
    learner = learner_of(task := task_of(Computed(GOOD)))
    for ids in (MORE, BAD, BAD):
        task.train_data = Computed(ids)
        learner.reload()
    for _ in range(2):
        with pytest.raises(LearnerError):
            two_passes(learner)
    assert (learner.samples, two_passes(learner).steps) == (20, 22)


def test_a_failure_that_no_reload_can_have_caused_still_stops_the_learner():
    with pytest.raises(TaskError, match="IndexError"):
        two_passes(learner_of(task_of(pair(BAD))))


@pytest.mark.parametrize("raises", [False, True])
def test_a_stream_goes_on_after_a_bad_batch(raises):
    arrived = iter([IDS[:4], IDS[:4], BAD[-4:], *[IDS[:4]] * 30])

    def stream():
        for ids in arrived:
            if raises and 9 in ids:
                raise OSError("the line is cut off")
            yield pair(ids)

    learner = learner_of(task_of(stream))
    with pytest.raises(LearnerError):
        two_passes(learner)
    assert two_passes(learner).steps == 22


async def test_a_service_names_a_late_failure_and_trains_on(start):
    async with start(task=(task := task_of(Computed(GOOD)))) as node:
        task.train_data = Computed(BAD)
        node.reload()
        await until(lambda: node.status()["refused_reload"])
        status = node.status()
        assert "IndexError" in status["refused_reload"]
        assert status["rows"] == 20
        await until(lambda: node.status()["own_steps"] > status["own_steps"])


async def test_a_stream_whose_source_stays_down_rolls_no_weights_back(start, caplog):
    arrived = iter([IDS[:4]] * 200)

    def stream():
        yield from map(pair, arrived)
        raise OSError("the source is down")

    async with start(task=task_of(stream)) as node:
        await until(lambda: node.status()["faults"].get("training", 0) >= 3)
    assert "rolled back" not in caplog.text
