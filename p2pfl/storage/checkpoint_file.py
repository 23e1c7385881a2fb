"""Checkpoints as checksummed safetensors files.

    8 bytes   length of the header
    header    JSON, padded to 8 bytes: `__metadata__` (who, when, ages, checksum), then the tensors
    data      the weights in the layout's order, then `p2pfl:momentum`, `p2pfl:previous`,
              `p2pfl:correction` and `p2pfl:mean` if used,
              then the learner's state as `p2pfl:learner:...`

The two most recent checkpoints are kept, and one of them is valid at every instant. A checksum
(BLAKE2b, RFC 7693: fast without special instructions) covers the whole file; it is stored at a
fixed offset and computed with zeros in its place. A large model's files in the state directory have
BLAKE3 instead, under that name, since hashing would take most of the time of writing them. Vectors
are read and written in chunks, without a copy of the model.

The format is https://github.com/huggingface/safetensors.
"""

from __future__ import annotations

import json
import logging
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from hashlib import blake2b
from itertools import accumulate, chain
from pathlib import Path
from threading import Lock
from typing import Any, BinaryIO

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray
from pydantic_core import from_json

from p2pfl import __version__
from p2pfl.core.generations import steps_of
from p2pfl.core.parameters import Entry, Layout, chunks, is_finite
from p2pfl.core.parameters.parameters import JSON_SUFFIX, as_metadata
from p2pfl.core.parameters.parts import PART_VALUES
from p2pfl.core.results.provenance import UNKNOWN
from p2pfl.errors import ConfigError, StateError
from p2pfl.ports import OPTIMIZER, Checkpoint, Scratch, State, StoredModel
from p2pfl.storage import provenance_text
from p2pfl.support.atomic_write import atomic_write, write_private
from p2pfl.support.files import no_permission, open_replaceable
from p2pfl.support.pages import page_out

log = logging.getLogger(__name__)

_MARK_OF_0_1 = b'"p2pfl":"0.1.'
_METADATA_BYTES = 2048

_QUOTA = "quota.json"
NEWEST = "checkpoint.safetensors"
PREVIOUS = "checkpoint.previous.safetensors"
FROZEN = "frozen.safetensors"
MODELS = "models"
"""The folder of kept models; see `kept_models.py`."""
KEPT_AS = "kept_as"
CHOSEN_AS = "chosen_as"
LACKS_LOCAL = "lacks_local"
"""In a model that a desk has fetched: as JSON, the names of the arrays that stayed behind."""
FORMAT = "p2pfl-checkpoint-1"
METADATA = "__metadata__"  # the one name that safetensors itself reserves
RESERVED = "p2pfl:"  # prefix of tensors that are not parameters
HEADER_BYTES_MAX = 100_000_000
"""The limit of the safetensors library; a longer header is rejected unread."""

_HASHES: dict[str, Callable[[], Any]] = {
    "blake2b": lambda: blake2b(digest_size=16),
    "blake3": blake3,
}
_ZERO_CHECKSUM = b"0" * 32
_COUNTS = ("age", "own_steps", "cycles")
_REQUIRED = {"format", "swarm", "layout", *_COUNTS}
_NO_FACTS = {*_REQUIRED, "node", "incarnation", "p2pfl", "is_last", "saved_at", "peers", "privacy"}
_OF_ONE_MODEL = (provenance_text.KEY, provenance_text.MODEL_ID, provenance_text.SEAL)
_NO_FACTS |= {*_HASHES, *_OF_ONE_MODEL, KEPT_AS, CHOSEN_AS, provenance_text.SIGNED, "rates"}
_LEARNER = f"{RESERVED}learner:"
_MEAN = f"{RESERVED}mean"
_DTYPES = {
    **{
        f"{kind.upper()}{8 * size}": np.dtype(f"<{kind}{size}")
        for kind in "fiu"
        for size in (2, 4, 8)
    },
    "I8": np.dtype("i1"),
    "U8": np.dtype("u1"),
    "BOOL": np.dtype("?"),
    "C64": np.dtype("<c8"),
}
_DTYPE_NAMES = {dtype: name for name, dtype in _DTYPES.items()}


