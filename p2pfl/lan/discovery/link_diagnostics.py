"""The doctor's second look at an address whose status did not arrive in time.

One missed request proves nothing, so several follow, beside others with single-packet answers.
A wrong MTU is regular: it drops every large packet, and no small one. Random loss hits both sizes,
and spares some of each. A firewall, or a device that is off, lets nothing through.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial

from p2pfl.lan.addresses import parse
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.transport.status_request import STATUS_S, StatusReply, request_statuses

STATUS_TRIES, SMALL_TRIES = 6, 18
SPREAD_S = 3.0
"""The tries start over this time, so that one burst of losses does not hit them all."""
PATIENT_S = 6.0
"""For each status. TCP repeats a lost attempt to connect after one second, and then after three."""

_MISSED = ("silent", "lossy")
_BROKEN_OFF = ("unreachable", "stranger", "proxy")
"""Loss can cause these too, so they are no answer of the node."""


async def with_second_look(
    replies: Sequence[StatusReply], credentials: Credentials | None
) -> list[StatusReply]:
    """Ask again, at all addresses at once, where a status has not arrived in time."""

    async def settled(reply: StatusReply) -> StatusReply:
        if reply.outcome not in _MISSED:
            return reply
        at = reply.address
        return await second_look(
            reply, partial(_status, at, credentials), partial(_small_reply_arrives, at)
        )

    return await asyncio.gather(*map(settled, replies))


async def second_look(
    missed: StatusReply,
    ask_status: Callable[[], Awaitable[StatusReply]],
    ask_small: Callable[[], Awaitable[bool]],
) -> StatusReply:
    """Return the first answer that arrives, marked as late; else a reply that says why none does.

    Args:
        missed: the request that has timed out.
        ask_small: returns whether a single-packet answer arrives in time.
    """
    has_large = missed.outcome == "lossy"
    async with asyncio.TaskGroup() as group:
        statuses = _spread(group, ask_status, STATUS_TRIES)
        smalls = _spread(group, ask_small, SMALL_TRIES)
        for done in asyncio.as_completed(statuses):
            reply = await done
            if reply.outcome not in _MISSED + _BROKEN_OFF:
                for task in (*statuses, *smalls):
                    task.cancel()
                return replace(reply, is_late=True)
            has_large |= reply.outcome == "lossy"
    arrived = [task.result() for task in smalls]
    if all(arrived) and not has_large:
        return replace(missed, outcome="cut")
    return replace(missed, outcome="lossy") if any(arrived) or has_large else missed


def _spread[T](
    group: asyncio.TaskGroup, ask: Callable[[], Awaitable[T]], count: int
) -> list[asyncio.Task[T]]:
    async def ask_after(delay_s: float) -> T:
        await asyncio.sleep(delay_s)
        return await ask()

    return [group.create_task(ask_after(SPREAD_S * at / count)) for at in range(count)]


async def _status(address: str, credentials: Credentials | None) -> StatusReply:
    (reply,) = await request_statuses([address], credentials, PATIENT_S)
    return reply


async def _small_reply_arrives(address: str) -> bool:
    """Ask for a page that does not exist, which needs no key."""
    try:
        async with asyncio.timeout(STATUS_S):
            reader, writer = await asyncio.open_connection(*parse(address))
            try:
                writer.write(f"GET /v1/ HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
                return bool(await reader.read(1))
            finally:
                writer.close()
    except OSError, TimeoutError:
        return False
