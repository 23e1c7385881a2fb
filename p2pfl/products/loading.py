"""`p2pfl.load`: opens the saved model of a table or of a task."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, overload

from p2pfl.errors import ConfigError

if TYPE_CHECKING:
    from p2pfl.prediction.task_model import TaskModel
    from p2pfl.products.tables.model.predictor import Predictor


@overload
def load(
    path: str | os.PathLike[str],
    model: str | None = None,
    *,
    image_model: str | None = None,
    text_model: str | None = None,
    backbones: str | os.PathLike[str] | None = None,
) -> Predictor: ...
@overload
def load(path: str | os.PathLike[str], model: str | None = None, *, task: object) -> TaskModel: ...
def load(
    path: str | os.PathLike[str],
    model: str | None = None,
    *,
    task: object = None,
    image_model: str | None = None,
    text_model: str | None = None,
    backbones: str | os.PathLike[str] | None = None,
) -> Predictor | TaskModel:
    """Load a trained model, to predict with it.

        table = p2pfl.load("heart.safetensors")
        table.predict([{"age": 63, "sex": "male", "chol": 233}])

        keyboard = p2pfl.load("state/anna", task="keyboard.py")  # follows that node
        keyboard.predict(tokens, lengths)

    Args:
        path: a file from `p2pfl export`, or a node's state directory.
        model: one of those that `p2pfl models` lists there; by default the swarm's result.
        task: what builds the model, unless that is a table's: the path of a task file, which is
            executed, a task object, or a built-in name. Its data are not read.
        image_model, text_model, backbones: where a table's backbone is, as for `p2pfl node`.

    Raises:
        ConfigError: there is no model, it is damaged, or the task builds another one.
    """
    if os.fspath(path).endswith(".py"):
        raise ConfigError(f"{path} has no trained weights; call p2pfl.load(MODEL, task=FILE)")
    from p2pfl.saved_models import read_model

    if task is None:
        from p2pfl.config import TableConfig
        from p2pfl.products.tables.model.predictor import embedders_for, predictor_of

        path = Path(path).expanduser()
        folder = None if backbones is None else os.fspath(backbones)
        config = TableConfig(image_model=image_model, text_model=text_model, backbones=folder)
        return predictor_of(read_model(path, model), path, embedders_for(path, config))
    from p2pfl.prediction.task_model import TaskModel, follow_task

    if image_model or text_model or backbones:
        raise ConfigError("image_model, text_model and backbones are for a table; leave them out")
    path = Path(path).expanduser().absolute()  # the program may change its directory
    task = os.fspath(task) if isinstance(task, os.PathLike) else task
    return TaskModel(follow_task(path, model, task, read_model(path, model), allow_code=True))
