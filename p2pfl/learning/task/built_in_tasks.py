"""The tasks that can be named without a file."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any

from p2pfl.learning import datasets
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task_type import Task, source_digest


def _perceptron(*widths: int) -> Callable[[], Any]:
    """A torch model with ReLU between linear layers of these widths."""

    def model() -> Any:
        from torch import nn

        layers: list[nn.Module] = []
        for inputs, outputs in pairwise(widths):
            layers += [nn.Linear(inputs, outputs), nn.ReLU()]
        return nn.Sequential(*layers[:-1])

    return model


def _built_in(
    name: str,
    data: Callable[[], datasets.DataSet],
    model: Callable[[], Any],
    learning_rate: float | None = None,
) -> Task:
    return Task(
        name=name,
        model=model,
        train_data=lambda: data().train,
        test_data=lambda: data().test,
        learning_rate=learning_rate,
        digest=source_digest(name.encode()),
    )


BUILT_IN: dict[str, Task] = {
    task.name: task
    for task in (
        _built_in("digits", datasets.digits, _perceptron(64, 32, 10)),
        _built_in("digits-numpy", datasets.digits, lambda: MLP(64, 32, 10)),
        _built_in("mnist5k", datasets.mnist5k, _perceptron(784, 128, 10)),
        _built_in("digits-linear", datasets.digits, lambda: MLP(64, 10)),
        _built_in("mnist5k-linear", datasets.mnist5k, lambda: MLP(784, 10)),
        _built_in("breast-cancer", datasets.breast_cancer, lambda: MLP(30, 2), 0.02),
    )
}
