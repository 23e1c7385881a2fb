"""A host's part in a run by epochs: it holds the common model, and passes seats and updates on.

It needs to know only the model's size, and holds nothing while no run meets through it.
"""

from __future__ import annotations

import asyncio

import numpy as np

from p2pfl.epochs.replication.holder import Holder
from p2pfl.epochs.replication.last_model import LastModel
from p2pfl.epochs.replication.links import RETRY_S
from p2pfl.epochs.rules.model.replica import CommonReplica
from p2pfl.epochs.rules.model.snapshot import History
from p2pfl.epochs.rules.network.link import Message
from p2pfl.epochs.rules.plan.progress import work_of
from p2pfl.epochs.rules.plan.remedies import Remedies
from p2pfl.epochs.rules.plan.seats import SeatTable
from p2pfl.node.components import Components
from p2pfl.results.seals.sealer import Sealer
from p2pfl.runtime.work import Spawn


class Host(Holder):
    """The `Holder` of a member without data.

    Args:
        sealer: the node's, if it keeps results.
    """

    def __init__(self, node: Components, sealer: Sealer | None, spawn: Spawn) -> None:
        super().__init__(node, _no_model(node), SeatTable(), spawn)
        self._last = None if sealer is None else LastModel(self, sealer.copies)
        self._changed = asyncio.Event()
        self.on_change = self._changed.set

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(super().run(), name="common model")
            while self._last is not None:
                await self._changed.wait()
                self._changed.clear()
                await self._last.follow(is_complete=self._is_complete())

    def _is_complete(self) -> bool:
        gossip, peers = self.gossip, self._node.peers
        work = work_of(gossip.roster.seats, gossip.replica.entries.values()).values()
        stopped = [one.has_stopped for one in work if peers.is_member(one.seat.node)]
        return bool(stopped) and all(stopped)

    def _before_message(self, sender: str, message: Message) -> None:
        gossip = self.gossip
        gossip.forget_if_restarted(sender, message)
        if message.run > gossip.run or (message.run and not self._is_attended):
            self._begin(message.run)

    def _after_message(self, message: Message) -> None:
        if self.gossip.replica.origin and not self._is_attended:
            self._begin(self.gossip.run)
        self.wake()

    def _follow(self) -> float:
        gossip = self.gossip
        if not any(link.said.run for link in gossip.links.values()) and gossip.run:
            self._begin(0)
        return RETRY_S

    @property
    def _is_attended(self) -> bool:
        return any(link.is_served for link in self.gossip.links.values())

    def _begin(self, run: int) -> None:
        gossip = self.gossip
        gossip.run, gossip.download, gossip.offered = run, None, None
        gossip.remedies = Remedies.NONE
        if gossip.roster.seats:
            gossip.replica, gossip.roster = _no_model(self._node), SeatTable()


def _no_model(node: Components) -> CommonReplica:
    # pages of zeros take no memory until they are written
    return CommonReplica(History(b"", 0, 0, ()), np.zeros(node.layout.size, np.float32))
