"""The usual `Mode`: cycles of training with exchanges between them, and sealing beside them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from p2pfl.core.results.provenance import UNKNOWN, Provenance
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import CopyModel, RoundSync
from p2pfl.node.components import Components
from p2pfl.node.exchange.responder import Handlers
from p2pfl.node.mode import Routine
from p2pfl.node.results.copies import Copies
from p2pfl.node.results.credit import Credit
from p2pfl.node.results.run_status import describe_run
from p2pfl.node.results.sealer import Sealer
from p2pfl.node.training.keeper import Keeper
from p2pfl.node.training.trainer import Trainer
from p2pfl.node.work import Serial, Spawn
from p2pfl.ports import Checkpoint, Clock, Executor
from p2pfl.support.text import printable


class GossipMode:
    """Trains at the node's own pace, and waits for nobody.

    Args:
        node: all its components exist already, but for `mode`, `peering` and `responder`.
        saved: the checkpoint that the node starts from.
        can_seal: whether the node takes part in sealing.
        queued_s: returns how long the calling thread has waited for a processor so far.

    Attributes:
        trainer: takes the cycles.
        sealer: seals models, and ends the node with its run; None if the node does not seal.
    """

    takes_exchanges = True

    def __init__(
        self,
        node: Components,
        *,
        can_seal: bool,
        saved: Checkpoint,
        executor: Executor,
        rng: np.random.Generator,
        spawn: Spawn,
        queued_s: Clock,
    ) -> None:
        self._node = node
        self._serial = Serial(executor)
        self.trainer = self._make_trainer(rng, spawn, queued_s)
        self.spending = self.trainer.spending
        self.update_rule = node.state.rule.names
        copies = Copies(
            layout=node.layout, peers=node.peers, rpc=node.rpc, throttle=node.throttle, spawn=spawn
        )
        self.handlers: Handlers = {CopyModel: copies}
        loops: dict[str, Routine] = {"checkpoints": node.checkpointer.run}
        if not node.learner.has_data:  # it may be the host through which a lockstep's members meet
            from p2pfl.node.lockstep.links import RoundLinks

            links = RoundLinks(
                me=node.id, peers=node.peers, rpc=node.rpc, clock=node.clock, spawn=spawn
            )
            self.handlers[RoundSync] = links
            loops["rounds"] = links.run
        self.sealer: Sealer | None = None
        if node.keeper is not None:
            loops["keeper"] = node.keeper.run
            if can_seal:
                self.sealer = self._make_sealer(node.keeper, copies, saved)
                loops["sealer"] = self.sealer.run
        if node.status is not None:
            loops["sketches"] = node.status.sketch
        self.loops: Mapping[str, Routine] = loops

    def _make_trainer(self, rng: np.random.Generator, spawn: Spawn, queued_s: Clock) -> Trainer:
        node, initiator = self._node, self._node.initiator
        return Trainer(
            config=node.config,
            learner=node.learner,
            state=node.state,
            progress=node.progress,
            peers=node.peers,
            rest=node.rest,
            throttle=node.throttle,
            keeper=node.keeper,
            recorder=node.recorder,
            clock=node.clock,
            rng=rng,
            executor=self._serial,
            queued_s=queued_s,
            neighbours=initiator.neighbours,
            can_mix_midway=lambda: initiator.can_mix_midway,
            after_cycle=lambda: spawn(initiator.after_cycle(), name="exchanges"),
            after_half=lambda: spawn(initiator.after_cycle(is_half=True), name="exchanges"),
            before_update=self._before_update,
            is_halted=self._is_halted,
            before_pause=node.checkpointer.save_if_due,
            before_end=initiator.mix_whole,
        )

    def _make_sealer(self, keeper: Keeper, copies: Copies, saved: Checkpoint) -> Sealer:
        node = self._node
        node.rpc.announced |= (Capability.SEALS | Capability.TRAINERS).value
        node.documents.is_active = True
        credit = Credit(
            me=node.id,
            name=printable(node.config.name),
            state=node.state,
            peers=node.peers,
            saved=saved.provenance,
        )
        sealer = Sealer(
            me=node.id,
            config=node.config,
            state=node.state,
            learner=node.learner,
            peers=node.peers,
            documents=node.documents.store,
            copies=copies,
            results=keeper.results,
            signer=node.trust.signer,
            throttle=node.throttle,
            traffic=node.transport.traffic,
            serial=self._serial,
            clock=node.clock,
            finished=self.trainer.finished,
            has_outgrown_seal=keeper.has_outgrown_seal,
            on_run=keeper.shared.on_run,
            credit=credit,
            differs=node.rpc.settings.differs,
            callers=node.puller.uploads.introduced.keys,
            has_crashed=not saved.is_last,
        )
        node.rpc.weights_rider = credit
        node.rpc.is_of_other_run = sealer.is_of_other_run
        return sealer

    def _before_update(self) -> None:
        if self.sealer is not None:
            self.sealer.before_update()
            if self.sealer.is_early:  # or it might end the run before the others have trained
                self._node.progress.cycles_of_run = 0

    def _is_halted(self) -> bool:
        return self.sealer is not None and self.sealer.departure.halts_training

    async def train(self) -> None:
        """Take cycles until a stop condition holds."""
        await self.trainer.train()

    def stays(self, reason: str) -> bool:
        """Return whether the node stays to seal a last model with the others."""
        return self.sealer is not None and self.sealer.departure.on_stop(reason, self._node.clock())

    async def catch_up(self, peer: str, age: int) -> None:
        """Download the peer's model if it is far ahead of this node's."""
        await self._node.puller.catch_up(peer, age)

    async def before_export(self) -> None:
        """Mix whole models, since compressed exchanges leave the nodes' models apart."""
        await self._node.initiator.mix_whole()

    async def provenance(self) -> Provenance:
        """Tell who has trained the model, and when they last did so together."""
        keeper = self._node.keeper
        provenance = UNKNOWN if keeper is None else await keeper.before_checkpoint()
        if self.sealer is None:
            return provenance
        return replace(provenance, trained_by=self.sealer.trained_by())

    def describe(self) -> dict[str, Any] | None:
        """Tell the state of the run; a node that does not seal has none."""
        return None if self.sealer is None else describe_run(self.sealer)
