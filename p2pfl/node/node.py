"""The `Node`: its components, background loops and shutdown.

All tasks are named and run in one TaskGroup. An unexpected exception in a loop stops the node; one
in a per-peer task does not (`Node._guarded`). A node is stopped by cancellation. However `run`
ends, the node resolves open exchanges, saves evidence and a checkpoint, and announces its
departure, with timeouts on all requests.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import aclosing, suppress
from typing import Any

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core import events
from p2pfl.core.exchange import GossipState
from p2pfl.core.exchange.reply_cache import SEQS_PER_INCARNATION
from p2pfl.core.generations import steps_of
from p2pfl.core.limits import LOSS_S, CheckpointPace
from p2pfl.core.links.data_plan import DataPlan
from p2pfl.core.membership import Membership
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.topology import parse_rule
from p2pfl.core.trust import EquivocationProof, Reputation
from p2pfl.core.update.rest import Rest
from p2pfl.core.update.rule import choose_rule
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import AGE_MAX
from p2pfl.errors import ConfigError
from p2pfl.node.config_checks import check_config, check_throttle
from p2pfl.node.exchange.catch_up import Puller
from p2pfl.node.exchange.initiator import Initiator
from p2pfl.node.exchange.moments import MomentSwaps
from p2pfl.node.exchange.responder import Responder
from p2pfl.node.lockstep.links import RoundLinks
from p2pfl.node.lockstep.member import Member
from p2pfl.node.peers.documents import DocumentGossip
from p2pfl.node.peers.incompatible import Incompatible
from p2pfl.node.peers.one_way import OneWayLinks
from p2pfl.node.peers.peering import Peering
from p2pfl.node.peers.rpc import Rpc
from p2pfl.node.peers.shared_status import SharedStatus
from p2pfl.node.peers.trust import Trust
from p2pfl.node.recorder import Recorder
from p2pfl.node.results.copies import Copies
from p2pfl.node.results.sealer import Sealer
from p2pfl.node.status import describe, read_fields
from p2pfl.node.throttle import SAMPLE_EVERY_S, Throttle
from p2pfl.node.training.checkpointer import Checkpointer
from p2pfl.node.training.keeper import Keeper
from p2pfl.node.training.progress import Progress
from p2pfl.node.training.stop import Finished, limit_s, stop_reason
from p2pfl.node.training.trainer import Trainer
from p2pfl.node.work import Serial
from p2pfl.ports import (
    Checkpoint,
    Clock,
    DeviceMonitor,
    Discovery,
    Executor,
    Journal,
    Learner,
    ModelStore,
    RevocationList,
    Signer,
    Store,
    Transport,
    with_defaults,
)

_UPKEEP_S = 0.2
_SETTLING_S = 1.0
_GOODBYES = 3


class Node:
    """One member of a swarm; its components are public attributes.

    Args:
        node_id: the node's identity, in hex digits; names are only labels.
        incarnation: how often this id was started; grows with every start.
        config: the node's settings.
        learner: the model and its data.
        transport, discovery, journal, store: see `p2pfl.ports`.
        clock: monotonic seconds.
        executor: runs training, and writes checkpoints and evidence, off the event loop.
        rng: the source of all randomness.
        saved: the checkpoint to resume from; None starts from the swarm's initial weights.
        models: keeps the shared, the best and earlier models; None keeps none.
        signer: signs snapshots; None where nothing is signed.
        revocations: revoked and locally denied nodes.
        evidence: stores the proof when a peer is banned; may block on the disk.
        monitor: samples the device for the throttle; None without a real device.
        plan: the saved account of the data plan.
        first_seq: number of the first exchange; see `OpenExchanges`.
        home: path of the node's identity file, for messages.
        queued_s: how long the calling thread has waited for a processor so far.

    Raises:
        ConfigError: see `check_config`; or the rate limit is too low for one exchange, or the
            throttle needs a `monitor` and there is none.
    """

    config: NodeConfig
    transport: Transport
    state: GossipState
    recorder: Recorder
    throttle: Throttle
    trainer: Trainer
    peering: Peering
    keeper: Keeper | None
    sealer: Sealer | None
    lockstep: Member | None
    puller: Puller

    def __init__(
        self,
        *,
        node_id: str,
        incarnation: int,
        config: NodeConfig,
        learner: Learner,
        transport: Transport,
        discovery: Discovery,
        journal: Journal,
        store: Store | None,
        clock: Clock,
        executor: Executor,
        rng: np.random.Generator,
        saved: Checkpoint | None = None,
        models: ModelStore | None = None,
        signer: Signer | None = None,
        revocations: RevocationList | None = None,
        evidence: Callable[[EquivocationProof], None] | None = None,
        monitor: DeviceMonitor | None = None,
        plan: DataPlan | None = None,
        first_seq: int = 0,
        home: str = "",
        queued_s: Clock = lambda: 0.0,
    ) -> None:
        check_config(config)
        learner = with_defaults(learner)
        if config.privacy.is_on != (learner.budget is not None):
            raise ConfigError(
                "privacy.epsilon needs a learner with a privacy budget, and vice versa"
            )
        if config.stop.members and models is None:
            raise ConfigError("stop.members needs a node that keeps models")
        is_in_lockstep = bool(config.stop.members) and learner.is_loop
        check_throttle(config, learner.layout, monitor)
        self.id, self.incarnation, self.config = node_id, incarnation, config
        self.layout, self.clock, self.started_at = learner.layout, clock, clock()
        self.transport = transport
        self._discovery = discovery
        self._executor = executor
        self._monitor, self._revocations, self._evidence = monitor, revocations, evidence
        self._tasks: asyncio.TaskGroup | None = None
        self._proofs: deque[EquivocationProof] = deque()
        self._is_saving_proofs = False
        self._resumed = saved is not None
        pace = CheckpointPace(config, self.layout.size, clock())
        if saved is None:
            saved = Checkpoint(learner.initial(), None, None, 0, 0, 0)
        elif saved.learner:
            learner.restore(saved.learner)
        limits = config.limits
        self.state = state = GossipState(
            saved.weights,
            config.gossip,
            limits,
            choose_rule(config, learner, saved),
            rng,
            robust=config.robust if config.fault_model == "byzantine" else None,
            age=min(saved.age, AGE_MAX),
            own_steps=saved.own_steps,
            steps_apart=saved.provenance.steps_unshared,
            first_seq=first_seq,
        )
        if not saved.is_last and pace.loss_s() > LOSS_S:
            state.catching_up.fall_behind()
        self.members = members = Membership(
            node_id, incarnation, config.membership, rng, max_peers=limits.max_peers
        )
        self.recorder = recorder = Recorder(journal, clock, limits.max_peers)
        self.throttle = throttle = Throttle(
            config.throttle, transport.traffic, recorder, clock, plan
        )
        # a run of so many cycles, and a loop that this node cannot pause, go on at full speed
        may_rest = config.stop.cycles is None and learner.has_data and not learner.is_loop
        self.rest = rest = Rest(config.train.rest_s if may_rest else 0.0, clock())
        self.trust = trust = Trust(
            me=node_id,
            swarm=config.swarm,
            members=members,
            state=state,
            reputation=Reputation(config.reputation, limits.max_peers),
            recorder=recorder,
            clock=clock,
            rng=rng,
            authenticates=transport.authenticates,
            signer=signer,
            revocations=revocations,
            on_proof=None if evidence is None else self._on_proof,
        )
        self.peers = peers = PeerTable(
            node_id,
            members,
            limit=limits.max_peers,
            is_banned=trust.is_banned,
            last_addresses=saved.peers,
        )
        self.incompatible = incompatible = Incompatible(
            me=node_id,
            swarm=config.swarm,
            layout=self.layout,
            is_keyed=transport.authenticates,
            limit=limits.max_peers,
            first_seq=first_seq,
            home=home,
            members=members,
            recorder=recorder,
            clock=clock,
        )
        self.status: SharedStatus | None = None
        if config.status.enabled:
            self.status = SharedStatus(
                me=node_id,
                incarnation=incarnation,
                config=config,
                layout=self.layout.digest,
                state=state,
                clock=clock,
                read_fields=lambda: read_fields(self),
                is_live=peers.is_member,
                relies_on_us=peers.reachability.relies_on_us,
            )
        self.rpc = rpc = Rpc(
            me=node_id,
            incarnation=incarnation,
            config=config,
            layout=self.layout,
            state=state,
            members=members,
            trust=trust,
            incompatible=incompatible,
            status=self.status,
            learner=learner,
            throttle=throttle,
            rest=rest,
            recorder=recorder,
            transport=transport,
            clock=clock,
            peers=peers,
        )
        moments = state.rule.shared_moments
        swaps = MomentSwaps(moments=moments, peers=peers, rpc=rpc, rng=rng, spawn=self._spawn)
        self.initiator = Initiator(
            me=node_id,
            config=config,
            rule=parse_rule(config.topology),
            state=state,
            members=members,
            trust=trust,
            throttle=throttle,
            peers=peers,
            rpc=rpc,
            swaps=swaps,
            recorder=recorder,
            clock=clock,
            rng=rng,
            spawn=self._spawn,
        )
        self.puller = Puller(
            state=state,
            members=members,
            trust=trust,
            peers=peers,
            rpc=rpc,
            recorder=recorder,
            rng=rng,
            spawn=self._spawn,
        )
        self.one_way = OneWayLinks(
            members=members,
            peers=peers,
            rpc=rpc,
            clock=clock,
            spawn=self._spawn,
            exchange=lambda: self._spawn(self.initiator.after_cycle(), name="exchanges"),
        )
        self.peering = Peering(
            me=node_id,
            config=config,
            state=state,
            members=members,
            trust=trust,
            incompatible=incompatible,
            catch_up=_keep_model if is_in_lockstep else self.puller.catch_up,
            one_way=self.one_way,
            peers=peers,
            rpc=rpc,
            recorder=recorder,
            clock=clock,
            rng=rng,
            spawn=self._spawn,
        )
        self.documents = DocumentGossip(
            me=node_id,
            incarnation=incarnation,
            config=config,
            members=members,
            trust=trust,
            incompatible=incompatible,
            peers=peers,
            rpc=rpc,
            clock=clock,
            rng=rng,
            spawn=self._spawn,
        )
        copies = Copies(
            layout=self.layout, peers=peers, rpc=rpc, throttle=throttle, spawn=self._spawn
        )
        self.rounds = None
        if is_in_lockstep or not learner.has_data:
            self.rounds = RoundLinks(
                me=node_id, peers=peers, rpc=rpc, clock=clock, spawn=self._spawn
            )
        self.responder = Responder(
            copies=copies,
            rounds=self.rounds,
            is_in_lockstep=is_in_lockstep,
            documents=self.documents,
            me=node_id,
            config=config,
            layout=self.layout,
            state=state,
            members=members,
            trust=trust,
            throttle=throttle,
            incompatible=incompatible,
            one_way=self.one_way,
            uploads=self.puller.uploads,
            peers=peers,
            rpc=rpc,
            swaps=swaps,
            recorder=recorder,
            clock=clock,
            describe=lambda: describe(self),
        )
        self.keeper = None
        if models is not None:
            self.keeper = Keeper(
                me=node_id,
                config=config,
                store=models,
                state=state,
                learner=learner,
                peers=peers,
                recorder=recorder,
                clock=clock,
                executor=executor,
                saved=saved,
            )
        self.progress = Progress(
            config=config,
            state=state,
            recorder=recorder,
            clock=clock,
            cycles=saved.cycles,
            last_cycle_at=clock(),
        )
        self.checkpointer = Checkpointer(
            config=config,
            store=store,
            keeper=self.keeper,
            pace=pace,
            state=state,
            learner=learner,
            rest=rest,
            recorder=recorder,
            clock=clock,
            executor=executor,
            cycles=lambda: self.progress.cycles,
            peers=self.peering.remembered_peers,
        )
        serial = Serial(executor)
        self.trainer = Trainer(
            before_update=self._before_update,
            is_halted=self._is_halted,
            config=config,
            learner=learner,
            peers=peers,
            rest=rest,
            before_end=self.initiator.mix_whole,
            rng=rng,
            executor=serial,
            state=state,
            throttle=throttle,
            recorder=recorder,
            clock=clock,
            neighbours=self.initiator.neighbours,
            after_cycle=lambda: self._spawn(self.initiator.after_cycle(), name="exchanges"),
            after_half=lambda: self._spawn(
                self.initiator.after_cycle(is_half=True), name="exchanges"
            ),
            can_mix_midway=lambda: self.initiator.can_mix_midway,
            before_pause=self.checkpointer.save_if_due,
            progress=self.progress,
            keeper=self.keeper,
            queued_s=queued_s,
        )
        self.lockstep = None
        if is_in_lockstep and self.rounds is not None and self.keeper is not None:
            self.lockstep = Member(
                me=node_id,
                config=config,
                state=state,
                learner=learner,
                peers=peers,
                links=self.rounds,
                swap_moments=swaps.after_exchange,
                trust=trust,
                progress=self.progress,
                keeper=self.keeper,
                recorder=recorder,
                clock=clock,
            )
            self.checkpointer.provenance = self.lockstep.provenance
        self.sealer = None
        can_seal = models is not None and models.is_enabled and not learner.is_loop
        if config.seal and can_seal and self.keeper is not None:
            rpc.announced |= Capability.SEALS.value
            self.documents.is_active = True
            self.sealer = Sealer(
                me=node_id,
                config=config,
                state=state,
                learner=learner,
                peers=peers,
                documents=self.documents.store,
                copies=copies,
                keeper=self.keeper,
                signer=signer,
                throttle=throttle,
                traffic=transport.traffic,
                serial=serial,
                clock=clock,
                finished=self.trainer.finished,
            )

    async def run(self) -> str:
        """Run until cancelled or until a condition of `config.stop` holds; return the reason.

        Raises:
            NetworkError: the address cannot be bound.
        """
        reason = "cancelled"
        async with self.transport.serve(self.responder):
            self.recorder.record(
                events.Started(
                    self.clock(),
                    self.id,
                    self.config.name,
                    self.config.swarm,
                    self.layout.digest,
                    self.transport.address,
                    self.incarnation,
                    steps_of(self.state.age),
                    self._resumed,
                )
            )
            try:
                async with asyncio.TaskGroup() as tasks:
                    self._tasks = tasks
                    gossips = self.lockstep is None
                    train = self.trainer.train if self.lockstep is None else self.lockstep.run
                    tasks.create_task(self._until_stop(train), name="train")
                    tasks.create_task(self._discover(), name="watch")
                    tasks.create_task(self._upkeep(), name="upkeep")
                    if gossips:  # a member of a lockstep gets the model back from the others
                        tasks.create_task(self.checkpointer.run(), name="checkpoints")
                    tasks.create_task(self._until_stop(self._deadline), name="deadline")
                    if self.rounds is not None:
                        tasks.create_task(self.rounds.run(), name="rounds")
                    if self.keeper is not None and gossips:
                        tasks.create_task(self.keeper.run(), name="keeper")
                    if self.sealer is not None:
                        tasks.create_task(self.sealer.run(), name="sealer")
                    if self.documents.is_active:
                        tasks.create_task(self.documents.run(), name="documents")
                    if self.status is not None and gossips:
                        tasks.create_task(self.status.sketch(), name="sketches")
                    if self._monitor is not None:
                        tasks.create_task(self._sample_device(self._monitor), name="device")
            except* Finished as finished:
                reason = str(finished.exceptions[0])
            finally:
                self._tasks = None
                await self._shut_down(reason)
        return reason

    async def prepare_export(self) -> None:
        """Mix whole models if exchanges are compressed, and write a checkpoint."""
        if self.lockstep is None:
            await self._guarded(self.initiator.mix_whole(), "export")
        if not self.responder.is_leaving:
            await self._save()

    async def _save(self, *, is_last: bool = False) -> None:
        """Write a checkpoint and all kept models now."""
        await self.checkpointer.save(is_last=is_last)
        if self.keeper is not None:
            await self.keeper.flush()

    def _before_update(self) -> None:
        if self.sealer is not None:
            self.sealer.before_update()

    def _is_halted(self) -> bool:
        return self.sealer is not None and self.sealer.departure.halts_training

    def _spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        """Start a per-peer task in the node's TaskGroup; does nothing during shutdown."""
        if self._tasks is None:
            coroutine.close()
        else:
            self._start_task(self._tasks, coroutine, name)

    def _start_task(
        self, tasks: asyncio.TaskGroup, coroutine: Coroutine[Any, Any, None], name: str
    ) -> None:
        task = tasks.create_task(self._guarded(coroutine, name), name=name)
        # a task that is cancelled before it starts never awaits the coroutine
        task.add_done_callback(lambda _: coroutine.close())

    async def _guarded(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        """Run a per-peer task, recording an unexpected exception instead of stopping the node.

        Catching `Exception` is deliberate: otherwise any bug that a message can trigger would let
        one member stop every node. State stays consistent, because an open exchange is resolved by
        `QueryOutcome` (`initiator.py`) and `peering.py` cleans up in `finally`. The background
        loops are not guarded, and a simulation fails on any recorded bug (`sim/world.py`).

        Raises:
            Finished: a stop condition holds.
        """
        try:
            await coroutine
        except Finished:
            raise
        except Exception as error:
            self.recorder.bug(name, error)

    # --- loops ----------------------------------------------------------------------------------

    async def _until_stop(self, loop: Callable[[], Awaitable[None]]) -> None:
        """Run a loop that watches stop conditions; the sealer may put the node's end off."""
        try:
            await loop()
        except Finished as finished:
            sealer = self.sealer
            if sealer is None or not sealer.departure.on_stop(str(finished), self.clock()):
                raise

    async def _discover(self) -> None:
        async with aclosing(self._discovery.events()) as seen:
            async for peer in seen:
                self.peering.on_announcement(peer)

    async def _upkeep(self) -> None:
        """Periodically send probes, resolve exchanges and expire old state."""
        state, members, present = self.state, self.members, 1
        while True:
            now = self.clock()
            for revocation in self._revocations.fresh() if self._revocations is not None else ():
                self.trust.deny(revocation)
            self.initiator.detach_slow_exchanges()
            for ask in members.tick(now):
                self._spawn(self.peering.probe(ask), name=f"probe {ask.target[:8]}")
            self.one_way.tick()
            self.puller.tick()
            self.peering.search()
            self.recorder.members(members.changes())
            live = members.live()
            if len(live) > present and self.rest.pause_s(now):
                self.rest.wake(now)  # whoever comes back may have learnt something else
            present = len(live)
            self.rest.is_held_back = self.throttle.is_paused or self.throttle.waits_for_plan
            for exchange in state.open_exchanges.overdue(now):
                if exchange.peer in live and not self.trust.is_blocked(exchange.peer):
                    self._spawn(self.initiator.resolve(exchange), name=f"resolve {exchange.seq}")
            if state.robust is not None and state.distances.needs_resync():
                self._spawn(self.puller.resync(), name="rescue")
            for exchange in state.expire(now):
                detail = f"exchange {exchange.seq % SEQS_PER_INCARNATION} with {exchange.peer[:8]}"
                self.recorder.fault("unresolved", detail)
            self.throttle.report()
            self.incompatible.warn_if_alone()
            due = self.clock() + _UPKEEP_S
            await asyncio.sleep(_UPKEEP_S)
            state.link_policy.meter.on_timer(self.clock() - due)

    async def _sample_device(self, monitor: DeviceMonitor) -> None:
        """Sample the device for the throttle; return if nothing uses the samples."""
        while True:
            seen = await self._executor(monitor.sample)
            self.throttle.on_sample(seen)
            if seen.energy_j is None and not self.config.throttle.needs_monitor:
                return
            await asyncio.sleep(SAMPLE_EVERY_S)

    async def _deadline(self) -> None:
        stop = self.config.stop
        if stop.minutes is not None:
            await asyncio.sleep(self.started_at + limit_s(stop) - self.clock())
            await self.initiator.mix_whole()
            raise Finished(stop_reason(stop, seconds=limit_s(stop)))

    # --- evidence and shutdown -------------------------------------------------------------------

    def _on_proof(self, evidence: EquivocationProof) -> None:
        """Queue a proof for saving; proofs are written one at a time, each may take 0.2 s."""
        self._proofs.append(evidence)
        if not self._is_saving_proofs:
            self._is_saving_proofs = True
            self._spawn(self._save_proofs(), name="evidence")

    async def _save_proofs(self) -> None:
        try:
            while self._proofs and self._evidence is not None:
                proof = self._proofs.popleft()
                try:
                    await self._executor(self._evidence, proof)
                except asyncio.CancelledError:
                    # the write may not have started; shutdown retries it
                    self._proofs.appendleft(proof)
                    raise
        finally:
            self._is_saving_proofs = False

    async def _shut_down(self, reason: str) -> None:
        self.responder.is_leaving = True
        with suppress(TimeoutError):
            async with asyncio.timeout(_SETTLING_S), asyncio.TaskGroup() as tasks:
                for exchange in list(self.state.open_exchanges):
                    self.state.unanswered(exchange, self.clock())
                    resolving = self.initiator.resolve(exchange)
                    self._start_task(tasks, resolving, name=f"resolve {exchange.seq}")
        await self._guarded(self._save_proofs(), name="evidence")
        await self._save(is_last=True)
        peers = self.initiator.sample_neighbours(_GOODBYES)
        self.members.leave()
        async with asyncio.TaskGroup() as tasks:
            for peer in peers:
                self._start_task(tasks, self.peering.send_leave(peer), name=f"goodbye {peer[:8]}")
        self.recorder.record(events.Stopped(self.clock(), reason))


async def _keep_model(peer: str, age: int) -> None:
    """A member of a lockstep takes no model for its age."""
