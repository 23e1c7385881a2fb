"""An update: a change of the common model, with its name and the work that it stands for.

The change consists of products (`products.py`), and of single values that are whole multiples of
one step. All of an update is checked before any of it is used.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Annotated, NamedTuple

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.core.wire.fields import ADDED, count_to, flag, matches, optional, packed, parsed
from p2pfl.core.wire.messages import UPDATES_BYTES_MAX, Count, Real
from p2pfl.epochs.rules.model.coding import (
    Integers,
    pack_numbers,
    unpack_moments,
    unpack_numbers,
    unpack_products,
)
from p2pfl.epochs.rules.model.common import NO_MOVE, UNIT, WEIGHT_MAX, Move, on_grid
from p2pfl.epochs.rules.model.notes import Note
from p2pfl.epochs.rules.model.products import MatrixPlace
from p2pfl.epochs.rules.model.records import Proof, pack, unpacker
from p2pfl.errors import WireError

VALUES_MAX = 1 << 21
"""The single values of one update."""
BYTES_MAX = UPDATES_BYTES_MAX // 2

type Stream = tuple[str, int]
"""The updates of one author since one of its starts."""
_Data = Annotated[bytes, packed(BYTES_MAX)]
_Point = Annotated[int, count_to(62)]


class LogEntry(NamedTuple):
    """The name of an update, and what its stream has done up to and with it.

    Attributes:
        author: see `trainers.key_of`.
        start: tells the author's streams apart, and grows with each.
        number: from 1, within the stream.
        epochs, epoch_batches: the author's plan at the time; 0 in a run that 0.9 has begun.
        reached: the progress at which the author last trained.
        idle_from, idle_until: its latest long absence; see `shortfall.py`.
        is_last: the author has stopped training.
        missed: how much of the run up to `reached` this stream had no part in.
    """

    author: Annotated[str, matches("[0-9a-f]{8}")]
    start: Count
    number: Annotated[int, count_to(31)]
    epochs: Annotated[int, count_to(40)] = 0
    epoch_batches: Annotated[int, count_to(40)] = 0
    batches: Annotated[int, count_to(50)] = 0
    reached: _Point = 0
    idle_from: _Point = 0
    idle_until: _Point = 0
    is_last: Annotated[bool, flag] = False
    missed: Annotated[_Point, ADDED] = 0

    @property
    def stream(self) -> Stream:
        """That of the update."""
        return self.author, self.start


class Content(NamedTuple):
    """What an update carries.

    Attributes:
        size: the number of single values.
        step: of which they are multiples; the author's weight is in it.
        statistics: float32 that are added to the last values of the model.
        moments: see `SharedMoments.take_means` and `pack_moments`.
        factors: see `pack_products`.
        lag: if its author is far from its neighbours, the batches by which they hear it late.
    """

    size: Count = 0
    step: Real = 0.0
    gaps: _Data = b""
    multiples: _Data = b""
    statistics: _Data = b""
    moments: _Data = b""
    factors: _Data = b""
    note: Annotated[Note | None, optional(parsed(Note))] = None
    lag: Annotated[int, count_to(50)] = 0


class BatchStatistics(NamedTuple):
    """What the BatchNorm layers of an author have seen in one span of the run.

    Attributes:
        begin, end: the batches of all members together, as far as the author knew them.
        values: float16; each channel's mean divided by its deviation, and then the logarithm of
            each deviation.
        means: float32; those that are too many deviations from zero for `values`, as in a constant
            column. They have a signature of their own.
    """

    begin: _Point
    end: _Point
    values: _Data
    proof: Proof = b""
    means: Annotated[_Data, ADDED] = b""
    means_proof: Proof = b""


class PackedUpdate(NamedTuple):
    """What travels.

    A node checks `proof` against the fields of the content that its release knows. So a later
    addition stands outside the content, and has a signature of its own.
    """

    entry: Annotated[LogEntry, parsed(LogEntry)]
    content: Annotated[Content, parsed(Content)]
    proof: Proof = b""
    batch_statistics: Annotated[
        BatchStatistics | None, optional(parsed(BatchStatistics)), ADDED
    ] = None


class Change(NamedTuple):
    """An update as it is added."""

    entry: LogEntry
    move: Move
    statistics: Vector
    moments: bytes
    lag: int = 0
    batch_statistics: BatchStatistics | None = None


unpack_update = unpacker(PackedUpdate)


def values_of(multiples: Integers, step: float) -> Vector:
    """Return what an update adds; every machine rounds this product alike."""
    return (multiples * step).astype(np.float32)


def encode(at: Integers, multiples: Integers, step: float) -> Content:
    """Return the content that adds `multiples` x `step`, none of them 0, at rising places."""
    signed = 2 * np.abs(multiples) - 2 + (multiples < 0)
    return Content(at.size, step, pack_numbers(np.diff(at, prepend=-1) - 1), pack_numbers(signed))


def pack_update(
    entry: LogEntry, content: Content, batch_statistics: BatchStatistics | None = None
) -> bytes:
    """Serialise an update."""
    return pack(PackedUpdate(entry, content, b"", batch_statistics))


def decode(
    update: PackedUpdate,
    size: int,
    statistics: int | None = None,
    matrices: Container[MatrixPlace] | None = None,
) -> Change:
    """Check an update for a model of so many values, and of so many statistics among them.

    Raises:
        WireError: it is malformed, or too large; the text names its author.
    """
    try:
        move = _move(update.content, size - (statistics or 0))
        products = unpack_products(update.content.factors, size, matrices)
        moments = unpack_moments(update.content.moments)
        measured = _statistics(update.content, size, statistics)
    except WireError as error:
        raise WireError(f"update {update.entry.number} of {update.entry.author}: {error}") from None
    return Change(
        update.entry,
        move._replace(products=products),
        measured,
        moments,
        update.content.lag,
        update.batch_statistics,
    )


def _move(content: Content, size: int) -> Move:
    if content.size > (most := min(size, VALUES_MAX)):
        raise WireError(f"it has {content.size} values, expected at most {most}")
    if not content.size:
        return NO_MOVE
    at = np.cumsum(unpack_numbers(content.gaps, content.size) + 1) - 1
    if at[-1] >= size:
        raise WireError(f"it changes value {at[-1]}, but the model has {size}")
    signed = unpack_numbers(content.multiples, content.size)
    largest = (int(signed.max()) // 2 + 1) * content.step
    if content.step % UNIT or largest > 4 * WEIGHT_MAX:
        raise WireError(f"it adds up to {largest:g}, expected small multiples of {UNIT:g}")
    return Move(at, values_of(((signed >> 1) + 1) * (1 - 2 * (signed & 1)), content.step))


def _statistics(content: Content, size: int, expected: int | None) -> Vector:
    count, rest = divmod(len(content.statistics), 4)
    if rest or count > size or (expected is not None and count not in (0, expected)):
        raise WireError(f"its statistics have {len(content.statistics)} bytes")
    values = np.frombuffer(content.statistics, "<f4")
    if values.size and not (np.abs(values).max() <= 4 * WEIGHT_MAX):
        raise WireError("its statistics are not finite, or too large")
    return on_grid(values)
