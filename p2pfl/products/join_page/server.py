"""The routes of the join page, below the secret path of a `LoopbackServer`.

    GET  ./, assets/NAME                       the page, which shares files with the dashboard
    GET  state                                 all that it shows, as JSON
    POST invitation, site, table, reading      a choice
    POST approve, open, leave                  enter a study, or leave it for the first screen
    POST start, stop, delete                   its node, and the copy of its table
    POST newer-table, next-run                 the same study, a month later
    POST confirm, call-again, answer           the roll call and the questions
    POST save, predict;  GET download/TOKEN    make a file, and fetch it once
    POST once, quit                            a single-use address; the end of the program

An action answers with the new state, or with status 400 and one sentence. Actions run one at a
time, so that a second tab cannot change a choice between its check and its approval.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from functools import cache
from http import HTTPStatus
from importlib.resources import files
from itertools import count
from pathlib import Path
from typing import Any, Literal

from aiohttp import hdrs, web
from pydantic import BaseModel, ValidationError

from p2pfl.dashboard import server as dashboard
from p2pfl.dashboard.loopback import LoopbackServer
from p2pfl.errors import ConfigError, P2pflError, StateError
from p2pfl.lan.credentials.invitation import STUDY_FILE_BYTES_MAX
from p2pfl.products.join_page import results
from p2pfl.products.join_page.choices import Choices, Reading
from p2pfl.products.join_page.kept import Joined, Kept, joined_studies
from p2pfl.products.join_page.participation import Participation
from p2pfl.products.join_page.uploads import Upload, name_of, receive_table
from p2pfl.products.roster.questions_folder import Command
from p2pfl.support.text import json_text

type Action = Callable[[web.Request], Awaitable[Mapping[str, Any] | None]]

_SHARED_ASSETS = ("page.css", "icon.svg", "dom.js", "theme.js")


class _Fields(BaseModel):
    """What the page sends with an action."""

    site: str = ""
    shown: str = ""
    folder: str = ""
    digits: str = ""
    name: Literal["report.html", "model.safetensors", "model.onnx"] = "report.html"
    verb: Literal["approve", "decline"] | None = None
    number: int = 0
    accepts: tuple[str, ...] = ()


class JoinPage:
    """The page of one person; it listens from its creation on.

    Args:
        own: the site's own settings for its node, nested as in a TOML file.

    Attributes:
        url: its address, with the secret.
    """

    def __init__(self, own: Mapping[str, Any]) -> None:
        self._own = own
        self._server = LoopbackServer(0, "p2pfl join")
        self.url = self._server.root
        self._choices = Choices(own)
        self._site: Participation | None = None
        self._dashboard: asyncio.Task[None] | None = None
        self._downloads: dict[str, results.Download] = {}
        self._serials = count()
        self._acting = asyncio.Lock()
        self._has_quit = asyncio.Event()
        self._tasks: asyncio.TaskGroup

    def once(self) -> str:
        """Return a single-use address of the page, to give to a browser."""
        return self._server.once(self.url)

    async def serve(self) -> None:
        """Serve until the person closes the program, or until cancelled; then stop the node."""
        actions: dict[str, Action] = {
            "invitation": self._choose_invitation,
            "site": self._choose_site,
            "table": self._choose_table,
            "reading": self._choose_reading,
            "approve": self._approve,
            "open": self._open,
            "leave": self._leave,
            "start": self._start,
            "newer-table": self._newer_table,
            "next-run": self._next_run,
            "stop": self._stop,
            "delete": self._delete,
            "confirm": self._confirm,
            "call-again": self._call_again,
            "answer": self._answer,
            "save": self._save,
            "predict": self._predict,
            "once": self._once,
            "quit": self._quit,
        }
        routes = [
            web.get("", _asset),
            web.get("assets/{name}", _asset),
            web.get("state", self._state),
            web.get("download/{token}", self._download, allow_head=False),
            *(web.post(path, self._handler(action)) for path, action in actions.items()),
        ]
        async with asyncio.TaskGroup() as self._tasks:
            serving = self._tasks.create_task(self._server.serve(routes, STUDY_FILE_BYTES_MAX))
            try:
                await self._has_quit.wait()
            finally:
                if self._site is not None:
                    await self._site.stop()
                self._reset()
                serving.cancel()

    def _handler(self, action: Action) -> dashboard.Handler:
        async def handle(request: web.Request) -> web.StreamResponse:
            try:
                async with self._acting:
                    answer = await action(request)
            except P2pflError as error:
                return dashboard.error_response(HTTPStatus.BAD_REQUEST, str(error))
            return await self._state(request) if answer is None else _json(answer)

        return handle

    async def _state(self, _: web.Request) -> web.StreamResponse:
        # numbered before it is made, so that the page can drop a view that was overtaken
        state = {"serial": next(self._serials), **self._choices.view(), "joined": None}
        if self._site is not None:
            return _json(state | {"joined": await self._site.view()})
        earlier = [
            joined.model_dump(include={"name", "site", "table", "approved_at"})
            | {"folder": str(kept.state_dir)}
            for kept, joined in self._earlier()
        ]
        return _json(state | {"earlier": earlier})

    # --- before the approval ---------------------------------------------------------------------

    async def _choose_invitation(self, request: web.Request) -> None:
        name = name_of(request)
        try:
            data = await request.read()
        except web.HTTPRequestEntityTooLarge:
            raise ConfigError(
                f"{name} is too large for an invitation; choose the .study file"
            ) from None
        await asyncio.to_thread(self._choices.choose_invitation, name, data)

    async def _choose_site(self, request: web.Request) -> None:
        await asyncio.to_thread(self._choices.choose_site, (await _sent(request, _Fields)).site)

    async def _choose_table(self, request: web.Request) -> None:
        self._choices.choose_table(None)
        table = await receive_table(request)
        await asyncio.to_thread(self._choices.choose_table, table)

    async def _choose_reading(self, request: web.Request) -> None:
        await asyncio.to_thread(self._choices.choose_reading, await _sent(request, Reading))

    async def _approve(self, request: web.Request) -> None:
        shown = (await _sent(request, _Fields)).shown
        self._require_idle()
        reading, next_run = self._choices.reading, self._choices.is_next_run_due
        self._enter(*await asyncio.to_thread(self._choices.approve, shown)).start(next_run=next_run)
        self._choices.reading = reading  # for the tables to predict

    async def _open(self, request: web.Request) -> None:
        folder = (await _sent(request, _Fields)).folder
        for kept, joined in self._earlier():
            if str(kept.state_dir) == folder:
                self._enter(kept, joined)
                return
        raise StateError("that study is no longer here; choose its invitation")

    def _earlier(self) -> list[tuple[Kept, Joined]]:
        state_dir = self._own.get("state_dir")
        return joined_studies(Path(state_dir).expanduser() if state_dir else None)

    def _enter(self, kept: Kept, joined: Joined) -> Participation:
        self._require_idle()
        site = Participation(kept, joined, self._own)
        self._reset()
        self._site = site
        self._dashboard = self._tasks.create_task(site.dashboard.serve())
        return site

    def _require_idle(self) -> None:
        if self._site is not None and self._site.has_child:
            raise StateError("this page takes part in a study; pause that first")

    def _reset(self) -> None:
        """Go back to the first screen."""
        if self._dashboard is not None:
            self._dashboard.cancel()
        self._choices.choose_table(None)
        self._site, self._dashboard, self._choices = None, None, Choices(self._own)

    # --- after it --------------------------------------------------------------------------------

    @property
    def _joined(self) -> Participation:
        if self._site is None:
            raise StateError("no study is open on this page; open one first")
        return self._site

    async def _leave(self, _: web.Request) -> None:
        self._require_idle()
        self._reset()

    async def _start(self, _: web.Request) -> None:
        await self._go_on(next_run=False)

    async def _next_run(self, _: web.Request) -> None:
        site = self._joined
        if site.study.method == "sums" and site.is_running:
            await site.send(Command(verb="ask-again"))
        else:
            await site.stop()  # it may still be passing the last result on
            await self._go_on(next_run=True)

    async def _newer_table(self, request: web.Request) -> None:
        await self._choose_again(self._joined, await receive_table(request))

    async def _go_on(self, *, next_run: bool) -> None:
        site = self._joined
        if await asyncio.to_thread(site.needs_approval):
            await self._choose_again(site, None)
        else:
            site.start(next_run=next_run)

    async def _choose_again(self, site: Participation, table: Upload | None) -> None:
        """Go back to the screen that is approved; until then, all that is kept stays as it is."""
        await site.stop()
        choices = await asyncio.to_thread(site.choices, table)
        self._reset()
        self._choices = choices

    async def _stop(self, _: web.Request) -> None:
        await self._joined.stop()

    async def _delete(self, _: web.Request) -> None:
        self._joined.delete_table()

    async def _confirm(self, request: web.Request) -> None:
        sent = await _sent(request, _Fields)
        await self._joined.send(Command(verb="confirm", site=sent.site, digits=sent.digits))

    async def _call_again(self, _: web.Request) -> None:
        await self._joined.send(Command(verb="call-again"))

    async def _answer(self, request: web.Request) -> None:
        sent = await _sent(request, _Fields)
        if sent.verb is None:
            raise ConfigError("a question is either approved or declined")
        await self._joined.send(Command(verb=sent.verb, number=sent.number, accepts=sent.accepts))

    async def _save(self, request: web.Request) -> Mapping[str, Any]:
        site, file = self._joined, (await _sent(request, _Fields)).name
        made = await asyncio.to_thread(results.saved_file, site.kept.state_dir, site.study, file)
        return self._offer(made)

    async def _predict(self, request: web.Request) -> Mapping[str, Any]:
        state_dir, options = self._joined.kept.state_dir, self._choices.reading.options()
        with closing(await receive_table(request)) as table:
            made = await asyncio.to_thread(results.predictions, state_dir, table, options)
        return self._offer(made)

    def _offer(self, made: results.Download) -> Mapping[str, Any]:
        token = secrets.token_hex(8)
        self._downloads[token] = made
        return {"name": made.name, "notes": made.notes, "url": f"download/{token}"}

    async def _download(self, request: web.Request) -> web.StreamResponse:
        """A report holds what other sites have said, so it is never shown within this origin."""
        made = self._downloads.pop(request.match_info["token"], None)
        if made is None:
            return dashboard.error_response(HTTPStatus.NOT_FOUND, "save the file again")
        headers = {**dashboard.HEADERS, hdrs.CONTENT_DISPOSITION: "attachment"}
        return web.Response(
            body=made.data, headers=headers, content_type="application/octet-stream"
        )

    async def _once(self, _: web.Request) -> Mapping[str, Any]:
        return {"url": self.once()}

    async def _quit(self, _: web.Request) -> Mapping[str, Any]:
        if self._site is not None:
            await self._site.stop()
        self._has_quit.set()
        return {}


@cache
def _assets() -> Mapping[str, dashboard.Asset]:
    shared = {name: dashboard.assets()[name] for name in _SHARED_ASSETS}
    return shared | dashboard.load(files(__package__) / "assets")


async def _asset(request: web.Request) -> web.StreamResponse:
    return dashboard.asset(request, request.match_info.get("name", dashboard.INDEX), _assets())


async def _sent[M: BaseModel](request: web.Request, kind: type[M]) -> M:
    try:
        return kind.model_validate_json(await request.read())
    except ValidationError:
        raise ConfigError("this page is out of date; reload it") from None


def _json(values: Mapping[str, Any]) -> web.Response:
    text = json_text(values)
    return web.Response(text=text, content_type="application/json", headers=dashboard.HEADERS)