@dataclass(frozen=True, slots=True)
class CheckpointFile(StoredModel):
    """A checkpoint that was read from a file.

    Its `about` has format, swarm, layout, node, incarnation, age, own_steps, cycles, peers (JSON),
    saved_at (ISO 8601), p2pfl (version) and, unless the model is large, blake2b (checksum).
    """

    def write_as(self, file: BinaryIO, saved: Checkpoint, more: Mapping[str, str]) -> None:
        """Write `saved` with the metadata of this file, and `more`; raises as `write`."""
        write(file, *self._content_as(saved, more))

    def chunks_as(self, saved: Checkpoint, more: Mapping[str, str]) -> Iterator[bytes]:
        """Return the bytes of `write_as` for a stream, which needs their checksum beforehand."""
        content, digest = self._content_as(saved, more), blake2b(digest_size=16)
        for chunk in _file_chunks(*content):
            digest.update(chunk)
        found = _file_chunks(*content)
        return chain([next(found).replace(_ZERO_CHECKSUM, digest.hexdigest().encode(), 1)], found)

    def _content_as(
        self, saved: Checkpoint, more: Mapping[str, str]
    ) -> tuple[State, dict[str, str]]:
        outdated = ("blake2b", "peers", KEPT_AS, CHOSEN_AS, *_OF_ONE_MODEL)
        about = {name: text for name, text in self.about.items() if name not in outdated}
        return _content(self.layout, saved, {**about, **more})

    def check_model(self, layout: Layout) -> None:
        """Check that a node with this layout can continue from the checkpoint.

        Raises:
            StateError: it cannot; the message names the first difference.
        """
        if (self.about["layout"], self.layout.size) == (layout.digest, layout.size):
            return
        facts = {
            key if key in layout.facts else key.replace("_", " "): text
            for key, text in self.about.items()
            if key not in _NO_FACTS and not key.endswith(JSON_SUFFIX)
        }
        from p2pfl.core.wire import layout_diff

        theirs = layout_diff.describe(Layout(self.layout.entries, facts))
        raise StateError(
            f"the checkpoints in {self.path.parent} do not fit this node "
            f"({layout_diff.difference(layout, theirs) or 'other model'}); undo that change to "
            "continue from them, or start anew with another --state-dir; to keep the weights "
            'that fit, see "Change the model" in docs/operate.md'
        )


