"""The parts of a `Node`, for its lifetime, status and mode, which cannot import the node."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol

from p2pfl.config import NodeConfig
from p2pfl.core.exchange.masses import MassTable
from p2pfl.core.lateness import Lateness
from p2pfl.core.membership import Membership
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import Layout
from p2pfl.core.update.rest import Rest
from p2pfl.gossip.exchange.calls import Calls
from p2pfl.gossip.exchange.catch_up import Puller
from p2pfl.gossip.exchange.initiator import Initiator
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.pace import Pace
from p2pfl.gossip.training.progress import Progress
from p2pfl.node.exchange.partners import Partners
from p2pfl.node.exchange.responder import Responder
from p2pfl.node.members.decisions import Decisions
from p2pfl.node.members.record import MemberRecord
from p2pfl.node.members.roll_call import RollCall
from p2pfl.node.peers.documents import DocumentGossip
from p2pfl.node.peers.incompatible import Incompatible
from p2pfl.node.peers.rpc import Rpc
from p2pfl.node.peers.shared_status import SharedStatus
from p2pfl.node.peers.trust import Trust
from p2pfl.node.result import Result
from p2pfl.node.training.checkpointer import Checkpointer
from p2pfl.ports import Clock, Learner, Scratch, Transport
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.throttle import Throttle

if TYPE_CHECKING:
    from p2pfl.node.hooks import Keeping, Replacing, Run, SpeedWatch
    from p2pfl.node.mode import Mode


class Components(Protocol):
    """A `Node` has these attributes; whoever gets them replaces none."""

    id: str
    incarnation: int
    config: NodeConfig
    layout: Layout
    clock: Clock
    cpu_clock: Clock
    today: Clock
    lateness: Lateness
    started_at: float
    transport: Transport
    scratch: Scratch
    keeps_models: bool
    code: str
    memory_estimate_bytes: int | None
    state: GossipState
    members: Membership
    peers: PeerTable
    member_record: MemberRecord
    roll_call: RollCall
    decisions: Decisions
    masses: MassTable
    recorder: Recorder
    throttle: Throttle
    rest: Rest
    pace: Pace
    calls: Calls
    trust: Trust
    incompatible: Incompatible
    status: SharedStatus | None
    rpc: Rpc
    partners: Partners
    initiator: Initiator
    puller: Puller
    responder: Responder
    progress: Progress
    learner: Learner
    documents: DocumentGossip
    checkpointer: Checkpointer
    mode: Mode
    current_run: Run | None
    describe_keys: Callable[[], Mapping[str, Any]] | None

    @property
    def keeper(self) -> Keeping | None:
        """None if the node keeps no models."""

    @property
    def speeds(self) -> SpeedWatch:
        """Follows how fast the members train."""

    @property
    def restoring(self) -> Replacing | None:
        """None if the node keeps no models, or does not gossip."""

    def result(self, *, sealed: bool = True) -> Result:
        """Return the model that users get now."""
