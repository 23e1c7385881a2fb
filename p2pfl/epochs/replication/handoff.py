"""What the training thread and the node's thread pass each other in order to share a step.

Each field has one writer, so the other thread reads it without a lock. Only the inbox and the
weights of the common model need one. A task does its sharing in the node's thread, which then
plays both parts. Barriers and the end wait for the node instead, and checkpoints read the learner.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from p2pfl.core.parameters import Vector
from p2pfl.epochs.replication.inbox import Inbox
from p2pfl.epochs.rules.model.common import Move
from p2pfl.epochs.rules.model.notes import Counting, Note, Wild
from p2pfl.epochs.rules.model.products import Product
from p2pfl.epochs.rules.model.update import BatchStatistics, Content
from p2pfl.epochs.rules.network.pace import UpdatePace
from p2pfl.epochs.rules.plan.progress import SwarmProgress, Work
from p2pfl.epochs.rules.plan.remedies import Remedies


class Draft(NamedTuple):
    """An update of this member that the node has yet to publish.

    Attributes:
        number: counts the drafts of this process, from 1.
        generation: identifies the common model that it is relative to; see `Inbox`.
        counted: how many batches this process had trained when it made the draft.
        work: this member's progress, in which `batches` are only those that the draft adds.
        is_last: the member takes no further step in this run.
        content: the update as it is sent, but for what is `unpacked`.
        change: what it adds to the parameters and the running statistics of the common model.
        weights: the whole model, which a member alone hands over in place of an update.
    """

    number: int
    generation: int
    counted: int
    work: Work
    is_last: bool = False
    content: Content = Content()
    change: tuple[Move, Vector] | None = None
    weights: Vector | None = None
    batch_statistics: BatchStatistics | None = None

    @property
    def unpacked(self) -> tuple[Product, ...]:
        """The products that the node is to pack, since the content lacks them."""
        return () if self.change is None or self.content.factors else self.change[0].products


class StepReport(NamedTuple):
    """A script's steps since its previous report, for the node's status and journal."""

    steps: int
    loss: float
    seconds: float
    rate: float


class ForGuests(NamedTuple):
    """A copy of the local weights, for mixing with peers that train without epochs."""

    weights: Vector


class OwnStatistics(NamedTuple):
    """This member's running statistics, for a mean among the members with these shares."""

    values: Vector
    shares: dict[str, float]


type ToNode = Draft | Note | StepReport | ForGuests | OwnStatistics | Remedies


@dataclass(kw_only=True, slots=True)
class Handoff:
    """The state that both threads see. Members are named by their keys, which are short ids.

    Attributes:
        me: this member's key.
        send: passes a message to `PlannedRun._take` in the node's thread, without waiting.
        common: returns the weights of the common model, which only the node writes.
        backlog: returns what those still lack while there is a mirror; call it under the lock.
        inbox: queues the others' updates for the training thread, and has the lock.
        divergences: queues the others' reports of very large steps, for the `Guard`.
        batch_statistics: has each peer's latest, until the `Correction` pops them.
        progress, pace: how far the run is, and when the next update is due. In both, each thread
            writes its own fields.
    """

    me: str
    send: Callable[[ToNode], None]
    common: Callable[[], Vector]
    backlog: Callable[[], Move]
    inbox: Inbox
    divergences: deque[tuple[str, Wild]] = field(default_factory=deque)
    batch_statistics: dict[str, BatchStatistics] = field(default_factory=dict)
    progress: SwarmProgress
    pace: UpdatePace

    # Written by the training thread:
    drafted: int = 0  # the number of the latest draft
    own_counting: Counting | None = None  # the mean weight and staleness of its updates
    has_mirror: bool = False  # an accelerator has the common model, so the host's may lag

    # Written by the node's thread:
    added: int = 0  # the latest draft that the common model has; read it under the lock
    delivered: int = 0  # the latest draft that no longer holds up the next one
    is_alone: bool  # no other member has joined the run, whether present or not
    present: frozenset[str]  # the members that can be reached now, this one included
    has_high_latency: bool = False  # updates do not wait for most neighbours to confirm them
    unconfirmed: int = 0  # own batches that the neighbours still lacked at the latest delivery
    staleness: dict[str, int] = field(default_factory=dict)  # of each peer's update, in batches
    peer_countings: dict[str, Counting] = field(default_factory=dict)
    received: int = 0  # how many updates of others the common model has got
    remedies: Remedies = Remedies.NONE  # what the run has decided about different data
    node_cpu_s: float
    guest_request: int = 0  # each new number asks for one `ForGuests`; 0 without guests

    @property
    def is_in_flight(self) -> bool:
        """Whether the latest update is still on its way, so that a step makes no new one."""
        return self.drafted > self.delivered

    @property
    def countings(self) -> dict[str, Counting]:
        """The mean weight and staleness of each member's updates, as far as they are known."""
        return self.peer_countings | ({self.me: self.own_counting} if self.own_counting else {})
