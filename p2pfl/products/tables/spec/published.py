"""The kinds of documents in which sites tell each other of their tables."""

from __future__ import annotations

import logging

from p2pfl import product_loader
from p2pfl.core.replication.documents import Document
from p2pfl.core.replication.kinds import DocumentKind, declare
from p2pfl.core.replication.reader import Reader
from p2pfl.errors import WireError
from p2pfl.products.tables.spec.agreement import Offer
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.support.records import Record, Text

log = logging.getLogger(__name__)


TASK_LABEL = "(the task's label)"
"""The label of a spec that only scales the inputs of a task file's own model."""


class SiteName(Record):
    """The one field of a site's findings that is read outside the analytics."""

    site: Text = ""


SUMMARY = declare(product_loader.SUMMARY, Summary.unpack, tells_of_data=True)
OFFER = declare(product_loader.OFFER, Offer.unpack, tells_of_data=True)
FINDINGS = declare(product_loader.FINDINGS, SiteName.unpack, tells_of_data=True)
"""This kind reads only the site's name. `analytics/sites.py` reads the whole document."""


def reader_of[T](kind: DocumentKind[T]) -> Reader[T]:
    """Make a reader that warns of each document that it has to skip."""
    return Reader(kind, _warn)


def _warn(document: Document, error: WireError) -> None:
    log.warning("the %s of node %s is not used: %s", document.name, document.author[:8], error)
