"""Where `join` runs its node: on this device, unless a scenario rehearses the calling program."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import threading
from collections.abc import Callable, Coroutine, Hashable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Protocol

from p2pfl.build import Prepared, run_node
from p2pfl.build.assembly import TransportWrapper
from p2pfl.build.start_banner import banner
from p2pfl.config import DeviceConfig
from p2pfl.errors import DeviceError, P2pflError, SaveError, StateError, lack_of_memory
from p2pfl.loop.background.sequel import Earlier, resume_from_environment
from p2pfl.loop.background.timing import Timing
from p2pfl.machine.worker import background
from p2pfl.node import Node
from p2pfl.ports import Evaluation
from p2pfl.support import spool, system
from p2pfl.support.exit_status import replace_exit_status

log = logging.getLogger(__name__)


_ARGUMENTS = {"name": "name=", "state-dir": "state_dir="}

type Attend = Callable[[Node], Coroutine[Any, Any, None]]
type Configure = Callable[
    [DeviceConfig, str | None, str | None], tuple[DeviceConfig, str | None, str | None]
]


class Runner(Protocol):
    """A node that runs beside a loop; its methods block the loop's thread.

    Attributes:
        banner: describes the node to the user.
    """

    node: Node
    banner: str

    @property
    def is_running(self) -> bool:
        """Whether the node has not begun to stop."""
        ...

    def call[T](self, function: Callable[[], Coroutine[Any, Any, T]], timeout_s: float) -> T:
        """Run a coroutine on the node's event loop.

        Raises:
            TimeoutError, concurrent.futures.CancelledError: it took too long, or the node stopped.
        """
        ...

    def post(self, function: Callable[[], None]) -> None:
        """Have the node's thread call a function, unless it has stopped; this does not wait."""
        ...

    def stop(self) -> None:
        """Shut the node down, and wait for that."""
        ...

    def check_memory(self) -> None:
        """Raise, once, the `OutOfMemoryError`, `DeviceError` or `SaveError` that ended the node."""
        ...


class ThreadRunner:
    """Runs a node on an event loop in its own thread; the constructor waits until it is up.

    Args:
        attend: runs beside the node, and is cancelled when that stops.
        on_end: is called when the node has stopped or failed.
        wrap_transport: as for `build.assemble`.

    Raises:
        P2pflError: as `build.assemble`.
    """

    node: Node
    banner: str

    def __init__(
        self,
        ready: Prepared,
        attend: Attend,
        on_end: Callable[[], None],
        wrap_transport: TransportWrapper | None = None,
    ) -> None:
        self._wrap_transport = wrap_transport
        self.is_running = False
        self._failure: P2pflError | None = None
        self._ready = ready
        self._attend = attend
        self._on_end = on_end
        self._up = Future[None]()
        self._stop = Future[None]()
        self._thread = threading.Thread(target=self._main, name="p2pfl-node", daemon=True)
        self._thread.start()
        try:
            self._up.result()
        except StateError as error:
            self.stop()
            raise _in_terms_of_join(error) from None
        except BaseException:
            self.stop()
            raise

    def call[T](self, function: Callable[[], Coroutine[Any, Any, T]], timeout_s: float) -> T:
        """See `Runner`."""
        return asyncio.run_coroutine_threadsafe(function(), self._loop).result(timeout_s)

    def post(self, function: Callable[[], None]) -> None:
        """See `Runner`."""
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(function)

    def stop(self) -> None:
        """See `Runner`."""
        self._stop.cancel()
        self._thread.join()

    def check_memory(self) -> None:
        """See `Runner`."""
        if not self.is_running:
            self._thread.join()  # it saves before it fails
            failure, self._failure = self._failure, None
            if failure is not None:
                raise failure.with_traceback(None)

    def _main(self) -> None:
        try:
            with suppress(asyncio.CancelledError):
                system.run(self._run())
        except Exception as error:
            if not self._up.done():
                self._up.set_exception(error)
            elif lack := lack_of_memory(error):
                log.error("the node has stopped: %s", lack)
                self._failure = lack
            elif isinstance(error, SaveError | DeviceError):
                log.error("%s", error)  # a program that ends by another error raises only that
                self._failure = error
            else:
                log.exception("the node has failed; training goes on alone")
        finally:
            self._on_end()

    async def _run(self) -> None:
        self._loop = asyncio.get_running_loop()
        stop = asyncio.wrap_future(self._stop)
        async with run_node(self._ready, self._wrap_transport) as running:
            self.node = running.node
            self.banner = banner(running, self._ready)
            async with background(attend=self._attend(running.node)):
                self.is_running = True
                self._up.set_result(None)
                try:
                    await asyncio.wait([stop])
                finally:
                    self.is_running = False


def _in_terms_of_join(error: StateError) -> StateError:
    """A program has no command line, so name the arguments that do what its flags would."""
    text = str(error).replace("anew with another --state-dir", "anew with join(resume=False)")
    text = re.sub(r"(?<= )--(name|state-dir)\b( DIR)?", lambda flag: _ARGUMENTS[flag[1]], text)
    return type(error)(text)


def _at_exit(function: Callable[[], None]) -> None:
    # unlike atexit, this runs while threads can still write the checkpoint
    threading._register_atexit(function)  # type: ignore[attr-defined]


@dataclass(frozen=True, slots=True)
class Runtime:
    """What `join` takes from the process of a program; the defaults are those of a real one.

    Attributes:
        start: starts a node; see `ThreadRunner`.
        at_exit: has a function called when the program ends.
        exit_with: gives it another exit status, when called from such a function.
        on_steps: is told of the loop's steps, which in a simulation take their time there.
        joined: the program's open sessions by state directory, so that a notebook cell can run
            again.
        earlier: by the same keys, what is left of the last session that it has closed.
        unraised: by the same keys, the id of the process whose last run has ended partial without
            an error that said so.
        configure: returns the configuration, key and invitation to use in place of the program's.
        on_report: is told of each `Swarm.report`, also after the node has stopped.
        random_bytes: the source of the secrets behind the noise of Opacus.
        resume: returns `resume=` for a first join that gives none, or None.
        tell: prints a line for the node, from the node's thread.
        is_alone: the program is run as a baseline, so it waits for no other member.
    """

    timing: Timing = field(default_factory=Timing)
    start: Callable[[Prepared, Attend, Callable[[], None]], Runner] = ThreadRunner
    at_exit: Callable[[Callable[[], None]], object] = _at_exit
    exit_with: Callable[[int], None] = replace_exit_status
    on_steps: Callable[[int], None] = lambda steps: None
    joined: dict[Hashable, Any] = field(default_factory=dict)
    earlier: dict[Hashable, Earlier] = field(default_factory=dict)
    unraised: dict[Hashable, int] = field(default_factory=dict)
    configure: Configure = lambda config, key, invitation: (config, key, invitation)
    on_report: Callable[[Evaluation], None] = lambda report: None
    random_bytes: Callable[[int], bytes] = os.urandom
    resume: Callable[[], bool | None] = resume_from_environment
    tell: Callable[[str], object] = spool.tell
    is_alone: bool = False


_REAL = Runtime()

RUNTIME = ContextVar("runtime", default=_REAL)
"""Set only by scenarios. It is no argument of `join`, so that programs run unchanged."""
