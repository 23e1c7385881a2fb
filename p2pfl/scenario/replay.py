"""The event log and the manifest from which a simulated run is replayed and verified.

Every event of every node is packed in the order in which it happened, (nanoseconds, node, kind,
fields), and hashed. Two runs with equal hashes did the same things at the same times, down to the
last bit of every loss and distance.

The log holds nothing that differs between runs of one seed: no wall clock, memory address or path.
"""

from __future__ import annotations

import asyncio
import gzip
import hashlib
import json
import platform
import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import fields
from importlib.metadata import PackageNotFoundError, version
from operator import attrgetter
from pathlib import Path
from typing import IO, Any, NamedTuple, get_args

import msgpack

import p2pfl
from p2pfl.config.old_keys import silently
from p2pfl.core.events import Evaluated, Event
from p2pfl.errors import ConfigError
from p2pfl.scenario.load import dump
from p2pfl.scenario.own_code import validated
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.trace import Trace
from p2pfl.support.files import open_nonblocking, read_bounded
from p2pfl.support.formats import check_format

LOG = "events.msgpack.gz"
"""Name of the file in a run's folder."""

_EVENT_BYTES = 2**20
"""Maximum size of one event, so that an untrusted file cannot exhaust memory."""
_KINDS = {kind: re.sub(r"(?<!^)([A-Z])", r"-\1", kind.__name__).lower() for kind in get_args(Event)}
# the node's own clock is left out: a clock_jump fault may have shifted it
_NAMES = {k: tuple(f.name for f in fields(k) if f.name not in ("at", "metrics")) for k in _KINDS}
_FIELDS = {kind: attrgetter(*names) for kind, names in _NAMES.items()}


class Diverged(Exception):  # noqa: N818 (a result rather than an error)
    """A replay differs from the recorded run."""


class LoggedEvent(NamedTuple):
    """One entry of the event log."""

    ns: int
    place: int
    kind: str
    values: tuple[Any, ...]

    def __str__(self) -> str:
        names = next((_NAMES[k] for k, name in _KINDS.items() if name == self.kind), ())
        text = ", ".join(f"{n}={v!r}" for n, v in zip(names, self.values, strict=False))
        return f"{self.ns / 1e9:.9f} s, node {self.place + 1}: {self.kind} {text}"


