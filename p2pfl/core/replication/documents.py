"""Small documents that each node publishes, and that spread to all nodes by anti-entropy.

A document is opaque bytes under (author, name); the highest version wins. Every node stores and
forwards all documents, whether or not it understands them. Two nodes compare a digest, then their
inventories, and send each other what is lacking, in pieces that fit a message header.

Where nodes sign, a document is signed by its author, so a forwarder cannot change it. An author
renews its documents; those of a node that has left expire. Ages add up from hop to hop, and clocks
are never compared.

A node that has lost its identity may *retire* the documents of its earlier ids, version by version.
An author who is still there overrules that with newer versions. A version begins with its author's
incarnation and a random number, so a node can tell when another device publishes under its id.

Demers et al., "Epidemic Algorithms for Replicated Database Maintenance", PODC 1987.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Any

import msgpack

from p2pfl.core.replication.kinds import DocumentKind, check_name, declare
from p2pfl.core.wire.messages import DOCUMENT_BYTES_MAX, DOCUMENTS_MAX, Holding, Piece
from p2pfl.errors import ConfigError

LIFETIME_S = 24 * 3600.0
RENEW_S = 3600.0
BYTES_MAX = 32 << 20
"""Of all documents of other nodes together."""

RETIRED = "retired"
"""The name of the document that lists retired ones, as msgpack [[author, name, version], ...]."""

_PIECE_OVERHEAD_BYTES = 256
_INCARNATION_BITS = 32
_RETIRED_VERSION_MAX = 2**62
"""Leaves room for the versions that overrule it."""
_CONTEST_PAUSE_S = 60.0
"""Two copies of a node overwrite each other's documents no more often."""
_VERSION_MAX = 2**63 - 1

