"""The exception hierarchy; each branch says whether this node or a peer is at fault.

    P2pflError
    ├── ConfigError            ours: an option or a file is wrong; the text names the fix
    │   ├── TaskError          the user's task file or data cannot be used
    │   │   ├── NoSamplesError    there are no samples
    │   │   ├── DeviceError       the accelerator has failed, and is of no use to this process
    │   │   └── OutOfMemoryError  they are sound, but this device has too little memory
    │   ├── CodeError          a file names a Python file, which nobody allowed to run
    │   ├── RuleError          a rule or codec that the user has registered has failed
    │   └── StateError         the state directory cannot be used (damaged, or of another model)
    │       ├── ProtectionError  the start would drop its key, certificate or epsilon
    │       └── SaveError        the disk has refused a model that had to be saved
    ├── LearnerError           ours: training went wrong (non-finite loss or weights)
    ├── NetworkError           ours: no usable interface, port in use, multicast refused
    ├── ProgramError           a scenario's program has raised; the text has its traceback
    ├── RunError               the members of a run by epochs have not come, or its node failed
    │   ├── LockstepError      the members of a run in rounds have not come
    │   └── PartialResultError  it has ended without some member's training
    ├── SumError               a question to the sites of a roster ends without a result
    └── PeerError              the peer's: recorded against the peer, never stops the node
        ├── PeerUnreachable    it could not be connected to: the request never left
        │   ├── PeerGone       its device says that nobody listens there
        │   ├── PeerForeign    it lacks this swarm's key
        │   └── PeerUntimely   its certificate is not valid now, by our clock
        ├── PeerTimeout        it did not answer in time: the request may have taken effect
        └── WireError          it sent bytes that are not a message
            ├── VersionError   it speaks another version of the protocol
            └── UnknownMessageError  it sent a message of a later release; this is no fault

Messages give the value and the bound, as in `vector has 7 values, expected 10`. They never
repeat a key or an invitation.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager

from p2pfl.errors.redaction import redacted


class P2pflError(Exception):
    """Root of the tree; catching it catches everything p2pfl raises on purpose."""

    def __init__(self, *args: object) -> None:
        super().__init__(*(redacted(arg) if isinstance(arg, str) else arg for arg in args))


class ConfigError(P2pflError, ValueError):
    """An option, a configuration file or a scenario is wrong."""


class TaskError(ConfigError):
    """The user's task file, or the data it gives, cannot be used."""


class NoSamplesError(TaskError):
    """There are no samples; a node that can read its data again waits for some."""


class DeviceError(TaskError):
    """The accelerator is of no more use to this process; what was stored is intact."""


class OutOfMemoryError(TaskError):
    """This device's memory has run out; what was stored is intact."""


class CodeError(ConfigError):
    """A scenario, a recording or a configuration names a Python file that was not allowed to run.

    `allow_code=True`, on the command line `--allow-code`, allows it.
    """


class RuleError(ConfigError):
    """A function that the user has registered has raised, or has returned something unusable.

    Attributes:
        is_fatal: a real node stops. Otherwise it loses one exchange, so that a peer cannot stop it
            with values that the function does not expect.
    """

    def __init__(self, *args: object, is_fatal: bool = True) -> None:
        super().__init__(*args)
        self.is_fatal = is_fatal


class StateError(ConfigError):
    """The state directory cannot be used: unreadable, damaged, or of another model."""


class ProtectionError(StateError):
    """A start would drop a protection of the state directory; `change_protection` allows that.

    Attributes:
        reason: the message without its advice.
        options: added to the command line, they keep the protection; empty if none can.
        changing: added to the command line, they make the change.
    """

    def __init__(
        self,
        message: str,
        reason: str = "",
        options: tuple[str, ...] = (),
        changing: tuple[str, ...] = ("--change-protection",),
    ) -> None:
        super().__init__(message)
        self.reason = redacted(reason)
        self.options, self.changing = options, changing


class SaveError(StateError):
    """The disk has refused a node's last checkpoint, or one that an export has asked for."""


class LearnerError(P2pflError):
    """Training produced a non-finite loss or weights; the model was not changed."""


class NetworkError(P2pflError):
    """This device's network cannot be used: no interface, port in use, multicast refused."""


class SumError(P2pflError):
    """A question to the sites of a roster cannot be asked, or ends without a result."""


class RunError(P2pflError):
    """A loop that trains by `Swarm.epochs` cannot go on."""


class PartialResultError(RunError):
    """A run by epochs has ended partial. The model holds that, and it is stored."""


class LockstepError(RunError):
    """A run in rounds cannot begin, as when its `members` have not come."""


class ProgramError(P2pflError):
    """The program of a scenario or a test has raised; the text has the node and the traceback."""


class PeerError(P2pflError):
    """A peer's fault; it is counted against the peer and costs nothing else."""


class PeerUnreachable(PeerError):  # noqa: N818 (reads as a statement about the peer)
    """The peer could not be connected to; the request never left this node."""


class PeerGone(PeerUnreachable):
    """The device at the peer's address refused the connection: no process listens there."""


class PeerForeign(PeerUnreachable):
    """The peer has the key of another swarm, or none."""


class PeerUntimely(PeerUnreachable):
    """The peer's certificate is not valid yet, or not any more: one of two clocks is wrong."""


class PeerTimeout(PeerError):  # noqa: N818
    """The peer did not answer in time; the request may or may not have taken effect."""


class WireError(PeerError):
    """The peer sent bytes that are not a message of this protocol."""


class VersionError(WireError):
    """The peer speaks another version of the protocol."""


class UnknownMessageError(WireError):
    """The peer sent a type of message that this release does not know."""


_SIGNS_OF_NO_MEMORY = (
    "out of memory",
    "DefaultCPUAllocator",
    "ALLOC_FAILED",
    "bad_alloc",
    "can't start new thread",
)


def is_out_of_memory(error: BaseException) -> bool:
    """Whether the device is at fault, and not the data; there is no one exception type for it."""
    if isinstance(error, MemoryError) or "OutOfMemory" in type(error).__name__:
        return True
    if isinstance(error, OSError):
        return error.errno == errno.ENOMEM
    return isinstance(error, RuntimeError) and any(s in str(error) for s in _SIGNS_OF_NO_MEMORY)


def lack_of_memory(error: BaseException, where: str = "") -> OutOfMemoryError | None:
    """Return the error for users, if this one or one of its group is a lack of memory."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, (lack_of_memory(one, where) for one in error.exceptions)), None)
    if isinstance(error, OutOfMemoryError):
        return error
    if not is_out_of_memory(error):
        return None
    what = "memory or threads" if "new thread" in str(error) else "memory"
    return OutOfMemoryError(
        f"this device has run out of {what}{where and f' in {where}'}, and what was saved is "
        "intact; close other programs, raise the process's limit, or train fewer weights"
    )


@contextmanager
def memory_errors() -> Iterator[None]:
    """Turn a lack of memory inside the block into an `OutOfMemoryError`."""
    try:
        yield
    except Exception as error:
        if (lack := lack_of_memory(error)) is None:
            raise
        # The last allocation is not the cause. contextlib gives an old error its traceback back.
        raise OutOfMemoryError(*lack.args) from None
