"""GossipStates joined by an adversarial link, for the tests of the core.

Every message waits in `messages` until a test delivers, repeats or drops it, in any order; the
mixing of a message waits in `jobs` until a test runs a step of it. Nothing happens by itself.
"""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial

import numpy as np

from p2pfl.config import GossipConfig, LimitsConfig, RobustConfig
from p2pfl.core.codecs import LOW_RANK, encode
from p2pfl.core.codecs.near import Ranges
from p2pfl.core.exchange.mixing import MixResult
from p2pfl.core.parameters import Vector
from p2pfl.core.wire.messages import Busy, Exchange, QueryOutcome, Reply, payload_of
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.exchange.reply_cache import OpenExchange
from p2pfl.gossip.rules.low_rank.directions import Directions
from p2pfl.gossip.rules.low_rank.shapes import Shapes
from p2pfl.gossip.rules.update.momentum import Momentum, QuasiGlobalMomentum
from p2pfl.gossip.rules.update.rule import UpdateRule

TIMEOUT_S = 1.0
TICK_S = 0.25

ExchangeId = tuple[str, int, int]
"""One exchange: (initiator, incarnation, seq)."""


def normal(size: int, seed: int = 0) -> np.ndarray:
    return np.random.default_rng(seed).normal(size=size).astype(np.float32)


def sum64(*vectors: np.ndarray) -> np.ndarray:
    """Their sum in float64: (d,)."""
    return np.sum(vectors, axis=0, dtype=np.float64)


@contextmanager
def allocates_less_than(limit_bytes: int) -> Iterator[None]:
    """Assert a bound on the peak memory that the block allocates."""
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < limit_bytes, f"peak is {peak} bytes, expected below {limit_bytes}"


def run_all(work: Iterable[object] | None) -> None:
    """Run incremental work to completion."""
    for _ in work or ():
        pass


def copied(body: Exchange | QueryOutcome | Reply) -> Exchange | QueryOutcome | Reply:
    """A copy with its own payload buffer, as the receiver would get it."""
    payload = payload_of(body)
    if payload is None:
        return body
    return replace(body, payload=replace(payload, data=payload.data.copy()))


def gossip_state(
    x: Vector,
    *,
    age: int = 1000,
    beta: float = 0.0,
    seed: int = 0,
    limits: LimitsConfig | None = None,
    config: GossipConfig | None = None,
    kind: type[GossipState] = GossipState,
    robust: RobustConfig | None = None,
    **options: object,
) -> GossipState:
    """A state that owns a copy of `x`: (d,)."""
    return kind(
        np.array(x, np.float32),
        config or GossipConfig(**options),
        limits or LimitsConfig(),
        UpdateRule(momentum=Momentum(QuasiGlobalMomentum(beta), lambda _: beta)),
        np.random.default_rng(seed),
        robust=robust,
        age=age,
    )


def make_request(
    x: Vector, *, seq: int = 0, age: int = 1000, codec: str = "float32", weight: float = 1.0
) -> Exchange:
    """A request from a peer whose model is `x`: (d,)."""
    payload = encode(codec, np.array(x, np.float32), np.random.default_rng(0))
    return Exchange(seq, age, 0, 1, 0.0, 0.0, weight, payload)


def respond(
    state: GossipState,
    request: Exchange,
    *,
    peer: str = "aa",
    incarnation: int = 1,
    now: float = 0.0,
) -> tuple[Reply, MixResult]:
    """Handle a request completely."""
    reply, mixed, mixing = state.on_request(peer, incarnation, request, newest_steps=0, now=now)
    run_all(mixing)
    return reply, mixed


def aim(state: GossipState, shapes: Shapes, update: Vector, within: float = 8.0) -> None:
    """Give a state the directions of an update, and ranges for differences `within` so much."""
    state.directions = directions = Directions(shapes, np.random.default_rng(0))
    run_all(directions.follow(update))
    for side in (directions.take_turn(), directions.take_turn()):
        side.ranges = Ranges(np.full(side.shapes.values, 2 * within, np.float32))


def initiate(
    state: GossipState, peer: str, now: float, codec: str = "float32", part: bytes = b""
) -> tuple[OpenExchange, Exchange]:
    """Open an exchange; the request owns its payload buffer."""
    pending = state.open(peer, now)
    if codec == LOW_RANK:
        snapshot = state.low_rank_snapshot(pending, state.directions.take_turn(), now)
    else:
        snapshot = state.part_snapshot(codec, part, now)
    run_all(snapshot.work)
    request = copied(state.build_request(pending, snapshot, now))
    snapshot.release()
    assert isinstance(request, Exchange)
    return pending, request


