"""`p2pfl serve` for a table: rows come as JSON or CSV, and the answer has the same format."""

from __future__ import annotations

import json
from collections.abc import Collection
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from typing import Any

from aiohttp import hdrs, web

from p2pfl.config import TableConfig
from p2pfl.errors import ConfigError
from p2pfl.prediction.server import JSON, Server, error_response, model_response
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.model.predictor import Predictor, embedders_for
from p2pfl.products.tables.model.site import read_options
from p2pfl.products.tables.serving import formats
from p2pfl.products.tables.serving.served_model import ModelSource, ServedModel
from p2pfl.storage.model_file import SavedModel

NOTES_HEADER = "P2pfl-Notes"

_NOTES_IN_HEADER = 3


class PredictionServer(Server[Predictor]):
    """Answers requests with the model of a table.

    Args:
        source, bytes_max, hosts: as for `Server`.
        options: how to read rows, where not as the model's site did.
    """

    def __init__(
        self,
        source: ModelSource,
        bytes_max: int,
        options: ReadOptions | None = None,
        hosts: Collection[str] = (),
    ) -> None:
        super().__init__(source, bytes_max, hosts)
        self._options = options or ReadOptions()

    def _description(self, model: ServedModel) -> dict[str, Any]:
        return formats.description(model)

    def _answer(self, model: ServedModel, request: web.Request, body: bytes) -> web.Response:
        predictor = model.predictor
        options = self._options
        given = formats.format_of(body, request.content_type)
        try:
            if request.charset and given != formats.IMAGE:
                try:
                    body = formats.as_utf8(body, request.charset)
                except LookupError:
                    why = f"the charset '{request.charset[:40]}' is not known; send UTF-8"
                    return error_response(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, why, model)
                given = formats.format_of(body, request.content_type)
                options = replace(options, encoding="utf-8")
            table, cells = formats.read_rows(predictor, body, given, options)
        except ConfigError as error:
            return error_response(HTTPStatus.BAD_REQUEST, str(error), model)
        notes = [*table.warnings, *predictor.cautions(table), *table.notes]
        if _answer_format(request.headers.get(hdrs.ACCEPT, ""), given) == JSON:
            return model_response(formats.json_answer(model, table, notes), model)
        response = model_response(formats.csv_answer(predictor, table, cells), model, formats.CSV)
        if notes:
            response.headers[NOTES_HEADER] = json.dumps(notes[:_NOTES_IN_HEADER])
        return response


def table_server(
    source: Path,
    model: str | None,
    saved: SavedModel,
    config: TableConfig,
    bytes_max: int,
    hosts: Collection[str],
) -> tuple[ModelSource, PredictionServer]:
    """Return what follows the models of `source`, beginning with `saved`, and their server."""
    models = ModelSource(source, model, embedders_for(source, config, quiet=True), saved)
    return models, PredictionServer(models, bytes_max, read_options(config), hosts)


def _answer_format(accept: str, given: str) -> str:
    """The format of the request, unless only the other one is asked for; JSON for an image."""
    named = [form for form in (JSON, formats.CSV) if form in accept.lower()]
    if given == formats.IMAGE:
        return JSON
    return named[0] if len(named) == 1 else given
