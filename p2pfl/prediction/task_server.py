"""`p2pfl serve` for a task: a batch comes as JSON, and the model's outputs go back as JSON."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import is_dataclass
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

_FLOAT_MAX = sys.float_info.max
_FORM = 'expected a list of samples, or {"name": [...], ...} with such a list for each input'

type Batch = list[Any] | dict[str, Any]


class TaskServer(Server[Predictor]):
    """Answers requests with the model of a task."""

    def _description(self, model: Served[Predictor]) -> dict[str, Any]:
        names = {key: names_in(model.saved.about, key) for key in ("classes", "columns")}
        return {"model": model.id, "age": age_of(model.saved), **names}

    def _answer(self, model: Served[Predictor], request: web.Request, body: bytes) -> web.Response:
        try:
            batch, rows = _read(body)
            _check_size(_expected_size(model.predictor, batch, rows))
            outputs = _predict(model.predictor, batch)
            _check_size(_size(outputs))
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
    if not (isinstance(batch, dict | list) and any(one != [] for one in inputs)):
        raise TaskError(f"the body has no samples; {_FORM}")
    inputs = [one if isinstance(one, list) else [one] for one in inputs]
    if (rows := max(map(len, inputs))) > ROWS_MAX:
        raise TaskError(f"the request has {rows:,} samples, at most {ROWS_MAX:,} fit")
    for one in inputs:
        _check_values(one)
    return batch, rows


def _check_values(values: list[Any]) -> None:
    """Texts and numbers do not mix, or numpy would allot one long text to every value."""
    if all(isinstance(one, str) for one in values):
        return
    while values:
        leaves = (one for one in values if not isinstance(one, list))
        if not all(isinstance(one, int | float) and abs(one) <= _FLOAT_MAX for one in leaves):
            raise TaskError("the samples of an input must be texts, or finite numbers")
        values = [item for one in values if isinstance(one, list) for item in one]


def _expected_size(predictor: Predictor, batch: Batch, rows: int) -> int:
    """Extrapolate the answer's size from two small batches, before a large one fills the memory.

    It is 0 if the model refuses those, since that says nothing about the whole batch.
    """

    def first(samples: Any, count: int) -> Any:
        if isinstance(samples, dict):
            return {key: first(one, count) for key, one in samples.items()}
        return samples[:count] if isinstance(samples, list) and len(samples) == rows else samples

    with suppress(ConfigError):
        if rows > 3:
            two, three = (_size(_predict(predictor, first(batch, count))) for count in (2, 3))
            return two + (three - two) * (rows - 2)
    return 0


def _check_size(numbers: int) -> None:
    if numbers > OUTPUTS_MAX:
        raise TaskError(
            f"the answer would have {numbers:,} numbers, at most {OUTPUTS_MAX:,} fit; send fewer "
            "samples"
        )


def _predict(predictor: Predictor, batch: Batch) -> Any:
    with user_errors(f"the model refuses these samples{_hint(batch)}"), np.errstate(all="ignore"):
        outputs = predictor.predict(batch)
    return vars(outputs) if is_dataclass(outputs) else outputs


def _hint(batch: Batch) -> str:
    """Name the likely mistake, since a model's own error speaks of its matrices."""
    if isinstance(batch, dict):
        return " (if it takes no names, send the list alone)" if len(batch) == 1 else ""
    return " (send a single one as [[...]])" if isinstance(batch[0], int | float) else ""


def _size(outputs: Any) -> int:
    if isinstance(outputs, Mapping | list | tuple):
        return sum(map(_size, outputs.values() if isinstance(outputs, Mapping) else outputs))
    return math.prod(getattr(outputs, "shape", ()))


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
