"""Keeps a node's copy of the swarm's documents across restarts.

The file is msgpack: a format name, then one list of fields per document, with its time of
publication in Unix seconds. It is only a cache; a damaged one is ignored.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from dataclasses import astuple, replace
from pathlib import Path

import msgpack
from pydantic import FiniteFloat, TypeAdapter

from p2pfl.core.replication.documents import RENEW_S, Document
from p2pfl.support.atomic_write import write_private
from p2pfl.support.files import read_bounded
from p2pfl.support.wall_clock import elapsed_s

log = logging.getLogger(__name__)

DOCUMENTS = "documents.msgpack"
_FORMAT = "p2pfl-documents-1"
_FIELDS = TypeAdapter(tuple[tuple[str, str, int, int, bytes, bytes, FiniteFloat], ...])


def load_documents(directory: Path) -> list[Document]:
    """The documents saved in a state directory, with times of `time.monotonic`."""
    path = directory / DOCUMENTS
    try:
        form, rows = msgpack.unpackb(read_bounded(path), use_list=False)
        if form != _FORMAT:
            raise ValueError(f"its format is not {_FORMAT}")
        documents = [Document(*row) for row in _FIELDS.validate_python(rows, strict=True)]
    except FileNotFoundError:
        return []
    except OSError, ValueError, TypeError, msgpack.UnpackException:
        log.warning("%s cannot be read; the other nodes will send its content again", path)
        return []
    newest = max((one.published_at for one in documents), default=0.0)
    # at an unknown age, the node's own are due for renewal, and the others' expire within a day
    age_s = elapsed_s(newest, time.time(), unknown=RENEW_S)
    return _shifted(documents, time.monotonic() - age_s - newest)


def save_documents(directory: Path, documents: Sequence[Document]) -> None:
    """Replace the documents of a state directory; a failure is logged."""
    rows = [astuple(one) for one in _shifted(documents, time.time() - time.monotonic())]
    try:
        write_private(directory / DOCUMENTS, msgpack.packb((_FORMAT, rows)))
    except OSError as error:
        log.warning("the swarm's documents are not saved: %s", error.strerror)


def _shifted(documents: Sequence[Document], by_s: float) -> list[Document]:
    return [replace(one, published_at=one.published_at + by_s) for one in documents]