def settle(state: GossipState, pending: OpenExchange, send_reply: Reply) -> MixResult:
    """Apply a reply completely."""
    mixed, mixing = state.settle(pending, send_reply)
    run_all(mixing)
    return mixed


def ulp(x: Vector) -> Vector:
    """Distance to the next number, (d,) float64: one addition is off by half of it at most."""
    return np.spacing(np.abs(x).astype(np.float32)).astype(np.float64)


@dataclass
class Member:
    """One node; a restart replaces its state."""

    name: str
    state: GossipState
    incarnation: int = 1


@dataclass
class Message:
    """A message on its way; `deliver` may be called as often as the link repeats it."""

    source: int
    target: int
    deliver: Callable[[], None]
    due: float = 0.0


@dataclass
class Job:
    """Remaining mixing steps, with callbacks for completion and abort."""

    steps: Iterator[None]
    then: Callable[[], None]
    abort: Callable[[], None] | None


@dataclass
class World:
    """n members, and the messages in transit between them.

    Attributes:
        resolving: whether members query the outcome of unanswered exchanges.
        added, taken: exchanges that took effect at the responder, and at the initiator.
        masses: of the members, at most 1; by default, all are 1.
        part: returns the part of the next request.
        trained: weighted sum of all deltas, (d,) float64.
        rounding: bound on all errors of float32 additions so far, (d,) float64.
    """

    members: list[Member]
    codec: str = "float32"
    resolving: bool = True
    masses: tuple[float, ...] = ()
    part: Callable[[], bytes] = bytes
    now: float = 0.0
    delay_s: Callable[[], float] = lambda: 0.0
    messages: list[Message] = field(default_factory=list)
    jobs: list[Job] = field(default_factory=list)
    added: list[ExchangeId] = field(default_factory=list)
    subtracted: set[ExchangeId] = field(default_factory=set)
    outcomes: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.masses = self.masses or (1.0,) * len(self.members)
        self.start = self.total()
        self.trained = np.zeros_like(self.start)
        self.rounding = np.zeros_like(self.start)

    @classmethod
    def of(
        cls,
        stack: np.ndarray,
        *,
        kind: type[GossipState] = GossipState,
        config: GossipConfig | None = None,
        **options: object,
    ) -> World:
        """A world whose member i begins with row i of `stack`: (n, d)."""
        states = (gossip_state(x, seed=i, kind=kind, config=config) for i, x in enumerate(stack))
        return cls([Member(f"{i:08x}", state) for i, state in enumerate(states)], **options)

    def total(self) -> np.ndarray:
        """Sum of mass x model, (d,) float64."""
        return np.array(self.masses) @ np.array([m.state.x for m in self.members], np.float64)

    def drift(self) -> np.ndarray:
        """How far the sum is from what training made of it, (d,) float64."""
        return self.total() - self.start - self.trained

    # --- what members do -------------------------------------------------------------------------

    def request(self, i: int, j: int) -> bool:
        """Member i sends a request to member j, if its mixing budget allows it."""
        initiator = self.members[i]
        if not initiator.state.can_initiate():
            return False
        pending, request = initiate(
            initiator.state, self.members[j].name, self.now, self.codec, self.part()
        )
        self._send_request(initiator, j, pending, request)
        return True

    def train(self, i: int, delta: Vector) -> None:
        """Member i finishes a cycle."""
        state = self.members[i].state
        self._begin(state.apply(delta, 1, 0.1, state.lineage), lambda: None)
        self.trained += self.masses[i] * delta.astype(np.float64)
        self._rounded(state.x + delta)

    def time_out(self, i: int, timeout_s: float = TIMEOUT_S) -> None:
        """Member i stops waiting for what was not answered, and resolves what is due."""
        initiator = self.members[i]
        for pending in list(initiator.state.open_exchanges):
            if not pending.unresolved and self.now - pending.started >= timeout_s:
                if self.resolving:
                    initiator.state.unanswered(pending, self.now)
                else:
                    initiator.state.open_exchanges.close(pending)
        for pending in initiator.state.open_exchanges.overdue(self.now):
            initiator.state.unanswered(pending, self.now)
            j = next(j for j, m in enumerate(self.members) if m.name == pending.peer)
            self._send_request(initiator, j, pending, QueryOutcome(pending.seq))
        initiator.state.expire(self.now)

    def restart(self, i: int) -> None:
        """Member i crashes and goes on with its weights, but remembers no exchange."""
        old = self.members[i]
        state = gossip_state(old.state.x, age=old.state.age, seed=i)
        self.members[i] = Member(old.name, state, old.incarnation + 1)

    # --- what the link does ----------------------------------------------------------------------

    def deliver(self, at: int) -> None:
        """A message arrives."""
        self.messages.pop(at).deliver()

    def repeat(self, at: int) -> None:
        """A message arrives, and will arrive again."""
        self.messages[at].deliver()

    def drop(self, at: int) -> None:
        """A message is lost."""
        del self.messages[at]

    def work(self, at: int) -> None:
        """Do one step of arithmetic that was begun."""
        job = self.jobs[at]
        try:
            next(job.steps)
        except StopIteration:
            self.jobs.remove(job)
            job.then()

    def abort_job(self, at: int) -> None:
        """Break the connection while a payload is mixed; catch-ups are atomic and unaffected."""
        job = self.jobs[at]
        if job.abort is not None:
            self.jobs.remove(job)
            job.abort()

    def deliver_due(self) -> None:
        """All messages that are due arrive and are mixed at once."""
        self.work_all()
        while due := [message for message in self.messages if message.due <= self.now]:
            for message in due:
                self.messages.remove(message)
                message.deliver()
                self.work_all()

    def work_all(self) -> None:
        """Finish all arithmetic, step by step in turn."""
        while self.jobs:
            for job in list(self.jobs):
                if job in self.jobs:
                    self.work(self.jobs.index(job))

    def drain(self, longest_s: float = 60.0) -> None:
        """Run without loss or delay until no exchange is open."""
        self.delay_s = lambda: 0.0
        end = self.now + longest_s
        while self.messages or self.jobs or any(len(m.state.open_exchanges) for m in self.members):
            assert self.now < end, "an exchange is never resolved"
            while self.messages:
                self.deliver(0)
                self.work_all()
            self.work_all()
            self.now += TICK_S
            for i in range(len(self.members)):
                self.time_out(i)

    # --- one exchange ----------------------------------------------------------------------------

    def _send_request(
        self, initiator: Member, j: int, pending: OpenExchange, body: Exchange | QueryOutcome
    ) -> None:
        floor = initiator.state.open_exchanges.ack_floor(pending.peer)
        arrives = partial(self._on_request, initiator, j, pending, floor, body)
        self._send(self._index(initiator), j, arrives)

    def _index(self, member: Member) -> int:
        return next(i for i, m in enumerate(self.members) if m.name == member.name)

    def _send(self, source: int, target: int, deliver: Callable[[], None]) -> None:
        self.messages.append(Message(source, target, deliver, self.now + self.delay_s()))

    def _on_request(
        self,
        initiator: Member,
        j: int,
        pending: OpenExchange,
        floor: int,
        body: Exchange | QueryOutcome,
    ) -> None:
        state, sender = self.members[j].state, (initiator.name, initiator.incarnation)
        ratio = self.masses[j] / self.masses[self._index(initiator)]
        state.surroundings.mass_ratio = lambda peer: ratio

        def send_reply(reply: Reply) -> None:
            arrives = partial(self._on_reply, initiator, pending, copied(reply))
            self._send(j, self._index(initiator), arrives)

        refused = state.refuse(*sender, floor)
        if refused is not None:
            send_reply(refused)
        elif isinstance(body, QueryOutcome):
            send_reply(state.on_query_outcome(*sender, body, self.now))
        elif not state.reply_cache.has_room(body.payload.nbytes):
            send_reply(Busy(0.1))
        else:
            reply, mixed, mixing = state.on_request(
                *sender, copied(body), newest_steps=0, now=self.now
            )
            self.outcomes.append(mixed.outcome)
            if mixed.outcome == "flow":
                self.added.append((*sender, pending.seq))
                self._rounded(state.x)
            abort = mixing.abort if mixing and mixed.outcome == "flow" else None
            self._begin(mixing, lambda: send_reply(reply), abort)

    def _on_reply(self, initiator: Member, pending: OpenExchange, reply: Reply) -> None:
        state = initiator.state
        mixed, mixing = state.settle(pending, copied(reply))
        self.outcomes.append(mixed.outcome)
        if mixed.outcome != "flow":
            self._begin(mixing, lambda: None)
            return
        self._rounded(state.x)

        def ended() -> None:
            is_closed = not state.open_exchanges.is_open(pending)
            if is_closed if pending.asked else pending.settled == reply.payload.size:
                self.subtracted.add((initiator.name, initiator.incarnation, pending.seq))
            elif self.resolving:
                state.unanswered(pending, self.now)

        def broken() -> None:
            if mixing is not None:
                mixing.abort()
            ended()

        self._begin(mixing, ended, broken)

    def _begin(
        self,
        work: Iterable[None] | None,
        then: Callable[[], None],
        abort: Callable[[], None] | None = None,
    ) -> None:
        self.jobs.append(Job(iter(work or ()), then, abort))

    def _rounded(self, x: Vector) -> None:
        # half a unit of the result, which may be in the next binade
        self.rounding += ulp(2 * x)
