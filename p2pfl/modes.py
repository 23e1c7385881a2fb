"""Chooses how a node trains with the others, and builds what stands on the node for that.

`build/assembly.py` and the simulator's world pass `choose_mode` to each `Node`. A kind of run is
imported only if it is chosen, so that plain gossip starts without the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, cast

from p2pfl.absence.absences import Absences
from p2pfl.absence.shared_model import SharedModel
from p2pfl.core.exchange.mixing import Mixing
from p2pfl.core.results.provenance import SHARED
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Body, Busy, ShareUpdates
from p2pfl.fleet.restoring import Restoring
from p2pfl.node.exchange.responder import Handlers
from p2pfl.node.gossip_mode import GossipMode
from p2pfl.node.mode import Mode, ModeInputs, Script
from p2pfl.node.mode_parts import trainer_arguments
from p2pfl.node.node import Node
from p2pfl.node.weighting import WeightingRider
from p2pfl.ports import Checkpoint
from p2pfl.results.keeper import Keeper
from p2pfl.runtime.work import Spawn

if TYPE_CHECKING:
    from p2pfl.epochs.replication.host import Host
    from p2pfl.epochs.run import PlannedRun
    from p2pfl.results.seals.sealed_run import SealedRun
    from p2pfl.results.seals.sealer import Sealer


def choose_mode(node: Node, inputs: ModeInputs) -> Mode:
    """Return the mode that a node's settings and learner call for, and give the node its keeper.

    A script's node asks a second time, when the script has stated its epochs.
    """
    if inputs.script is not None:
        return _script_by_epochs(node, inputs, inputs.script)
    if inputs.models is None:
        return _as_host(node, inputs, GossipMode(node, inputs))
    shared, best = inputs.models.earlier(inputs.saved)
    node.keeper = keeper = Keeper(node, inputs.models, inputs.executor, inputs.saved, best)
    if node.learner.plan is None:
        return _gossip(node, inputs, keeper, shared)
    if shared is not None and inputs.saved.provenance.is_shared:
        keeper.writer.pending[SHARED] = shared  # or the run's checkpoints would overwrite it
    return _task_by_epochs(node, inputs, keeper)


def _gossip(node: Node, inputs: ModeInputs, keeper: Keeper, model: Checkpoint | None) -> Mode:
    keeper.compare_with_peers(inputs.serial, inputs.saved.provenance)
    keeper.shared = shared = SharedModel(node, keeper, inputs.saved, model)
    gossip = GossipMode(node, inputs, Absences(node, shared, inputs.spawn))
    _as_host(node, inputs, gossip)
    if node.config.seal and node.keeps_models and not node.learner.is_loop:
        from p2pfl.results.seals.sealed_run import SealedRun

        run = SealedRun(
            node,
            keeper=keeper,
            saved=inputs.saved,
            serial=inputs.serial,
            finished=gossip.trainer.finished,
            spawn=inputs.spawn,
        )
        gossip.attach("sealer", run)
        _attach(node, run)
    node.restoring = restoring = Restoring(node, inputs, keeper, shared)
    gossip.capabilities |= restoring.capabilities
    return gossip


def _as_host(node: Node, inputs: ModeInputs, gossip: GossipMode) -> GossipMode:
    """Let the members of a run meet through this node, if it has no data."""
    if not node.learner.has_data:
        gossip.attach("updates", _OnDemand(partial(_host, node, inputs.spawn)))
    return gossip


def _host(node: Node, spawn: Spawn) -> Host:
    from p2pfl.epochs.replication.host import Host

    return Host(node, cast("Sealer | None", node.sealer), spawn)


def _task_by_epochs(node: Node, inputs: ModeInputs, keeper: Keeper) -> Mode:
    from p2pfl.epochs.mode import EpochsMode
    from p2pfl.epochs.task import TaskTrainer

    node.rpc.riders.append(WeightingRider(node))
    run = _planned_run(node, inputs, keeper, Script(node.config.stop))
    trainer = TaskTrainer(node, run, **trainer_arguments(node, inputs))
    return EpochsMode(node, run, trainer, trainer.spending)


def _script_by_epochs(node: Node, inputs: ModeInputs, script: Script) -> Mode:
    from p2pfl.epochs.mode import EpochsMode

    keeper = cast(Keeper, node.keeper)
    cast(Restoring, node.restoring).end()
    return EpochsMode(node, _planned_run(node, inputs, keeper, script), None, node.mode.spending)


def _planned_run(node: Node, inputs: ModeInputs, keeper: Keeper, script: Script) -> PlannedRun:
    from p2pfl.epochs.run import PlannedRun

    assert node.learner.plan is not None
    run = PlannedRun(
        node,
        plan=node.learner.plan,
        stop=script.stop,
        keeper=keeper,
        saved=inputs.without_arrays().saved,
        serial=inputs.serial,
        spawn=inputs.spawn,
        rng=inputs.rng,
        lock=script.lock,
        post=script.post,
    )
    _attach(node, run)
    return run


def _attach(node: Node, run: SealedRun) -> None:
    node.current_run, node.sealer = run, run.sealer
    node.has_sealer.set()
    node.rpc.weights_riders += [run.credit, run.sealer.averaging]
    node.rpc.on_outcome, node.rpc.is_of_other_run = run.credit.on_exchange, run.keeps_apart
    node.documents.activate()


class _OnDemand:
    """A host's `hooks.ModeService` for runs by epochs, which is loaded when a member calls.

    Args:
        load: returns the service that answers the members.
    """

    def __init__(self, load: Callable[[], Host]) -> None:
        self.capabilities: int = Capability.UPDATES.value
        self.handlers: Handlers = {ShareUpdates: self}
        self._load = load
        self._called = asyncio.Event()

    @cached_property
    def _service(self) -> Host:
        self._called.set()
        return self._load()

    async def run(self) -> None:
        """Work until cancelled."""
        await self._called.wait()
        await self._service.run()

    def refusal(self, sender: str, request: Any) -> Busy | None:
        """See `Handler`."""
        return self._service.links.refusal(sender, request)

    def on_request(self, sender: str, request: Any) -> tuple[Body, Mixing | None]:
        """See `Handler`."""
        return self._service.links.on_request(sender, request)
