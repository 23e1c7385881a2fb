"""Reads the documents of one kind, without parsing the same content twice."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from p2pfl.core.replication.documents import Document
from p2pfl.core.replication.kinds import DocumentKind
from p2pfl.errors import WireError


class Reader[T]:
    """Returns the same object for as long as a document's bytes do not change.

    Args:
        kind: documents of other kinds are passed over.
        on_invalid: is called once for each content that cannot be parsed.

    Attributes:
        invalid: the authors whose documents could not be parsed in the last `read`.
    """

    def __init__(
        self,
        kind: DocumentKind[T],
        on_invalid: Callable[[Document, WireError], None] = lambda document, error: None,
    ) -> None:
        self.invalid: set[str] = set()
        self._kind = kind
        self._on_invalid = on_invalid
        self._parsed: dict[bytes, T | None] = {}

    @property
    def nbytes(self) -> int:
        """The size of the distinct contents that the last `read` found."""
        return sum(map(len, self._parsed))

    def read(self, documents: Iterable[Document]) -> dict[str, T]:
        """The valid contents by their author's id."""
        known = self._parsed
        parsed: dict[bytes, T | None] = {}
        contents, invalid = {}, set()
        for one in documents:
            if one.name != self._kind.name or not one.data:
                continue
            if one.data not in parsed:
                parsed[one.data] = known[one.data] if one.data in known else self._parse(one)
            if (content := parsed[one.data]) is None:
                invalid.add(one.author)
            else:
                contents[one.author] = content
        self._parsed, self.invalid = parsed, invalid
        return contents

    def _parse(self, document: Document) -> T | None:
        try:
            return self._kind.parse(document.data)
        except WireError as error:
            self._on_invalid(document, error)
            return None
