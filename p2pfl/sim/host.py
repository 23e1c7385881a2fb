"""A simulated host: its compute device, signer and process.

Computation is real; only its duration is modelled. A result depends only on its inputs, so a job
can be announced to the learner when it begins (`Batchable`, `Deferring`) and computed in a batch at
any real time before it is due. Operations on hosts are in `world.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Protocol, cast, runtime_checkable

import numpy as np

from p2pfl.core.cycle.cues import Cues
from p2pfl.core.events import Event
from p2pfl.core.parameters import Vector
from p2pfl.node import Node
from p2pfl.ports import Executor, Learner, Update, Wrapper
from p2pfl.sim.disk import Disk
from p2pfl.sim.loop import HostContext, compute
from p2pfl.sim.overhead import Overhead
from p2pfl.sim.stepwise import Deferring, Timeline, take_steps

if TYPE_CHECKING:
    from p2pfl.sim.network import MemoryTransport


EVALUATION_STEPS = 2
"""Duration of an evaluation, in local steps."""
_KEY_BYTES, _SIGNATURE_BYTES = 32, 64


class Presence(IntEnum):
    """A host's state, as an integer that can be stored in arrays."""

    ABSENT = 0  # was never started
    UP = 1
    PAUSED = 2  # frozen or asleep, its memory kept
    DOWN = 3  # crashed or stopped


@runtime_checkable
class Batchable(Protocol):
    """A learner that accepts jobs in advance, so that it can batch them."""

    def begin(self, weights: Vector, steps: int, momentum: Vector | None) -> None:
        """Announce a `step` call with these arguments; the learner may read them now."""
        ...


class Device:
    """The `Executor` of one simulated process.

    Args:
        learner: the node's learner, used to recognise training and evaluation jobs.
        step_s: median time of a local step.
        jitter: sigma of the lognormal spread from job to job.
        rng: source of the jitter.
        learner_executor: see `Program`.

    Attributes:
        is_off: the process was killed, so its remaining jobs take no virtual time.
        overhead: that of its node, once there is one.
    """

    def __init__(
        self,
        learner: Learner,
        step_s: float,
        jitter: float,
        rng: np.random.Generator,
        *,
        learner_executor: Executor | None = None,
    ) -> None:
        self._learner_executor = learner_executor
        self.is_off = False
        self.overhead: Overhead | None = None
        self._learner = learner
        self._batchable = learner if isinstance(learner, Batchable) else None
        self._cues: Cues | None = getattr(learner, "cues", None)
        self._step_s, self._jitter, self._rng = step_s, jitter, rng

    async def __call__[T](self, function: Callable[..., T], /, *args: Any) -> T:
        """Wait for the job's modelled duration, then run it."""
        overhead, is_cycle = self.overhead, bool(args) and args[0] is self._learner
        if self._learner_executor and is_cycle:
            result = await self._learner_executor(function, *args)
            if overhead is not None:
                overhead.on_cycle()
            return result
        if self.is_off:
            return function(*args)
        if not is_cycle:
            is_evaluation = function == self._learner.evaluate
            await compute(self.seconds(EVALUATION_STEPS if is_evaluation else 0))
            return function(*args)
        if overhead is None:
            return cast(T, await self._cycle(function, 0.0, *args[1:]))
        loop, queued_s = asyncio.get_running_loop(), overhead.queued_s
        update, _ = await self._cycle(function, overhead.take_delay_s(loop.time()), *args[1:])
        overhead.idle_since = loop.time()
        overhead.on_cycle()
        return cast(T, (update, overhead.queued_s - queued_s))

    async def _cycle(
        self,
        job: Callable[..., Any],
        delay_s: float,
        weights: Vector,
        steps: int,
        momentum: Vector | None,
    ) -> Any:
        """Run the trainer's job, which returns an update and its wait for a processor."""
        learner, cues = self._learner, self._cues
        if cues is None or cues.follow is None:
            if self._batchable is not None:
                self._batchable.begin(weights, steps, momentum)
            await compute(delay_s + self.seconds(steps))
            return job(learner, weights, steps, momentum)

        def step(start: Vector, count: int) -> Update:
            return cast(Update, job(learner, start, count, momentum)[0])

        step_s = self.seconds(1)
        if not getattr(learner, "can_defer", False):
            return await take_steps(step, learner, weights, steps, step_s, delay_s), 0.0
        timeline = Timeline(cues, learner.layout.size, steps, step_s, delay_s)
        with cast(Deferring, learner).deferring(timeline, weights, momentum):
            return step(weights, await timeline.pass_all()), 0.0

    async def pass_steps(self, steps: int) -> None:
        """Wait for so many steps of a joined loop, and for the overhead since its last ones."""
        assert self.overhead is not None
        loop = asyncio.get_running_loop()
        await compute(self.overhead.take_delay_s(loop.time()) + self.seconds(steps))
        self.overhead.idle_since = loop.time()

    def seconds(self, steps: int) -> float:
        """Draw the duration of a job of so many local steps."""
        seconds = steps * self._step_s
        if seconds and self._jitter:
            seconds *= float(np.exp(self._jitter * self._rng.standard_normal()))
        return seconds


