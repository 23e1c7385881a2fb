"""Compresses the inventory and the pieces of a sync, with a shared document as the dictionary.

At the end of a run every member's document holds the same seal, which has a receipt of every
member. Sent plainly, that costs each node bytes in the square of the members. Compressed against a
document that the receiver already holds, the seal reaches it about once.
"""

from __future__ import annotations

import zlib
from itertools import count
from typing import Annotated, Any, NamedTuple

import msgpack

from p2pfl.core.replication.documents import DocumentStore
from p2pfl.core.wire.fields import Check, checks_of, many, optional, packed, parsed
from p2pfl.core.wire.messages import DOCUMENT_BYTES_MAX, DOCUMENTS_MAX, Holding, Inventory, Piece
from p2pfl.errors import WireError

_GROWTH = 4


class _Compressed(NamedTuple):
    """What `Sync.compressed` holds; `dictionary` names the document that `pieces` refer to."""

    inventory: Inventory
    dictionary: Annotated[Holding | None, optional(parsed(Holding))]
    pieces: Annotated[bytes, packed(DOCUMENT_BYTES_MAX)]


_COMPRESSED, _PIECES = parsed(_Compressed), many(parsed(Piece), DOCUMENTS_MAX)
_FIELDS = {kind: tuple(checks_of(kind)) for kind in (Holding, Piece)}


def compress(
    store: DocumentStore, theirs: tuple[Holding, ...] | None, room: int, now: float
) -> bytes:
    """Return a store's inventory, and up to `room` bytes of what a node with `theirs` lacks."""
    pieces = () if theirs is None else store.pieces_for(theirs, room, now)
    if theirs is None or not pieces:
        return _deflate(_Compressed(store.inventory(), None, b""))
    alike = (one for one in theirs if one.name == pieces[0].name and store.data_of(one))
    shared = max(alike, key=lambda one: one.received, default=None)
    dictionary = store.data_of(shared) if shared else b""
    data, plain_room = _deflate(pieces, dictionary), room
    while 2 * len(data) < room and (plain_room := _GROWTH * plain_room) < DOCUMENT_BYTES_MAX:
        more = store.pieces_for(theirs, plain_room, now)[:DOCUMENTS_MAX]
        if more == pieces or len(larger := _deflate(more, dictionary)) > room:
            break
        pieces, data = more, larger
    return _deflate(_Compressed(store.inventory(), shared, data))


def decompress(
    store: DocumentStore, data: bytes
) -> tuple[tuple[Holding, ...] | None, tuple[Piece, ...]]:
    """Return the inventory and the pieces that a peer has compressed for this store.

    There are no pieces if their dictionary has been replaced meanwhile; the sync then goes on.

    Raises:
        WireError: the data are malformed, or too large.
    """
    inventory, shared, pieces = _inflate(data, _COMPRESSED)
    dictionary = store.data_of(shared) if shared else b""
    if not pieces or (shared and not dictionary):
        return inventory, ()
    return inventory, _inflate(pieces, _PIECES, dictionary)


def _deflate(value: object, dictionary: bytes = b"") -> bytes:
    plain = msgpack.packb(value, default=lambda one: [getattr(one, n) for n in _FIELDS[type(one)]])
    deflater = zlib.compressobj(zdict=dictionary)
    return deflater.compress(plain) + deflater.flush()


def _inflate(data: bytes, check: Check, dictionary: bytes = b"") -> Any:
    inflater, lists = zlib.decompressobj(zdict=dictionary), count()

    def counted(values: list[Any]) -> list[Any]:  # a few kB could hold a million
        if next(lists) > 2 * DOCUMENTS_MAX:
            raise WireError("compressed documents have too many parts")
        return values

    try:
        plain = inflater.decompress(data, DOCUMENT_BYTES_MAX)
        values = msgpack.unpackb(
            plain, max_array_len=DOCUMENTS_MAX, max_map_len=0, list_hook=counted
        )
    except (zlib.error, ValueError, RecursionError, msgpack.UnpackException) as error:
        raise WireError(f"compressed documents cannot be read: {type(error).__name__}") from None
    if not inflater.eof:
        raise WireError("compressed documents are cut short, or too large")
    return check("documents", values)
