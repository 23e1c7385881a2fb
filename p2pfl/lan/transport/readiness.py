"""Waiting until a socket can be read, on any event loop.

The listener inspects connections before the event loop gets them, which needs `add_reader`.
Windows's default loop lacks it, so there one thread calls `select` for all waiting sockets. That
loop's `sock_accept` is no substitute: it logs an error for a connection that is reset early.
"""

from __future__ import annotations

import asyncio
import select
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

_MOST_SOCKETS = 512
"""The limit of `select` on Windows; further sockets wait for their turn."""
_SELECT_S = 1.0
"""Python waits for the thread at its exit, even if the program has abandoned its event loop."""


class Readiness:
    """Tells when sockets have data or a connection to accept, as long as `run` is running."""

    def __init__(self) -> None:
        self._waiting: dict[socket.socket, asyncio.Event] = {}
        self._needs_thread = asyncio.Event()
        self._waker: socket.socket | None = None

    async def wait(self, sock: socket.socket) -> None:
        """Return once the socket can be read; only one task may wait for each socket."""
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        try:
            loop.add_reader(sock, readable.set)
        except NotImplementedError:
            self._needs_thread.set()
            self._waiting[sock] = readable
            self._wake()
        try:
            await readable.wait()
        finally:
            if not self._needs_thread.is_set():
                loop.remove_reader(sock)
            elif self._waiting.pop(sock, None):
                self._wake()

    async def run(self) -> None:
        """Watch the sockets that the event loop cannot watch, until cancelled."""
        await self._needs_thread.wait()
        loop = asyncio.get_running_loop()
        woken, self._waker = socket.socketpair()
        self._waker.setblocking(False)
        # The waker is closed first, which ends the thread's call.
        with woken, ThreadPoolExecutor(1, "p2pfl-select") as thread, self._waker:
            while True:
                sockets = [woken, *self._waiting][:_MOST_SOCKETS]
                for sock in await loop.run_in_executor(thread, _select, sockets):
                    if sock is woken:
                        woken.recv(4096)
                    elif readable := self._waiting.pop(sock, None):
                        readable.set()

    def _wake(self) -> None:
        """Have the thread start again with the sockets that are waiting now."""
        if self._waker is not None:
            with suppress(OSError):  # it has been woken already, or has ended
                self._waker.send(b".")


def _select(sockets: list[socket.socket]) -> list[socket.socket]:
    try:
        return select.select(sockets, [], [], _SELECT_S)[0]
    except OSError, ValueError:
        if any(sock.fileno() < 0 for sock in sockets):  # its task was cancelled and has closed it
            return []
        raise
