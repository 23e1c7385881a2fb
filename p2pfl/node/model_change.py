"""Changes the model of a running device by replacing its node; a `Node` never changes its layout.

A `Follower` watches the node and names the next learner. The node then shuts down as usual, its
checkpoint is kept and converted, and a new node starts with the same id and address. Real devices
and simulated hosts differ only in how they open that node.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Protocol

from p2pfl.core.parameters import Layout
from p2pfl.core.replication.documents import Document
from p2pfl.core.results.listing import surplus
from p2pfl.core.results.node_state import Denial
from p2pfl.core.results.provenance import BEST, HISTORY, SHARED, UNKNOWN, Provenance
from p2pfl.errors import ConfigError
from p2pfl.node.node import Node
from p2pfl.node.start import in_place_of
from p2pfl.ports import Checkpoint, Executor, Learner, ModelFiles, StoredModel

log = logging.getLogger(__name__)

_ENDED_POLL_S = 0.5


class NodeView:
    """All that a follower sees of a node.

    Attributes:
        id, layout, clock, name: the node's.
        is_named: the user has chosen its name, which else is that of the device.
        documents: its copy of the swarm's documents, to read and to publish in.
        executor: runs what would block the event loop.
    """

    def __init__(self, node: Node, executor: Executor) -> None:
        self.id = node.id
        self.layout: Layout = node.layout
        self.clock = node.clock
        self.name = node.config.name
        self.is_named = "name" in node.config.model_fields_set
        self.documents = node.documents.store
        self.executor = executor
        self._node = node

    @property
    def age(self) -> int:
        """The local steps in its model."""
        return self._node.state.age

    @property
    def is_copied(self) -> bool:
        """Whether another device has been found to use its id."""
        return bool(self._node.incompatible.copy)

    @property
    def callers(self) -> Mapping[str, tuple[str, int]]:
        """The digest and size of each model that a node has introduced, by that node's id."""
        return self._node.puller.callers()

    @property
    def denials(self) -> Mapping[str, Denial]:
        """What operators have denied or allowed again, by id."""
        return self._node.member_record.denials

    @property
    def is_vacating(self) -> bool:
        """Whether it is a host whose run has ended, and a site of another run calls."""
        run = self._node.current_run
        return run is not None and run.is_vacating()

    def documents_of_run(self) -> list[Document]:
        """See `Node.documents_of_run`."""
        return self._node.documents_of_run()

    def acquaintances(self) -> set[str]:
        """The members that it remembers, present or not, also those only heard of."""
        return self._node.peers.acquaintances()

    def has_heard(self, peer: str) -> bool:
        """Whether a peer has spoken to it with the same model."""
        return self._node.peers.was_heard(peer)

    def has_met(self, peer: str) -> bool:
        """Whether a peer is a member that it knows first-hand."""
        return self._node.peers.has_met(peer)

    def expect_new_model(self, is_expected: Callable[[], bool]) -> None:
        """Give what says whether an operator's decision may yet have the node replaced."""
        self._node.expects_new_model = is_expected

    def expect_other_layouts(self, are_expected: bool) -> None:
        """Say whether the swarm is agreeing on a model, so that another one is no mistake."""
        self._node.documents.expect_other_layouts(are_expected)


class Follower(Protocol):
    """Decides which model a device trains."""

    async def next_learner(self, node: NodeView) -> Learner:
        """Watch a running node until it should be replaced by one with the returned learner."""
        ...

    def convert(self, found: StoredModel, learner: Learner) -> Checkpoint | None:
        """The checkpoint from which `learner` continues a model of another layout.

        Returns:
            None if that model is none of this follower's business.
        """
        ...


class Opened(Protocol):
    """A node with its files and services, ready to run."""

    @property
    def node(self) -> Node:
        """The node."""
        ...

    async def run(self) -> str:
        """Run the node with its services; return the reason why it stopped."""
        ...


async def run_following(
    opened: Opened,
    follower: Follower | None,
    reopen: Callable[[Learner], Awaitable[Opened]],
    executor: Executor,
) -> str:
    """Run a node, and each that replaces it, until one stops; return its reason.

    Args:
        follower: None never replaces the node.
        reopen: closes what the stopped node had opened, and opens a node with this learner.
        executor: for the follower.
    """
    if follower is None:
        return await opened.run()
    while True:
        outcome = await _run_until_change(opened, follower, executor)
        if isinstance(outcome, str):
            return outcome
        stopped = opened.node
        opened = await reopen(outcome)
        _go_on(opened.node, stopped)
        del stopped  # or it would outlive its replacement


