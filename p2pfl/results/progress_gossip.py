"""Spreads the map of a run by epochs (`rules/progress.py`), and tells who of its members is here.

The map rides on every packet between such members. Those that meet only through a host send each
other no packets, so they publish it as a document, which a host of any release passes on.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from p2pfl.core.limits import put_bounded
from p2pfl.core.replication.kinds import declare
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Packet
from p2pfl.node.components import Components
from p2pfl.results.rules.ledger import Ledger
from p2pfl.results.rules.progress import MEMBERS_MAX, SwarmProgress, run_of, unpack_entries
from p2pfl.results.rules.statement import STATEMENT
from p2pfl.results.rules.trainers import key_of

PROGRESS = declare("progress", bytes, tells_of_data=True)
_EXTENSION = "progress"
_DOCUMENTS_PER_PLAN = 200
"""Each costs a sync with every member, and a schedule needs no finer steps."""


class ProgressGossip:
    """The `rpc.Rider` of a node with a plan; call `observe` regularly.

    Args:
        is_resumed: the node has been in this run before.
        on_news: is called with each packet, after its map was merged.

    Attributes:
        members: names by id of all that have a plan in this run, this node included.
        present: the ids of those that are here.
        is_closed: the run has its final seal, so whoever comes now begins another.
    """

    def __init__(
        self,
        node: Components,
        ledger: Ledger,
        progress: SwarmProgress,
        *,
        is_resumed: bool,
        on_news: Callable[[Packet], None],
    ) -> None:
        self.members = {node.id: ledger.own.name}
        self.present = frozenset(self.members)
        self.is_closed = False
        self._node = node
        self._ledger = ledger
        self._progress = progress
        self._is_resumed = is_resumed
        self._on_news = on_news
        self._runs: dict[str, int] = {}
        self._published: tuple[int, ...] = ()

    def extensions_for(self, peer: str) -> Mapping[str, bytes]:
        """See `Rider`."""
        is_read = not self.is_closed and self._node.peers.supports(peer, Capability.PLANS)
        return {_EXTENSION: self._progress.pack()} if is_read else {}

    def on_packet(self, packet: Packet) -> None:
        """See `Rider`."""
        if data := packet.extensions.get(_EXTENSION):
            self._take(packet.sender, data)
        self._on_news(packet)

    def observe(self) -> None:
        """Follow the node's run and its membership."""
        node, progress, statements = self._node, self._progress, self._ledger.statements
        progress.enter_run(self._ledger.own.run)
        if node.peers.reachability.indirect:
            self._exchange_documents()
        names = {peer.node: peer.name for peer in node.peers.peers()}
        names |= {author: statement.name for author, statement in statements.items()}
        known = {key_of(member): (member, name) for member, name in names.items()}
        keys = (key for key, entry in progress.others.items() if entry.weight)
        self.members = dict(known.get(key, (key, key)) for key in (key_of(node.id), *keys))
        self.present = frozenset(filter(self._is_present, self.members))
        if not self._is_resumed:
            self._replace_namesake()

    def restarted(self) -> frozenset[str]:
        """Return the ids of the members that were started again since their statement here."""
        node = self._node
        return frozenset(
            author
            for author, document in node.documents.store.named(STATEMENT).items()
            if author != node.id and document.incarnation < node.peers.incarnation_of(author)
        )

    def _take(self, sender: str, data: bytes) -> None:
        if self._ledger.is_member(sender) and not self._ledger.is_of_other_run(sender):
            put_bounded(self._runs, sender, run_of(data), MEMBERS_MAX)
            self._progress.merge(data)

    def _is_present(self, member: str) -> bool:
        peers, run = self._node.peers, self._progress.run
        if member == self._node.id:
            return True
        is_direct = peers.was_heard(member) and member not in peers.reachability.indirect
        if is_direct and not peers.supports(member, Capability.PLANS):
            return False
        is_of_run = self._runs.get(member, run) == run and not self._ledger.is_of_other_run(member)
        return is_of_run and self._ledger.is_member(member)

    def _exchange_documents(self) -> None:
        node, progress, store = self._node, self._progress, self._node.documents.store
        for author, document in store.named(PROGRESS).items():
            entry = unpack_entries(document.data).get(key_of(author))
            # a document outlives a restart of its author, who may have begun anew
            is_current = entry and entry.incarnation >= node.peers.incarnation_of(author)
            if is_current and author in node.peers.reachability.indirect:
                self._take(author, document.data)
        own = progress.own
        stage = progress.run, len(self.members), own.batches * _DOCUMENTS_PER_PLAN // own.plan
        if stage != self._published:
            self._published = stage
            store.publish(PROGRESS, progress.pack(), node.clock())

    def _replace_namesake(self) -> None:
        """A site that has lost its state directory comes back under its name."""
        peers = self._node.peers
        for member, name in self.members.items():
            is_stranger = not (member in self.present or peers.was_heard(member))
            if is_stranger and name == self._ledger.own.name and member in peers.acquaintances():
                self._progress.replace(key_of(member))
