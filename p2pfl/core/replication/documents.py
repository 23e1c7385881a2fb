"""Small documents that each node publishes, and that spread to all nodes by anti-entropy.

A document is opaque bytes under (author, name); the highest version wins. Every node stores and
forwards all documents, whether or not it understands them. Two nodes compare a digest, then their
inventories, and send each other what is lacking, in pieces that fit a message header.

Where nodes sign, a document is signed by its author, so a forwarder cannot change it. An author
renews its documents; those of a node that has left expire. Ages add up from hop to hop, and clocks
are never compared.

Demers et al., "Epidemic Algorithms for Replicated Database Maintenance", PODC 1987.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import TypeAlias

import msgpack

from p2pfl.core.wire.messages import DOCUMENT_BYTES_MAX, DOCUMENTS_MAX, Holding, Piece
from p2pfl.errors import ConfigError

LIFETIME_S = 24 * 3600.0
RENEW_S = 3600.0
BYTES_MAX = 32 << 20
"""Of all documents of other nodes together."""

_PIECE_OVERHEAD_BYTES = 256
_VERSION_MAX = 2**63 - 1

Key: TypeAlias = tuple[str, str]
"""(author, name)."""


@dataclass(frozen=True, slots=True)
class Document:
    """One version of a document; empty `data` withdraws it.

    Attributes:
        size: its bytes; `data` has fewer while it arrives.
        proof: the author's signature of `signed_bytes`; empty where nothing is signed.
        published_at: on this node's clock.
    """

    author: str
    name: str
    version: int
    size: int
    data: bytes
    proof: bytes
    published_at: float

    def signed_bytes(self, swarm: str) -> bytes:
        """What the author signs."""
        content = blake2b(self.data, digest_size=32).digest()
        fields = "p2pfl-document-1", swarm, self.author, self.name, self.version, content
        return bytes(msgpack.packb(fields))

    def piece(self, start: int, end: int, now: float) -> Piece:
        """These bytes of it, to be sent."""
        age_s = max(now - self.published_at, 0.0)
        data = self.data[start:end]
        return Piece(
            self.author, self.name, self.version, self.size, age_s, self.proof, start, data
        )


class DocumentStore:
    """The newest version of every document that this node has heard of.

    Args:
        me: this node's id.
        incarnation: makes its versions higher than those of earlier starts.
        sign: gives the proof of an own document.
        is_wanted: whether an author's documents are taken and kept.
        is_authentic: whether a whole document is its author's.

    Attributes:
        changes: grows whenever a whole document is added, replaced or dropped.
    """

    def __init__(
        self,
        me: str,
        incarnation: int,
        *,
        sign: Callable[[Document], bytes] = lambda document: b"",
        is_wanted: Callable[[str], bool] = lambda author: True,
        is_authentic: Callable[[Document], bool] = lambda document: True,
    ) -> None:
        self.changes = 0
        self._me = me
        self._first_version = min(incarnation << 32, _VERSION_MAX)
        self._sign = sign
        self._is_wanted = is_wanted
        self._is_authentic = is_authentic
        self._whole: dict[Key, Document] = {}
        self._arriving: dict[Key, Document] = {}
        self._published: dict[str, bytes] = {}
        self._excluded: set[str] = set()

    def __iter__(self) -> Iterator[Document]:
        return iter(self._whole.values())

    def __len__(self) -> int:
        return len(self._whole)

    def named(self, name: str) -> dict[str, Document]:
        """The documents of that name by author, this node's own included."""
        return {one.author: one for one in self if one.name == name and one.data}

    def publish(self, name: str, data: bytes, now: float) -> None:
        """Publish this node's document of that name; empty `data` withdraws it.

        Args:
            name: lower-case letters, digits and `-`; at most 16.

        Raises:
            ConfigError: it is too large.
        """
        if len(data) > DOCUMENT_BYTES_MAX:
            raise ConfigError(
                f"the {name} has {len(data):,} bytes, at most {DOCUMENT_BYTES_MAX:,} are allowed"
            )
        if name in self._excluded:
            return
        self._published[name] = data
        held = self._whole.get((self._me, name))
        if data != (held.data if held else b""):
            self._renew(name, now)

    def exclude(self, name: str) -> bool:
        """Drop all documents of this name, and take or publish none again; False if that is so."""
        if name in self._excluded:
            return False
        self._excluded.add(name)
        self._published.pop(name, None)
        self._whole = {key: one for key, one in self._whole.items() if one.name != name}
        self.changes += 1
        return True

    def tick(self, now: float) -> None:
        """Renew own documents, and drop those that have expired or whose author is excluded."""
        for name, data in self._published.items():
            held = self._whole.get((self._me, name))
            if held and (held.data != data or now - held.published_at > RENEW_S):
                self._renew(name, now)
        for key, one in list(self._arriving.items()):
            if not self._is_kept(one, now):
                del self._arriving[key]
        for key, one in list(self._whole.items()):
            if one.author != self._me and not self._is_kept(one, now):
                del self._whole[key]
                self.changes += 1

    def digest(self) -> bytes:
        """16 bytes that are equal at two nodes that hold the same whole documents."""
        versions = sorted((*key, one.version) for key, one in self._whole.items())
        return blake2b(msgpack.packb(versions), digest_size=16).digest()

    def inventory(self) -> tuple[Holding, ...]:
        """How much of which version of each document is here."""
        held = list((self._whole | self._arriving).values())[:DOCUMENTS_MAX]
        return tuple(Holding(one.author, one.name, one.version, len(one.data)) for one in held)

    def pieces_for(self, inventory: Iterable[Holding], room: int, now: float) -> tuple[Piece, ...]:
        """What a node with that inventory lacks, as far as it fits in `room` bytes."""
        theirs = {(held.author, held.name): held for held in inventory}
        pieces = []
        for key, one in self._whole.items():
            held = theirs.get(key)
            if held is not None and (held.version, held.received) >= (one.version, one.size):
                continue
            is_full = held is None and len(theirs) >= DOCUMENTS_MAX
            if is_full or not self._is_kept(one, now):
                continue
            room -= _PIECE_OVERHEAD_BYTES
            if room <= 0:
                break
            start = held.received if held is not None and held.version == one.version else 0
            pieces.append(one.piece(start, start + room, now))
            room -= len(pieces[-1].data)
        return tuple(pieces)

    def receive(self, piece: Piece, now: float) -> bool:
        """Add a piece, unless it is old, out of order or beyond the bounds.

        Returns:
            False if it completed a document that is not authentic, which is dropped.
        """
        key = piece.author, piece.name
        so_far = self._continued(piece, now)
        if so_far is None or len(so_far.data) + len(piece.data) > so_far.size:
            return True
        document = replace(so_far, data=so_far.data + piece.data)
        if len(document.data) < document.size:
            self._arriving[key] = document
            return True
        self._arriving.pop(key, None)
        if not self._is_authentic(document):
            return False
        self._whole[key] = document
        self.changes += 1
        return True

    def restore(self, documents: Iterable[Document]) -> None:
        """Take the documents that this node held before a restart."""
        self._whole |= {(one.author, one.name): one for one in documents}
        self.changes += 1

    def _continued(self, piece: Piece, now: float) -> Document | None:
        """The beginning of the document that a piece continues; None if it continues nothing."""
        key = piece.author, piece.name
        arriving = self._arriving.get(key)
        if arriving is not None and arriving.version == piece.version:
            return arriving if piece.start == len(arriving.data) else None
        whole = self._whole.get(key)
        if piece.start > 0 or (whole is not None and whole.version >= piece.version):
            return None
        new = Document(*key, piece.version, piece.size, b"", piece.proof, now - piece.age_s)
        return new if self._is_kept(new, now) and self._has_room(new) else None

    def _is_kept(self, document: Document, now: float) -> bool:
        is_current = now - document.published_at < LIFETIME_S
        return (
            is_current and document.name not in self._excluded and self._is_wanted(document.author)
        )

    def _has_room(self, new: Document) -> bool:
        keys = {*self._whole, *self._arriving, (new.author, new.name)}
        size = sum(one.size for one in (*self, *self._arriving.values(), new))
        return len(keys) <= DOCUMENTS_MAX and size <= BYTES_MAX

    def _renew(self, name: str, now: float) -> None:
        key = self._me, name
        after = self._whole[key].version if key in self._whole else 0
        version = min(max(after + 1, self._first_version), _VERSION_MAX)
        data = self._published[name]
        document = Document(*key, version, len(data), data, b"", now)
        self._whole[key] = replace(document, proof=self._sign(document))
        self._arriving.pop(key, None)
        self.changes += 1
