"""The figure that decides: the loss or a task's `monitor`, with its blocks."""

from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.results.blocks import BLOCKS, standard_error
from p2pfl.errors import TaskError
from p2pfl.learning.comparison.paired import Difference, joint_verdict
from p2pfl.learning.comparison.scoring import Scored
from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task import build_learner
from p2pfl.learning.task.task_loader import task_in_memory
from p2pfl.ports import Evaluation


def learner_of(**names):
    names = {"model": MLP(64, 10), "train_data": digits().train, "test_data": digits().test} | names
    return build_learner(task_in_memory(SimpleNamespace(**names)), swarm="s", seed=0)


def evaluation(**names):
    learner = learner_of(**names)
    return learner.evaluate(learner.initial())


def mean_of(blocks):
    rows, values = np.array(blocks).T
    return np.average(values, weights=rows)


def top_3(outputs, targets):
    above = outputs > outputs[np.arange(len(targets)), targets][:, None]
    return {"top_3": float((above.sum(1) < 3).mean())}


@pytest.mark.parametrize("eval_batch_size", [None, 100, 7])
def test_the_blocks_add_up_to_the_loss_and_the_accuracy(eval_batch_size):
    found = evaluation(eval_batch_size=eval_batch_size)
    assert len(found.blocks) >= BLOCKS
    assert mean_of(found.blocks) == pytest.approx(found.loss, rel=1e-4) == -found.merit
    assert mean_of(found.accuracy_blocks) == pytest.approx(found.accuracy)


def test_a_monitor_decides_and_leaves_the_accuracy_no_say_about_chance():
    found = evaluation(metrics=top_3, monitor=("top_3", "max"))
    assert found.merit == found.metrics["top_3"] == pytest.approx(mean_of(found.blocks))
    assert found.chance is None


def test_a_monitor_that_names_no_figure_is_a_fault():
    found = evaluation(metrics=top_3, monitor=("top3", "max"))
    assert "monitor names 'top3', but there are only loss, accuracy, top_3" in found.fault


@pytest.mark.parametrize("monitor", ["top_3", ("top_3", "up"), ("top_3",)])
def test_a_monitor_says_whether_higher_is_better(monitor):
    with pytest.raises(TaskError, match='expected a name and "max" or "min"'):
        learner_of(monitor=monitor)


def test_another_object_of_that_name_is_no_monitor():
    assert evaluation(monitor=object()).monitor is None


def test_a_sample_of_the_training_rows_leaves_the_test_data_in_place():
    x, y = digits().train
    learner = learner_of(train_data=(x[:50], y[:50]))
    before = learner.evaluate(learner.initial())
    assert learner.sample_training()(learner.initial()).samples == 50
    assert learner.evaluate(learner.initial()) == before


def test_the_users_figure_gives_the_verdict():
    assert (
        joint_verdict([Difference("accuracy", 0.95, 0.85, 0.01), Difference("loss", 1, 0.2, 0.1)])
        == "better"
    )

    def scored(loss, error):
        found = Evaluation(loss, 0.5, 10, {"error": error}, monitor=("error", "min"))
        return Scored(found, [found] * 10)

    assert joint_verdict(scored(9.0, 0.1).against(scored(1.0, 0.2))) == "better"


@pytest.mark.slow
def test_a_loss_that_sums_has_the_standard_error_of_a_sum():
    nn = pytest.importorskip("torch").nn
    of_mean, of_sum = (
        evaluation(model=lambda: nn.Linear(64, 10), loss=nn.CrossEntropyLoss(reduction=how))
        for how in ("mean", "sum")
    )
    shares = [standard_error(one.blocks)[0] / one.loss for one in (of_mean, of_sum)]
    assert shares[0] == pytest.approx(shares[1], rel=0.5)


@pytest.mark.slow
def test_metrics_is_called_although_the_step_never_runs_the_model():
    nn = pytest.importorskip("torch").nn

    def step(model, batch):
        return nn.functional.cross_entropy(batch[0] @ model.weight.T + model.bias, batch[1])

    names = {"model": lambda: nn.Linear(64, 10), "metrics": top_3, "monitor": ("top_3", "max")}
    found = evaluation(step=step, **names)
    assert (found.merit, found.accuracy) == (evaluation(**names).merit, None)
    assert len(found.blocks) >= BLOCKS
