"""The three documents in which the sites of a roster talk; their authors sign them.

    sum-ask        a `Notice`: the questions that a site asks, and its stance on each that it knows
    sum-0, sum-1   its `Answer`s to the even and to the odd sums

No site is ever more than one sum ahead of another, so two documents of answers suffice. Each is
msgpack: `FORMAT`, then its fields as a list. Nothing in them depends on rows, but sealed answers.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Annotated, Any, Literal, NamedTuple, TypeAlias

import msgpack
from pydantic import Field, TypeAdapter

from p2pfl.core.replication.documents import Document
from p2pfl.core.sums.protocol import digest
from p2pfl.core.sums.question import Question, Roster
from p2pfl.errors import SumError

FORMAT = 1
NOTICE = "sum-ask"
ANSWERS = "sum-0", "sum-1"
DOCUMENTS = NOTICE, *ANSWERS

OPEN_MAX = 16
"""Questions that one site may have open."""
ARGUMENTS_BYTES_MAX = 32_000
ANSWERS_BYTES_MAX = 490_000
"""Of one document: the largest answer fits, and a node has room for those of 32 sites."""

Kind: TypeAlias = Literal["consents", "done", "left", "followed"]
"""`done`: its program has ended. `left`: it declined, or cannot go on. `followed`: another left."""
_Word: TypeAlias = Annotated[str, Field(max_length=64)]
_Digest: TypeAlias = Annotated[bytes, Field(max_length=32)]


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
        except (ValueError, RecursionError):
            arguments = None
        if not isinstance(arguments, dict):
            raise SumError("its arguments cannot be read")
        return Question(self.program, arguments)


class Stance(NamedTuple):
    """What a site says of a question; never why.

    Attributes:
        key: its public key, while it consents.
        sums: how many there were, once it is done.
    """

    question: _Digest
    kind: Kind
    key: _Digest = b""
    sums: int = 0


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


_NOTICE = TypeAdapter(Notice)
_ANSWERS = TypeAdapter(tuple[Answer, ...])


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
        self._parsed: dict[tuple[str, str], tuple[bytes, Any]] = {}

    def read(self, documents: Iterable[Document]) -> None:
        """Replace the content by that of these authentic documents of other nodes."""
        known, self._parsed = self._parsed, {}
        self.strangers = set()
        for document in documents:
            key = document.author, document.name
            if document.name not in DOCUMENTS or not document.data:
                continue
            if document.author not in self._others:
                self.strangers.add(document.author)
            elif key in known and known[key][0] == document.data:
                self._parsed[key] = known[key]
            else:
                self._parsed[key] = document.data, _parse(document)
        contents = {key: content for key, (_, content) in sorted(self._parsed.items())}
        self.notices = {site: one for (site, _), one in contents.items() if isinstance(one, Notice)}
        self.unreadable = {site for (site, _), content in contents.items() if content is None}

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
            for (site, name), (_, answers) in self._parsed.items()
            if name == ANSWERS[number % 2]
            for answer in answers or ()
            if (answer.question, answer.number) == (question, number)
        }


def _parse(document: Document) -> Notice | tuple[Answer, ...] | None:
    try:
        form, fields = msgpack.unpackb(document.data, use_list=False)
        if form != FORMAT:
            return None
        if document.name == NOTICE:
            return _NOTICE.validate_python(fields, strict=True)
        return _ANSWERS.validate_python(fields, strict=True)
    except (ValueError, TypeError, msgpack.UnpackException):
        return None
