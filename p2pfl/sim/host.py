"""A simulated host: its device, its disk, its signature, and its process while it has one.

The work is real, only its duration is modelled. What is computed depends on its inputs alone, so a
job may be told to the learner when it begins (`Batchable`) and be computed together with others,
at any real time before its result is due.

Rule of the file: what belongs to one host; what is done to hosts is the world's business.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import IntEnum
from errno import ENOSPC
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, runtime_checkable

import numpy as np

from p2pfl.core.events import Event
from p2pfl.core.parameters import Vector
from p2pfl.node import Node
from p2pfl.ports import Checkpoint, Learner
from p2pfl.sim.loop import HostContext

if TYPE_CHECKING:
    from p2pfl.sim.network import MemoryTransport

T = TypeVar("T")

EVALUATION_STEPS = 2
"""An evaluation takes as long as so many local steps."""
_KEY_BYTES, _SIGNATURE_BYTES = 32, 64


class Presence(IntEnum):
    """Whether a host is there, as numbers that arrays over time and hosts can hold."""

    ABSENT = 0  # was never started
    UP = 1
    PAUSED = 2  # frozen or asleep, its memory kept
    DOWN = 3  # crashed or stopped


@runtime_checkable
class Batchable(Protocol):
    """A learner that wants to know early what it will be asked for."""

    def begin(self, weights: Vector, steps: int, momentum: Vector | None) -> None:
        """`step` will be called with these arguments, whose values it may take now."""
        ...


class Device:
    """The port `Executor` of one process.

    Args:
        learner: the node's; its jobs are recognised by it.
        step_s: median time of a local step.
        jitter: sigma of the lognormal spread from job to job.
        rng: chance.

    Attributes:
        is_off: the process was killed; what it still does takes no time and means nothing.
    """

    def __init__(
        self, learner: Learner, step_s: float, jitter: float, rng: np.random.Generator
    ) -> None:
        self.is_off = False
        self._learner = learner
        self._batchable = learner if isinstance(learner, Batchable) else None
        self._step_s, self._jitter, self._rng = step_s, jitter, rng

    async def __call__(self, function: Callable[..., T], /, *args: Any) -> T:
        """Await the function's result until it would be there."""
        if self.is_off:
            return function(*args)
        batchable, steps = self._batchable, 0
        if args and args[0] is self._learner:
            _, weights, steps, momentum = args
            if batchable is not None:
                batchable.begin(weights, steps, momentum)
        elif function == self._learner.evaluate:
            steps = EVALUATION_STEPS
        seconds = steps * self._step_s
        if seconds and self._jitter:
            seconds *= float(np.exp(self._jitter * self._rng.standard_normal()))
        await asyncio.sleep(seconds)
        return function(*args)


@dataclass(slots=True)
class Disk:
    """A simulated disk: what survives a crash, and how it can fail.

    As on a real one a checkpoint is complete or not there, and the previous one is kept; a power
    cut in the middle leaves a newest that cannot be read.

    Attributes:
        incarnation: starts so far; written at each start, before anything else.
        node: the node's id, made at the first start.
        newest, previous: checkpoints; a torn newest is None though something was written.
        is_full: nothing can be written.
        is_torn: the next checkpoint breaks off, and the power with it (`cut`).
        torn: checkpoints that broke off.
    """

    incarnation: int = 0
    node: str = ""
    newest: Checkpoint | None = None
    previous: Checkpoint | None = None
    is_full: bool = False
    is_torn: bool = False
    torn: int = 0
    cut: Callable[[], None] = field(default=lambda: None)

    def save(self, checkpoint: Checkpoint) -> None:
        """Write a checkpoint.

        Raises:
            OSError: the disk is full; what was there is intact.
        """
        if self.is_full:
            raise OSError(ENOSPC, "No space left on device")
        self.previous = self.newest or self.previous
        if self.is_torn:
            self.newest, self.is_torn, self.torn = None, False, self.torn + 1
            self.cut()
            return
        self.newest = _copy(checkpoint)

    def load(self) -> Checkpoint | None:
        """The newest checkpoint that can be read, in memory of its own."""
        checkpoint = self.newest or self.previous
        return None if checkpoint is None else _copy(checkpoint)

    def wipe(self) -> None:
        """Everything is gone, the identity too."""
        self.incarnation, self.node = 0, ""
        self.newest = self.previous = None


def _copy(checkpoint: Checkpoint) -> Checkpoint:
    """Also a momentum that changes in place later must stay what it was."""
    return replace(
        checkpoint,
        weights=checkpoint.weights.copy(),
        momentum=None if checkpoint.momentum is None else checkpoint.momentum.copy(),
        previous=None if checkpoint.previous is None else checkpoint.previous.copy(),
    )


class SimSigner:
    """The port `Signer` of a simulated host: a keyed hash that only the host can ask for.

    It costs a thousandth of Ed25519, and within one world it means the same: nobody else's hand can
    make it. No cryptography: secrecy is that of the world's own seed.

    Args:
        node: the host's node id.
        secret: of the world.

    Attributes:
        is_strict: see `ports.Signer`.
    """

    is_strict = False

    def __init__(self, node: str, secret: bytes) -> None:
        self._node, self._secret = node, secret

    def sign(self, message: bytes) -> bytes:
        """(96 bytes), as Ed25519's public key and signature would be."""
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
    """One start of a host's program; the ports `Journal` and `Store` of its node.

    Attributes:
        node: runs in it.
        on_event: takes its events.
        pauses: that are not over yet.
    """

    transport: MemoryTransport
    device: Device
    disk: Disk
    on_event: Callable[[Event], None]
    node: Node = field(init=False)
    task: asyncio.Task[None] | None = None
    pauses: int = 0
    is_stopping: bool = False

    def record(self, event: Event) -> None:
        """Something happened."""
        if not self.transport.is_unplugged:
            self.on_event(event)

    def save(self, checkpoint: Checkpoint) -> None:
        """Write to the disk; see `Disk.save`."""
        if not self.transport.is_unplugged:
            self.disk.save(checkpoint)


@dataclass(slots=True, eq=False)
class Host:
    """One host.

    Attributes:
        place: its number, from 0.
        address: the same for all its processes.
        step_s: median time of a local step.
        context: everything of it runs in this.
        latency_s, loss_probability, up_bytes_per_s, down_bytes_per_s: of its connection, None
            where it is like all.
        clock_ahead_s: how far its clock is ahead of virtual time.
        process: None while it is down.
        wiped, starts: how often.
        cycles: done when it was last up.
        bytes_out, messages: of its earlier processes together.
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
    clock_ahead_s: float = 0.0
    presence: Presence = Presence.ABSENT
    process: Process | None = None
    wiped: int = 0
    starts: int = 0
    cycles: int = 0
    bytes_out: int = 0
    messages: int = 0

    @property
    def node(self) -> Node | None:
        """Its node, while it is up or paused."""
        return None if self.process is None else self.process.node
