"""The kinds of documents in which sites tell each other of their tables.

Every node asks whether it holds such documents. So the records that they hold are imported only
when the first one is parsed, which a node without a table never does.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, TypeVar

from p2pfl.core.replication.documents import Document
from p2pfl.core.replication.kinds import DocumentKind, declare
from p2pfl.core.replication.reader import Reader
from p2pfl.errors import WireError
from p2pfl.support.records import Record, Text

if TYPE_CHECKING:
    from p2pfl.tables.spec.agreement import Offer
    from p2pfl.tables.spec.summary import Summary

log = logging.getLogger(__name__)

T = TypeVar("T")

TASK_LABEL = "(the task's label)"
"""The label of a spec that only scales the inputs of a task file's own model."""


class SiteName(Record):
    """The one field of a site's findings that is read outside the analytics."""

    site: Text = ""


def _parse_summary(data: bytes) -> Summary:
    from p2pfl.tables.spec.summary import Summary

    return Summary.unpack(data)


def _parse_offer(data: bytes) -> Offer:
    from p2pfl.tables.spec.agreement import Offer

    return Offer.unpack(data)


SUMMARY = declare("summary", _parse_summary, tells_of_data=True)
OFFER = declare("spec", _parse_offer, tells_of_data=True)
FINDINGS = declare("findings", SiteName.unpack, tells_of_data=True)
"""This kind reads only the site's name. `analytics/sites.py` reads the whole document."""
TABLE_KINDS: tuple[DocumentKind[Any], ...] = SUMMARY, OFFER, FINDINGS


def reader_of(kind: DocumentKind[T]) -> Reader[T]:
    """Make a reader that warns of each document that it has to skip."""
    return Reader(kind, _warn)


def _warn(document: Document, error: WireError) -> None:
    log.warning("the %s of node %s is not used: %s", document.name, document.author[:8], error)
