"""`p2pfl serve` for a task: a batch comes as JSON, and the model's outputs go back as JSON."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

import numpy as np
from aiohttp import web

from p2pfl.core.parameters.parameters import names_in
from p2pfl.errors import ConfigError, TaskError
from p2pfl.learning.user_code import user_errors
from p2pfl.ports import Predictor
from p2pfl.prediction.following import Served
from p2pfl.prediction.server import ROWS_MAX, Server, error_response, model_response
from p2pfl.prediction.task_model import age_of

OUTPUTS_MAX = 5_000_000
"""Numbers in an answer; a language model gives many thousands for each token."""

_FORM = 'expected a list of samples, or {"name": [...], ...} with such a list for each input'

type Batch = list[Any] | dict[str, list[Any]]


class TaskServer(Server[Predictor]):
    """Answers requests with the model of a task."""

    def _description(self, model: Served[Predictor]) -> dict[str, Any]:
        names = {key: names_in(model.saved.about, key) for key in ("classes", "columns")}
        return {"model": model.id, "age": age_of(model.saved), **names}

    def _answer(self, model: Served[Predictor], request: web.Request, body: bytes) -> web.Response:
        try:
            batch, rows = _read(body)
            outputs = _predict(model.predictor, _first_sample(batch))
            if rows * _size(outputs) > OUTPUTS_MAX:
                raise TaskError(
                    f"the answer would have {rows * _size(outputs):,} numbers, at most "
                    f"{OUTPUTS_MAX:,} fit; send fewer samples"
                )
            if rows > 1:
                outputs = _predict(model.predictor, batch)
        except ConfigError as error:
            return error_response(HTTPStatus.BAD_REQUEST, str(error), model)
        answer = {"model": model.id, "outputs": _plain(outputs)}
        return model_response(json.dumps(answer).encode(), model)


def _read(body: bytes) -> tuple[Batch, int]:
    """Return the batch of a request, and its number of samples."""
    try:
        batch = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise TaskError(f"the body is not JSON: {error}; {_FORM}") from None
    inputs = list(batch.values()) if isinstance(batch, dict) else [batch]
    if not (inputs and all(isinstance(one, list) and one for one in inputs)):
        raise TaskError(f"the body has no samples; {_FORM}")
    if len(lengths := sorted({len(one) for one in inputs})) > 1:
        raise TaskError(f"the inputs have {lengths[0]} to {lengths[-1]} samples, expected as many")
    if lengths[0] > ROWS_MAX:
        raise TaskError(f"the request has {lengths[0]:,} samples, at most {ROWS_MAX:,} fit")
    for one in inputs:
        _check_values(one)
    return batch, lengths[0]


def _check_values(samples: list[Any]) -> None:
    if all(isinstance(one, str) for one in samples):
        return
    try:
        array = np.array(samples, object)  # or one long text would be allotted to every value
        if not all(isinstance(one, int | float) for one in array.ravel()):
            raise TypeError
        is_valid = bool(np.isfinite(array.astype(float)).all())
    except TypeError, ValueError, OverflowError:
        is_valid = False
    if not is_valid:
        raise TaskError("the samples of an input must be texts, or finite numbers of one shape")


def _first_sample(batch: Batch) -> Batch:
    return batch[:1] if isinstance(batch, list) else {key: one[:1] for key, one in batch.items()}


def _predict(predictor: Predictor, batch: Batch) -> Any:
    with user_errors(f"the model refuses these samples{_hint(batch)}"), np.errstate(all="ignore"):
        return predictor.predict(batch)


def _hint(batch: Batch) -> str:
    """Name the likely mistake, since a model's own error speaks of its matrices."""
    if isinstance(batch, dict):
        return " (if it takes no names, send the list alone)" if len(batch) == 1 else ""
    return " (send a single one as [[...]])" if isinstance(batch[0], int | float) else ""


def _size(outputs: Any) -> int:
    if isinstance(outputs, Mapping | list | tuple):
        return sum(map(_size, outputs.values() if isinstance(outputs, Mapping) else outputs))
    return int(getattr(outputs, "size", 1))


def _plain(outputs: Any) -> Any:
    """Convert outputs to JSON values; a number that is not finite becomes null."""
    if isinstance(outputs, Mapping):
        return {str(key): _plain(one) for key, one in outputs.items()}
    if isinstance(outputs, list | tuple):
        return [_plain(one) for one in outputs]
    array = np.asarray(outputs)
    if array.dtype.kind == "f":
        return np.where(np.isfinite(array), array.astype(object), np.asarray(None)).tolist()
    return array.tolist() if array.dtype.kind in "biuU" else None