def _go_on(node: Node, stopped: Node) -> None:
    """Hand over what is true of the device, whichever model it trains."""
    node.started_at = stopped.started_at
    node.progress.cycles_of_run = stopped.progress.cycles_of_run
    node.incompatible.copy = stopped.incompatible.copy


async def _run_until_change(
    opened: Opened, follower: Follower, executor: Executor
) -> str | Learner:
    """Await the reason why a node stopped, or stop it for the follower's next learner."""
    opened.node.convert = partial(follower.convert, learner=opened.node.learner)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(opened.run(), name="node")
        view = NodeView(opened.node, executor)
        following = tasks.create_task(_next_learner(follower, view, opened.node), name="follower")
        try:
            await asyncio.wait([running, following], return_when=asyncio.FIRST_COMPLETED)
        finally:
            running.cancel()
            following.cancel()
    return following.result() if running.cancelled() else running.result()


async def _next_learner(follower: Follower, view: NodeView, node: Node) -> Learner:
    """Ask the follower; but a site whose run has ended keeps its model, to hand that out."""
    await _until_run_goes_on(node)
    learner = await follower.next_learner(view)
    await _until_run_goes_on(node)
    while node.is_restoring:  # noqa: ASYNC110 (or the next node would restore again)
        await asyncio.sleep(_ENDED_POLL_S)
    node.expects_new_model = lambda: True  # a restore that began now would miss the last checkpoint
    return learner


async def _until_run_goes_on(node: Node) -> None:
    run = node.current_run
    while run and run.has_ended() and node.learner.has_data:  # noqa: ASYNC110 (the sealer polls too)
        await asyncio.sleep(_ENDED_POLL_S)


def convert_checkpoint(
    files: ModelFiles, learner: Learner, follower: Follower
) -> Checkpoint | None:
    """If the checkpoint has another layout than the learner, keep it and convert it.

    The last shared model is converted too, or the result would be one that may have forgotten the
    members who have left. So is the best one, since the newcomer who brings a new spec may spoil
    the model. If the disk takes nothing, that is logged and the old files are intact.

    Returns:
        The converted checkpoint; None if there was nothing for the follower to convert.

    Raises:
        StateError: all checkpoints are damaged.
    """
    found = files.checkpoint()
    if found is None or found.about["layout"] == learner.layout.digest:
        return None
    saved = follower.convert(found, learner)
    if saved is None:
        return None
    before = found.saved.provenance
    provenance = _converted(before) if saved.age > 0 else UNKNOWN
    saved = in_place_of(found.saved, replace(saved, provenance=provenance))
    try:
        files.write_copy(found, SHARED if before.is_shared else HISTORY)
        if saved.age > 0 and not before.is_shared:
            _convert_kept(SHARED, files, learner, follower)
        if saved.age > 0:
            _convert_kept(BEST, files, learner, follower)
        files.save(saved)
        # by their number; the next model that the node keeps applies its budget of bytes
        for unwanted in surplus(files.listing(), math.inf, before.at):
            files.delete(unwanted)
    except OSError as error:
        log.warning("the new model is not saved yet, and training goes on: %s", error.strerror)
    return saved


def _convert_kept(name: str, files: ModelFiles, learner: Learner, follower: Follower) -> None:
    try:
        kept = files.load(name)
    except ConfigError:
        return  # there is none, or it is damaged
    if (saved := follower.convert(kept, learner)) is None:
        return
    provenance, score = _converted(kept.saved.provenance), kept.saved.provenance.score
    if name == BEST and score is not None:  # it predicts nearly as before, and is still to beat
        provenance = replace(provenance, score=replace(score, is_exact=False))
    files.write(replace(saved, provenance=provenance), name)


def _converted(provenance: Provenance) -> Provenance:
    """A moment later, since the time is part of a kept model's id."""
    return replace(provenance, at=provenance.at + 1e-3, score=None, digest="")
