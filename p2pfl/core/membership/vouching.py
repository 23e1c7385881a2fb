"""Vouching: how a node knows that members are alive which it cannot reach.

A node lists the members that it hears from for peers that cannot, as distance-vector routing does
(RIP, RFC 2453). A list stands until the next one or until its sender dies, so it needs no refresh
that a data plan would have to pay for. A member is never listed to the peer that vouched for it,
and `MAX_HOPS` ends longer loops.

A vouch is as trustworthy as the member that sends it. It makes a member (`peer_table.py`), but
never a neighbour or a source of models.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import astuple
from typing import Annotated, NamedTuple

import msgpack

from p2pfl.core.wire.fields import (
    count_to,
    flag,
    label,
    many,
    optional,
    packed,
    parsed,
    real,
    unpacked,
)
from p2pfl.core.wire.messages import Count, NodeId
from p2pfl.support.frozen import frozen

EXTENSION = "reach"
MAX_VOUCHES = 64
MAX_HOPS = 3
"""Enough for a node whose LAN has one way out, seen from such a node at another site."""

_LIST_BYTES_MAX = 400 * MAX_VOUCHES
_BUDGET_STEPS = 100


class Claim(NamedTuple):
    """What a member says of its data; `samples` and `budget_left` are those of `Packet`."""

    has_data: bool
    samples: int
    budget_left: float | None


@frozen
class Vouch:
    """The statement that a member is alive.

    Attributes:
        hops: members between it and the recipient; 1 if the sender hears from it itself.
        has_data: it trains.
        samples, budget_left: as in its packets; the latter is rounded up, so that it rarely
            changes.
    """

    node: NodeId
    name: Annotated[str, label(64)]
    incarnation: Count
    hops: Annotated[int, count_to(8)]
    has_data: Annotated[bool, flag]
    samples: Count
    budget_left: Annotated[float | None, optional(real)]

    @property
    def claim(self) -> Claim:
        """What the member has said of its data."""
        return Claim(self.has_data, self.samples, self.budget_left)


@frozen
class Reach:
    """The extension `EXTENSION` of a packet.

    Attributes:
        cannot_call: the sender cannot connect to the recipient, which must keep calling.
        wants_vouches: there are members that the sender cannot reach.
        checksum: of the list that the sender holds from the recipient; 0 for none.
        vouches: the sender's list, made by `pack_vouches`; None if the recipient has it.
    """

    cannot_call: Annotated[bool, flag]
    wants_vouches: Annotated[bool, flag]
    checksum: Count
    vouches: Annotated[bytes | None, optional(packed(_LIST_BYTES_MAX))]


_REACH = parsed(Reach)
_VOUCHES = many(parsed(Vouch), MAX_VOUCHES)


def rounded_budget(left: float | None) -> float | None:
    """Round a share up to a whole percent; only a spent budget becomes 0."""
    return None if left is None else math.ceil(min(left, 1.0) * _BUDGET_STEPS) / _BUDGET_STEPS


def pack_reach(reach: Reach) -> bytes:
    """Encode the extension."""
    return bytes(msgpack.packb(astuple(reach)))


def unpack_reach(data: bytes) -> Reach:
    """Decode the extension.

    Raises:
        WireError: it is malformed.
    """
    reach: Reach = _REACH(EXTENSION, unpacked(EXTENSION, data, max_array_len=MAX_VOUCHES))
    return reach


def pack_vouches(vouches: Iterable[Vouch]) -> bytes:
    """Encode at most `MAX_VOUCHES`; none take no bytes."""
    rows = [astuple(vouch) for vouch in vouches][:MAX_VOUCHES]
    return bytes(msgpack.packb(rows)) if rows else b""


def unpack_vouches(data: bytes) -> tuple[Vouch, ...]:
    """Decode a list of vouches.

    Raises:
        WireError: it is malformed.
    """
    return (
        tuple(_VOUCHES("vouches", unpacked(EXTENSION, data, max_array_len=MAX_VOUCHES)))
        if data
        else ()
    )
