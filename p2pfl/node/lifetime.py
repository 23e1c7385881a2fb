"""A running node: its tasks, its background loops and its shutdown.

All tasks are named and run in one TaskGroup. An unexpected exception in a loop stops the node; one
in a per-peer task does not (`PeerTasks.guarded`). A node is stopped by cancellation. However `run`
ends, the node resolves open exchanges, saves evidence and a checkpoint, and announces its
departure, with timeouts on all requests.
"""

from __future__ import annotations

import asyncio
import logging
import mmap
import sys
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from p2pfl.core import events
from p2pfl.core.generations import steps_of
from p2pfl.core.lateness import TIMER_S
from p2pfl.core.parameters import LARGE_VALUES
from p2pfl.gossip.rules.exchange.reply_cache import SEQS_PER_INCARNATION
from p2pfl.node.member_status import OVERLOAD_WARNING, tells_of_overload
from p2pfl.node.peers.one_way import OneWayLinks
from p2pfl.node.peers.peering import Peering
from p2pfl.node.peers.trust import ProofQueue
from p2pfl.ports import (
    DeviceMonitor,
    Discovery,
    Executor,
    RevocationList,
)
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.stop import Finished, limit_s, stop_reason
from p2pfl.runtime.throttle import SAMPLE_EVERY_S
from p2pfl.runtime.work import STALLED_S

if TYPE_CHECKING:
    from p2pfl.node.components import Components
    from p2pfl.node.exchange.overlay import Overlay

log = logging.getLogger(__name__)

_SETTLING_S = 1.0
_GOODBYES = 3
_RESERVE_BYTES = 32 << 20
"""Given back at the end, so that a large model is saved also at the process's limit of memory.
Without it, Python may hang in starting a thread. It is never touched, and so takes no RAM."""


