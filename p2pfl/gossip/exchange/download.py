"""Fetching a peer's model: part by part, from whichever neighbour answers.

A small model is a single part. A broken connection costs the part in flight. Parts may be of
different ages and neighbours, as the values of any model are after an exchange. They are kept in
memory, so a restart begins anew. `runtime/transfer.py` sizes the parts and chooses whom to ask.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from p2pfl.core.codecs import CODECS
from p2pfl.core.generations import generation_of, steps_of
from p2pfl.core.links.links import MEDIUM_BYTES_PER_S, SHORTEST_S
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.parameters.parts import PART_VALUES, span, unit_of
from p2pfl.core.wire.messages import Model, Pull
from p2pfl.gossip.ports import Peers
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.exchange.staleness import caught_up
from p2pfl.runtime.requests import RpcResult
from p2pfl.runtime.transfer import Transfer

log = logging.getLogger(__name__)

_EXTRA_S = 9.0
"""The peer encodes a part first, and the timeout of a pull runs even while its bytes move."""
_RETRY_S, _FAILURES_MAX = 0.5, 6
_SMALL_TRIES = 2
"""An exchange brings a small model too, and a node that is behind starts none meanwhile."""


async def pull(
    rpc: Peers,
    peer: str,
    request: Pull,
    timeout_s: float,
    extensions: Mapping[str, bytes] | None = None,
) -> Model | None:
    """Return a member's model or a part of it.

    There is none if the member has not trained, or is blocked by the time it replies.
    """
    result = await rpc.call(peer, request, timeout_s, extensions=extensions)
    return _model_in(result, rpc, peer)


def _model_in(result: RpcResult, rpc: Peers, peer: str) -> Model | None:
    model = result.body
    if result.failure is not None or not isinstance(model, Model) or model.payload is None:
        return None
    is_shunned = rpc.trust.is_blocked(peer) or rpc.shuns(peer) or rpc.first_weights.differs(peer)
    return None if is_shunned else model


class Download:
    """The parts that have arrived so far.

    Args:
        sources: returns the peers that may be asked.
    """

    def __init__(
        self, state: GossipState, peers: PeerTable, rpc: Peers, sources: Callable[[], Sequence[str]]
    ) -> None:
        self._state, self._rpc, self._sources = state, rpc, sources
        self._peers = peers
        self._weights: Vector | None = None
        self._next = self._steps_before = 0
        self._generation = 0  # of the parts

    @property
    def share(self) -> float | None:
        """How much has arrived; None if nothing is being downloaded."""
        size = self._state.weights.size
        has_begun = self._next or self._state.is_downloading
        return self._next * unit_of(size) / size if has_begun else None

    def drop(self) -> None:
        """Forget what has arrived."""
        self._weights, self._next = None, 0

    async def run(self, peer: str, age: int) -> None:
        """Go on with a model of about this age, until it is whole or nobody answers."""
        state, configured, size = (
            self._state,
            self._rpc.config.gossip.codec,
            self._state.weights.size,
        )
        weights = self._weights = (
            np.empty(size, np.float32) if self._weights is None else self._weights
        )
        transfer, self._steps_before = Transfer(self._rpc, PART_VALUES, _EXTRA_S), state.own_steps
        is_fast = not state.times.is_slow and state.times.of(peer).claimed_bandwidth == math.inf
        is_over, least_age = False, max(age - (steps_of(age) + 1) // 2, state.age)
        own_generation = generation_of(state.age)

        def sources() -> Sequence[str]:
            return self._best_sources() if not is_over and self._is_wanted(age) else ()

        async def fetch_part(peer: str) -> bool:
            nonlocal is_fast, is_over
            part, following = span(size, self._next, transfer.count)
            is_free = is_fast and not self._rpc.throttle.plan and peer not in self._peers.metered
            codec = configured if configured in CODECS else "float32" if is_free else "int8"
            nbytes = CODECS[codec].nbytes(min(transfer.count, size))
            if is_over := not self._rpc.throttle.can_afford(nbytes):
                return True
            is_fast = False
            result = await transfer.call(peer, Pull(codec, part), nbytes)
            model = _model_in(result, self._rpc, peer)
            if model is None or model.payload is None or model.age < least_age:
                return False
            is_fast = result.seconds < max(nbytes / MEDIUM_BYTES_PER_S, 0.1)
            # parts from before a restore and from after it make no model
            if self._next and generation_of(model.age) != self._generation:
                self._next = 0
                return True
            self._generation = generation_of(model.age)
            start, kept = self._next * unit_of(size), state.kept_share(model.age)
            rest = weights[start:]
            for at in chunks(model.payload.size):
                own = state.weights.at(slice(start + at.start, start + at.stop))
                rest[at] = caught_up(own, model.payload.values(at), kept)
                await asyncio.sleep(0)
            if is_over := generation_of(state.age) != own_generation:
                self.drop()  # what made it catch up no longer holds
                return True
            self._next = following
            if result.seconds > SHORTEST_S:  # so that peers hear of a slow line before they fill it
                state.times.on_transfer(peer, model.payload.nbytes, result.seconds)
            self._rpc.throttle.on_download()
            if is_over := not following:
                if self._is_wanted(model.age):
                    state.take_over(weights, model.age)
                    log.info("pulled the model of %s, age %d", peer[:8], steps_of(model.age))
                self.drop()
            return True

        tries = _FAILURES_MAX if state.is_downloading else _SMALL_TRIES
        await transfer.fetch(sources, fetch_part, tries=tries, pause_s=_RETRY_S, peer=peer)

    def _best_sources(self) -> Sequence[str]:
        """Spare the peers with a data plan, and then leave out the suspects, if any remain."""
        sources = self._sources()
        sources = [one for one in sources if one not in self._peers.metered] or sources
        return [one for one in sources if self._peers.is_alive(one)] or sources

    def _is_wanted(self, age: int) -> bool:
        """A node that goes on mixing meanwhile may catch up by an exchange.

        Its own steps since do not count, or a slow node would fetch and drop model after model.
        """
        state = self._state
        own_age = state.age - (state.own_steps - self._steps_before)
        return state.is_downloading or state.catching_up.is_due(own_age, age)
