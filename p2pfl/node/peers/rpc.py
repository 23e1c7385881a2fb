"""Outgoing requests: building packets, timeouts, and validation of replies.

Every request has a timeout. A `PeerError` does not propagate: it is counted against the peer,
reported to membership and returned as an `RpcResult`. Replies are validated in `_check_reply`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Protocol

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import LOW_RANK_FLOW, Bytes, largest_nbytes
from p2pfl.core.events import REJECTED, Outcome
from p2pfl.core.exchange.masses import pack_ratio
from p2pfl.core.exchange.mixing import Mixing, MixResult
from p2pfl.core.lateness import STALLS, Lateness, claimed_stalls, overlap_s
from p2pfl.core.limits import FREE_PER_ADDRESS, FREE_PER_HOST, ContactBackoff, put_bounded
from p2pfl.core.links.cpu_load import claimed_load
from p2pfl.core.membership import Membership
from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.parameters import Layout
from p2pfl.core.parameters.parts import size_of
from p2pfl.core.update.rest import Rest
from p2pfl.core.wire.capabilities import ALL, Capability
from p2pfl.core.wire.messages import (
    UPDATES_BYTES_MAX,
    Ack,
    Body,
    Busy,
    Cancelled,
    CatchUp,
    CaughtUp,
    Copied,
    CopyModel,
    Exchange,
    Flow,
    Model,
    ModelReply,
    Packet,
    Probe,
    Pull,
    QueryOutcome,
    Reason,
    Refused,
    SharedUpdates,
    ShareUpdates,
    Sync,
    Synced,
    mismatch,
    payload_of,
)
from p2pfl.errors import (
    PeerError,
    PeerForeign,
    PeerGone,
    PeerTimeout,
    PeerUnreachable,
    PeerUntimely,
    UnknownMessageError,
    VersionError,
    WireError,
)
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.node.peers.experiments import Experiments
from p2pfl.node.peers.first_weights import FirstWeights
from p2pfl.node.peers.incompatible import Incompatible
from p2pfl.node.peers.peer_settings import PeerSettings
from p2pfl.node.peers.shared_status import SharedStatus
from p2pfl.node.peers.trust import Trust
from p2pfl.ports import Clock, Learner, Transport
from p2pfl.runtime.recorder import Recorder
from p2pfl.runtime.requests import RpcResult
from p2pfl.runtime.throttle import Throttle
from p2pfl.runtime.work import MOST_ADDED_S, RunningTimeout, inactivity_timeout

log = logging.getLogger(__name__)

ANOTHER_NODE = "another node answered"
"""The fault that is counted against a member whose address now belongs to another node."""

_BANNED = "the peer is banned from this swarm"
_NO_DATA = Capability.NO_DATA.value
_DATA_EXTENSION = "data"
_AGE_BYTES = 8
_INCOMPATIBLE = (Reason.SWARM, Reason.LAYOUT, Reason.SELF, Reason.VERSION)
_WITH_SETTINGS = Exchange, Pull, Probe, Ack
_WITH_TIME = Exchange, Flow, CatchUp, Cancelled, Model
_WHILE_MOVING_S = {ShareUpdates: 300.0, CopyModel: 300.0, Sync: 30.0}
"""These requests may outlast their timeout by so much, as long as their bytes move."""
_REASON_OF_ERROR = {PeerForeign: Reason.KEY, PeerUntimely: Reason.CLOCK}
_VALID_REPLIES: Mapping[type[Body], tuple[type[Body], ...]] = {
    Exchange: (Flow, ModelReply, CatchUp, CaughtUp, Cancelled, Busy, Refused),
    QueryOutcome: (Flow, CaughtUp, Cancelled, Busy, Refused),
    Probe: (Ack, Refused),
    Pull: (Model, Refused),
    Sync: (Synced, Refused),
    CopyModel: (Copied, Busy, Refused),
    ShareUpdates: (SharedUpdates, Busy, Refused),
}
"""Valid reply types per request type, in any mode; any other reply is the peer's fault."""


class Rider(Protocol):
    """Piggybacks on the packets between members."""

    def extensions_for(self, peer: str, body: Body, request: Packet | None) -> Mapping[str, bytes]:
        """Return what a packet to this member is to carry; `request` is what `body` answers."""
        ...

    def on_packet(self, packet: Packet) -> None:
        """Read a member's packet."""
        ...


