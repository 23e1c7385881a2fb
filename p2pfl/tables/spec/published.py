"""Reads the summaries and offers that sites have published as documents."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Generic, TypeVar

from p2pfl.core.replication.documents import Document
from p2pfl.errors import WireError
from p2pfl.tables.columns.schema import Record

log = logging.getLogger(__name__)

SUMMARY = "summary"
OFFER = "spec"
FINDINGS = "findings"
"""The names of the documents that hold a `Summary`, an `Offer` and `Findings`."""
TASK_LABEL = "(the task's label)"
"""The label of a spec that only scales the inputs of a task file's own model."""

R = TypeVar("R", bound=Record)


class Published(Generic[R]):
    """Parses the documents of one name, each content once; an invalid one is skipped.

    Args:
        name: of the documents.
        kind: what they hold.
    """

    def __init__(self, name: str, kind: type[R]) -> None:
        self._name = name
        self._kind = kind
        self._parsed: dict[bytes, R | None] = {}

    def read(self, documents: Iterable[Document]) -> dict[str, R]:
        """The records by their author's id."""
        parsed: dict[bytes, R | None] = {}
        records = {}
        for one in documents:
            if one.name != self._name or not one.data:
                continue
            record = self._parsed[one.data] if one.data in self._parsed else self._parse(one)
            parsed[one.data] = record
            if record is not None:
                records[one.author] = record
        self._parsed = parsed
        return records

    def _parse(self, document: Document) -> R | None:
        try:
            return self._kind.unpack(document.data)
        except WireError as error:
            log.warning("the %s of node %s is not used: %s", self._name, document.author[:8], error)
            return None
