"""Serves `POST /v1/desk`, by which a command on another device asks a node (PROTOCOL section 8).

Whoever could be a member may ask. The route has the `Questions` of the state directory, but none
about keys, and gives out only what `storage/shown_models.py` lets leave the device.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Iterable, Mapping
from contextlib import AsyncExitStack, suppress
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

from aiohttp import web

from p2pfl.build.questions import KINDS, Questions
from p2pfl.build.saving import save_for_export
from p2pfl.errors import ConfigError
from p2pfl.lan.transport.browsers import is_from_browser
from p2pfl.lan.transport.desk_request import DESK_PATH, EXPORT, MODELS, SIGN_OF_LIFE_S
from p2pfl.lan.transport.listener import Listener
from p2pfl.lan.transport.outgoing import IS_BANNED
from p2pfl.machine.worker import background
from p2pfl.node import Node
from p2pfl.ports import Service
from p2pfl.product_loader import SPEC_FACT
from p2pfl.storage.state_files import COST_REQUEST, RESTORE_REQUEST
from p2pfl.support.text import one_line
from p2pfl.support.units import size_text

if TYPE_CHECKING:
    from p2pfl.storage.shown_models import ShownModels

log = logging.getLogger(__name__)

_QUESTION_BYTES_MAX, _QUESTION_S = 4096, 10.0
_STALLED_S, _POLL_S = 10.0, 0.1
_PIECE_BYTES, _PACED_PIECE_BYTES = 1 << 16, 1 << 12
_GUARDED = (
    "a node in robust mode, in a study or with a roster takes no command from another device; "
    "type it on that node's device"
)

type _Reply = tuple[Mapping[str, Any], Iterable[bytes]]
"""The line of JSON, and the bytes of a model that follow it."""


class DeskRoute:
    """The route of one node, whose state directory is `path`."""

    def __init__(self, node: Node, path: Path, questions: Questions, *, has_roster: bool) -> None:
        self._node, self._path, self._questions = node, path, questions
        self._is_guarded = has_roster or questions.is_study or not node.config.shares_decisions
        self._exporting = asyncio.Lock()  # each export holds a copy of the model
        self._writing: dict[int, tuple[str, float]] = {}
        """For whom each write waits, and since when; by the `id` of its response."""

    def mount(self, app: web.Application, _: Service, listener: Listener) -> None:
        """Add the route to the node's server."""

        async def answer(request: web.Request) -> web.StreamResponse:
            caller = await listener.rate_limit_packet(request)
            if self._node.trust.is_banned(caller):
                raise web.HTTPForbidden(text=f"{caller} {IS_BANNED}\n")
            if is_from_browser(request.headers):
                raise web.HTTPForbidden(text="a browser may give no command\n")
            kind, question = await _read(request)
            who = self._name_of(caller) or request.remote or caller[:8]
            if kind not in (MODELS, COST_REQUEST) and not self._is_guarded:
                asked = one_line(f"{who} asks: {kind.removesuffix('-request')} {question}".strip())
                log.info("%s", asked)
                self._node.recorder.notice("desk", asked)
            response = web.StreamResponse()
            with suppress(ConnectionError):
                await response.prepare(request)
                await self._respond(response, kind, question, who)
            return response

        app.router.add_post(DESK_PATH, answer)

    def _name_of(self, caller: str) -> str:
        describe = self._node.describe_keys
        name = describe()["desks"].get(caller) if describe else None
        return f"desk {name} ({caller[:8]})" if name else ""

    async def _respond(
        self, response: web.StreamResponse, kind: str, question: str, who: str
    ) -> None:
        """A caller that has gone does not cancel a decision, which would then be half done."""
        async with background(signs=_show_life(response)) as (signs,), AsyncExitStack() as turn:
            try:
                if kind == EXPORT:
                    await self._wait_for_export()
                    await turn.enter_async_context(self._exporting)
                line, model = await self._reply(kind, question, who)
            except ConfigError as error:
                line, model = {"refusal": self._without_path(str(error))}, ()
            signs.cancel()
            for chunk in chain([json.dumps(line).encode() + b"\n"], model):
                await self._send(response, chunk, who)

    async def _wait_for_export(self) -> None:
        """Wait for the export that is under way, or raise `ConfigError` once that stalls."""
        while self._exporting.locked():
            for who, since in self._writing.values():
                if (waited_s := self._node.clock() - since) > _STALLED_S:
                    raise ConfigError(
                        f"it sends one model at a time, and {who} has taken nothing of its own "
                        f"for {waited_s:.0f} s; stop that export, or name another member"
                    )
            await asyncio.sleep(_POLL_S)

    async def _send(self, response: web.StreamResponse, data: bytes, who: str) -> None:
        """The bytes count against the node's rate limit and its data plan."""
        traffic = self._node.transport.traffic
        size = _PACED_PIECE_BYTES if traffic.is_paced else _PIECE_BYTES
        for start in range(0, len(data), size):
            await asyncio.sleep(traffic.pause_s())
            self._writing[id(response)] = who, self._node.clock()
            try:
                await response.write(piece := data[start : start + size])
            finally:
                del self._writing[id(response)]
            traffic.bytes_out += len(piece)

    async def _reply(self, kind: str, question: str, who: str) -> _Reply:
        if self._is_guarded:
            raise ConfigError(_GUARDED)
        if kind == EXPORT:
            return await self._export(question or None)
        if kind == MODELS:
            return {"answer": self._described(await self._shown())}, ()
        if kind == RESTORE_REQUEST:
            return await self._restore(question), ()
        return {"answer": await self._questions.answer(kind, question, who)}, ()

    async def _restore(self, choice: str) -> Mapping[str, Any]:
        node = self._node
        if node.expects_new_model and node.expects_new_model():
            return {"again": True}  # the node that replaces this one is to answer
        shown = await self._shown()
        shown.check_not_withheld(choice)
        answer = await self._questions.answer(RESTORE_REQUEST, choice)
        provenances = [shown.shown_text(one) for one in answer["provenances"]]
        return {"answer": {**answer, "provenances": provenances}}

    async def _export(self, choice: str | None) -> _Reply:
        throttle = self._node.throttle
        if throttle.is_quiet:
            raise ConfigError("this member sends no model in its quiet hours; name another")
        if not throttle.can_afford(nbytes := self._node.state.weights.nbytes):
            raise ConfigError(
                f"this member's data plan has no room for {size_text(nbytes)}; name another"
            )
        shown = await self._shown()
        if not shown.has_id(choice):
            await save_for_export(self._node)
        shown, model = await asyncio.to_thread(shown.load, choice, SPEC_FACT)
        answer = self._described(shown) | {"model": model and model.description}
        return {"answer": answer}, model.chunks if model else ()

    async def _shown(self) -> ShownModels:
        from p2pfl.storage.shown_models import ShownModels  # most nodes are never asked

        return await asyncio.to_thread(ShownModels, self._path, self._node.config)

    def _described(self, shown: ShownModels) -> dict[str, Any]:
        damaged = {name: self._without_path(text) for name, text in shown.listing.damaged.items()}
        return {"models": shown.entries(), "damaged": damaged}

    def _without_path(self, text: str) -> str:
        """A path may show the name of a user, and means nothing on another device."""
        path = self._path
        return text.replace(str(path), self._node.config.name) if path.is_absolute() else text


async def _read(request: web.Request) -> tuple[str, str]:
    """Return the kind of a question, and its text."""
    length = request.content_length or 0
    with suppress(ValueError, TypeError, RecursionError, TimeoutError, EOFError, ConnectionError):
        if length <= _QUESTION_BYTES_MAX:
            async with asyncio.timeout(_QUESTION_S):
                kind, question = json.loads(await request.content.readexactly(length))
            if kind in (*KINDS, MODELS, EXPORT) and isinstance(question, str):
                return kind, question
    raise web.HTTPBadRequest(text="this node knows no such command; upgrade it\n")


async def _show_life(response: web.StreamResponse) -> None:
    with suppress(ConnectionError):
        while True:
            await asyncio.sleep(SIGN_OF_LIFE_S)
            await response.write(b"\n")