@dataclass(kw_only=True)
class Rpc:
    """Sends requests, and attaches and processes the gossip that is piggybacked on packets.

    Attributes:
        me, incarnation: of this node.
        status: the status gossip; None if it is disabled.
        riders: components that are built later, and have an extension of their own.
        weights_riders: those that describe a packet's weights. They ride even to a peer that has
            not been heard, and are read first, since an origin may change the model's age.
        on_outcome: takes the peer, the role and the outcome of each finished exchange.
        shuns: returns whether the node must not take a member's model.
        puts_off: returns whether an exchange whose riders were read must be repeated later.
        is_of_other_run: returns whether a run keeps its weights from a member.
        announced: the capabilities that this node announces.
        invites_syncs: returns whether a member is told of the capability for documents.
        settings: those of its peers' models.
    """

    me: str
    incarnation: int
    config: NodeConfig
    layout: Layout
    state: GossipState
    members: Membership
    peers: PeerTable
    trust: Trust
    learner: Learner
    throttle: Throttle
    rest: Rest
    incompatible: Incompatible
    experiments: Experiments
    first_weights: FirstWeights
    status: SharedStatus | None
    recorder: Recorder
    transport: Transport
    clock: Clock
    lateness: Lateness
    announced: int = ALL
    riders: list[Rider] = field(default_factory=list)
    weights_riders: list[Rider] = field(default_factory=list)
    on_outcome: Callable[[str, str, str], None] = lambda peer, role, outcome: None
    shuns: Callable[[str], bool] = lambda peer: False
    puts_off: Callable[[Packet], bool] = lambda request: False
    is_of_other_run: Callable[[str], bool] | None = None
    invites_syncs: Callable[[str], bool] = lambda peer: True
    settings: PeerSettings = field(init=False)
    _addresses: ContactBackoff = field(init=False)
    _hosts: ContactBackoff = field(init=False)
    _was_unreachable: dict[str, bool] = field(default_factory=dict)
    """By address and by host, of the latest request there that failed."""
    _sync_status_due: float = -math.inf

    def __post_init__(self) -> None:
        self._tells_samples = self.config.tells_samples
        self._tells_time = self.config.tells_of_absences
        self._rate_limit = int(self.config.throttle.rate_bytes_per_s)
        self.settings = PeerSettings(
            self.learner, self.peers, self.recorder, self.config.limits.max_peers
        )
        self.announced |= (Capability.EXPERIMENTS | Capability.SOURCES).value
        self.announced |= Capability.PRESENT_MARK.value
        self.weights_riders += [self.experiments, self.first_weights]
        if not self.learner.has_data:
            self.announced |= Capability.NO_DATA.value
        if self.state.robust is not None:
            self.announced |= Capability.ROBUST.value
        self._addresses = ContactBackoff(FREE_PER_ADDRESS, self.config.limits.max_peers)
        self._hosts = ContactBackoff(FREE_PER_HOST, self.config.limits.max_peers)

    def has_other_settings(self, peer: str) -> bool:
        """Whether a member's weights mean something else, although its layout is ours."""
        is_outdated = peer in self.incompatible.outdated
        return self.settings.differs(peer) or self.experiments.differs(peer) or is_outdated

    def packet(
        self,
        body: Body,
        to: str | None,
        extensions: Mapping[str, bytes] | None = None,
        *,
        request: Packet | None = None,
    ) -> Packet:
        """Wrap `body` in a packet for member `to`, or for an unknown node if None.

        The extensions are left out until `to` has been heard. `request` is the packet that `body`
        answers.
        """
        extensions = self._extensions(body, to, extensions, request) if to else {}
        opened, trust = self.state.open_exchanges, self.trust
        # statuses would make a small update several times as large
        is_brief = isinstance(body, ShareUpdates | SharedUpdates)
        if isinstance(body, Sync | Synced):  # hundreds follow each other at a start and at an end
            is_brief = self.clock() < self._sync_status_due
            if not is_brief:
                self._sync_status_due = self.clock() + self.config.membership.probe_interval_s
        status = None if is_brief else self.status
        limit = self.config.membership.rumours_per_message
        capabilities = self.announced | (_NO_DATA if self.learner.awaits_data else 0)
        if is_metered := self.throttle.plan is not None:
            self.throttle.on_round_trip(has_handshake=self.transport.authenticates)
            if to and not self.invites_syncs(to):
                capabilities &= ~Capability.DOCUMENTS.value
        return Packet(
            swarm=self.config.swarm,
            layout=self.layout.digest,
            sender=self.me,
            recipient=to or "",
            address=self.transport.address,
            name=self.config.name,
            incarnation=self.incarnation,
            # for an unknown node, the floor only identifies this process
            floor=opened.ack_floor(to) if to else opened.first,
            refutation=self.members.refutation,
            own_steps=self.state.own_steps,
            samples=self.learner.samples if to and self._tells_samples else 0,
            budget_left=self.learner.budget.share_left if self.learner.budget else None,
            quiet_s=int(self.rest.quiet_s(self.clock())),
            is_metered=is_metered,
            rate_limit=self._rate_limit,
            bandwidth=self.state.link_policy.claimed_bandwidth(
                self.clock(), is_paused=self.throttle.is_paused
            ),
            rumours=self.members.rumours_for(to, limit, is_brief=is_brief) if to else (),
            digests=trust.digests_for(to) if to and trust.signer and payload_of(body) else (),
            revocations=trust.sample_revocations() if trust.denied else (),
            statuses=status.piggyback(to, body) if to and status else (),
            capabilities=capabilities,
            extensions=extensions,
            body=body,
        )

    def _extensions(
        self, body: Body, to: str, given: Mapping[str, bytes] | None, request: Packet | None
    ) -> dict[str, bytes]:
        found: dict[str, bytes] = {}
        if was_heard := self.peers.was_heard(to):
            found |= self.peers.reachability.extensions_for(to)
            found |= self.state.rule.extensions(body, request, self.clock())
            if isinstance(body, _WITH_SETTINGS):
                found |= self.settings.extensions()
            elif request is not None and isinstance(request.body, ShareUpdates):
                found |= self.settings.for_reply_to(request)
            if self.learner.budget is None:  # load may depend on records
                found |= self.lateness.extensions(self.clock())
                if isinstance(body, Flow):
                    found |= self.state.link_policy.meter.load.extensions()
            if age := self.state.new_data_age:
                found[_DATA_EXTENSION] = age.to_bytes(_AGE_BYTES)
            if given:
                found |= given
            for rider in self.riders:
                found |= rider.extensions_for(to, body, request)
        # also before the peer is heard, since weights must never arrive without these
        if isinstance(body, Flow):
            found |= pack_ratio(body.mass_ratio)
        if self._tells_time and isinstance(body, _WITH_TIME) and was_heard:
            found |= self.state.staleness.time.extensions(to, self.state.age, self.clock())
        for rider in self.weights_riders:
            found |= rider.extensions_for(to, body, request)
        return found

    def is_apart(self, peer: str) -> bool:
        """Return whether no weights may go to a member or come from it."""
        return self.is_of_other_training(peer) or self.first_weights.differs(peer)

    def is_of_other_training(self, peer: str) -> bool:
        """Return whether a member is apart, whatever its first weights were."""
        is_of_other_run = self.is_of_other_run is not None and self.is_of_other_run(peer)
        return is_of_other_run or self.has_other_settings(peer) or self.shuns(peer)

    def mixing(self, peers: tuple[str, ...]) -> tuple[str, ...]:
        """Return these members without those that are apart."""
        peers = self.experiments.agreeing(self.settings.agreeing(peers))
        if (is_of_other_run := self.is_of_other_run) is None:
            return peers
        return tuple([peer for peer in peers if not is_of_other_run(peer)])

    def on_message(self, packet: Packet, addresses: tuple[str, ...]) -> None:
        """Mark the sender as alive and process the piggybacked gossip."""
        now = self.clock()
        changes = self.members.on_message(
            packet.sender,
            addresses,
            packet.incarnation,
            packet.refutation,
            packet.own_steps,
            now,
            packet.name,
        )
        if packet.rumours:
            changes += self.members.on_rumours(packet.rumours, packet.sender, now)
        if changes:
            self.recorder.members(changes)
        try:
            self.peers.on_packet(packet, now)
        except WireError:
            self.trust.record_fault(packet.sender, Reason.MALFORMED)
        self.rest.on_news(packet.quiet_s, now)
        link = self.state.times.of(packet.sender)
        link.rate_limit = min(packet.rate_limit or math.inf, self._rate_limit or math.inf)
        if link.stalls or STALLS in packet.extensions:
            self.state.times.on_stalls(packet.sender, claimed_stalls(packet.extensions, now), now)
        if isinstance(packet.body, Flow):
            link.load = claimed_load(packet.extensions)
        for rider in self.weights_riders:
            rider.on_packet(packet)
        self.state.rule.on_packet(packet, now)
        if isinstance(packet.body, _WITH_TIME):
            time = self.state.staleness.time
            time.on_weights(packet.sender, packet.extensions, self.state.age, now)
        told = int.from_bytes(packet.extensions.get(_DATA_EXTENSION, b"")[:_AGE_BYTES])
        if self.state.new_data_age < told <= self.state.age:  # a later age is told again in time
            self.state.new_data_age = told
        for rider in self.riders:
            rider.on_packet(packet)
        # exchanges cannot be left to a slow peer that cannot start them
        is_host = packet.sender in self.peers.reachability.hosts
        link.claimed_bandwidth = math.inf if is_host else packet.bandwidth or math.inf
        self.trust.on_message(packet, now)
        if packet.statuses and self.status is not None:
            self.status.gossip.receive(packet.statuses, now)

    def exchanged(
        self,
        peer: str,
        role: str,
        mixed: MixResult,
        *,
        received: Body | None,
        sent: Body | None,
        seconds: float,
    ) -> None:
        """Record a finished exchange, and count a rejected model as the peer's fault."""
        if mixed.outcome.startswith(REJECTED):
            self.trust.record_fault(peer, mixed.outcome.removeprefix(REJECTED))
        elif mixed.norm is not None and mixed.norm.is_cut:
            self.trust.record_fault(peer, Reason.NORM)
        if self.status is not None:
            self.status.on_exchange(peer, received if role == "initiator" else sent)
        self.on_outcome(peer, role, mixed.outcome)
        self.recorder.exchange(peer, role, mixed, received=received, sent=sent, seconds=seconds)

    async def call(
        self,
        peer: str,
        body: Body,
        timeout: float | None = None,
        room: Callable[[int], Bytes] | None = None,
        begin: Callable[[Packet], Mixing | None] | None = None,
        extensions: Mapping[str, bytes] | None = None,
    ) -> RpcResult:
        """Send a request to a member's preferred address.

        Args:
            peer: its id.
            body: the request.
            timeout: seconds; `timeout_s` by default.
            room, begin: see `ports.Transport.request`; `begin` is called for valid replies only.
            extensions: see `packet`.
        """
        addresses = self.members.addresses(peer)
        if not addresses:
            return RpcResult(None, Outcome.UNREACHABLE, 0.0)
        if isinstance(body, Exchange | Pull):
            self.state.link_policy.on_initiated(self.clock())
        packet = self.packet(body, peer, extensions)
        timeout = self.timeout_s(peer, body) if timeout is None else timeout
        result = await self.send(addresses[0], packet, timeout, room, begin, expected=peer)
        if result.packet is None or result.failure is Outcome.REFUSED:
            self.recorder.members(self.members.on_failure(peer, self.clock(), addresses[0]))
        return result

    async def send(
        self,
        address: str,
        packet: Packet,
        timeout: float,
        room: Callable[[int], Bytes] | None = None,
        begin: Callable[[Packet], Mixing | None] | None = None,
        expected: str | None = None,
        *,
        is_sought: bool = False,
    ) -> RpcResult:
        """Send a packet to an address.

        Args:
            expected: id of the node expected there, if known.
            is_sought: bypass the contact backoff. The search for lost peers has its own, and must
                not use up the allowance of other nodes on the same host.
        """
        started, is_gone, reason = self.clock(), False, Reason.UNREACHABLE
        if packet.recipient and self.trust.is_banned(packet.recipient):
            return RpcResult(None, Outcome.UNREACHABLE, 0.0, _BANNED)
        host = address.rpartition(":")[0]
        if not (is_sought or self._may_contact(address, host, packet.recipient, started)):
            detail = "backing off: this address has never replied"
            has_failed = self._was_unreachable.get(address, self._was_unreachable.get(host))
            return RpcResult(None, Outcome.UNREACHABLE, 0.0, detail, is_untried=not has_failed)
        stalled_before_s = self.lateness.stalled_s(started)

        def allocate(nbytes: int) -> Bytes:
            """Allocate the reply's buffer, unless it is larger than our model in any codec."""
            is_message = isinstance(packet.body, ShareUpdates)
            largest = UPDATES_BYTES_MAX if is_message else largest_nbytes(self.layout.size)
            if nbytes > largest:
                raise WireError(f"answer has {nbytes} bytes of weights, expected at most {largest}")
            return (room or self.state.snapshots.buffers.take)(nbytes)

        def begin_if_valid(reply: Packet) -> Mixing | None:
            if begin is None:
                return None
            is_valid = (
                reply.sender == expected
                and self._fault_of(packet.body, reply.body) is None
                and not self.trust.is_banned(reply.sender)
                and not self.incompatible.refuse_outdated(reply)
            )
            return begin(reply) if is_valid else None

        extra_s = _WHILE_MOVING_S.get(type(packet.body))
        limit = (
            inactivity_timeout(timeout, timeout + extra_s)
            if extra_s
            else RunningTimeout(timeout, MOST_ADDED_S)
        )
        try:
            async with limit:
                reply = await self.transport.request(address, packet, allocate, begin_if_valid)
        except PeerUnreachable as error:
            outcome, detail = Outcome.UNREACHABLE, str(error)
            if is_gone := isinstance(error, PeerGone):
                self.peers.on_closed_port(address)
            reason = _REASON_OF_ERROR.get(type(error), reason)
        except TimeoutError:
            outcome, detail = Outcome.TIMEOUT, f"no answer within {timeout:.1f} s"
        except UnknownMessageError as error:
            outcome, detail = Outcome.MALFORMED, str(error)
        except VersionError as error:
            outcome, detail, reason = Outcome.WIRE, str(error), Reason.VERSION
        except WireError as error:
            outcome, detail = Outcome.WIRE, str(error)
        except PeerTimeout as error:
            outcome, detail = Outcome.TIMEOUT, str(error)
        except PeerError as error:
            outcome, detail = Outcome.ERROR, str(error)
        else:
            self._addresses.answered(address)
            self._hosts.answered(host)
            now = self.clock()
            stalled_s = self.lateness.stalled_s(now) - stalled_before_s
            if STALLS in reply.extensions:
                stalled_s += overlap_s(claimed_stalls(reply.extensions, now), started, now)
            result = self._check_reply(address, packet, reply, expected, now - started, stalled_s)
            result.stalled_s = min(stalled_s, result.seconds)
            return result
        for place in (address, host):
            most = 2 * self.config.limits.max_peers
            put_bounded(self._was_unreachable, place, outcome is Outcome.UNREACHABLE, most)
        log.debug("%s: %s (%s)", address, outcome, detail)
        if packet.recipient:
            self.peers.reachability.on_failure(packet.recipient)
        if expected is not None and outcome is Outcome.WIRE:
            self.trust.record_fault(expected, Reason.MALFORMED)
        else:
            self.recorder.counters.count_peer_fault(expected or address, outcome.value)
        now = self.clock()
        stalled_s = self.lateness.stalled_s(now) - stalled_before_s
        return RpcResult(None, outcome, now - started, detail, is_gone, reason, stalled_s)

    def _check_reply(
        self,
        address: str,
        packet: Packet,
        reply: Packet,
        expected: str | None,
        seconds: float,
        stalled_s: float,
    ) -> RpcResult:
        """Validate the reply to `packet` and process its gossip."""
        swarm, layout = self.config.swarm, self.layout.digest
        if self.trust.is_banned(reply.sender):
            return RpcResult(None, Outcome.UNREACHABLE, seconds, _BANNED)
        was_relayed = isinstance(packet.body, Probe) and packet.body.target is not None
        if was_relayed:  # the relay could have changed what the reply says of its release
            if reply.sender in self.incompatible.outdated:
                return RpcResult(None, Outcome.UNREACHABLE, seconds)
        elif outdated := self.incompatible.refuse_outdated(reply):
            return RpcResult(replace(reply, body=outdated), Outcome.REFUSED, seconds)
        refusal = reply.body.reason if isinstance(reply.body, Refused) else None
        if refusal is Reason.INCARNATION:
            self.incompatible.is_superseded = True
            how = f"{address} knows a later start of this node"
            self.incompatible.report_copy(
                f"{how}: its state is from a backup, or was copied", "stop this node"
            )
        if isinstance(reply.body, Refused) and refusal in _INCOMPATIBLE:
            if not was_relayed:  # otherwise it concerns the relay's target
                if reply.sender == self.me:
                    self.incompatible.on_own_id(reply, address)
                # describe the mismatch from our side; the refusal describes it from the peer's
                other = mismatch(swarm, layout, reply.swarm, reply.layout) or reply.body
                self.incompatible.mark(address, other, reply.swarm)
            return RpcResult(reply, Outcome.REFUSED, seconds)
        if expected is not None and reply.sender != expected:
            # its address was given to another device, which refused what was not meant for it
            self.recorder.counters.count_peer_fault(expected, ANOTHER_NODE)
            self.peers.reachability.on_failure(expected)
            return RpcResult(None, Outcome.UNREACHABLE, seconds)
        difference = mismatch(swarm, layout, reply.swarm, reply.layout)
        if difference is not None:
            # the peer refused the recipient before it checked the swarm
            self.incompatible.mark(address, difference, reply.swarm)
            return RpcResult(reply, Outcome.REFUSED, seconds)
        if refusal is Reason.DENIED and not was_relayed:
            self.trust.on_denial(reply)
        elif refusal is None and not was_relayed:
            self.trust.denied_by.pop(reply.sender, None)
        if refusal is Reason.UNREACHABLE:
            # the relay reports that the target did not reply
            return RpcResult(reply, Outcome.UNREACHABLE, seconds)
        if was_relayed and self.transport.authenticates:
            # a relayed reply is not authenticated: accept it as liveness, ignore its gossip
            return RpcResult(reply, None, seconds)
        self.on_message(reply, () if was_relayed else (reply.address,))
        if not was_relayed:
            self.peers.on_reply(reply)
            self.settings.on_packet(reply)
            fault = self._fault_of(packet.body, reply.body)
            if fault is not None:
                self.trust.record_fault(reply.sender, fault)
            if fault is Reason.SHAPE:
                return RpcResult(reply, Outcome.MISFIT, seconds)
            if fault is not None:
                # the peer may have mixed anyway, so treat it like a timeout
                request, answered = type(packet.body).__name__, type(reply.body).__name__
                return RpcResult(
                    None, Outcome.MALFORMED, seconds, f"{request} is answered with {answered}"
                )
        if payload_of(packet.body) is None and payload_of(reply.body) is None:
            self.state.times.of(reply.sender).on_small(seconds, has_stalled=stalled_s > 0)
        return RpcResult(reply, None, seconds)

    def _fault_of(self, request: Body, reply: Body) -> Reason | None:
        """Return the fault if the reply has the wrong type or payload size."""
        if not isinstance(reply, _VALID_REPLIES[type(request)]):
            return Reason.MALFORMED
        if (payload := payload_of(reply)) is None or isinstance(reply, SharedUpdates):
            return None
        if isinstance(request, CopyModel):
            return None if payload.size == request.count else Reason.SHAPE
        if payload.codec == LOW_RANK_FLOW:
            return None  # its size is compared with its open exchange
        size, part = self.layout.size, payload.part
        # a flow's part is compared with its open exchange
        is_asked = isinstance(reply, Flow) or part == getattr(request, "part", b"")
        fits = is_asked and payload.size == (size_of(size, part) if part else size)
        return None if fits else Reason.SHAPE

    def _may_contact(self, address: str, host: str, peer: str, now: float) -> bool:
        """Whether the contact backoff allows a request to this address and host.

        Peers that contacted us have an allowance that rumoured, possibly fake, ones cannot use up.
        """
        spoke = self.members.last_heard(peer)
        if not self._addresses.allows(address, now, spoke):
            return False
        is_met = spoke > -math.inf
        return self._hosts.allows(host, now) or (
            is_met and self._hosts.allows(f"{host} met", now, spoke)
        )

    def timeout_s(self, peer: str, body: Body, reply_bytes: int = 0) -> float:
        """Return a request's timeout, based on round-trip times and payload size."""
        payload = payload_of(body)
        nbytes = payload.data.nbytes if payload is not None else reply_bytes
        return self.state.link_policy.timeout_s(peer, nbytes)

    def latency_s(self, peer: str) -> float:
        """Return the shortest recent round trip to a peer; 0 before the first."""
        return self.state.times.of(peer).latency_s