class PeerTasks:
    """Starts the short tasks that deal with one peer, such as an exchange or a probe.

    Attributes:
        group: the node's TaskGroup; None before it runs, and during shutdown.
    """

    def __init__(self, recorder: Recorder) -> None:
        self.group: asyncio.TaskGroup | None = None
        self._recorder = recorder
        self._unstarted: set[Coroutine[Any, Any, None]] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        """Start a task in the node's group; does nothing during shutdown."""
        if self.group is None:
            coroutine.close()
        else:
            self.start(self.group, coroutine, name)

    def start(
        self, group: asyncio.TaskGroup, coroutine: Coroutine[Any, Any, None], name: str
    ) -> None:
        """Start a task in this group."""
        self._unstarted.add(coroutine)
        guarded = self.guarded(coroutine, name)
        try:
            group.create_task(guarded, name=name)
        except RuntimeError:  # the group is cancelling its tasks, and takes no more
            guarded.close()

    async def guarded(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        """Run a per-peer task, recording an unexpected exception instead of stopping the node.

        Catching `Exception` is deliberate: otherwise any bug that a message can trigger would let
        one member stop every node. State stays consistent, because an open exchange is resolved by
        `QueryOutcome` (`initiator.py`) and `peering.py` cleans up in `finally`. The background
        loops are not guarded, and a simulation fails on any recorded bug (`sim/world.py`).

        Raises:
            Finished: a stop condition holds.
        """
        self._unstarted.discard(coroutine)
        try:
            await coroutine
        except Finished:
            raise
        except Exception as error:
            self._recorder.bug(name, error)

    def close_unstarted(self) -> None:
        """Close the coroutines whose tasks were cancelled before they ran."""
        for coroutine in self._unstarted:
            coroutine.close()


class LoadWatch:
    """Measures the node's lateness during the pauses of its upkeep."""

    def __init__(self, node: Components) -> None:
        self._node = node
        self._has_warned = False

    async def sleep(self, seconds: float) -> None:
        """Sleep for so long, and warn the first time that the node is overloaded."""
        node, lateness = self._node, self._node.lateness
        due, left_s = node.clock() + seconds, seconds
        while left_s > 0:
            timer_s = lateness.start_timer(node.clock(), left_s)
            try:
                await asyncio.sleep(timer_s)
            finally:
                lateness.stop_timer(node.clock())
            left_s = due - node.clock() if timer_s < left_s else 0.0
        node.state.link_policy.meter.on_timer(node.clock() - due)
        if lateness.is_overloaded and not self._has_warned:
            self._has_warned = True
            log.warning("%s", OVERLOAD_WARNING)
            if tells_of_overload(node):
                node.recorder.notice(events.OVERLOADED, "it stands still for over half of the time")


@dataclass(kw_only=True)
class Lifetime:
    """Runs the components that `Node` has built, and stops them in order.

    Attributes:
        is_resumed: the node starts from a checkpoint.
        mode_changed: is set when the node has got its second and last mode.
        is_crashing: skip the shutdown, for tests of crashes.
        is_ending_cleanly: the shutdown has begun, and no error has caused it.
    """

    node: Components
    tasks: PeerTasks
    peering: Peering
    one_way: OneWayLinks
    proofs: ProofQueue
    discovery: Discovery
    executor: Executor
    monitor: DeviceMonitor | None
    revocations: RevocationList | None
    is_resumed: bool
    mode_changed: asyncio.Event = field(default_factory=asyncio.Event)
    is_crashing: bool = False
    is_ending_cleanly: bool = False

    async def run(self) -> str:
        """See `Node.run`."""
        node = self.node
        reason = "cancelled"
        STALLED_S.set(lambda: node.lateness.stalled_s(node.clock()))
        is_large = node.layout.size > LARGE_VALUES
        reserve = mmap.mmap(-1, _RESERVE_BYTES, access=mmap.ACCESS_COPY) if is_large else None
        async with node.transport.serve(node.responder):
            node.recorder.record(
                events.Started(
                    node.clock(),
                    node.id,
                    node.config.name,
                    node.config.swarm,
                    node.layout.digest,
                    node.transport.address,
                    node.incarnation,
                    steps_of(node.state.age),
                    self.is_resumed,
                )
            )
            try:
                async with asyncio.TaskGroup() as group:
                    self.tasks.group = group
                    train = group.create_task(self._until_stop(node.mode.train), name="train")
                    group.create_task(self._discover(), name="watch")
                    group.create_task(self._upkeep(), name="upkeep")
                    group.create_task(self._until_stop(self._deadline), name="deadline")
                    for name, loop in node.mode.loops.items():
                        group.create_task(loop(), name=name)
                    if not self.mode_changed.is_set():
                        group.create_task(self._follow_mode(train), name="next mode")
                    if node.documents.is_active or node.learner.is_loop:
                        group.create_task(node.documents.run(), name="documents")
                    if self.monitor is not None:
                        group.create_task(self._sample_device(self.monitor), name="device")
            except* Finished as finished:
                reason = str(finished.exceptions[0])
            finally:
                del reserve
                self.tasks.group = None
                has_failed = isinstance(sys.exception(), Exception)
                self.is_ending_cleanly = not has_failed
                _drop_overtaken_cancellation()
                try:
                    await self._shut_down(reason)
                except asyncio.CancelledError:
                    if not has_failed:
                        raise
                    # what made the node fail, such as a lack of memory, has ended its program too
                    await self.save(is_last=True)
                finally:
                    self.tasks.close_unstarted()
                    _drop_overtaken_cancellation()
        return reason

    async def save(self, *, is_last: bool = False) -> None:
        """Write a checkpoint and all kept models now."""
        await self.node.checkpointer.save(is_last=is_last)
        if self.node.keeper is not None:
            await self.node.keeper.flush()

    async def _until_stop(self, loop: Callable[[], Awaitable[None]]) -> None:
        """Run a loop that watches stop conditions; the mode may put the node's end off."""
        try:
            await loop()
        except Finished as finished:
            if not self.node.mode.stays(str(finished)):
                raise

    async def _follow_mode(self, train: asyncio.Task[None]) -> None:
        """Train in the node's next mode in place of the first, whose other loops go on."""
        await self.mode_changed.wait()
        train.cancel()
        await self._until_stop(self.node.mode.train)

    async def _discover(self) -> None:
        async with aclosing(self.discovery.events()) as seen:
            async for peer in seen:
                self.peering.on_announcement(peer)

    def _new_overlay(self) -> Overlay:
        from p2pfl.node.exchange.overlay import Overlay  # only sparse topologies need it

        partners = self.node.partners
        overlay = Overlay(
            partners=partners,
            rpc=partners.rpc,
            rng=partners.rng,
            spawn=self.tasks.spawn,
            is_discovered=self.peering.is_discovered,
        )
        partners.rpc.riders.append(overlay)
        return overlay

    async def _upkeep(self) -> None:
        """Periodically send probes, resolve exchanges and expire old state."""
        node = self.node
        state, members, present = node.state, node.members, 1
        overlay: Overlay | None = None
        load = LoadWatch(node)
        while True:
            recorder = node.recorder
            if error := recorder.lack_of_memory or recorder.rule_error or recorder.device_error:
                raise error  # or it would train on, and never mix
            now = node.clock()
            if self.revocations is not None:
                node.trust.deny(*self.revocations.fresh())
            node.initiator.detach_slow_exchanges()
            if overlay is not None or not node.partners.rule.links_all:
                overlay = overlay or self._new_overlay()
                overlay.tick()
            for ask in members.tick(now, node.lateness.stalled_s(now)):
                self.tasks.spawn(self.peering.probe(ask), name=f"probe {ask.target[:8]}")
            self.one_way.tick()
            node.puller.tick()
            if state.staleness.has_learnt and not node.throttle.is_paused:
                state.staleness.time.tick(now)
            self.peering.search()
            node.recorder.members(members.changes())
            live = members.live()
            if len(live) > present and node.rest.pause_s(now):
                node.rest.wake(now)  # whoever comes back may have learnt something else
            present = len(live)
            node.rest.is_held_back = node.throttle.is_paused or node.throttle.waits_for_plan
            for exchange in state.open_exchanges.overdue(now):
                if exchange.peer in live and not node.trust.is_blocked(exchange.peer):
                    self.tasks.spawn(
                        node.initiator.resolve(exchange), name=f"resolve {exchange.seq}"
                    )
            if state.robust is not None and state.distances.needs_resync():
                self.tasks.spawn(node.puller.resync(), name="rescue")
            elif state.distances.may_be_split and node.partners.are_few():
                self.tasks.spawn(node.puller.join_majority(), name="rescue")
            for exchange in state.expire(now):
                detail = f"exchange {exchange.seq % SEQS_PER_INCARNATION} with {exchange.peer[:8]}"
                node.recorder.fault("unresolved", detail)
            node.throttle.report()
            node.incompatible.warn_if_alone()
            await load.sleep(TIMER_S)

    async def _sample_device(self, monitor: DeviceMonitor) -> None:
        """Sample the device for the throttle; return if nothing uses the samples."""
        while True:
            seen = await self.executor(monitor.sample)
            self.node.throttle.on_sample(seen)
            if seen.energy_j is None and not self.node.config.throttle.needs_monitor:
                return
            await asyncio.sleep(SAMPLE_EVERY_S)

    async def _deadline(self) -> None:
        stop = self.node.config.stop
        if stop.minutes is not None:
            await asyncio.sleep(self.node.started_at + limit_s(stop) - self.node.clock())
            raise Finished(stop_reason(stop, seconds=limit_s(stop)))

    async def _shut_down(self, reason: str) -> None:
        node = self.node
        node.responder.is_leaving = True
        if self.is_crashing:
            return
        if node.calls.end_cycle():  # no steps will come
            await asyncio.sleep(0)  # so that these exchanges begin before the last checkpoint
        with suppress(TimeoutError):
            async with asyncio.timeout(_SETTLING_S), asyncio.TaskGroup() as group:
                for exchange in list(node.state.open_exchanges):
                    node.state.unanswered(exchange, node.clock())
                    resolving = node.initiator.resolve(exchange)
                    self.tasks.start(group, resolving, name=f"resolve {exchange.seq}")
        await self.tasks.guarded(self.proofs.flush(), name="evidence")
        node.rpc.first_weights.before_last_checkpoint()
        await self.save(is_last=True)
        peers = node.partners.sample_neighbours(_GOODBYES)
        node.members.leave()
        async with asyncio.TaskGroup() as group:
            for peer in peers:
                self.tasks.start(group, self.peering.send_leave(peer), name=f"goodbye {peer[:8]}")
        node.recorder.record(events.Stopped(node.clock(), reason))


def _drop_overtaken_cancellation() -> None:
    """Forget a request to cancel a node that is ending by an error or a stop condition.

    From Python 3.13 on, a `TaskGroup` that raises an error repeats such a request. That would cut
    the shutdown short, and take the place of the error.
    """
    if not isinstance(sys.exception(), asyncio.CancelledError | GeneratorExit):
        task = asyncio.current_task()
        while task is not None and task.cancelling():
            task.uncancel()
