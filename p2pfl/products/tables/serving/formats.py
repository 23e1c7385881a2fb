"""Turns the body of a request into rows, and their predictions into the body of an answer.

Rows are read by `Predictor.read`, as in `p2pfl predict`, and never written to the disk. A request
holds its images, in base64 or as the whole body; it can never name a file.
"""

from __future__ import annotations

import base64
import codecs
import io
import json
import re
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import TaskError
from p2pfl.prediction.server import JSON, ROWS_MAX
from p2pfl.products import media
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.columns.table import Cells, Table
from p2pfl.products.tables.model.predictions_file import predictions_csv
from p2pfl.products.tables.model.predictor import Predictor, require_readable
from p2pfl.products.tables.serving.served_model import ServedModel

CSV = "text/csv"
IMAGE = "image/*"

_NO_CHARSETS = ("idna", "punycode", "unicode-escape", "raw-unicode-escape", "undefined")
"""Python decodes these too, though they are no character sets; some take very long."""
_BEGINS_AS_JSON = re.compile(rb'(\xef\xbb\xbf)?\s*(\[\s*[{\]]|\{\s*["}])')
_JSON_SHAPE = 'expected one row as {"column": value, ...}, or a list of such rows'


def format_of(body: bytes, content_type: str) -> str:
    """`JSON`, `CSV` or `IMAGE`; the body decides if the type is none, as with curl's default."""
    if content_type in (JSON, CSV):
        return content_type
    if content_type.startswith("image/") or media.is_image(body):
        return IMAGE
    return JSON if _BEGINS_AS_JSON.match(body) else CSV


def as_utf8(body: bytes, charset: str) -> bytes:
    """Recode a body from the character set that its request names.

    Raises:
        LookupError: there is no such character set.
        TaskError: the body is not written in it.
    """
    if not charset.isprintable() or codecs.lookup(charset).name in _NO_CHARSETS:
        raise LookupError(charset)
    try:
        return body.decode(charset).removeprefix("\ufeff").encode()
    except UnicodeError:
        raise TaskError(
            f"the body is not {charset[:40]}, as its Content-Type says; name the right charset"
        ) from None


def read_rows(
    predictor: Predictor, body: bytes, form: str, options: ReadOptions
) -> tuple[Table, Cells]:
    """Read a body in one of the formats.

    Raises:
        TaskError: it is malformed, too long, lacks a column, or has a cell that cannot be read.
    """
    if not body.strip():
        raise TaskError("the request has no body; send rows as JSON or CSV")
    rows: object = io.BytesIO(body)
    if form != CSV:
        rows = _json_rows(body) if form == JSON else _image_row(predictor, body)
    table, cells = predictor.read(rows, replace(options, is_request=True, check_rows=_check_count))
    require_readable(table)
    return table, cells


def _image_row(predictor: Predictor, body: bytes) -> list[dict[str, Any]]:
    if [*predictor.spec.kinds.values()] != ["image"]:
        raise TaskError("the body is an image, and the model reads rows; send them as JSON or CSV")
    return [{predictor.columns[0]: base64.b64encode(body).decode()}]


def _json_rows(body: bytes) -> list[dict[str, Any]]:
    try:
        found = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise TaskError(f"the body is not JSON: {error}") from None
    rows = found if isinstance(found, list) else [found]
    _check_count(len(rows))
    for number, row in enumerate(rows, start=1):
        if not isinstance(row, dict):
            raise TaskError(f"row {number} is no object; {_JSON_SHAPE}")
        for name, value in row.items():
            if isinstance(value, list | dict):
                raise TaskError(f"'{name[:40]}' of row {number} is no single value; {_JSON_SHAPE}")
    return rows


def _check_count(rows: int) -> None:
    if rows > ROWS_MAX:
        raise TaskError(f"the request has {rows:,} rows, at most {ROWS_MAX:,} fit; send parts")


def csv_answer(predictor: Predictor, table: Table, cells: Cells) -> bytes:
    """The rows with their predictions, as `p2pfl predict` writes them."""
    return predictions_csv(cells, predictor.spec.classes, predictor.outputs(table), cells.separator)


def json_answer(model: ServedModel, table: Table, notes: list[str]) -> bytes:
    """One prediction for each row, in their order."""
    predictor = model.predictor
    predictions = _predictions(predictor, predictor.outputs(table))
    answer = {"model": model.id, "label": predictor.label, "predictions": predictions}
    return json.dumps(answer | {"notes": notes}).encode()


def _predictions(predictor: Predictor, outputs: NDArray[np.float64]) -> list[dict[str, Any]]:
    names = predictor.spec.classes
    if not names:
        return [{"prediction": value} for value in outputs.tolist()]
    likeliest = predictor.classes[outputs.argmax(axis=1)].tolist()
    return [
        {"prediction": best, "probabilities": dict(zip(names, chances, strict=True))}
        for best, chances in zip(likeliest, outputs.round(6).tolist(), strict=True)
    ]


def description(model: ServedModel) -> dict[str, Any]:
    """What the model predicts, and from which columns."""
    spec = model.predictor.spec
    columns = [
        {"name": column.name, "kind": column.kind, "optional": column.optional}
        | ({} if column.known_levels is None else {"levels": column.known_levels})
        | ({} if column.backbone is None else {"backbone": column.backbone.name})
        for column in spec.columns
    ]
    return {
        "model": model.id,
        "label": spec.label.name,
        "classes": spec.classes,
        "columns": columns,
    }