class Checkpoints:
    """The two checkpoints of one state directory: the `Store` of a real node.

    The constructor does no I/O.

    Args:
        directory: must exist and have no other writer.
        layout: the model's parameter layout.
        swarm, node, incarnation: stored as metadata.
        privacy: a mark of `privacy_mark.py`, or a function that gives it for each file, and is
            told whether the weights may change while they are written.
        wall: returns Unix seconds.

    Attributes:
        unsaved: the checkpoint of a node that has stopped, if it could not be written.

    Raises:
        ConfigError: a parameter has a name that cannot be written.
    """

    def __init__(
        self,
        directory: Path,
        layout: Layout,
        *,
        swarm: str,
        node: str,
        incarnation: int,
        privacy: str | Callable[[bool], str] = "unknown",
        wall: Callable[[], float] = time.time,
    ) -> None:
        for name in (entry.name for entry in layout.entries):
            if name.startswith(RESERVED) or name == METADATA or not name.isprintable():
                raise ConfigError(f"parameter name {name!r} cannot be saved; rename it")
        self._newest, self._previous = directory / NEWEST, directory / PREVIOUS
        self.layout = layout
        self._about = {"format": FORMAT, "swarm": swarm, "layout": layout.digest, "node": node}
        self._about |= {"incarnation": str(incarnation), "p2pfl": __version__}
        self._about |= as_metadata(layout.facts)
        self._privacy = privacy if callable(privacy) else lambda _: privacy
        self._wall = wall
        self.unsaved: CheckpointFile | None = None
        # a save cancelled at shutdown may still be running when the final save starts
        self._save_lock = Lock()
        self._is_newest_good: bool | None = None

    def load(self, scratch: Scratch | None = None) -> Checkpoint | None:
        """Load the newest valid checkpoint; None if none was ever saved. `scratch` as in `read`.

        Raises:
            StateError: all files are damaged, or the newest belongs to another swarm or model.
        """
        found = newest(self._newest.parent, scratch=scratch)
        self._is_newest_good = found is not None and found.path == self._newest
        if found is None:
            return None
        if found.about["swarm"] != self._about["swarm"]:
            raise StateError(
                f"{found.path} belongs to swarm '{found.about['swarm']}', but this node has swarm "
                f"'{self._about['swarm']}'; give another --state-dir, or delete that file"
            )
        found.check_model(self.layout)
        return found.saved

    def save_quota(self, data: bytes) -> None:
        """See `QuotaStore`."""
        write_private(self._newest.with_name(_QUOTA), data)

    def load_quota(self) -> bytes | None:
        """See `QuotaStore`."""
        with suppress(FileNotFoundError):
            return self._newest.with_name(_QUOTA).read_bytes()
        return None

    def save_frozen(self, frozen: Callable[[], State]) -> None:
        """Write the frozen arrays for `export`, unless they are there; a failure is logged."""
        path = self._newest.with_name(FROZEN)
        with suppress(OSError, StateError):
            read_frozen(path, self.layout.digest)
            return
        try:
            if arrays := frozen():
                with atomic_write(path, private=True) as file:
                    about = self._about | dict.fromkeys(_COUNTS, "0")
                    write(file, {_LEARNER + n: a for n, a in arrays.items()}, about)
        except OSError as error:
            log.warning("%s: %s; exports will lack the frozen values", path, error.strerror)

    def save(self, saved: Checkpoint) -> None:
        """Write a checkpoint atomically; the present one becomes the previous.

        A vector that changes during the call is saved as a mixture of old and new chunks; the file
        is still valid.

        Raises:
            OSError: it could not be written; the previous one is intact, nothing is left behind.
            ConfigError: a vector has the wrong length; nothing was touched.
        """
        # only a large model that still gossips is saved without a copy
        is_changing = self.layout.size > PART_VALUES and not (
            saved.is_last or saved.provenance.progress
        )
        arrays, about = self._content(saved, is_changing=is_changing)
        with self._save_lock:
            if self._is_newest_good is None:
                try:
                    self._is_newest_good = bool(read(self._newest, training=False))
                except OSError, StateError:
                    self._is_newest_good = False
            # a damaged newest file must not push the good previous one out
            keep = self._previous if self._is_newest_good else None
            if saved.is_last:
                self.unsaved = CheckpointFile(self._newest, self.layout, saved, about)
            with atomic_write(self._newest, keep=keep, private=True) as file:
                write(file, arrays, about, self._hash_name)
            self.unsaved = None
            self._is_newest_good = True

    def save_as(self, path: Path, saved: Checkpoint, reason: str) -> None:
        """Write a kept model atomically; raises as `save`."""
        arrays, about = self._content(saved)
        with atomic_write(path, private=True) as file:
            write(file, arrays, about | {KEPT_AS: reason}, self._hash_name)

    @property
    def _hash_name(self) -> str:
        return "blake3" if self.layout.size > PART_VALUES else "blake2b"

    def _content(
        self, saved: Checkpoint, *, is_changing: bool = False
    ) -> tuple[State, dict[str, str]]:
        saved_at = datetime.fromtimestamp(self._wall(), UTC).isoformat(timespec="seconds")
        present = {"privacy": self._privacy(is_changing), "saved_at": saved_at}
        return _content(self.layout, saved, self._about | present)


