"""Keeps a node's copy of the swarm's documents across restarts.

The file is msgpack: a format name, then one list of fields per document, with its time of
publication in Unix seconds. It is only a cache; a damaged one is ignored.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from dataclasses import astuple, replace
from pathlib import Path

import msgpack
from pydantic import FiniteFloat, TypeAdapter

from p2pfl.core.replication.documents import Document, DocumentStore
from p2pfl.support.atomic_write import atomic_write
from p2pfl.support.files import read_bounded

log = logging.getLogger(__name__)

DOCUMENTS = "documents.msgpack"
_FORMAT = "p2pfl-documents-1"
_FIELDS = TypeAdapter(tuple[tuple[str, str, int, int, bytes, bytes, FiniteFloat], ...])
_POLL_S = 1.0
_PAUSE_MAX_S = 60.0
_BYTES_PER_S = 20_000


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
    except (OSError, ValueError, TypeError, msgpack.UnpackException):
        log.warning("%s cannot be read; the other nodes will send its content again", path)
        return []
    return _shifted(documents, time.monotonic() - time.time())


async def keep_documents(directory: Path, store: DocumentStore) -> None:
    """Save the documents after they have changed, large ones less often, and when cancelled."""
    # documents may have been published before this task first runs
    saved = None if list(store) else store.changes
    try:
        while True:
            await asyncio.sleep(_POLL_S)
            if store.changes != saved:
                changes = store.changes
                await asyncio.to_thread(_save, directory, list(store))
                saved = changes  # only now: a cancelled write may never have begun
                size = sum(one.size for one in store)
                await asyncio.sleep(min(size / _BYTES_PER_S, _PAUSE_MAX_S))
    finally:
        if store.changes != saved:
            _save(directory, list(store))


def _save(directory: Path, documents: Sequence[Document]) -> None:
    rows = [astuple(one) for one in _shifted(documents, time.time() - time.monotonic())]
    try:
        with atomic_write(directory / DOCUMENTS, private=True) as file:
            file.write(msgpack.packb((_FORMAT, rows)))
    except OSError as error:
        log.warning("the swarm's documents are not saved: %s", error.strerror)


def _shifted(documents: Sequence[Document], by_s: float) -> list[Document]:
    return [replace(one, published_at=one.published_at + by_s) for one in documents]
