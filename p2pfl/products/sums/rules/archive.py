"""What a site stores of its questions, so that it goes on after a restart.

    N.question   the `Record` of question N
    N.T.total    the total of its sum T, while it is open
    N.result     its result, as JSON

Each file is a SHA-256 checksum, then msgpack: `FORMAT` and the content. A record is written after
the files that it counts on.
"""

from __future__ import annotations

import json
import re
from hashlib import sha256
from typing import Any, Literal, Protocol

import msgpack
from pydantic import BaseModel, ConfigDict

from p2pfl.errors import StateError
from p2pfl.products.sums.rules.messages import Answer, Request
from p2pfl.products.sums.rules.question import Result

FORMAT = 1
_CHECKSUM_BYTES = 32
_RECORD = re.compile(r"([0-9]+)\.question")
_TOTAL = re.compile(r"([0-9]+)\.[0-9]+\.total")


class Files(Protocol):
    """A folder; every method may raise `OSError`."""

    def names(self) -> list[str]:
        """Of all its files."""
        ...

    def read(self, name: str) -> bytes:
        """The content of a file."""
        ...

    def write(self, name: str, data: bytes) -> None:
        """Replace a file, whole or not at all, and durably."""
        ...

    def delete(self, name: str) -> None:
        """Remove a file, if it is there."""
        ...


class Record(BaseModel):
    """One question at one site.

    Attributes:
        number: counts the questions of this site from 1; other sites count for themselves.
        source: the id of the site that has brought it here.
        asker: the name of that site.
        asked_at, changed_at: Unix seconds.
        words: what is asked, in plain words; a title first.
        rows: a digest of the rows or values from which it is answered.
        warnings: what a person has to accept before the first answer leaves.
        accepted: those that one has.
        secret: is drawn when the site approves, and deleted at the end.
        offered: the edition of the programs that the site has offered with its key.
        edition: the lowest that a site has offered, from the first answer on.
        keys: of all sites, from the first answer on.
        sums: the number of totals so far.
        answers: the last two, exactly as they may have left.
        end: see `messages.Kind`; empty while it is open.
        reason: why it has ended without a result.
    """

    model_config = ConfigDict(frozen=True, strict=True)

    number: int
    request: Request
    source: str
    asker: str
    asked_at: float
    changed_at: float
    words: tuple[str, ...]
    rows: bytes = b""
    warnings: tuple[str, ...] = ()
    accepted: tuple[str, ...] = ()
    secret: bytes = b""
    offered: int = 0
    edition: int = 0
    keys: dict[str, bytes] = {}
    sums: int = 0
    answers: tuple[Answer, ...] = ()
    end: Literal["", "done", "left", "followed"] = ""
    reason: str = ""

    def __repr_args__(self) -> list[tuple[str, Any]]:
        return [("number", self.number), ("sums", self.sums), ("end", self.end)]  # not the secret

    @property
    def is_approved(self) -> bool:
        """Whether it is open, and this site answers it."""
        return bool(self.secret) and set(self.warnings) <= set(self.accepted)

    @property
    def has_result(self) -> bool:
        """Whether it has ended with one."""
        return self.end == "done" and not self.reason


class Archive:
    """The questions in a folder.

    What reads raises `StateError` for a file that is missing, damaged or of a later release. What
    writes raises `OSError`.
    """

    def __init__(self, files: Files) -> None:
        self._files = files

    def numbers(self) -> list[int]:
        """Of all questions, in order."""
        matches = map(_RECORD.fullmatch, self._files.names())
        return sorted(int(match[1]) for match in matches if match)

    def record(self, number: int) -> Record:
        """The record of a question."""
        name = f"{number}.question"
        return model_of(Record, self._read(name), name)

    def total(self, number: int, of_sum: int) -> bytes:
        """The total of one of its sums."""
        return bytes(self._read(f"{number}.{of_sum}.total"))

    def result(self, number: int) -> Result:
        """Its result."""
        text, values = json.loads(self._read(f"{number}.result"))
        return Result(text, values)

    def save(self, record: Record) -> None:
        """Store a record."""
        self._files.write(f"{record.number}.question", pack(record.model_dump()))

    def save_total(self, number: int, of_sum: int, total: bytes) -> None:
        """Store a total."""
        self._files.write(f"{number}.{of_sum}.total", pack(total))

    def save_result(self, number: int, result: Result) -> None:
        """Store a result."""
        self._files.write(f"{number}.result", pack(json.dumps([result.text, dict(result.values)])))

    def delete_totals(self, *, but_of: set[int]) -> None:
        """Remove the totals of all other questions."""
        for name in self._files.names():
            if (match := _TOTAL.fullmatch(name)) and int(match[1]) not in but_of:
                self._files.delete(name)

    def _read(self, name: str) -> Any:
        try:
            return unpack(self._files.read(name), name)
        except OSError as error:
            raise StateError(f"{name} cannot be read: {error.strerror}") from None


def pack(content: object) -> bytes:
    """The bytes of a file."""
    packed: bytes = msgpack.packb((FORMAT, content))
    return sha256(packed).digest() + packed


def unpack(data: bytes, name: str) -> Any:
    """The content of a file.

    Raises:
        StateError: it is damaged, or of a later release.
    """
    checksum, packed = data[:_CHECKSUM_BYTES], data[_CHECKSUM_BYTES:]
    if sha256(packed).digest() != checksum:
        raise StateError(f"{name} is damaged")
    form, content = msgpack.unpackb(packed, use_list=False)
    if form != FORMAT:
        raise StateError(f"{name} has format {form}, and this p2pfl reads {FORMAT}; upgrade p2pfl")
    return content


def model_of[M: BaseModel](kind: type[M], content: object, name: str) -> M:
    """The model in the content of a file.

    Raises:
        StateError: it is something else.
    """
    try:
        return kind.model_validate(content)
    except ValueError:
        raise StateError(f"{name} is damaged") from None
