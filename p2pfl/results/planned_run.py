"""A run by epochs: it begins when its members have met, and ends when their plans are fulfilled.

    gather   members wait until `stop.members` of them are here
    train    each at its own pace; they pause only while over half of the weight is away or stalls
    agree    the progress is complete, or a member has asked for the end; each stops training,
             and mixes until the models are close
    seal     as in any run (`rules/sealing.py`), but only this once

A loop's thread may read the attributes, and calls the coroutines through its node.
"""

from __future__ import annotations

import asyncio
import logging
import math
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from p2pfl.config import StopConfig
from p2pfl.core.parameters import Vector
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Exchange, Flow, Packet
from p2pfl.node.components import Components
from p2pfl.node.training.stop import Finished
from p2pfl.node.work import Serial, Spawn
from p2pfl.ports import Checkpoint
from p2pfl.results.keeper import Keeper
from p2pfl.results.planned_start import next_run_option, saved_map, starting_run
from p2pfl.results.progress_gossip import ProgressGossip
from p2pfl.results.rules.phases import TRAINS, Phase
from p2pfl.results.rules.progress import DONE, SwarmProgress, TimeLeft
from p2pfl.results.rules.sealing import Planned
from p2pfl.results.rules.trainers import key_of
from p2pfl.results.run_status import other_run_text, rough_time
from p2pfl.results.sealed_run import SealedRun
from p2pfl.support.text import printable
from p2pfl.support.units import count_text, duration_text, list_text

log = logging.getLogger(__name__)

EPOCHS_DONE = "all epochs are done"
_TICK_S = 0.25
_PAUSE_S = 0.005
_AGREEING_SHARE, _AGREEING_LEAST_S = 0.2, 1.0
"""Of the time that the run has taken: a thin line or a data plan must not hold the end up."""
_UNPLANNED_S = 30.0
"""A loop is a member from `join` on, and states its plan a moment later."""


