"""Streaming of packets as HTTP bodies, without model-sized copies.

Every length is validated before the data is read, and each chunk of a payload is checked once,
while it is in the CPU cache. Timeouts apply per chunk, so a stalled peer is detected equally fast
for any model size. Bytes are counted as they move: outgoing payloads are paced by the bandwidth
limit, and incoming bytes are charged to it afterwards.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import aiohttp
import numpy as np
from aiohttp import payload

from p2pfl.config import LimitsConfig
from p2pfl.core.codecs import Bytes, codec_of
from p2pfl.core.parameters import CHUNK
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import Packet, payload_of
from p2pfl.errors import WireError
from p2pfl.lan.addresses import without_names
from p2pfl.ports import Traffic

SMALL_BYTES = 1 << 16
"""Bodies up to this size are sent and received whole."""

GRACE_S = 5.0
"""Fixed part of every transfer timeout."""

CHUNK_BYTES = 1 << 20
TLS_CHUNK_BYTES = 1 << 18
"""TLS copies its input several times, so its chunks must fit into the CPU cache."""

_ALLOCATOR_HINT_BYTES = 3 << 20

PACED_CHUNK_BYTES = 1 << 16
"""One second of data at the lowest allowed bandwidth limit (`config.ThrottleConfig`)."""

_TCP_BYTE_COUNTS = slice(120, 136)
"""Where Linux's `struct tcp_info` has the bytes that were acknowledged, and those received."""

_MAX_PAUSE_S = 1.0
"""Longer pauses are split, to account for other traffic and to extend the peer's timeout."""


def transfer_timeout_s(nbytes: int, limits: LimitsConfig) -> float:
    """The time allowed for transferring `nbytes` at the minimum accepted rate."""
    return GRACE_S + nbytes / limits.body_min_bytes_per_s


def tune_allocator() -> None:
    """Make glibc keep up to 6 MiB of freed receive buffers for reuse.

    Data arrives in blocks of up to 1 MiB. glibc trims its heap when the free top exceeds twice the
    largest block freed so far, initially twice 128 KiB. Every chunk is then faulted in again:
    12,000 page faults for a 40 MB model, up to half the time of an exchange. Allocating and freeing
    one larger block raises the threshold (mallopt(3), M_MMAP_THRESHOLD). The block is never
    touched, so it uses no memory; other C libraries are unaffected.
    """
    np.empty(_ALLOCATOR_HINT_BYTES, np.uint8)


class TransferDeadline:
    """A timeout that is rescheduled for each chunk of a body.

    Args:
        timeout: encloses the transfer.
        limits: gives the minimum accepted rate.
    """

    def __init__(self, timeout: asyncio.Timeout, limits: LimitsConfig) -> None:
        self._timeout = timeout
        self._limits = limits

    def extend(self, nbytes: int) -> None:
        """Reset the deadline to allow for `nbytes` more bytes."""
        now = asyncio.get_running_loop().time()
        self._timeout.reschedule(now + transfer_timeout_s(nbytes, self._limits))


class Body(payload.Payload):
    """A packet as an HTTP body: its header, then views of its payload. It is sent once.

    Args:
        packet: what to send.
        traffic: counts and paces the bytes sent.
        deadline: for the reader; None if the caller enforces a timeout.
        uses_tls: selects smaller chunks.
    """

    def __init__(
        self,
        packet: Packet,
        traffic: Traffic,
        deadline: TransferDeadline | None = None,
        *,
        uses_tls: bool = False,
    ) -> None:
        self._header = wire.header(without_names(packet))
        encoded = payload_of(packet.body)
        self._data = encoded.data.data if encoded is not None else memoryview(b"")
        super().__init__(self._header)
        self._size = self._length = len(self._header) + self._data.nbytes
        self._sent = 0
        self._chunk_bytes = TLS_CHUNK_BYTES if uses_tls else CHUNK_BYTES
        if traffic.is_paced:
            self._chunk_bytes = PACED_CHUNK_BYTES
        self._traffic = traffic
        self._deadline = deadline
        self._connection: asyncio.Transport | None = None

    def progress(self) -> object:
        """Return a value that changes while this request's connection moves bytes.

        Only Linux tells what has left the kernel's buffer; elsewhere, that part seems to stand.
        """
        if (connection := self._connection) is None or connection.is_closing():
            return None
        counts = b""
        if sys.platform == "linux" and (sock := connection.get_extra_info("socket")) is not None:
            with suppress(OSError):
                counts = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_BYTE_COUNTS.stop)
        return self._sent, connection.get_write_buffer_size(), counts[_TCP_BYTE_COUNTS]

    @property
    def size(self) -> int:
        """The total length in bytes."""
        return self._length

    def whole(self) -> bytes:
        """Return a small body as bytes, and count it as sent."""
        self._traffic.bytes_out += self._length
        return self._header + bytes(self._data)

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        """Part of aiohttp's interface; a packet has no text."""
        raise TypeError("a packet has no text")

    async def write(self, writer: Any) -> None:
        """Send the remainder, then release the payload's buffer."""
        self._connection = getattr(writer, "transport", None)
        if self._length <= SMALL_BYTES:
            await writer.write(self.whole())
        else:
            await self.write_until(writer, self._data.nbytes)
        self._data = memoryview(b"")

    async def write_until(self, writer: Any, end: int) -> None:
        """Send the unsent part of the header, and of the payload up to byte `end`."""
        if self._header:
            header, self._header = self._header, b""
            self._traffic.bytes_out += len(header)
            await writer.write(header)
        while self._sent < end:
            if self._traffic.is_paced:
                await self._pause()
            start, self._sent = self._sent, min(self._sent + self._chunk_bytes, end)
            if self._deadline is not None:
                self._deadline.extend(self._sent - start)
            self._traffic.bytes_out += self._sent - start
            await writer.write(self._data[start : self._sent])
            if self._sent < end:
                await asyncio.sleep(0)  # a write does not yield while the peer keeps up

    async def _pause(self) -> None:
        """Wait until the bandwidth limit allows more data."""
        while (pause_s := self._traffic.pause_s()) > 0:
            if self._deadline is not None:
                self._deadline.extend(0)
            await asyncio.sleep(min(pause_s, _MAX_PAUSE_S))


