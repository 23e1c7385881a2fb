"""The three documents in which the sites of a roster talk; their authors sign them.

    sum-ask        a `Notice`: the questions that a site asks, and its stance on each that it knows
    sum-0, sum-1   its `Answer`s to the even and to the odd sums

No site is ever more than one sum ahead of another, so two documents of answers suffice. Each is
msgpack: `FORMAT`, then its fields as a list. Nothing in them depends on rows, but sealed answers.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from functools import partial
from typing import Annotated, Literal, NamedTuple

import msgpack
from pydantic import Field, TypeAdapter

from p2pfl.core.replication.documents import Document
from p2pfl.core.replication.kinds import declare
from p2pfl.core.replication.reader import Reader
from p2pfl.errors import SumError, WireError
from p2pfl.products.sums.rules.protocol import digest
from p2pfl.products.sums.rules.question import Question, Roster

FORMAT = 1

OPEN_MAX = 16
"""Questions that one site may have open."""
ARGUMENTS_BYTES_MAX = 32_000
ANSWERS_BYTES_MAX = 490_000
"""Of one document: the largest answer fits, and a node has room for those of 32 sites."""

Kind = Literal["consents", "done", "left", "followed"]
"""`done`: its program has ended. `left`: it declined, or cannot go on. `followed`: another left."""
_Word = Annotated[str, Field(max_length=64)]
_Digest = Annotated[bytes, Field(max_length=32)]


class Request(NamedTuple):
    """A question with all that the sites must agree on.

    Attributes:
        roster: its `roster_digest`.
        spec: the digest of the asker's spec; empty if the question needs none.
        asker: its id; empty where every site asks by itself, as in `node.sum`.
        arguments: JSON.
        nonce: tells it from the same question at another time.
    """

    roster: _Digest
    spec: _Word
    asker: _Word
    program: _Word
    arguments: Annotated[str, Field(max_length=ARGUMENTS_BYTES_MAX)]
    nonce: _Digest

    @property
    def id(self) -> bytes:
        """The digest with which the transcript begins."""
        return digest(*self)

    def question(self) -> Question:
        """What is asked.

        Raises:
            SumError: the arguments are no JSON object.
        """
        try:
            arguments = json.loads(self.arguments)
        except ValueError, RecursionError:
            arguments = None
        if not isinstance(arguments, dict):
            raise SumError("its arguments cannot be read")
        return Question(self.program, arguments)


class Stance(NamedTuple):
    """What a site says of a question; never why.

    Attributes:
        key: its public key, while it consents.
        sums: how many there were, once it is done. While it consents, this is its `edition`.
    """

    question: _Digest
    kind: Kind
    key: _Digest = b""
    sums: int = 0

    @property
    def edition(self) -> int:
        """The newest programs that a consenting site runs."""
        return max(self.sums, 0)


class Notice(NamedTuple):
    """The content of `sum-ask`; `roster` and `spec` are digests of the author's own."""

    roster: _Digest
    spec: _Word
    requests: Annotated[tuple[Request, ...], Field(max_length=OPEN_MAX)]
    stances: tuple[Stance, ...]


class Answer(NamedTuple):
    """A site's answer to the sum with this number, counted from 0."""

    question: _Digest
    number: int
    sealed: bytes


def parse_document[T](adapter: TypeAdapter[T], data: bytes) -> T:
    """Return the fields of a document of sums, or raise `WireError`."""
    try:
        form, fields = msgpack.unpackb(data, use_list=False)
        if form == FORMAT:
            return adapter.validate_python(fields, strict=True)
    except ValueError, TypeError, msgpack.UnpackException:
        raise WireError("it is damaged") from None
    raise WireError("it is of another format")


NOTICE = declare("sum-ask", partial(parse_document, TypeAdapter(Notice)), tells_of_data=False)
_parse_answers = partial(parse_document, TypeAdapter(tuple[Answer, ...]))
ANSWERS = tuple(declare(name, _parse_answers, tells_of_data=False) for name in ("sum-0", "sum-1"))
"""An answer is masked, so by itself it tells nothing of its author's rows."""
DOCUMENTS = NOTICE.name, *(kind.name for kind in ANSWERS)


def roster_digest(swarm: str, roster: Roster) -> bytes:
    """Equal at sites that list the same ids and `colluding`, whatever they call each other."""
    return digest(swarm, roster.ids, roster.colluding)


def arguments_text(question: Question) -> str:
    """The arguments as they travel; equal for equal questions.

    Raises:
        SumError: they are too long.
    """
    text = json.dumps(question.arguments, sort_keys=True, separators=(",", ":"))
    if len(text) > ARGUMENTS_BYTES_MAX:
        raise SumError(
            f"the question has {len(text):,} bytes, at most {ARGUMENTS_BYTES_MAX:,} are allowed"
        )
    return text


def pack_notice(notice: Notice) -> bytes:
    """The data of `sum-ask`."""
    return bytes(msgpack.packb((FORMAT, notice)))


def pack_answers(answers: Iterable[Answer]) -> bytes:
    """The data of a document of answers; empty if there are none.

    Those that do not fit wait. All sites prefer the same questions, so one of them always goes on.
    """
    room = ANSWERS_BYTES_MAX
    fitting = []
    for answer in sorted(answers):
        room -= len(answer.sealed)
        if room >= 0:
            fitting.append(answer)
    return bytes(msgpack.packb((FORMAT, fitting))) if fitting else b""


class Inbox:
    """What the other sites of a roster have published.

    Attributes:
        notices: by site.
        unreadable: the sites with a document that is damaged, or of another format.
        strangers: other nodes that have some roster.
    """

    def __init__(self, others: Iterable[str]) -> None:
        self.notices: dict[str, Notice] = {}
        self.unreadable: set[str] = set()
        self.strangers: set[str] = set()
        self._others = frozenset(others)
        self._notice_reader = Reader(NOTICE)
        self._answer_readers = [Reader(kind) for kind in ANSWERS]
        self._answers: list[dict[str, tuple[Answer, ...]]] = [{} for _ in ANSWERS]

    def read(self, documents: Iterable[Document]) -> None:
        """Replace the content by that of these authentic documents of other nodes."""
        found = [one for one in documents if one.name in DOCUMENTS and one.data]
        self.strangers = {one.author for one in found} - self._others
        of_sites = [one for one in found if one.author in self._others]
        self.notices = dict(sorted(self._notice_reader.read(of_sites).items()))
        self._answers = [reader.read(of_sites) for reader in self._answer_readers]
        of_answers = (reader.invalid for reader in self._answer_readers)
        self.unreadable = self._notice_reader.invalid.union(*of_answers)

    def stances(self, question: bytes) -> dict[str, Stance]:
        """Of the sites that have one on a question."""
        return {
            site: stance
            for site, notice in self.notices.items()
            for stance in notice.stances
            if stance.question == question
        }

    def answers(self, question: bytes, number: int) -> dict[str, bytes]:
        """Of the sites that have answered a sum."""
        return {
            site: answer.sealed
            for site, answers in sorted(self._answers[number % 2].items())
            for answer in answers
            if (answer.question, answer.number) == (question, number)
        }
