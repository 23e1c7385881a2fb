"""The parts of a `Node` that this folder uses; it lies below `components.py`, which lists all."""

from __future__ import annotations

from typing import Protocol

from p2pfl.config import NodeConfig
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import Layout
from p2pfl.core.update.rest import Rest
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.node.hooks import SpeedWatch
from p2pfl.node.peers.trust import Trust
from p2pfl.node.training.checkpointer import Checkpointer
from p2pfl.ports import Clock, Learner
from p2pfl.runtime.recorder import Recorder


class Owner(Protocol):
    """The node that has the record; `today` gives the Unix seconds by which it dates things."""

    id: str
    config: NodeConfig
    layout: Layout
    clock: Clock
    today: Clock
    state: GossipState
    learner: Learner
    rest: Rest
    peers: PeerTable
    trust: Trust
    recorder: Recorder
    checkpointer: Checkpointer

    @property
    def speeds(self) -> SpeedWatch:
        """Follows how fast the members train."""