type Key = tuple[str, str]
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

    @property
    def incarnation(self) -> int:
        """That of its author, when it was published."""
        return self.version >> _INCARNATION_BITS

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
        first_number: of its versions within that, below 2^31; random, so that a copy has others.
        now: when the node starts.
        heeds_retirements: False where members are not trusted to speak of others.
        on_copy: is called with a document of this node that a copy or a later start has made.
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
        first_number: int = 0,
        now: float = 0.0,
        heeds_retirements: bool = True,
        on_copy: Callable[[Document], None] = lambda document: None,
        sign: Callable[[Document], bytes] = lambda document: b"",
        is_wanted: Callable[[str], bool] = lambda author: True,
        is_authentic: Callable[[Document], bool] = lambda document: True,
    ) -> None:
        self.changes = 0
        self._me = me
        self._incarnation = incarnation
        self._first_version = min((incarnation << _INCARNATION_BITS) + first_number, _VERSION_MAX)
        self._started_at = now
        self._heeds_retirements = heeds_retirements
        self._on_copy = on_copy
        self._retired: dict[Key, int] = {}
        self._has_copy = False
        self._contested_until = -math.inf
        self._sign = sign
        self._is_wanted = is_wanted
        self._is_authentic = is_authentic
        self._whole: dict[Key, Document] = {}
        self._arriving: dict[Key, Document] = {}
        self._published: dict[str, bytes] = {}
        self._excluded: set[str] = set()
        self._digest, self._digest_at = b"", -1

    def __iter__(self) -> Iterator[Document]:
        return iter(self._whole.values())

    def __len__(self) -> int:
        return len(self._whole)

    def named(self, kind: DocumentKind[Any] | str) -> dict[str, Document]:
        """The documents of that kind or name by author, this node's own included."""
        name = _name_of(kind)
        return {one.author: one for one in self if one.name == name and one.data}

    def publish(self, kind: DocumentKind[Any] | str, data: bytes, now: float) -> None:
        """Publish this node's document of that kind; empty `data` withdraws it.

        Args:
            kind: a bare name stands for a kind that need not be declared here.

        Raises:
            ConfigError: it is too large, or its name is not allowed.
        """
        name = _name_of(kind)
        check_name(name)
        if len(data) > DOCUMENT_BYTES_MAX:
            raise ConfigError(
                f"the {name} has {len(data):,} bytes, at most {DOCUMENT_BYTES_MAX:,} are allowed"
            )
        if name in self._excluded:
            return
        is_repeated = self._published.get(name) == data
        self._published[name] = data
        held = self._whole.get((self._me, name))
        if data != (held.data if held else b"") and not (is_repeated and self._has_copy):
            self._renew(name, data, now)

    def retire(self, authors: Collection[str], now: float) -> None:
        """Have all nodes drop what is held here of these earlier ids of this node."""
        held = {key: one.version for key, one in self._whole.items() if one.author in authors}
        if held and self._heeds_retirements:
            before = self._whole.get((self._me, RETIRED))
            versions = (_listed(before.data) if before else {}) | held
            rows = [(*key, version) for key, version in versions.items()][-DOCUMENTS_MAX:]
            self._renew(RETIRED, msgpack.packb(rows), now)  # it expires after those that it lists
            self._note_retirements()
            self.tick(now)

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
        """Renew own documents, and drop those that are expired, retired or excluded."""
        may_contest = now >= self._contested_until
        for name, data in self._published.items():
            held = self._whole.get((self._me, name))
            if held is None:
                continue
            if held.data != data and may_contest:
                self._renew(name, data, now)
                self._contested_until = now + _CONTEST_PAUSE_S * self._has_copy
            elif now - held.published_at > RENEW_S or self._is_retired(held):
                self._renew(name, data, now)
        for key, one in list(self._arriving.items()):
            if not self._is_kept(one, now):
                del self._arriving[key]
        for key, one in list(self._whole.items()):
            if (one.author != self._me or one.name == RETIRED) and not self._is_kept(one, now):
                del self._whole[key]
                self.changes += 1
                if one.name == RETIRED:
                    self._note_retirements()

    def digest(self) -> bytes:
        """16 bytes that are equal at two nodes that hold the same whole documents."""
        if self._digest_at != self.changes:  # every request of a sync asks several times
            versions = sorted((*key, one.version) for key, one in self._whole.items())
            self._digest = blake2b(msgpack.packb(versions), digest_size=16).digest()
            self._digest_at = self.changes
        return self._digest

    def inventory(self) -> tuple[Holding, ...]:
        """How much of which version of each document is here."""
        held = list((self._whole | self._arriving).values())[:DOCUMENTS_MAX]
        return tuple(Holding(one.author, one.name, one.version, len(one.data)) for one in held)

    def data_of(self, held: Holding) -> bytes:
        """The content of a document that both this node and its holder have whole; else empty."""
        one = self._whole.get((held.author, held.name))
        return one.data if one and (one.version, one.size) == (held.version, held.received) else b""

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
        if document.name == RETIRED:
            self._note_retirements()
        if document.author == self._me and self._is_of_copy(document):
            self._has_copy = True
            self._on_copy(document)
        return True

    def restore(self, documents: Iterable[Document]) -> None:
        """Take the documents that this node held before a restart."""
        self._whole |= {(one.author, one.name): one for one in documents}
        self._note_retirements()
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
        is_dropped = document.name in self._excluded or self._is_retired(document)
        return is_current and not is_dropped and self._is_wanted(document.author)

    def _is_retired(self, document: Document) -> bool:
        return document.version <= self._retired.get((document.author, document.name), -1)

    def _note_retirements(self) -> None:
        self._retired = {}
        for one in self.named(RETIRED).values() if self._heeds_retirements else ():
            for key, version in _listed(one.data).items():
                self._retired[key] = max(version, self._retired.get(key, 0))

    def _is_of_copy(self, own: Document) -> bool:
        """Whether a version that this node did not hold cannot be from an earlier start."""
        is_recent = own.published_at > self._started_at
        return own.incarnation > self._incarnation or (
            own.incarnation == self._incarnation and is_recent
        )

    def _has_room(self, new: Document) -> bool:
        keys = {*self._whole, *self._arriving, (new.author, new.name)}
        size = sum(one.size for one in (*self, *self._arriving.values(), new))
        return len(keys) <= DOCUMENTS_MAX and size <= BYTES_MAX

    def _renew(self, name: str, data: bytes, now: float) -> None:
        key = self._me, name
        after = self._whole[key].version if key in self._whole else 0
        after = max(after, self._retired.get(key, 0))
        version = min(max(after + 1, self._first_version), _VERSION_MAX)
        document = Document(*key, version, len(data), data, b"", now)
        self._whole[key] = replace(document, proof=self._sign(document))
        self._arriving.pop(key, None)
        self.changes += 1


def _name_of(kind: DocumentKind[Any] | str) -> str:
    return kind if isinstance(kind, str) else kind.name


def _listed(retirement: bytes) -> dict[Key, int]:
    """The versions that a document retires; none if it is malformed."""
    try:
        rows = msgpack.unpackb(retirement, max_array_len=DOCUMENTS_MAX)
        versions = {(str(author), str(name)): version for author, name, version in rows}
    except ValueError, TypeError, msgpack.UnpackException:
        return {}
    return {
        key: version
        for key, version in versions.items()
        if isinstance(version, int) and version < _RETIRED_VERSION_MAX
    }


declare(RETIRED, _listed, tells_of_data=False)