class PlannedRun(SealedRun):
    """The `hooks.Run` of a node whose learner has a plan.

    Args:
        stop: takes the place of the node's own table.

    Attributes:
        progress: that of the swarm.
        is_resumed: the node has been in this run before.
        waiting: says why no step may be taken yet; empty if the node trains, or the run is over.
        has_begun: the members have met.
        last_words: how the run has ended, once a loop's node may leave.
    """

    def __init__(
        self,
        node: Components,
        *,
        stop: StopConfig,
        keeper: Keeper,
        saved: Checkpoint,
        serial: Serial,
        spawn: Spawn,
    ) -> None:
        assert node.learner.plan is not None
        self.plan = node.learner.plan
        self._has_agreed = False
        earlier = saved_map(saved.provenance)
        run = starting_run(node, stop, earlier, keeper.sealed.provenance if keeper.sealed else None)
        stop = stop.model_copy(update={"members": stop.members or 1, "run_number": run})
        super().__init__(
            node,
            keeper=keeper,
            saved=saved,
            serial=serial,
            finished=lambda: EPOCHS_DONE if self._has_agreed else "",
            spawn=spawn,
            config=node.config.model_copy(update={"stop": stop}),
        )
        self.capabilities |= Capability.PLANS.value
        self._sealing = self.sealer.sealing
        ledger = self._sealing.ledger
        self.progress = SwarmProgress(
            key_of(node.id), node.incarnation, self.plan.batches, ledger.own.run
        )
        self.progress.merge(earlier)
        self.plan.position = self._position
        self.is_resumed = self.progress.own.batches > 0
        self.gossip = ProgressGossip(
            node, ledger, self.progress, is_resumed=self.is_resumed, on_news=self._on_packet
        )
        node.rpc.riders.append(self.gossip)
        self.waiting = "starting"
        self.has_begun = False
        self.last_words = ""
        self._was_done = self.progress.value() == DONE
        self._ending = ""
        self._woken = asyncio.Event()
        self._ticked = asyncio.Event()
        self._stopped = asyncio.Event()
        self._began_at = self._unhindered_at = node.clock()
        self._time_left = TimeLeft(node.clock())
        self._unplanned: dict[str, float] = {}

    # --- for the learner -------------------------------------------------------------------------

    @property
    def is_over(self) -> bool:
        """Whether the run takes no further steps."""
        return bool(self._ending) or (not self.waiting and self.progress.value() == DONE)

    @property
    def value(self) -> int:
        """The progress; the news of the end may come before the last counts."""
        return DONE if self._ending == EPOCHS_DONE else self.progress.value()

    def halts_training(self) -> bool:
        """See `Run`."""
        return bool(self.waiting) or self.is_over

    def steps_left(self) -> int:
        """See `Run`."""
        return max(self.progress.batches_left, 1)

    def on_update(self, steps: int) -> None:
        """See `Run`; a loop counts its batches itself."""
        if not self._node.learner.is_loop:
            self.progress.count(steps)
            self.progress.on_hand_over()

    def _position(self, further: int) -> int:
        return self.progress.value(further) * self.plan.batches // DONE

    async def on_last_step(self) -> None:
        """Take note that a loop has handed over its last step; that ends the run for all."""
        is_done = self.value == DONE
        self._end(EPOCHS_DONE if is_done else f"{self._node.config.name} has stopped early")
        self._stopped.set()
        self._woken.set()

    def agreed_model(self) -> tuple[bytes, Vector] | None:
        """Return the digest and the weights that the run ends with, once they are here."""
        sealing = self._sealing
        seal = sealing.final or (sealing.last_seal() if sealing.phase is Phase.ENDING else None)
        weights = None if seal is None else self.sealer.copies.get(seal.candidate.model)
        return None if seal is None or weights is None else (seal.candidate.model, weights)

    async def wait(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Wait until a condition on the run holds; False if it does not in time."""
        self._woken.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._ticked.wait()
        return bool(condition())

    def provenance(self, of_model: Provenance) -> Provenance:
        """See `Run`."""
        packed = b64encode(self.progress.pack(for_checkpoint=True)).decode()
        return replace(super().provenance(of_model), progress=packed)

    # --- the course of the run -------------------------------------------------------------------

    async def run(self) -> None:
        """Work until the node may leave; a loop's node stays until its program closes it."""
        self.sealer.resume()
        self._sealing.state(ending="", wants=0)  # the map says whether the run is still at its end
        async with asyncio.TaskGroup() as group:
            agreeing = group.create_task(self._agree(), name="agree")
            while not (reason := await self._tick()):
                await asyncio.sleep(_PAUSE_S)
                with suppress(TimeoutError):
                    async with asyncio.timeout(_TICK_S):
                        await self._woken.wait()
            agreeing.cancel()
        self.last_words = reason
        if not self._node.learner.is_loop:
            raise Finished(reason)

    def _on_packet(self, packet: Packet) -> None:
        """All members stand idle at the start and at the end, so no news waits for a tick then."""
        if self.halts_training() and not isinstance(packet.body, Exchange | Flow):
            self._woken.set()

    async def _tick(self) -> str:
        """Do what is due; return why the node may leave, or nothing."""
        node, sealer, gossip, ledger = self._node, self.sealer, self.gossip, self._sealing.ledger
        self._woken.clear()
        stated, present = ledger.own, gossip.present
        gossip.observe()
        sealer.planned = Planned(gossip.members, gossip.present, gossip.restarted())
        await sealer.tick()
        self._follow_members()
        self._follow_end()
        if self.waiting or gossip.present != present:
            self._time_left = TimeLeft(node.clock())
        self._time_left.record(node.clock(), self.progress.work_left)
        if ledger.own != stated:
            self._woken.set()
        if self.halts_training():
            node.documents.spread_now()
        self._ticked.set()
        self._ticked.clear()
        is_heard = ledger.own == stated and node.documents.is_spread
        received = sealer.copies.received_values
        return sealer.departure.reason(received, node.clock(), is_heard=is_heard)

    def _follow_members(self) -> None:
        gossip, sealing, now = self.gossip, self._sealing, self._node.clock()
        if not self.has_begun:
            counted = gossip.members if self.progress.value() else gossip.present
            self.has_begun = len(counted) >= sealing.members
            self._began_at = now
        away = list_text(
            sorted(n for one, n in gossip.members.items() if one not in gossip.present)
        )
        # whoever is started again after its last step has come to complete a partial end
        is_done = self.progress.value() == DONE
        is_held_up = bool(away) and (
            self._was_done if is_done else not self._has_half(gossip.present)
        )
        if not (is_held_up and self.has_begun):
            self._unhindered_at = now
        elif now - self._unhindered_at >= sealing.terms.wait_s:
            self._end(f"{away} stayed away for {duration_text(sealing.terms.wait_s)}")
        self.waiting = self._waiting_text(away if is_held_up else "", completes=is_done)
        self._warn_of_unplanned()

    def _has_half(self, members: frozenset[str]) -> bool:
        """Without this rule, a small site could go through its plan a hundred times."""
        return self.progress.has_half({key_of(member) for member in members})

    def _follow_end(self) -> None:
        sealing = self._sealing
        if sealing.final is not None:
            self._end(sealing.final.candidate.ending)
            self.gossip.is_closed = True
            if sealing.phase is Phase.ENDED:  # a quicker member may begin its next run already
                sealing.ledger.last_run = sealing.ledger.own.run
        elif sealing.phase is Phase.ENDING:
            self._end(sealing.ending)
        elif self.is_over:
            self._end(EPOCHS_DONE)
        if sealing.phase is Phase.TOO_MANY and self._has_agreed:
            self.sealer.departure.on_stop(self._ending, self._node.clock())

    def _end(self, reason: str) -> None:
        """Every member repeats the request, since a loop cannot go on if the first one is lost."""
        self._ending = self._ending or reason
        self.waiting = ""
        self._sealing.finish(self._ending)
        if not self._node.learner.is_loop:
            self._stopped.set()

    async def _agree(self) -> None:
        """Mix after the last step, until every member's model has had time to reach every other."""
        node, state = self._node, self._node.state
        await self._stopped.wait()
        if not node.learner.is_loop:
            await self.sealer.serial(lambda: None)  # its last cycle
        now = node.clock()
        until = now + max(_AGREEING_SHARE * (now - self._began_at), _AGREEING_LEAST_S)
        goal = state.mean.models_seen + 2 * math.ceil(math.log2(1 + len(node.peers.trainers())))
        while state.mean.models_seen < goal and node.clock() < until and node.peers.trainers():
            await node.initiator.after_cycle()
            await asyncio.sleep(_PAUSE_S)
        self._has_agreed = True
        self._woken.set()

    # --- for the user ----------------------------------------------------------------------------

    def describe(self) -> dict[str, Any]:
        """See `Run`."""
        found, epochs = super().describe(), self.plan.epochs
        epoch = min(self.value * epochs // DONE + 1, epochs)
        found |= {"share": self.value / DONE, "epoch": epoch, "epochs": epochs, "outlook": ""}
        found["members"] = max(self._sealing.members, len(self.gossip.members))
        if self._sealing.phase not in TRAINS:
            return found
        if self.waiting:
            return found | {"state": "waiting", "text": self.waiting}
        sites = count_text(len(self.gossip.present), "site")
        text = f"training at {sites} for {count_text(epochs, 'epoch')}{other_run_text(self.sealer)}"
        outlook = f"epoch {epoch} of {epochs}"
        if seconds := self._time_left.seconds(self._node.clock(), self.progress.work_left):
            time = f"{math.ceil(seconds)} s" if seconds < 90 else rough_time(seconds)
            outlook += f", about {time} left"
        return found | {"state": "training", "text": text, "outlook": outlook}

    def _waiting_text(self, away: str, *, completes: bool) -> str:
        gossip, sealing = self.gossip, self._sealing
        at_most = f"{sealing.terms.wait_s / 60:g} min at most"
        if self._ending:
            return ""
        if not self.has_begun:
            here = list_text(sorted(gossip.members[one] for one in gossip.present))
            short = count_text(sealing.members - len(gossip.present), "more member")
            return f"waiting for {short}; here: {here}{other_run_text(self.sealer)}"
        if away and completes:
            return (
                f"waiting for {away} to complete run {self.progress.run}, {at_most}; "
                f"{next_run_option(self._node)} begins a new run instead"
            )
        if away:
            return f"paused until {away} is back, {at_most}, since most of the data are there"
        if not completes and (stalled := self.progress.stalled()):
            names = sorted(name for one, name in gossip.members.items() if key_of(one) in stalled)
            return f"paused until {list_text(names)} trains again, since most of the data are there"
        return ""

    def _warn_of_unplanned(self) -> None:
        peers, now = self._node.peers, self._node.clock()
        unplanned = sorted(peers.trainers().keys() - self.gossip.present)
        self._unplanned = {peer: self._unplanned.get(peer, now) for peer in unplanned}
        for peer, since in self._unplanned.items():
            if now - since > _UNPLANNED_S and not self._node.rpc.is_apart(peer):
                self._unplanned[peer] = math.inf
                log.warning(
                    "%s trains without epochs, so its steps do not count for this run, and its "
                    "schedule does not follow it; give it the same script and release",
                    printable(peers.peer(peer).name),
                )
