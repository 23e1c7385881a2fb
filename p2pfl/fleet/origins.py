"""Tells peers the origin of a node's model, and acts on theirs (`core/results/origin.py`).

The extension `origin` is read before the weights of its packet are. After any restore it goes with
all weights. Before, it goes to a peer only until that has stated the same, and has answered an
exchange that carried it. A peer takes weights without an origin for those of the last one it read.
A node in another mode, such as a study's site, states none, so its model's trainers stand in.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pfl.core.generations import GENERATION_MAX, generation_of
from p2pfl.core.limits import put_bounded
from p2pfl.core.results.origin import (
    Origin,
    Relation,
    generation_beside,
    pack_origin,
    relation,
    unpack_origin,
)
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Ack, Body, CatchUp, Exchange, Flow, Model, Packet
from p2pfl.errors import WireError
from p2pfl.results.trainers import TRAINERS_EXTENSION, key_of, unpack_keys
from p2pfl.support.text import one_line

if TYPE_CHECKING:
    from p2pfl.node.components import Components

log = logging.getLogger(__name__)

_EXTENSION = "origin"
_WITH_MODEL = Exchange, CatchUp, Model
"""The messages whose weights can replace a model."""
_OFFERS_KEPT = 32


class Origins:
    """The `Rider` of a node in gossip.

    Args:
        saved: describes the checkpoint that the node starts from.
        is_trained: returns whether the node's model is more than a newcomer's first steps.
        raise_generation: gives that model a higher generation.
        on_anew: called when that model is found to be from a swarm that has begun anew.

    Attributes:
        own: the origin of the node's model.
        generations: by id, that of each peer's model when it last stated its age.
        is_gossiping: False once a loop has gone on to a run by epochs.
    """

    def __init__(
        self,
        node: Components,
        saved: Provenance,
        *,
        is_trained: Callable[[], bool],
        raise_generation: Callable[[int], None],
        on_anew: Callable[[], None],
    ) -> None:
        has_model = node.learner.has_data or saved.age > 0
        self.own = saved.origin_at(node.id) if has_model else Origin()
        # a program has restored a model by giving the checkpoint a higher age
        if generation_of(node.state.age) > generation_of(saved.age):
            self.own = replace(self.own, is_dated=False)
        self.generations: dict[str, int] = {}
        self.is_gossiping = True
        self._node = node
        self._state = node.state
        self._limit = node.config.limits.max_peers
        self._is_trained = is_trained
        self._raise_generation = raise_generation
        self._on_anew = on_anew
        self._stated: dict[str, Origin] = {}
        self._sent: dict[str, Origin] = {}  # with the open exchange
        self._delivered: dict[str, Origin] = {}
        self._offers: dict[int, Origin] = {}  # by the age of the weights that they came with
        self._shunned: dict[str, None] = {}

    # --- sending ----------------------------------------------------------------------------------

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> dict[str, bytes]:
        """Return what a packet to a member with this body is to carry, and note a flow."""
        if not self.is_gossiping or not self._is_due(peer, body, request):
            return {}
        stated = _stated_in(request) if request and isinstance(body, Flow) else None
        if stated is not None and stated[0] != self.own:
            self.own = self.own.merged(stated[0])  # this reply averages the two models
        if self._delivered.get(peer) != self.own:
            self._delivered.pop(peer, None)
        if isinstance(body, Exchange):
            put_bounded(self._sent, peer, self.own, self._limit)
        return {_EXTENSION: pack_origin(self.own, generation_of(self._state.age))}

    def _is_due(self, peer: str, body: Body, request: Packet | None) -> bool:
        if request is None:
            is_read = self._node.peers.supports(peer, Capability.ORIGINS)
        else:  # a node that only pulls is no member yet
            is_read = bool(request.capabilities & Capability.ORIGINS)
        if not is_read:
            return False
        if isinstance(body, CatchUp | Model):
            return True
        is_news, age = self._stated.get(peer) != self.own, self._state.age
        if isinstance(body, Ack):  # its age may start a download
            return is_news and generation_of(age) > 0
        if request is not None and isinstance(request.body, Exchange):
            return is_news or _EXTENSION in request.extensions or generation_of(age) > 0
        is_delivered = self._delivered.get(peer) == self.own
        is_due = is_news or not is_delivered
        return isinstance(body, Exchange) and (is_due or generation_of(age) > 0)

    # --- receiving --------------------------------------------------------------------------------

    def on_packet(self, packet: Packet) -> None:
        """Read a member's packet, before its weights are used."""
        peer, age = packet.sender, getattr(packet.body, "age", 0)
        if age:
            put_bounded(self.generations, peer, generation_of(age), self._limit)
        if isinstance(packet.body, Flow) and peer in self._sent:
            put_bounded(self._delivered, peer, self._sent.pop(peer), self._limit)
        if not self.is_gossiping or self._node.trust.is_blocked(peer):
            return
        if (stated := _stated_in(packet)) is not None:
            self._on_stated(packet, *stated)
        elif isinstance(packet.body, _WITH_MODEL) and packet.capabilities & Capability.ORIGINS:
            put_bounded(self._offers, age, self._stated.get(peer, Origin()), _OFFERS_KEPT)
        elif isinstance(packet.body, _WITH_MODEL):
            self._on_unstated(packet, age)

    def _on_stated(self, packet: Packet, theirs: Origin, generation: int) -> None:
        put_bounded(self._stated, packet.sender, theirs, self._limit)
        found = relation(self.own, theirs)
        if not self._take_side(packet, generation, found):
            return
        if isinstance(packet.body, _WITH_MODEL):
            offer = self._as_successor(theirs, found)
            put_bounded(self._offers, packet.body.age, offer, _OFFERS_KEPT)
        if generation != generation_of(self._state.age) or not theirs.founders:
            return
        is_averaged = found is Relation.STRANGER and isinstance(packet.body, Flow)
        if found in (Relation.SAME, Relation.UNKNOWN):
            self._adopt(self.own.merged(theirs), is_same_model=found is Relation.SAME)
        elif is_averaged:
            self._adopt(self.own.merged(theirs), is_same_model=True)

    def _on_unstated(self, packet: Packet, age: int) -> None:
        run = self._node.current_run
        known = [*self.own.founders, *(run.trained_by() if run else ())]
        theirs, found = _origin_by_trainers(packet, age, known)
        if self._take_side(packet, generation_of(age), found):
            put_bounded(self._offers, age, self._as_successor(theirs, found), _OFFERS_KEPT)

    def _take_side(self, packet: Packet, generation: int, found: Relation) -> bool:
        """Raise the own generation if that is due; return False if the two must not mix at all."""
        peer = packet.sender
        is_used_up = generation > max(GENERATION_MAX, generation_of(self._state.age))
        if found is Relation.STRANGER and is_used_up and self._is_trained():
            self._shun(peer, packet.name)
            return False
        self._shunned.pop(peer, None)
        if self._node.rpc.is_apart(peer):  # an ended run, above all, must keep its generation
            return False
        age = self._state.age
        needed = generation_beside(age, generation, found)
        if needed > generation_of(age):
            self._raise_generation(needed)
        return True

    def _shun(self, peer: str, name: str) -> None:
        if peer not in self._shunned:
            log.warning(
                "%s has a model of another training, whose count of restores is used up, so this "
                "node does not mix with it; give that node a new state directory",
                one_line(name),
            )
        put_bounded(self._shunned, peer, None, self._limit)

    def _as_successor(self, theirs: Origin, found: Relation) -> Origin:
        """Return the origin that the node has if this model replaces its own."""
        if theirs.is_dated or found is Relation.STRANGER:
            return theirs
        # a model's trainers may include none of the founders that this node's peers know
        return replace(self.own.merged(theirs), is_dated=False)

    def shuns(self, peer: str) -> bool:
        """Return whether a stranger's generation is one that no model can rise to."""
        return peer in self._shunned

    def puts_off(self, request: Packet) -> bool:
        """Return whether an exchange must wait until its sender has read this node's origin."""
        generation = generation_of(getattr(request.body, "age", 0))
        own = generation_of(self._state.age)
        if self.shuns(request.sender):
            return True
        if not generation or generation < own or not self.is_gossiping:
            return False
        if (stated := _stated_in(request)) is not None:
            is_later = relation(self.own, stated[0]) is Relation.LATER
            return is_later and generation == own < GENERATION_MAX  # it will go above this node
        # A sender that has not heard this node yet leaves out what its model is judged by.
        if request.capabilities & Capability.ORIGINS:
            # the members of a run by epochs state none, and mix with their guests
            return not request.capabilities & Capability.UPDATES
        both_name_trainers = request.capabilities & self._node.rpc.announced & Capability.TRAINERS
        lacks_trainers = bool(both_name_trainers) and TRAINERS_EXTENSION not in request.extensions
        return generation > own and lacks_trainers

    # --- changes of the own model -----------------------------------------------------------------

    def is_stranger(self, age: int) -> bool:
        """Return whether the peer's weights of this age are known to be of another training."""
        offer = self._offers.get(age)
        return offer is not None and relation(self.own, offer) is Relation.STRANGER

    def on_replaced(self, age: int) -> None:
        """Take the origin of the peer's weights of this age, which replace the node's."""
        if (offer := self._offers.get(age)) is not None:
            self._adopt(offer, is_same_model=False)

    def _adopt(self, origin: Origin, *, is_same_model: bool) -> None:
        if origin.anew_version > self.own.anew_version and not is_same_model:
            self._on_anew()
        self.own = origin


def _stated_in(packet: Packet) -> tuple[Origin, int] | None:
    """Return the origin and the generation that a packet states, if they describe its weights."""
    if _EXTENSION not in packet.extensions:
        return None
    with suppress(WireError):
        origin, generation = unpack_origin(packet.extensions[_EXTENSION])
        age = getattr(packet.body, "age", 0)
        # weights are copied before their packet is made, and a restore may come between
        if not age or generation_of(age) == generation:
            return origin, generation
    return None


def _origin_by_trainers(packet: Packet, age: int, own: Iterable[str]) -> tuple[Origin, Relation]:
    """Stand in for the origin of a packet's model, and relate it to one with these trainers.

    It is a stranger's only if they have no trainer in common but its sender.
    """
    trainers = unpack_keys(packet.extensions.get(TRAINERS_EXTENSION, b""))
    # such a member follows any restored model, and has then trained the stranger's too
    telling = trainers - {key_of(packet.sender)} or trainers
    found = relation(Origin.of_trainers(own, age), Origin.of_trainers(telling, age))
    theirs = Origin.of_trainers(trainers or [packet.sender], age).bounded()
    return theirs, found if found is Relation.STRANGER else Relation.UNKNOWN
