"""Catching up: pulls a peer's model when ours is far behind, as after joining or a crash.

A small model is pulled whole and a large one part by part (`download.py`). In robust mode a node
takes the median of several models. `core/exchange/catch_up.py` holds the state.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, field

import numpy as np

from p2pfl.core.codecs import standalone
from p2pfl.core.exchange import GossipState
from p2pfl.core.exchange.catch_up import DOWNLOAD_FROM_AGE, Transfer
from p2pfl.core.membership import Membership
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.wire.messages import Model, Pull
from p2pfl.node.exchange.download import FIRST_VALUES, Download
from p2pfl.node.exchange.uploads import Uploads
from p2pfl.node.peers.rpc import Rpc
from p2pfl.node.peers.trust import Trust
from p2pfl.node.recorder import Recorder
from p2pfl.node.work import Spawn, drive

log = logging.getLogger(__name__)

_GATHERING_S = 2.0
_GATHERING_STEP_S = 0.25
_RESYNC_ATTEMPTS = 3
_RESYNC_PAUSE_S = 1.0
_MIN_MODELS = 3


@dataclass(kw_only=True)
class Puller:
    """Fetches one model at a time; `spawn` starts tasks in the node's task group."""

    state: GossipState
    members: Membership
    trust: Trust
    peers: PeerTable
    rpc: Rpc
    recorder: Recorder
    rng: np.random.Generator
    spawn: Spawn
    download: Download = field(init=False)
    uploads: Uploads = field(init=False)
    _mixes_at_download: int = 0

    def __post_init__(self) -> None:
        self.download = Download(self.state, self.peers, self.rpc, self._download_sources)
        self.uploads = Uploads(
            state=self.state,
            reachability=self.peers.reachability,
            has_data=self.rpc.learner.has_data,
            on_far_behind=lambda: self.spawn(self.resync(_GATHERING_S), name="catch up"),
        )

    def tick(self) -> None:
        """Begin the download that an exchange showed to be due. Call this periodically."""
        if self.state.catching_up.is_fetching:
            return
        if self.state.mixes > self._mixes_at_download:
            self.download.drop()  # a node that mixes is no longer behind
        older = self.state.catching_up.take_older()
        if older and (addresses := self.members.addresses(older[0])):
            self.spawn(self.catch_up(addresses[0], *older), name="catch up")

    async def catch_up(self, address: str, node: str, age: int) -> None:
        """Pull the model of `node`, which has this age, if ours is far behind it."""
        state = self.state
        if self.trust.revocation_wait_s:
            await asyncio.sleep(self.trust.revocation_wait_s)
        if state.catching_up.is_fetching:
            return
        is_large = state.x.size > FIRST_VALUES and state.robust is None
        if not state.should_catch_up(age) or (is_large and age < DOWNLOAD_FROM_AGE):
            state.catching_up.on_current()
            return
        if self.trust.is_blocked(node):
            return
        if state.robust is not None:
            # a single peer may be Byzantine, so wait for several
            self.spawn(self.resync(_GATHERING_S), name="catch up")
            return
        try:
            if is_large:
                with state.catching_up.fetching(Transfer.DOWNLOAD):
                    await self.download.run(node, age)
            else:
                with state.catching_up.fetching(Transfer.PULL):
                    await self._take_whole(address, node)
        finally:
            self._mixes_at_download = state.mixes

    async def _take_whole(self, address: str, node: str) -> None:
        model = await self._pull(address, node)
        if model is not None and not self.trust.is_blocked(node):
            await drive(self.state.catch_up(model))
            log.info("pulled the model of %s, age %d", node[:8], model.age)

    async def resync(self, gathering_s: float = 0.0) -> None:
        """Replace the model with the median of several members' models (Byzantine fault model).

        Args:
            gathering_s: how long to wait for more members if there are too few.
        """
        state = self.state
        if state.catching_up.is_fetching or state.robust is None:
            return
        with state.catching_up.fetching(Transfer.PULL):
            await self._take_median(state.robust.config.bootstrap_models, gathering_s)

    async def _take_median(self, pulls: int, gathering_s: float) -> None:
        state = self.state
        why = "refused by all" if state.distances.needs_resync() else "newcomer"
        waited = 0.0
        while waited < gathering_s and len(self._pull_candidates()) < pulls:
            await asyncio.sleep(_GATHERING_STEP_S)
            waited += _GATHERING_STEP_S
        for _ in range(_RESYNC_ATTEMPTS):
            models = await self._pull_some(pulls)
            ages = sorted(model.age for model in models)
            if ages and why == "newcomer" and not state.should_catch_up(ages[len(ages) // 2]):
                break
            # one attacker controls the median of one or two models, so accept that few only if
            # there are no more members; silent and suspended ones count too
            others = [peer for peer in self.members.verified() if peer != self.rpc.me]
            if models and len(models) >= min(_MIN_MODELS, sum(map(self.peers.has_data, others))):
                await drive(state.catch_up_with_median(models))
                log.info("caught up to the median of %d models", len(models))
                self.recorder.notice("resynced", f"{why}: {len(models)} models")
                return
            await asyncio.sleep(_RESYNC_PAUSE_S)
        state.distances.forget_verdicts()

    def _pull_candidates(self) -> list[str]:
        """Return the verified members whose model may be pulled."""
        return [
            peer
            for peer in self.members.verified()
            if peer != self.rpc.me and not self.trust.is_blocked(peer)
        ]

    def _download_sources(self) -> list[str]:
        outbound_only = self.peers.reachability.outbound_only
        return [peer for peer in self._pull_candidates() if peer not in outbound_only]

    async def _pull_some(self, count: int) -> list[Model]:
        """Pull from up to `count` random members and return the models received."""
        others = self._pull_candidates()
        drawn = self.rng.choice(len(others), min(count, len(others)), replace=False)
        async with asyncio.TaskGroup() as tasks:
            pulls = {
                others[at]: tasks.create_task(self._pull(addresses[0], others[at]))
                for at in drawn
                if (addresses := self.members.addresses(others[at]))
            }
        return [
            model
            for peer, pull in pulls.items()
            if (model := pull.result()) is not None and not self.trust.is_blocked(peer)
        ]

    async def _pull(self, address: str, node: str) -> Model | None:
        """Pull a member's model; return None if it has none or the reply is invalid."""
        if node in self.peers.reachability.cannot_be_called():
            return await self.uploads.next_model(node)
        limits = self.rpc.config.limits
        request = Pull(standalone(self.rpc.config.gossip.codec))
        timeout = 10.0 + 4 * self.state.x.size / limits.body_min_bytes_per_s
        result = await self.rpc.send(address, self.rpc.packet(request, to=node), timeout)
        model = result.body
        if result.failure is not None or not isinstance(model, Model) or model.payload is None:
            return None
        return model