class EventLog:
    """Hashes events, and optionally writes them or compares them with a recorded run.

    Args:
        path: where they are written; None keeps nothing.
        recorded: events of an earlier run that these must be equal to.

    Attributes:
        count: events so far.
        diverged: the first difference or read error, if any.
    """

    def __init__(
        self, path: Path | None = None, recorded: Iterator[LoggedEvent] | None = None
    ) -> None:
        self.count = 0
        self.diverged: Diverged | ConfigError | None = None
        self._hash = hashlib.blake2b(digest_size=16)
        self._packer = msgpack.Packer(default=_plain)
        self._recorded = recorded
        self._file: IO[bytes] | None = None
        if path is not None:
            # no time in the header: equal runs give equal files
            self._file = gzip.GzipFile(path, "wb", compresslevel=1, mtime=0)  # type: ignore[assignment]

    def add(self, ns: int, place: int, event: Event) -> None:
        """Append one event; a difference from the recorded run ends the simulation."""
        kind = type(event)
        values = _FIELDS[kind](event)
        if kind is Evaluated and event.metrics:  # type: ignore[union-attr]
            values += tuple(sorted(event.metrics.items()))  # type: ignore[union-attr]
        packed = self._packer.pack((ns, place, _KINDS[kind], values))
        self.count += 1
        self._hash.update(packed)
        if self._file is not None:
            self._file.write(packed)
        if self._recorded is not None and self.diverged is None:
            self.diverged = self._difference(packed, self._recorded)
            if self.diverged is not None:
                # raise it from the loop, if there is one: a node would log it as its own bug
                with suppress(RuntimeError):
                    asyncio.get_running_loop().call_soon(self.close)

    def digest(self) -> str:
        """The hash of all events so far: 32 hex digits."""
        return self._hash.hexdigest()

    def close(self) -> None:
        """Close the log and finish the comparison.

        Raises:
            Diverged: an event differed, or the recorded run has more events.
        """
        self.close_file()
        if self.diverged is not None:
            raise self.diverged
        missing = next(self._recorded, None) if self._recorded is not None else None
        if missing is not None:
            raise Diverged(f"event {self.count + 1} is missing; recorded was {missing}")

    def close_file(self) -> None:
        """Flush and close the file; also called after a failure, so that it can be inspected."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _difference(
        self, packed: bytes, recorded: Iterator[LoggedEvent]
    ) -> Diverged | ConfigError | None:
        try:
            expected = next(recorded, None)
        except ConfigError as error:
            return error  # the record itself is damaged
        actual = LoggedEvent(*msgpack.unpackb(packed, use_list=False))
        actual = actual._replace(values=tuple(actual.values))  # as `read` gives a single text
        # the loss of a private node is NaN, which is not equal to itself
        if actual == expected or repr(actual) == repr(expected):
            return None
        was = "the record ends before it" if expected is None else f"recorded was {expected}"
        return Diverged(f"event {self.count} differs: {actual}; {was}")


def read(path: Path) -> Iterator[LoggedEvent]:
    """The events of a run's file, in order.

    Raises:
        ConfigError: it is missing, damaged, or not such a file.
    """
    try:
        with open_nonblocking(path) as packed, gzip.open(packed) as file:
            unpacker = msgpack.Unpacker(file, use_list=False, max_buffer_size=_EVENT_BYTES)
            for ns, place, kind, values in unpacker:
                yield LoggedEvent(int(ns), int(place), str(kind), tuple(values))
            if unpacker.read_bytes(1):
                raise EOFError("its last event is truncated")
    except FileNotFoundError:
        raise ConfigError(f"{path} is missing; the run was made with --no-events") from None
    except (
        *(OSError, EOFError, ValueError, TypeError, zlib.error, msgpack.UnpackException),
        OverflowError,  # a time that is not finite
    ) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from None


def _plain(value: Any) -> Any:
    return value.item() if hasattr(value, "item") else str(value)


# --- the manifest ---------------------------------------------------------------------------------

SCENARIO = "scenario.json"
"""File name of the manifest, which holds all that is needed to repeat a run."""
FORMAT = 1
"""Version of a run's folder, stated in its manifest; those of 0.1 and 0.2 do not state it."""


def write_manifest(
    scenario: Scenario, engine: str, folder: Path, trace: Trace | None = None
) -> None:
    """Write the manifest; also called before the run, so that a crash can be reproduced.

    Raises:
        OSError: it cannot be written.
    """
    manifest: dict[str, Any] = {
        "format": FORMAT,
        "engine": engine,
        "versions": versions(),
        "scenario": dump(scenario),
    }
    if trace is not None:
        manifest |= {"events": trace.events, "event_hash": trace.event_hash}
    (folder / SCENARIO).write_text(json.dumps(manifest, indent=2) + "\n", encoding="utf-8")


def read_manifest(folder: Path, *, allow_code: bool) -> tuple[Scenario, dict[str, Any]]:
    """Return the scenario of the run in a folder, and its whole manifest.

    Raises:
        CodeError: it names a Python file, and `allow_code` is False.
        ConfigError: the folder holds no run that can be replayed.
    """
    path = folder / SCENARIO
    try:
        manifest = json.loads(read_bounded(path))
        check_format(manifest.get("format"), FORMAT, path)
        engine, values = manifest["engine"], {**manifest["scenario"]}
    except ConfigError:
        raise
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ConfigError(f"{path} cannot be read: {error}; give the folder of a run") from None
    if engine != "virtual":
        raise ConfigError(f"{folder} is a run of real processes, only virtual ones replay")
    if not manifest.get("event_hash"):
        raise ConfigError(f"{folder} is a run that did not end, there is no hash to compare with")
    with silently():
        return validated(values, str(path), allow_code=allow_code), manifest


def versions() -> dict[str, str]:
    """The versions of the software that affects a run's results."""
    found = {"p2pfl": p2pfl.__version__, "python": platform.python_version()}
    for name in ("numpy", "torch"):
        with suppress(PackageNotFoundError):
            found[name] = version(name)
    return found