def _content(
    layout: Layout, saved: Checkpoint, constants: Mapping[str, str]
) -> tuple[State, dict[str, str]]:
    """Return the tensors and the metadata of a file."""
    own = {"momentum": saved.momentum, "previous": saved.previous, "correction": saved.correction}
    own["mean"] = saved.mean
    more = {RESERVED + name: vector for name, vector in own.items() if vector is not None}
    for vector in (saved.weights, *more.values()):
        if vector.shape != (layout.size,):
            raise ConfigError(f"vector is {vector.shape}, expected {layout.size} values")
    state = {_LEARNER + name: array for name, array in saved.learner.items()}
    about = {**constants, **{name: str(getattr(saved, name)) for name in _COUNTS}}
    about["is_last"] = str(int(saved.is_last))
    if saved.rates:
        about["rates"] = " ".join(str(float(rate)) for rate in saved.rates)
    if saved.peers:
        about["peers"] = json.dumps(dict(saved.peers))
    if saved.provenance != UNKNOWN:
        about[provenance_text.KEY] = provenance_text.encode(saved.provenance)
    return layout.views(saved.weights) | more | state, about


def newest(
    directory: Path, *, training: bool = True, scratch: Scratch | None = None
) -> CheckpointFile | None:
    """Load the newest valid checkpoint of a directory; None if it has no checkpoint files.

    Safe while a node writes there. The options are as in `read`.

    Raises:
        StateError: all checkpoint files are damaged, or may not be read.
    """
    reasons, forbidden = [], []
    for path in (directory / NEWEST, directory / PREVIOUS):
        try:
            found = read(path, training=training, scratch=scratch)
        except FileNotFoundError:
            continue
        except OSError as error:
            # Windows raises PermissionError for a folder too
            if isinstance(error, PermissionError) and not os.path.isdir(path):
                forbidden.append(path)
                reasons.append(no_permission(path))
            else:
                reasons.append(f"{path} cannot be read: {error.strerror or error}")
            continue
        except StateError as error:
            reasons.append(str(error))
            continue
        if path.name == PREVIOUS:
            reason = reasons[0] if reasons else f"{directory / NEWEST} is missing"
            age = steps_of(found.saved.age)
            log.warning("%s; the previous checkpoint is used, age %d", reason, age)
        return found
    if forbidden:
        raise StateError(f"no checkpoint can be used: {no_permission(forbidden[0])}")
    if reasons:
        raise StateError(
            f"no checkpoint can be used: {'; '.join(reasons)}; delete the checkpoint files of "
            f"{directory} to start without history (the node then catches up from a neighbour)"
        )
    return None


# --- one file -----------------------------------------------------------------------------------


def write(
    file: BinaryIO, arrays: State, about: Mapping[str, str], hash_name: str = "blake2b"
) -> None:
    """Write arrays as safetensors, with `about` and a checksum as the metadata.

    Args:
        file: empty, opened for writing, and able to seek.

    Raises:
        OSError: it could not be written.
    """
    digest = _HASHES[hash_name]()
    for chunk in _file_chunks(arrays, about, hash_name):
        digest.update(chunk)
        file.write(chunk)
    file.seek(_checksum_place(hash_name).start)
    file.write(_checksum(digest).encode())


def _checksum(digest: Any) -> str:
    return str(digest.hexdigest()[: len(_ZERO_CHECKSUM)])


def _checksum_place(hash_name: str) -> slice:
    start = 8 + len(f'{{"{METADATA}":{{"{hash_name}":"')
    return slice(start, start + len(_ZERO_CHECKSUM))


def _file_chunks(
    arrays: State, about: Mapping[str, str], hash_name: str = "blake2b"
) -> Iterator[bytes]:
    """Return the bytes of a file, with zeros in place of the checksum."""
    kinds = {name: (_DTYPE_NAMES.get(a.dtype, "F32"), a.shape) for name, a in arrays.items()}
    data = (_chunks(array, kinds[name][0]) for name, array in arrays.items())
    return chain([_header(about, kinds, hash_name)], *data)


