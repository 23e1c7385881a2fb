"""Keeping up with the members: probes, the search for peers, a newcomer's first pull, and goodbyes.

Three kinds of peers are searched for without end, whenever they are not live members: who once
answered us (also before our last start), who lives at an address that a person gave, and whom
discovery shows now. The dead are asked by membership itself as long as it remembers them, so the
search asks these only at addresses that membership does not know.

Rules of the file: membership decides (`core/membership.py`), discovery suggests, and what is said
here only carries that out. The pauses belong to addresses, not to peers, and the attempts a second
are bounded for each host and in all: whoever announces a thousand peers at one address causes one
attempt in a pause.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.exchange import GossipState
from p2pfl.core.failure_detector import Ask
from p2pfl.core.limits import RateLimiter
from p2pfl.core.membership import Membership
from p2pfl.core.messages import Ack, Model, Probe, Pull, Reason, Refused, Status
from p2pfl.node.alone import Incompatible
from p2pfl.node.recorder import Recorder
from p2pfl.node.rpc import Rpc
from p2pfl.node.trust import Trust
from p2pfl.node.work import Spawn, drive
from p2pfl.ports import Clock, PeerAnnouncement

log = logging.getLogger(__name__)

_HELLO_S = 2.0
_GOODBYE_S = 0.5
_GATHERING_S, _GATHERING_STEP_S = 2.0, 0.25
_RESCUES, _RESCUE_PAUSE_S, _PULLS_LEAST = 3, 1.0, 3
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.25, 30.0
_SEARCH_EVERY_S = 5.0
"""So long nobody may notice that a peer is missing; attempts that failed have their own pauses."""
_HELLOS_PER_S, _HELLOS_PER_HOST_PER_S = 32.0, 4.0
_RECOGNISING_S, _RECOGNISED_AT_ONCE = (1.0, 4.0, 16.0), 4
"""Anybody can announce our id at any number of addresses."""
_ACQUAINTANCES = 64
"""Peers that answered once and are searched for, or saved: any one of them knows the others."""


@dataclass(kw_only=True)
class Peering:
    """Meets, probes and leaves; `spawn` runs its tasks in the node's group."""

    me: str
    config: NodeConfig
    state: GossipState
    members: Membership
    trust: Trust
    incompatible: Incompatible
    rpc: Rpc
    recorder: Recorder
    clock: Clock
    rng: np.random.Generator
    spawn: Spawn
    _given: dict[str, str | None] = field(default_factory=dict)
    """Address -> who answered there last."""
    _shown: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """Node -> where discovery shows it now."""
    _tries: dict[str, tuple[float, float]] = field(default_factory=dict)
    """Address -> (pause after, time of) the next attempt."""
    _due: float = -math.inf
    _rate: RateLimiter = field(init=False)
    _host_rate: RateLimiter = field(init=False)
    _pulling: bool = False
    _recognising: int = 0

    def __post_init__(self) -> None:
        self._rate = RateLimiter(_HELLOS_PER_S, 1)
        self._host_rate = RateLimiter(_HELLOS_PER_HOST_PER_S, self.config.limits.max_peers)

    async def probe(self, ask: Ask) -> None:
        """Carry out one probe that membership asks for, directly or through others.

        Where answers usually take longer than a probe's time-out (a busy link, a large model on
        its way), we wait for as long as is usual.
        """
        members, clock = self.members, self.clock
        if ask.via:
            for relay, address in ask.via:
                indirect = self._probe_through(relay, address, ask)
                self.spawn(indirect, name=f"probe {ask.target[:8]} through {relay[:8]}")
            return
        usual = self.state.times.patience_s(ask.target, whole=False)
        packet = self.rpc.packet(Probe(), to=ask.target)
        reached = await self.rpc.send(ask.addresses[0], packet, max(ask.timeout_s, usual))
        if isinstance(reached.body, Ack):
            members.on_ack(ask.target)
        else:
            told = members.on_timeout(ask.target, clock(), is_gone=reached.is_gone)
            self.recorder.members(told)

    async def _probe_through(self, relay: str, address: str, ask: Ask) -> None:
        members, target = self.members, ask.target
        packet = self.rpc.packet(Probe(target), to=relay)
        reached = await self.rpc.send(address, packet, ask.timeout_s)
        if reached.packet is None:
            return
        if isinstance(reached.body, Ack) and reached.packet.sender == target:
            members.on_ack(target)
        else:
            members.on_nack(target)

    def announced(self, peer: PeerAnnouncement) -> None:
        """What discovery sees: members to be met, and others to be listed with the reason."""
        if peer.gone:
            self.lost_sight(peer.node)
            self.incompatible.unmark(peer.addresses)
        elif not peer.addresses or (peer.node and self.trust.is_banned(peer.node)):
            return
        elif peer.node == self.me:
            self.spawn(self.recognise(peer.addresses), name="recognise")
        elif (why := self.incompatible.why_not(peer)) is not None:
            self.lost_sight(peer.node)
            self.incompatible.mark(peer.addresses[0], why, peer.swarm)
        else:
            self.sighted(peer)

    async def recognise(self, addresses: tuple[str, ...]) -> None:
        """Our id is announced at an address that is not ours: ask there which start of it speaks.

        It may be ours all the same (a forwarded port, another interface), or nobody's any more;
        `Incompatible.heard_self` tells a copy from that, at both ends.
        """
        if self._recognising >= _RECOGNISED_AT_ONCE:
            return
        self._recognising += 1
        try:
            for pause_s in _RECOGNISING_S:
                for address in addresses:
                    packet = self.rpc.packet(Probe(), to=None)
                    if (await self.rpc.send(address, packet, _HELLO_S)).packet is not None:
                        return
                await asyncio.sleep(pause_s)
        finally:
            self._recognising -= 1

    def sighted(self, sighting: PeerAnnouncement) -> None:
        """Discovery shows a peer, or a person gave an address: look there until it is met."""
        if sighting.node is None:
            self._given.setdefault(sighting.addresses[0], None)
        else:
            self.lost_sight(sighting.node)
            if len(self._shown) >= self.config.limits.max_peers:
                del self._shown[next(iter(self._shown))]
            self._shown[sighting.node] = sighting.addresses
            is_missed = self._is_missed(sighting.node, self.members.verified())
            if not is_missed or self.trust.is_banned(sighting.node):
                return
        self._look_at(sighting.node, sighting.addresses)

    def lost_sight(self, node: str | None) -> None:
        """Discovery does not show this peer any more, or elsewhere."""
        self.incompatible.unmark(self._shown.pop(node or "", ()))

    def acquaintances(self) -> dict[str, str]:
        """Whom the next start searches for, and where: live members before others, newest last."""
        answered, met = self.rpc.answered, set(self.members.verified())
        kept = sorted(answered, key=lambda node: node in met)[-_ACQUAINTANCES:]
        return {node: answered[node] for node in kept}

    def search(self) -> None:
        """Say hello where missing peers may be, if anything is due; to be called often."""
        now = self.clock()
        if now < self._due:
            return
        self._due = now + _SEARCH_EVERY_S
        met = set(self.members.verified())
        for shown, places in self._shown.items():
            if not self._is_missed(shown, met):
                self.incompatible.unmark(places)  # it may have found us first
        missed = list(self._missed())
        wanted = {address for _, addresses in missed for address in addresses}
        self._tries = {at: tried for at, tried in self._tries.items() if at in wanted}
        # who was tried least comes first: a crowd of invented peers holds up no new one for long
        missed.sort(key=lambda peer: min(self._tries.get(a, (0.0, 0.0))[0] for a in peer[1]))
        for node, addresses in missed:
            self._look_at(node, addresses)

    def _missed(self) -> Iterator[tuple[str | None, tuple[str, ...]]]:
        members, answered = self.members, self.rpc.answered
        met, is_banned = set(members.verified()), self.trust.is_banned
        for address, node in self._given.items():
            if node is None or (node not in met and not is_banned(node)):
                yield None, (address,)
        lost = [node for node in answered if node not in met and not is_banned(node)]
        places: list[tuple[str, tuple[str, ...]]]
        places = [(node, (answered[node],)) for node in lost[-_ACQUAINTANCES:]]
        shown = self._shown.items()
        places += [(n, at) for n, at in shown if self._is_missed(n, met) and not is_banned(n)]
        for node, addresses in places:
            known = members.addresses(node) if members.status_of(node) is Status.DEAD else ()
            new = tuple(address for address in addresses if address not in known)
            if new:
                yield node, new

    def _is_missed(self, node: str, met: Collection[str]) -> bool:
        """Whether a peer that is shown is no live member, or one that has moved."""
        known = self.members.addresses(node)
        is_here = node in met and not set(known).isdisjoint(self._shown[node])
        return not is_here

    def _look_at(self, node: str | None, addresses: tuple[str, ...]) -> None:
        """Say hello at that address of a peer that was tried least, if its pause is over."""
        now = self.clock()
        tries = [(*self._tries.get(a, (_FIRST_PAUSE_S, now)), a) for a in addresses]
        self._due = min(self._due, *(at for _, at, _ in tries))
        due = [(pause, address) for pause, at, address in tries if at <= now]
        if not due or any(at == math.inf for _, at, _ in tries):
            return  # all had their turn just now, or one has it
        pause, address = min(due, key=lambda one: one[0])
        host = address.rpartition(":")[0]
        if self._host_rate.allows(host, now) and self._rate.allows("", now):
            self._tries[address] = pause, math.inf
            # an address that is tried again may be another's: whoever lives there is welcome
            whom = node if pause == _FIRST_PAUSE_S else None
            self.spawn(self._hello(address, node, whom, pause), name=f"meet {address}")

    async def _hello(self, address: str, node: str | None, whom: str | None, pause: float) -> None:
        """Ask `address` for `whom`, or whoever lives there, on behalf of the search for `node`."""
        try:
            packet = self.rpc.packet(Probe(), to=whom)
            reached = await self.rpc.send(address, packet, _HELLO_S, is_sought=True)
        finally:
            now = self.clock()
            self._tries[address] = min(2 * pause, _LONGEST_PAUSE_S), now + pause
            self._due = now
        if reached.packet is None:
            is_given = node is None
            if is_given and address not in self.incompatible.others:
                log.warning("peer %s does not answer: %s; still trying", address, reached.detail)
            if is_given or (node in self._shown and node not in self.members.verified()):
                how = "given as a peer, but" if is_given else "seen, but"
                is_told = (reached.outcome, reached.reason) != ("unreachable", Reason.UNREACHABLE)
                why = reached.detail if is_told else reached.outcome
                self.incompatible.mark(address, Refused(reached.reason, f"{how} {why}"[:200]))
            return
        sender = reached.packet.sender
        if address in self._given:
            # where we answer ourselves now, somebody else may answer later
            self._given[address] = None if sender == self.me else sender
        if isinstance(reached.body, Ack):
            self.incompatible.unmark((address, *self._shown.get(sender, ())))
            await self._catch_up(address, sender, reached.body)

    async def _catch_up(self, address: str, node: str, ack: Ack) -> None:
        """A newcomer first pulls the model of a neighbour; so does who lost much in a crash."""
        if self.trust.listens_s:
            await asyncio.sleep(self.trust.listens_s)
        if self._pulling:
            return
        if not self.state.should_adopt(ack.age):
            self.state.is_behind = False
            return
        if self.trust.keeps_away_from(node):
            return
        if self.state.judging is not None:
            # one that is met now may lie; a little later there are several to ask
            self.spawn(self.rescue(_GATHERING_S), name="catch up")
            return
        self._pulling = True
        try:
            model = await self._pull(address, node)
            if model is not None and not self.trust.keeps_away_from(node):
                await drive(self.state.adopt(model))
                log.info("pulled the model of %s, age %d", node[:8], model.age)
        finally:
            self._pulling = self.state.is_behind = False

    async def rescue(self, gathering_s: float = 0.0) -> None:
        """CatchUp the median of several members' models: robust mode, where one alone may lie.

        Args:
            gathering_s: wait so long for more members to be met, if there are few.
        """
        state = self.state
        if self._pulling or state.judging is None:
            return
        self._pulling, pulls = True, state.judging.config.bootstrap_models
        try:
            why = "refused by all" if state.gate.needs_rescue() else "newcomer"
            waited = 0.0
            while waited < gathering_s and len(self._others()) < pulls:
                await asyncio.sleep(_GATHERING_STEP_S)
                waited += _GATHERING_STEP_S
            for _ in range(_RESCUES):
                models = await self._pull_some(pulls)
                ages = sorted(model.age for model in models)
                if ages and why == "newcomer" and not state.should_adopt(ages[len(ages) // 2]):
                    break
                # of one or two models a single liar chooses, and where nobody else is there is no
                # help; whoever fell silent or was suspended meanwhile is still somebody else
                if models and len(models) >= min(_PULLS_LEAST, len(self.members.verified()) - 1):
                    await drive(state.adopt_together(models))
                    log.info("adopted the median of %d models", len(models))
                    detail = f"{why}: {len(models)} models"
                    self.recorder.notice("resynced", detail)
                    return
                await asyncio.sleep(_RESCUE_PAUSE_S)
            state.gate.refused_by.clear()
        finally:
            self._pulling = state.is_behind = False

    def _others(self) -> list[str]:
        """The members that were met and may be asked for their model."""
        return [
            peer
            for peer in self.members.verified()
            if peer != self.me and not self.trust.keeps_away_from(peer)
        ]

    async def _pull_some(self, count: int) -> list[Model]:
        """The models of up to `count` members, by chance; those that have one."""
        others = self._others()
        drawn = self.rng.choice(len(others), min(count, len(others)), replace=False)
        async with asyncio.TaskGroup() as tasks:
            pulls = {
                others[at]: tasks.create_task(self._pull(addresses[0], others[at]))
                for at in drawn
                if (addresses := self.members.addresses(others[at]))
            }
        return [
            model
            for peer, pull in pulls.items()
            if (model := pull.result()) is not None and not self.trust.keeps_away_from(peer)
        ]

    async def _pull(self, address: str, node: str) -> Model | None:
        """A member's model, if it has one and it fits ours."""
        limits = self.config.limits
        ask = Pull(self.config.gossip.codec)
        timeout = 10.0 + 4 * self.state.x.size / limits.body_min_bytes_per_s
        reached = await self.rpc.send(address, self.rpc.packet(ask, to=node), timeout)
        model = reached.body
        if reached.outcome != "responder" or not isinstance(model, Model) or model.payload is None:
            return None
        return model

    async def say_goodbye(self, peer: str) -> None:
        """Tell one member that we leave: once `Membership.leave` was called, every packet does."""
        packet = self.rpc.packet(Probe(), to=peer)
        await self.rpc.send(self.members.addresses(peer)[0], packet, _GOODBYE_S)
