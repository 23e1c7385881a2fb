"""A company's HTTP proxy: CONNECT only, to listed places only, with a password.

As a program: `connect_proxy.py HOST:PORT USER:PASSWORD NAME:PORT=IP:PORT...`. It imports nothing
but the standard library, so that it starts at once.
"""

from __future__ import annotations

import asyncio
import sys
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field


@dataclass
class ConnectProxy:
    """Tunnels to `allowed[target]`; `asked` has the target of every request.

    A tunnel opens only once `gate` is set, if there is one, and is answered with `status`.
    """

    allowed: dict[str, str]
    login: str = ""
    scheme: str = "Basic"
    address: str = ""
    gate: asyncio.Event | None = None
    status: int = 200
    asked: list[str] = field(default_factory=list)
    _tunnels: set[asyncio.Task[None]] = field(default_factory=set)

    @asynccontextmanager
    async def serving(self, host: str = "127.0.0.1", port: int = 0) -> AsyncIterator[ConnectProxy]:
        async with await asyncio.start_server(self._serve, host, port) as server:
            self.address = "{}:{}".format(*server.sockets[0].getsockname())
            try:
                yield self
            finally:
                for tunnel in self._tunnels:
                    tunnel.cancel()
                await asyncio.gather(*self._tunnels)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tunnels.add(asyncio.current_task())
        with closing(writer), suppress(OSError, EOFError, asyncio.CancelledError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            method, target, _ = head.split(" ", 2)
            self.asked.append(target)
            login = f"Proxy-Authorization: {self.scheme} {b64encode(self.login.encode()).decode()}"
            if self.login and login not in head:
                writer.write(_reply(407, f"Proxy-Authenticate: {self.scheme}\r\n"))
            elif method != "CONNECT" or target not in self.allowed:
                writer.write(_reply(403))
            else:
                await self._tunnel(reader, writer, self.allowed[target])

    async def _tunnel(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, address: str
    ) -> None:
        if self.gate is not None:
            await self.gate.wait()
        try:
            far_reader, far_writer = await asyncio.open_connection(*address.rsplit(":", 1))
        except OSError:
            writer.write(_reply(502))
            return
        writer.write(f"HTTP/1.1 {self.status} Connection established\r\n\r\n".encode())
        await asyncio.gather(_pipe(reader, far_writer), _pipe(far_reader, writer))


def _reply(status: int, headers: str = "") -> bytes:
    return f"HTTP/1.1 {status} No\r\n{headers}Content-Length: 0\r\n\r\n".encode()


async def _pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()


async def main(address: str, login: str, *allowed: str) -> None:
    host, port = address.rsplit(":", 1)
    proxy = ConnectProxy(dict(pair.split("=") for pair in allowed), login)
    async with proxy.serving(host, int(port)):
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
