"""The report on the sites' tables that `/v1/data` serves; it holds published documents only."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from p2pfl import products
from p2pfl.core.durations import CostPause
from p2pfl.core.replication.documents import Document
from p2pfl.lan.transport.cache import TTL_FACTOR

if TYPE_CHECKING:
    from p2pfl.node import Node


class DataReport:
    """Makes a node's report on request, off the event loop, and again only after a change."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._report: Callable[[Collection[Document], Collection[str]], bytes] | None = None
        self._json = b""
        self._made_from: tuple[int, set[str]] | None = None
        self._fresh_until = 0.0
        self._ttl = CostPause(TTL_FACTOR)
        self._making = asyncio.Lock()

    @property
    def has_sites(self) -> bool:
        """Whether some member has published anything of a table."""
        return any(map(self._node.documents.store.named, products.TABLE_DOCUMENTS))

    async def json(self) -> bytes:
        """The `tables.analytics.report.Report`."""
        node = self._node
        async with self._making:
            live = set(node.peers.present())
            sources = node.documents.store.changes, live
            began = node.clock()
            if sources != self._made_from and began >= self._fresh_until:
                self._json = await asyncio.to_thread(self._make, node.documents_of_run(), live)
                self._made_from = sources
                self._fresh_until = began + self._ttl.record(node.clock() - began)
        return self._json

    def _make(self, documents: Collection[Document], live: Collection[str]) -> bytes:
        self._report = self._report or products.reporter(self._node.config.swarm)
        return self._report(documents, live)
