"""Tells peers who has trained the weights that they get (`results/trainers.py`)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from p2pfl.core.events import Outcome
from p2pfl.core.limits import put_bounded
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Body, CatchUp, Exchange, Flow, Model, ModelReply, Packet
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.results.trainers import (
    PACKED_BYTES_MAX,
    TRAINERS_EXTENSION,
    TRAINERS_MAX,
    Trainers,
    key_of,
    pack_keys,
    unpack_keys,
)

_RUN_EXTENSION = "run"
"""Left out in the first run."""
_FLOWS_REMEMBERED = 256
_WITH_WEIGHTS = (Exchange, Flow, ModelReply, CatchUp, Model)


class Credit:
    """The `Rider` of a node that seals.

    Args:
        me, name: this node's.
        saved: the provenance of the checkpoint that the node starts from.

    Attributes:
        of_mean: the trainers as of the latest flow, who are thus in the estimate of the mean.
    """

    def __init__(
        self, *, me: str, name: str, state: GossipState, peers: PeerTable, saved: Provenance
    ) -> None:
        self.of_mean: frozenset[str] = frozenset()
        self._me = me
        self._run = saved.run
        self._state = state
        self._peers = peers
        known = dict(saved.trained_by)
        if not known and state.age and saved.run == 1:  # an earlier release wrote the checkpoint
            known = dict(saved.contributors) or ({me: name} if state.own_steps else {})
        self._trainers = Trainers(me, known, state.own_steps, state.lineage)
        self._names = {key_of(node): (node, name) for node, name in (known | {me: name}).items()}
        # These hold packed keys: in a large swarm, as many sets would take megabytes.
        self._of_flows: dict[str, bytes] = {}
        self._heard: dict[str, bytes] = {}
        self._packed: tuple[frozenset[str], bytes] = frozenset(), b""
        self._of_left_run: dict[tuple[int, int], frozenset[str]] = {}  # by run and lineage

    def enter_run(self, number: int) -> None:
        """Take the number of the node's run; nobody has trained in a new one.

        A restarted node may go back to the last run for a moment, which undoes none of its steps.
        """
        if number == self._run:
            return
        lineage = self._state.lineage
        keys = self._of_left_run.get((number, lineage), frozenset())
        self._of_left_run = {(self._run, lineage): self.keys()} if number < self._run else {}
        self.of_mean = frozenset()
        self._run = number
        self._trainers = Trainers(self._me, keys, self._state.own_steps, lineage)
        self._of_flows = dict.fromkeys(self._of_flows, b"")
        self._heard.clear()

    def on_restored(self, trainers: Iterable[str]) -> None:
        """Take the ids of those who have trained the weights that the node has just restored."""
        self.of_mean = frozenset()
        self._trainers = Trainers(self._me, trainers, self._state.own_steps, self._state.lineage)

    def keys(self) -> frozenset[str]:
        """Return the keys of those who have trained the weights as they are now."""
        self._trainers.follow(self._state.own_steps, self._state.lineage)
        return self._trainers.keys

    def named(self, keys: frozenset[str], known: Mapping[str, str]) -> dict[str, str]:
        """Return the names by id of these trainers; one that nobody knows goes by its key.

        Args:
            known: further names by id. They are remembered for the time when their nodes are gone.
        """
        peers = {peer.node: peer.name for peer in self._peers.peers()}
        for node, name in (peers | dict(known)).items():
            key = key_of(node)
            if key in keys and (name != key or key not in self._names):
                self._names[key] = node, name
        return dict(self._names.get(key, (key, key)) for key in sorted(keys))

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> dict[str, bytes]:
        """Return what a packet to a member with this body is to carry."""
        if not (
            isinstance(body, _WITH_WEIGHTS) and self._peers.supports(peer, Capability.TRAINERS)
        ):
            return {}
        keys = self._packed_keys()
        if isinstance(body, Flow):  # a lost one is sent again, and is of the weights of that time
            flow = f"{peer} {self._peers.incarnation_of(peer)} {body.seq}"
            keys = self._of_flows.get(flow, keys)
            put_bounded(self._of_flows, flow, keys, _FLOWS_REMEMBERED)
        found = {TRAINERS_EXTENSION: keys}
        if self._run > 1:
            found[_RUN_EXTENSION] = b"%d" % self._run
        return found

    def on_packet(self, packet: Packet) -> None:
        """Remember who has trained the weights in a packet, until their outcome is known."""
        if not isinstance(packet.body, _WITH_WEIGHTS):
            return
        self.keys()
        keys = self._trainers_in(packet)
        put_bounded(self._heard, packet.sender, keys, TRAINERS_MAX)
        if isinstance(packet.body, CatchUp | Model):
            self._trainers.offer(unpack_keys(keys))

    def on_exchange(self, peer: str, role: str, outcome: str) -> None:
        """Take the outcome of an exchange whose last packet `on_packet` has seen."""
        keys = self._heard.get(peer, b"")
        if outcome in (Outcome.FLOW, Outcome.SWAP):
            if keys != self._packed_keys():
                self._trainers.add(unpack_keys(keys))
            self.of_mean = self._trainers.keys
        elif outcome == Outcome.CAUGHT_UP and role == "responder":
            self._trainers.offer(unpack_keys(keys))
            self.keys()

    def _packed_keys(self) -> bytes:
        if (keys := self.keys()) is not self._packed[0]:
            self._packed = keys, pack_keys(keys)
        return self._packed[1]

    def _trainers_in(self, packet: Packet) -> bytes:
        # A peer that has not heard from this node yet sends none; its next weights will tell.
        told = packet.extensions.get(TRAINERS_EXTENSION, b"")[:PACKED_BYTES_MAX]
        if packet.capabilities & Capability.TRAINERS.value:
            is_of_run = packet.extensions.get(_RUN_EXTENSION, b"1") == b"%d" % self._run
            return told if is_of_run else b""
        # A node that does not seal does not tell, so all who train now are credited.
        return pack_keys(set(map(key_of, self._peers.trainers())))
