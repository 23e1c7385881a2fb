"""Attaches sealing to a node."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from p2pfl.config import NodeConfig
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import CopyModel
from p2pfl.node.exchange.responder import Handlers
from p2pfl.ports import Checkpoint
from p2pfl.results.credit import Credit
from p2pfl.results.keeper import Keeper
from p2pfl.results.seals.copies import Copies
from p2pfl.results.seals.offers import Offers
from p2pfl.results.seals.run_status import describe_run
from p2pfl.results.seals.sealer import Sealer
from p2pfl.runtime.work import Serial, Spawn
from p2pfl.support.text import printable

if TYPE_CHECKING:
    from p2pfl.node.components import Components


class SealedRun:
    """The `hooks.Run` that ends with a model which all its sites have signed.

    Args:
        saved: the checkpoint that the node starts from.
        serial: runs the learner between its steps.
        finished: returns why the node has nothing more to learn; empty if it has.
        config: takes the place of the node's.
    """

    def __init__(
        self,
        node: Components,
        *,
        keeper: Keeper,
        saved: Checkpoint,
        serial: Serial,
        finished: Callable[[], str],
        spawn: Spawn,
        config: NodeConfig | None = None,
    ) -> None:
        copies = Copies(
            layout=node.layout,
            peers=node.peers,
            rpc=node.rpc,
            throttle=node.throttle,
            spawn=spawn,
            scratch=node.scratch,
        )
        self.credit = Credit(
            me=node.id,
            name=printable(node.config.name),
            state=node.state,
            peers=node.peers,
            saved=saved.provenance,
        )
        self.sealer = Sealer(
            me=node.id,
            config=config or node.config,
            state=node.state,
            learner=node.learner,
            peers=node.peers,
            masses=node.masses,
            is_sparse=lambda: not node.partners.rule.links_all,
            documents=node.documents.store,
            copies=copies,
            results=keeper.results,
            signer=node.trust.signer,
            throttle=node.throttle,
            traffic=node.transport.traffic,
            serial=serial,
            clock=node.clock,
            finished=finished,
            is_guessing=lambda: node.progress.is_guessing,
            has_outgrown_seal=keeper.has_outgrown_seal,
            to_seal=keeper.to_seal,
            record=node.member_record,
            credit=self.credit,
            differs=node.rpc.has_other_settings,
            callers=node.puller.callers,
            resumed_run=saved.provenance.joint_run,
            has_crashed=not saved.is_last,
        )
        if keeper.swarm_best is not None:
            self.sealer.offers = Offers(node, keeper, self.sealer.sealing, copies, self.credit)
        self.capabilities: int = (Capability.SEALS | Capability.TRAINERS).value
        self._node = node
        self.handlers: Handlers = {CopyModel: copies}

    @property
    def members_needed(self) -> int:
        """How many members the run gathers before it begins."""
        return self.sealer.sealing.members

    async def run(self) -> None:
        """Seal models until cancelled, or until the node may leave."""
        await self.sealer.run()

    def is_early(self) -> bool:
        """Return whether the node still waits for the run's sites to meet."""
        return self.sealer.is_early

    def halts_training(self) -> bool:
        """Return whether the node only stays for the last seal, or saves its privacy budget."""
        return self.sealer.departure.halts_training or self.sealer.saves_budget

    def has_ended(self) -> bool:
        """Return whether the run has its final seal."""
        return self.sealer.final is not None

    def is_vacating(self) -> bool:
        """Return whether the node is a host that makes room for another run."""
        return self.sealer.hosting is not None and self.sealer.hosting.is_vacating

    def is_of_other_run(self, node: str) -> bool:
        """Return whether a site's run has ended without this node."""
        return self.sealer.sealing.ledger.is_of_other_run(node)

    def keeps_apart(self, peer: str) -> bool:
        """Return whether a member must not mix with this node; after the end, no site does."""
        return self.sealer.is_of_other_run(peer)

    def stays(self, reason: str) -> bool:
        """Return whether the node stays to seal a last model with the others."""
        return self.sealer.departure.on_stop(reason, self.sealer.clock())

    def trained_by(self) -> dict[str, str]:
        """Return the names, by id, of those who have trained the node's weights."""
        return self.sealer.trained_by()

    def on_restored(self, trainers: Iterable[str]) -> None:
        """Take the ids of those who have trained the weights that the node has just restored."""
        self.sealer.credit.on_restored(trainers)

    def provenance(self, of_model: Provenance) -> Provenance:
        """Add who has trained the node's weights."""
        return replace(of_model, trained_by=self.trained_by())

    def describe(self) -> dict[str, Any]:
        """Tell the state of the run, and its result."""
        return describe_run(self.sealer, self._node.clock() - self._node.started_at)
