"""The HTTP routes of `p2pfl serve`.

    GET  /, /v1/model   what the model takes and gives, and the limits
    POST /v1/predict    rows, whose format depends on the kind of model
    GET  /health        whether it takes requests, for a load balancer

Every answer names its model in a header, and an error is `{"error": sentence}`. Pages of other
sites are refused as by a node (`lan.transport.browsers`). There is neither TLS nor a password.
"""

from __future__ import annotations

import asyncio
import json
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from typing import Any

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler

from p2pfl.errors import NetworkError
from p2pfl.lan.addresses import join
from p2pfl.lan.transport.browsers import is_own_host, refusal
from p2pfl.prediction.following import Following, Served
from p2pfl.support.units import size_text

MODEL_HEADER = "P2pfl-Model"
JSON = "application/json"
ROWS_MAX = 100_000
"""Of a request; an answer can be hundreds of times as large as short rows."""

_BODY_TIMEOUT_S = 60.0
_DRAIN_S = 8.0
"""For requests that have begun before a stop; Docker kills a process ten seconds after it."""
_SHUTDOWN_S = 1.0
_ROUTES = "POST rows to /v1/predict, or GET /v1/model"


class Server[P](ABC):
    """Answers requests with the model that a source has in service.

    Args:
        source: of the model.
        bytes_max: of a request's body.
        hosts: names to accept in the Host header, besides addresses and this device's name.
    """

    def __init__(self, source: Following[P], bytes_max: int, hosts: Collection[str] = ()) -> None:
        self._source = source
        self._bytes_max = bytes_max
        self._hosts = {host.lower() for host in hosts}
        self._computing = asyncio.Semaphore(1)  # bounds the memory of tables and answers
        self._is_stopping = False
        self._open_requests = 0
        self._is_idle = asyncio.Event()
        self._is_idle.set()

    @asynccontextmanager
    async def listening(self, host: str, port: int) -> AsyncIterator[str]:
        """Serve for the duration of the block; yields `host:port`.

        At its end no connection is accepted any more, and requests that have begun are answered.

        Raises:
            NetworkError: the address is taken, or not of this device.
        """
        app = web.Application(
            middlewares=[self._counted, self._guard], client_max_size=self._bytes_max + 1
        )
        app.router.add_get("/", self._describe)
        app.router.add_get("/v1/model", self._describe)
        app.router.add_get("/health", self._health)
        app.router.add_post("/v1/predict", self._predict)
        runner = web.AppRunner(
            app, access_log=None, shutdown_timeout=_SHUTDOWN_S, auto_decompress=False
        )
        await runner.setup()
        try:
            try:
                await web.TCPSite(runner, host, port).start()
            except (OSError, UnicodeError) as error:
                why = str(getattr(error, "strerror", None) or error).rpartition(": ")[2]
                raise NetworkError(
                    f"cannot listen on {join(host, port)}: {why}; give another --port or --bind"
                ) from None
            yield join(*runner.addresses[0][:2])
        finally:
            try:
                await self._drain(runner)
            finally:
                await runner.cleanup()

    async def _drain(self, runner: web.AppRunner) -> None:
        """Wait for open requests, since aiohttp's own shutdown stops reading their bodies."""
        self._is_stopping = True
        for site in runner.sites:
            await site.stop()
        with suppress(TimeoutError):
            async with asyncio.timeout(_DRAIN_S):
                await self._is_idle.wait()

    @web.middleware
    async def _counted(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Count a request as open until its answer is sent."""
        if self._is_stopping:
            why = "the server is stopping; send the request again"
            response = error_response(HTTPStatus.SERVICE_UNAVAILABLE, why, self._source.model)
            response.force_close()
            return response
        self._open_requests += 1
        self._is_idle.clear()
        try:
            answer = await handler(request)
            with suppress(ConnectionError):
                await answer.prepare(request)
                await answer.write_eof()
            return answer
        finally:
            self._open_requests -= 1
            if not self._open_requests:
                self._is_idle.set()

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if why := refusal(request.headers, self._hosts):
            if not is_own_host(request.headers.get(hdrs.HOST, ""), self._hosts):
                why += ", or start `p2pfl serve` with --allow-host NAME"
            return error_response(HTTPStatus.FORBIDDEN, why)
        try:
            return await handler(request)
        except web.HTTPRequestEntityTooLarge:
            return self._too_large()
        except web.HTTPClientError as error:
            response = error_response(
                error.status, f"{error.reason}; {_ROUTES}", self._source.model
            )
            if hdrs.ALLOW in error.headers:
                response.headers[hdrs.ALLOW] = error.headers[hdrs.ALLOW]
            return response

    async def _describe(self, request: web.Request) -> web.Response:
        model = self._source.model
        limits = {"limits": {"bytes": self._bytes_max, "rows": ROWS_MAX}}
        return model_response(json.dumps(self._description(model) | limits).encode(), model)

    async def _health(self, request: web.Request) -> web.Response:
        model = self._source.model
        return model_response(json.dumps({"status": "ok", "model": model.id}).encode(), model)

    async def _predict(self, request: web.Request) -> web.Response:
        is_packed = request.headers.get(hdrs.CONTENT_ENCODING, "identity") != "identity"
        if is_packed or request.content_type.startswith("multipart/"):
            why = "send the rows as the body itself, unpacked, as with curl --data-binary @FILE"
            return error_response(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, why, self._source.model)
        if (request.content_length or 0) > self._bytes_max:
            return self._too_large()
        try:
            async with asyncio.timeout(_BODY_TIMEOUT_S):
                body = await request.read()
        except TimeoutError, ConnectionError, web.RequestPayloadError:
            why = f"the whole body did not arrive within {_BODY_TIMEOUT_S:g} s"
            return error_response(HTTPStatus.REQUEST_TIMEOUT, why, self._source.model)
        async with self._computing:
            if request.transport is None or request.transport.is_closing():
                return error_response(HTTPStatus.REQUEST_TIMEOUT, "the client has gone")
            return await asyncio.to_thread(self._answer, self._source.model, request, body)

    @abstractmethod
    def _description(self, model: Served[P]) -> dict[str, Any]:
        """Say what the model takes and gives."""

    @abstractmethod
    def _answer(self, model: Served[P], request: web.Request, body: bytes) -> web.Response:
        """Predict for the body of a request; it runs in a thread."""

    def _too_large(self) -> web.Response:
        why = (
            f"the body has more than {size_text(self._bytes_max)}; send the rows in parts, or "
            "start `p2pfl serve` with a larger --max-mb"
        )
        return error_response(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, why, self._source.model)


def model_response(
    body: bytes, model: Served[Any] | None, form: str = JSON, status: int = HTTPStatus.OK
) -> web.Response:
    """An answer that names its model, and is never cached."""
    headers = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
    if model is not None:
        headers[MODEL_HEADER] = model.id
    if form == JSON:
        body += b"\n"
    return web.Response(
        body=body, status=status, content_type=form, charset="utf-8", headers=headers
    )


def error_response(status: int, why: str, model: Served[Any] | None = None) -> web.Response:
    """A refusal, with its reason as JSON."""
    return model_response(json.dumps({"error": why}).encode(), model, status=status)