def without_cues(learner: Learner) -> None:
    """Have a `Device` take a cycle's steps in one instant, so that nothing happens between them."""
    while isinstance(learner, Wrapper):
        learner = learner._inner
    if getattr(learner, "cues", None) is not None:
        learner.cues = None


async def at_once[T](function: Callable[..., T], /, *args: Any) -> T:
    """The `Executor` of work that takes no virtual time."""
    await asyncio.sleep(0)
    return function(*args)


class SimSigner:
    """The `Signer` of a simulated host, using a keyed hash in place of Ed25519.

    It is a thousand times cheaper, and other hosts of the same world cannot forge it. It is not
    secure outside a simulation, because the key derives from the seed.

    Args:
        node: the host's node id.
        secret: shared by the whole world.

    Attributes:
        is_strict: see `ports.Signer`.
    """

    is_strict = False

    def __init__(self, node: str, secret: bytes) -> None:
        self._node, self._secret = node, secret

    def sign(self, message: bytes) -> bytes:
        """Return a 96-byte proof, the size of an Ed25519 public key plus signature."""
        return _key(self._node) + self._mac(self._node, message)

    def is_signed(self, node: str, message: bytes, proof: bytes) -> bool:
        """Whether `node` signed this message."""
        return proof == _key(node) + self._mac(node, message)

    def is_signed_by_admission_key(self, message: bytes, proof: bytes) -> bool:
        """Whether the world's admission signed this message."""
        return proof == self._mac("admission", message)

    def _mac(self, who: str, message: bytes) -> bytes:
        key = blake2b(self._secret + who.encode(), digest_size=_KEY_BYTES).digest()
        return blake2b(message, key=key, digest_size=_SIGNATURE_BYTES).digest()


def _key(node: str) -> bytes:
    return node.encode().ljust(_KEY_BYTES, b"\0")[:_KEY_BYTES]


@dataclass(slots=True, eq=False)
class Process:
    """The process of a host; also serves as the `Journal` of its node.

    Attributes:
        node, device: the running node and its executor; new ones after a change of the model.
        on_event: receives its events.
        pauses: number of pauses still in effect.
    """

    transport: MemoryTransport
    on_event: Callable[[Event], None]
    device: Device = field(init=False)
    node: Node = field(init=False)
    task: asyncio.Task[None] | None = None
    pauses: int = 0
    is_stopping: bool = False

    def record(self, event: Event) -> None:
        """Forward an event, unless the process was killed."""
        if not self.transport.is_unplugged:
            self.on_event(event)


@dataclass(slots=True, eq=False)
class Host:
    """The state of a simulated host that outlives its processes.

    Attributes:
        place: its index, from 0.
        address: the same for all its processes.
        step_s: median time of a local step.
        context: the event loop context of all its tasks.
        latency_s, loss_probability, up_bytes_per_s, down_bytes_per_s: overrides for its connection;
            None keeps the default.
        site: see `MemoryTransport`.
        kept_models_bytes: as in a device's configuration.
        first_seq: see `Node`; only a copied state needs one.
        clock_ahead_s: how far its clock is ahead of virtual time.
        process: None while it is down.
        wiped, starts: number of disk wipes, and of nodes that were started.
        bytes_out, messages: totals of its earlier processes.
    """

    place: int
    name: str
    address: str
    step_s: float
    context: HostContext
    disk: Disk = field(default_factory=Disk)
    latency_s: float | None = None
    loss_probability: float | None = None
    up_bytes_per_s: float | None = None
    down_bytes_per_s: float | None = None
    site: str = ""
    kept_models_bytes: float | None = None
    first_seq: int = 0
    clock_ahead_s: float = 0.0
    presence: Presence = Presence.ABSENT
    process: Process | None = None
    wiped: int = 0
    starts: int = 0
    bytes_out: int = 0
    messages: int = 0

    @property
    def node(self) -> Node | None:
        """Its node, while it is up or paused."""
        return None if self.process is None else self.process.node
