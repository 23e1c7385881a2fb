"""Catching up: pulls a peer's model when ours is far behind or stale (`staleness.py`).

`download.py` fetches it; while a large one arrives, the node mixes nothing. In robust mode a node
takes the median of several models. `gossip/rules/exchange/catch_up.py` holds the state.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.core.codecs import encode, standalone
from p2pfl.core.generations import steps_of
from p2pfl.core.membership import Membership
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.weights import Cause
from p2pfl.core.wire.messages import Model, Pull
from p2pfl.gossip.exchange.uploads import Uploads
from p2pfl.gossip.ports import Peers, PeerTrust
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.exchange.byzantine import distance_and_norm
from p2pfl.gossip.rules.exchange.catch_up import DOWNLOAD_FROM_AGE, FIRST_VALUES, Fetching
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.work import Spawn, drive

if TYPE_CHECKING:
    from p2pfl.gossip.exchange.download import Download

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
    trust: PeerTrust
    peers: PeerTable
    rpc: Peers
    recorder: Recorder
    rng: np.random.Generator
    spawn: Spawn
    is_linked: Callable[[str], bool]
    uploads: Uploads = field(init=False)
    _download: Download | None = None
    _mixes_at_download: int = 0

    def __post_init__(self) -> None:
        self._has_resumed = self.state.age > 0
        self.state.weights.before_replacement.append(self._tell_of_restore)
        self.rpc.first_weights.may_fetch = self._may_fetch
        self.rpc.first_weights.on_wanted = self._drop_parts
        self.uploads = Uploads(
            state=self.state,
            reachability=self.peers.reachability,
            has_data=self.rpc.learner.has_data,
            on_far_behind=lambda: self.spawn(self.resync(_GATHERING_S), name="catch up"),
        )

    @property
    def download(self) -> Download:
        """What fetches a peer's model; it is loaded when the node first does so."""
        if self._download is None:
            from p2pfl.gossip.exchange.download import Download

            self._download = Download(self.state, self.peers, self.rpc, self.download_sources)
        return self._download

    @property
    def downloaded_share(self) -> float | None:
        """How much of a model has arrived; None if nothing is being downloaded."""
        return self._download.share if self._download else None

    def callers(self) -> dict[str, tuple[str, int]]:
        """Return the digest and size of each model that a node has introduced, by its id."""
        return self.uploads.introduced

    def tick(self) -> None:
        """Begin the download that an exchange showed to be due. Call this periodically."""
        if self.state.catching_up.is_fetching:
            return
        if self.state.mixes > self._mixes_at_download:
            self._drop_parts()  # a node that mixes is no longer behind
        self.rpc.first_weights.tick(self._pull_candidates)
        if older := self.state.catching_up.take_older():
            self.spawn(self.catch_up(*older), name="catch up")

    def _may_fetch(self, peer: str) -> bool:
        is_barred = self.trust.is_blocked(peer) or self.rpc.is_of_other_training(peer)
        return self.is_linked(peer) and not is_barred

    def _drop_parts(self) -> None:
        if self._download:
            self._download.drop()

    def _tell_of_restore(self, age: int, cause: Cause) -> None:
        """Say why the training so far is gone; a node that has just begun has lost none."""
        if cause is Cause.PEERS_RESTORE and (self._has_resumed or self.state.mixes):
            text = f"took over the model that a member has restored, at age {steps_of(age):,}"
            log.warning("%s", text)
            self.recorder.notice("restored", text)

    async def catch_up(self, node: str, age: int) -> None:
        """Pull the model of `node`, which has this age, if ours is far behind it."""
        state = self.state
        if self.trust.revocation_wait_s:
            await asyncio.sleep(self.trust.revocation_wait_s)
        if state.catching_up.is_fetching:
            return
        is_large = state.weights.size > FIRST_VALUES and state.filter.trusts_one_peer
        if not state.should_catch_up(age) or (is_large and age < DOWNLOAD_FROM_AGE):
            state.catching_up.on_current()
            return
        if self.trust.is_blocked(node) or self.rpc.is_apart(node) or not self.is_linked(node):
            if state.catching_up.is_stale:  # or it would begin no more exchanges
                state.catching_up.on_current()
            return
        if not state.filter.trusts_one_peer:
            # a single peer may be Byzantine, so wait for several
            self.spawn(self.resync(_GATHERING_S), name="catch up")
            return
        try:
            with state.catching_up.fetching(Fetching.DOWNLOAD if is_large else Fetching.PULL):
                await self.download.run(node, age)
        finally:
            self._mixes_at_download = state.mixes

    async def resync(self, gathering_s: float = 0.0) -> None:
        """Replace the model with the median of several members' models (Byzantine fault model).

        Args:
            gathering_s: how long to wait for more members if there are too few.
        """
        state = self.state
        if state.catching_up.is_fetching or state.robust is None:
            return
        with state.catching_up.fetching(Fetching.PULL):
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
            others = self._others()
            if models and len(models) >= min(_MIN_MODELS, sum(map(self.peers.has_data, others))):
                await drive(state.catch_up_with_median(models))
                log.info("caught up to the median of %d models", len(models))
                self.recorder.notice("resynced", f"{why}: {len(models)} models")
                return
            await asyncio.sleep(_RESYNC_PAUSE_S)
        state.distances.forget_verdicts()

    async def join_majority(self) -> None:
        """End a split of a robust swarm: take the median if most models are out of our reach.

        A node with few neighbours can be on the smaller side of a split, and yet be refused by only
        one of them. That peer may be Byzantine, so the models of random members decide.
        """
        state = self.state
        if state.catching_up.is_fetching or state.robust is None:
            return
        state.distances.may_be_split = False
        if self.rng.random() < 0.5:  # two equal halves that act at once would only swap models
            return
        with state.catching_up.fetching(Fetching.PULL):
            models = await self._pull_some(state.robust.config.bootstrap_models)
            payloads = [model.payload for model in models if model.payload is not None]
            far = sum(
                distance_and_norm(state.weights.read(), p)[0] > state.distances.reach
                for p in payloads
            )
            pulled = len(models)
            if pulled < _MIN_MODELS - 1 or 2 * far <= pulled:
                return
            if pulled < _MIN_MODELS:  # with ours, one attacker does not control the median
                models.append(Model(state.age, encode("float32", state.weights.copy(), self.rng)))
            await drive(state.catch_up_with_median(models))
        log.info("far from most members; caught up to the median of %d models", len(models))
        self.recorder.notice("resynced", f"far from most: {len(models)} models")

    def _others(self) -> list[str]:
        linked = filter(self.is_linked, self.members.verified())
        return [peer for peer in linked if peer != self.rpc.me]

    def _pull_candidates(self) -> list[str]:
        """Return the verified members whose model may be pulled."""
        return [
            peer
            for peer in self._others()
            if not (self.trust.is_blocked(peer) or self.rpc.is_apart(peer))
        ]

    def download_sources(self) -> list[str]:
        """Return the members that can be asked for a model."""
        outbound_only = self.peers.reachability.outbound_only
        return [peer for peer in self._pull_candidates() if peer not in outbound_only]

    async def _pull_some(self, count: int) -> list[Model]:
        """Pull from up to `count` random members and return the models received."""
        others = self._pull_candidates()
        drawn = self.rng.choice(len(others), min(count, len(others)), replace=False)
        async with asyncio.TaskGroup() as tasks:
            pulls = {others[at]: tasks.create_task(self._pull(others[at])) for at in drawn}
        return [
            model
            for peer, task in pulls.items()
            if (model := task.result()) is not None and not self.trust.is_blocked(peer)
        ]

    async def _pull(self, node: str) -> Model | None:
        """Fetch a member's whole model, since robust mode judges no parts."""
        from p2pfl.gossip.exchange.download import pull

        cannot_be_called = self.peers.reachability.cannot_be_called
        if node in cannot_be_called():
            uploaded = await self.uploads.next_model(node)
            if uploaded is not None or node in cannot_be_called():
                return uploaded
        config = self.rpc.config
        timeout_s = 10.0 + 4 * self.state.weights.size / config.limits.body_min_bytes_per_s
        return await pull(self.rpc, node, Pull(standalone(config.gossip.codec)), timeout_s)