class Incoming:
    """Reads a payload into a buffer, chunk by chunk.

    Args:
        content: the HTTP body, positioned after the header.
        transport: of its connection.
        head: the decoded header.
        buffer: (head.payload_bytes,) uint8.
        traffic: counts the bytes received.
        deadline: for the sender; None if the caller enforces a timeout.
    """

    def __init__(
        self,
        content: aiohttp.StreamReader,
        transport: asyncio.Transport | None,
        head: wire.Head,
        buffer: Bytes,
        traffic: Traffic,
        deadline: TransferDeadline | None = None,
    ) -> None:
        self._content = content
        self._transport = transport
        self._head = head
        self._buffer = buffer
        self._filled = 0
        self._checked = 0
        self._traffic = traffic
        self._deadline = deadline
        awaited = payload_of(head.packet.body)
        codec = codec_of("float32" if awaited is None else awaited.codec)
        self._chunk_bytes = codec.nbytes(CHUNK)
        self._needs_decoding = not codec.in_place

    async def chunk(self) -> int:
        """Receive and check at least one chunk; return the total bytes checked, 0 after the last.

        Raises:
            WireError: the payload ends early, or has a value that is not finite.
        """
        start, total = self._checked, self._buffer.nbytes
        if start == total:
            return 0
        end = min(start + self._chunk_bytes, total)
        if self._filled >= end:
            await asyncio.sleep(0)  # no read will let other tasks run
        elif self._deadline is not None:
            self._deadline.extend(end - self._filled)
        while self._filled < end:
            data = await self._read(min(total - self._filled, CHUNK_BYTES))
            if not data:
                raise WireError(f"payload ended after {self._filled} of {total} bytes")
            self._buffer.data[self._filled : self._filled + len(data)] = data
            self._filled += len(data)
            self._traffic.bytes_in += len(data)
        if not self._needs_decoding:  # then all that one read brings is mixed in a millisecond
            end = (
                total if self._filled == total else self._filled - self._filled % self._chunk_bytes
            )
        wire.check_finite(self._head, self._buffer[start:end])
        self._checked = end
        return end

    async def _read(self, nbytes: int) -> bytes:
        """Read up to so many bytes, if possible in one turn of the event loop.

        asyncio takes 256 KiB from a socket at once, and a turn costs more than copying those. Its
        undocumented limit is raised only meanwhile, so that strangers get no larger buffers.
        """
        transport: Any = self._transport
        usual = getattr(type(transport), "max_size", nbytes)
        if nbytes > usual:
            transport.max_size = nbytes
        try:
            with _closed_is_reset():
                return await self._content.read(nbytes)
        finally:
            if nbytes > usual:
                transport.max_size = usual

    async def all(self) -> None:
        """Receive and check all remaining chunks.

        Raises:
            WireError: as `chunk`.
        """
        while await self.chunk():
            pass


async def read_head(
    content: aiohttp.StreamReader, length: int | None, limits: LimitsConfig, traffic: Traffic
) -> wire.Head:
    """Read a header, count it, and check that the body is exactly as long as it implies.

    Raises:
        WireError: it is not a message, or of another length than `length`.
    """
    if length is None:
        raise WireError("body has no length, expected Content-Length")
    try:
        with _closed_is_reset():
            prefix = await content.readexactly(wire.LENGTH.size)
            header_bytes = wire.header_length(prefix, limits.header_bytes)
            read = await content.readexactly(header_bytes)
            traffic.bytes_in += wire.LENGTH.size + header_bytes
            head = wire.decode_header(read)
    except asyncio.IncompleteReadError as error:
        raise WireError(f"message ended after {len(error.partial)} bytes of a header") from None
    expected = wire.LENGTH.size + header_bytes + head.payload_bytes
    if length != expected:
        raise WireError(f"body has {length} bytes, expected {expected}")
    return head


@contextmanager
def _closed_is_reset() -> Iterator[None]:
    """Translate aiohttp's RuntimeError for reads from a connection that we closed."""
    try:
        yield
    except RuntimeError as error:
        raise ConnectionResetError(str(error)) from None
