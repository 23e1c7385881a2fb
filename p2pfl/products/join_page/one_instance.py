"""Leads a second start to the page that runs already.

A person without a terminal who has closed the tab can only start the program again, and must then
find the node that the first one runs. Starts with other options get pages of their own.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import hdrs
from filelock import FileLock, Timeout
from yarl import URL

from p2pfl.errors import StateError
from p2pfl.products.join_page.kept import states_root
from p2pfl.support.atomic_write import write_private

_TIMEOUT_S = 20.0


class Instance:
    """The place where a page with these settings leaves its address, while it holds a lock."""

    def __init__(self, own: Mapping[str, Any]) -> None:
        settings = json.dumps([own, str(Path.cwd()) if own else ""], sort_keys=True)
        self._name = f".join-page-{hashlib.sha256(settings.encode()).hexdigest()[:16]}"

    @contextmanager
    def claimed(self) -> Iterator[bool]:
        """Yield False if another process is found to serve the page."""
        with ExitStack() as stack:
            is_first = True
            try:
                states_root().mkdir(mode=0o700, parents=True, exist_ok=True)
                stack.enter_context(FileLock(self._file(".lock"), timeout=0))
                self._file().unlink(missing_ok=True)
                stack.callback(self._file().unlink, missing_ok=True)
            except Timeout:
                is_first = False
            except OSError, StateError:
                pass
            yield is_first

    def publish(self, url: str) -> None:
        """Leave the page's address for later starts of this user."""
        with suppress(OSError, StateError):
            write_private(self._file(), url)

    async def running_page(self) -> tuple[str, str]:
        """Return the address of the page that runs, and a single-use one.

        Raises:
            StateError: it does not answer.
        """
        try:
            url = self._file().read_text(encoding="ascii")
            headers = {hdrs.ORIGIN: str(URL(url).origin())}
            async with (
                aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_TIMEOUT_S)) as client,
                client.post(f"{url}once", headers=headers, raise_for_status=True) as answer,
            ):
                return url, str((await answer.json())["url"])
        except OSError, ValueError, aiohttp.ClientError:
            raise StateError(
                "another `p2pfl join` is just starting or closing; try again"
            ) from None

    def _file(self, suffix: str = "") -> Path:
        return states_root() / f"{self._name}{suffix}"