def _header(
    about: Mapping[str, str], kinds: Mapping[str, tuple[str, tuple[int, ...]]], hash_name: str
) -> bytes:
    """Encode the length prefix and header, with zeros in place of the checksum."""
    fields: dict[str, Any] = {METADATA: {hash_name: _ZERO_CHECKSUM.decode(), **about}}
    start = 0
    for name, (dtype, shape) in kinds.items():
        end = start + _nbytes(dtype, shape)
        fields[name] = {"dtype": dtype, "shape": shape, "data_offsets": (start, end)}
        start = end
    text = json.dumps(fields, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def _nbytes(dtype: str, shape: tuple[int, ...]) -> int:
    return _DTYPES[dtype].itemsize * math.prod(shape)


def _chunks(array: NDArray[Any], dtype: str) -> Iterator[bytes]:
    flat = array if len(array.shape) == 1 else array.reshape(-1)  # or `Halves`
    for at in chunks(flat.size):
        # copy the chunk, so that the hashed and the written bytes are the same
        yield np.asarray(flat[at], _DTYPES[dtype]).tobytes()
        page_out(flat)


def read(path: Path, *, training: bool = True, scratch: Scratch | None = None) -> CheckpointFile:
    """Read a checkpoint and verify its checksum.

    Args:
        path: the file.
        training: whether momentum, previous weights and moments are kept, or only checked.
        scratch: takes momentum, correction and moments, for a caller that only copies them.

    Raises:
        OSError: it cannot be read.
        StateError: the file is damaged; the message says how.
        MemoryError: it does not fit, which is no reason to fall back to an older one.
    """
    try:
        with open_replaceable(path) as file:
            return _read(path, file, os.fstat(file.fileno()).st_size, scratch, training=training)
    except (ValueError, TypeError, LookupError, AttributeError, OverflowError) as error:
        raise StateError(f"{path} is damaged: {error}") from None


def read_about(path: Path) -> dict[str, str]:
    """Read only the metadata of a checkpoint, without verifying its checksum.

    Raises:
        OSError: it cannot be read.
        StateError: its header is damaged.
    """
    try:
        with open_replaceable(path) as file:
            header = _read_header(file, os.fstat(file.fileno()).st_size)
        return {str(name): str(text) for name, text in from_json(header[8:])[METADATA].items()}
    except (ValueError, TypeError, LookupError, AttributeError) as error:
        raise StateError(f"{path} is damaged: {error}") from None


def _read_header(file: BinaryIO, total: int) -> bytes:
    """Read the header with its length prefix."""
    length = int.from_bytes(file.read(8), "little")
    if not _checksum_place("blake2b").stop < length <= min(total - 8, HEADER_BYTES_MAX):
        raise ValueError(f"its header would have {length} bytes, the file has {total}")
    return length.to_bytes(8, "little") + file.read(length)


def _read(
    path: Path, file: BinaryIO, total: int, scratch: Scratch | None, *, training: bool
) -> CheckpointFile:
    """Implement `read`; a damaged file raises a built-in exception."""
    header = _read_header(file, total)
    fields = from_json(header[8:])
    about = {str(name): str(text) for name, text in fields.pop(METADATA).items()}
    shapes = {name: tuple(map(int, tensor["shape"])) for name, tensor in fields.items()}
    kinds = {
        name: (fields[name]["dtype"] if name.startswith(_LEARNER) else "F32", shape)
        for name, shape in shapes.items()
    }
    # accept only a header that encodes back to the same bytes
    place = _checksum_place(hash_name := "blake3" if "blake3" in about else "blake2b")
    header = header[: place.start] + _ZERO_CHECKSUM + header[place.stop :]
    if (
        _header({k: text for k, text in about.items() if k != hash_name}, kinds, hash_name)
        != header
    ):
        raise ValueError("its header is not as p2pfl writes it")
    if "run" in about:  # the key in p2pfl 0.1
        about["swarm"] = about.pop("run")
    if missing := _REQUIRED - about.keys():
        raise ValueError(f"its header lacks {min(missing)}")
    if len(header) + sum(_nbytes(*kind) for kind in kinds.values()) != total:
        raise ValueError(f"it has {total} bytes, which is not the sum of its tensors")

    entries = [Entry(*each) for each in shapes.items() if not each[0].startswith(RESERVED)]
    layout = Layout(tuple(entries))
    digest, more, state = _HASHES[hash_name](), {}, {}
    digest.update(header)
    rooms = {} if scratch is None else _rooms(kinds, scratch)
    weights = _read_array(file, "F32", (layout.size,), digest)
    for name in [name for name in shapes if name.startswith(RESERVED)]:
        is_state = name.startswith(_LEARNER)
        is_of_model = (is_state and not name.startswith(_LEARNER + OPTIMIZER)) or name == _MEAN
        if not (training or is_of_model):
            for at in chunks(_nbytes(*kinds[name])):
                digest.update(file.read(at.stop - at.start))
        elif is_state:
            state[name.removeprefix(_LEARNER)] = _read_array(
                file, *kinds[name], digest, rooms.get(name)
            )
        else:
            more[name.removeprefix(RESERVED)] = _read_array(
                file, *kinds[name], digest, rooms.get(name)
            ).ravel()
    if _checksum(digest) != about[hash_name]:
        raise ValueError(f"its checksum is {_checksum(digest)}, not {about[hash_name]}")
    about.pop("blake3", None)  # files that take over this metadata have BLAKE2b
    if about["format"] != FORMAT:
        raise ValueError(f"its format is '{about['format']}', expected '{FORMAT}'")
    if not all(is_finite(v) and v.size == weights.size for v in (weights, *more.values())):
        raise ValueError("it holds values that are not finite, or tensors of another model")
    for name in _COUNTS:
        if not about[name].isdecimal():
            raise ValueError(f"its {name} is '{about[name][:40]}', expected a number")
    age, own_steps, cycles = (int(about[name]) for name in _COUNTS)
    peers = {str(node): str(at) for node, at in json.loads(about.get("peers", "{}")).items()}
    momentum, previous, is_last = more.get("momentum"), more.get("previous"), about.get("is_last")
    saved = Checkpoint(
        weights,
        momentum,
        previous,
        age,
        own_steps,
        cycles,
        peers,
        is_last != "0",
        state,
        correction=more.get("correction"),
        mean=more.get("mean"),
    )
    if "rates" in about:
        rate, peak = map(float, about["rates"].split())
        saved = replace(saved, rates=(rate, peak))
    if provenance_text.KEY in about:
        saved = replace(saved, provenance=provenance_text.decode(about))
        about |= provenance_text.seal_entries(saved.provenance)
    return CheckpointFile(path, layout, saved, about)


def read_frozen(path: Path, layout: str) -> State:
    """Read the frozen arrays of the model with this layout digest.

    Raises:
        OSError, StateError: as `read`; or they belong to another model.
    """
    found = read(path)
    if found.about["layout"] != layout:
        raise StateError(f"{path} belongs to another model; start the node to have it rewritten")
    return found.saved.learner


def _rooms(kinds: Mapping[str, tuple[str, tuple[int, ...]]], scratch: Scratch) -> State:
    """Cut one buffer into aligned bytes for each tensor that a lean node copies as it resumes."""
    copied = _LEARNER + OPTIMIZER, f"{RESERVED}momentum", f"{RESERVED}correction"
    sizes = {name: _nbytes(*kind) for name, kind in kinds.items() if name.startswith(copied)}
    *starts, total = accumulate((size + -size % 8 for size in sizes.values()), initial=0)
    room = scratch(max(total, 1))
    return {name: room[at : at + sizes[name]] for name, at in zip(sizes, starts, strict=True)}


def _read_array(
    file: BinaryIO, dtype: str, shape: tuple[int, ...], digest: Any, room: Any = None
) -> NDArray[Any]:
    vector = (
        np.empty(math.prod(shape), _DTYPES[dtype]) if room is None else room.view(_DTYPES[dtype])
    )
    for at in chunks(vector.size):
        buffer = vector[at].view(np.uint8).data
        if file.readinto(buffer) != buffer.nbytes:  # type: ignore[attr-defined]
            raise ValueError("it became shorter while it was read")
        digest.update(buffer)
        page_out(vector)
    return vector.reshape(shape)


def may_be_of_0_1(directory: Path) -> bool:
    """Look at the header only, so that no other start reads its checkpoint twice."""
    try:
        with open_replaceable(directory / NEWEST) as file:
            return _MARK_OF_0_1 in file.read(_METADATA_BYTES)
    except OSError:
        return os.path.lexists(directory / PREVIOUS)  # which then decides
