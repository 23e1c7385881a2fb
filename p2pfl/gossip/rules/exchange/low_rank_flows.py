"""The work of a low-rank exchange: the request, the responder's half and the initiator's.

A payload is small, and the work on it goes over the whole model. So it begins once the payload is
whole, and yields between batches. A flow is applied in full or not at all. Its caller wraps all
work in `Arrays.stepwise`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.codecs import TERNARY, Bytes, Encoded, codec_of, near
from p2pfl.core.exchange.mixing import FlowNorm, Mixing
from p2pfl.core.parameters import Vector, chunks, squared
from p2pfl.core.parameters.arrays import HOST, Array, Arrays
from p2pfl.core.parameters.parts import BLOCK, FlowWatcher
from p2pfl.gossip.rules.low_rank import basis
from p2pfl.gossip.rules.low_rank.directions import Side
from p2pfl.gossip.rules.low_rank.shapes import Shapes

type Work = Generator[None, None, bool]
"""Returns whether the flow was admitted."""


class Asked(NamedTuple):
    """What the initiator needs to apply the reply to its request.

    Attributes:
        codes: of the bases; they are kept for as long as the exchange is open.
        bases: decoded, while it is in flight.
    """

    side: Side
    codes: Bytes
    bases: list[Array]


class Receiver(NamedTuple):
    """One end of a flow; see `mixing.add_flow_step` for the attributes."""

    x: Array
    norm: FlowNorm
    watchers: Sequence[FlowWatcher]
    taken: float
    arrays: Arrays = HOST


def request_work(asked: Asked, x: Array, out: Bytes, rng: np.random.Generator) -> Generator[None]:
    """Write the request of x, (d,) float32, and fill in `asked`."""
    side, shapes, arrays = asked.side, asked.side.shapes, asked.side.arrays
    basis.encode(shapes, side.bases, asked.codes, arrays)
    out[shapes.basis_at] = asked.codes
    asked.bases[:] = bases = yield from basis.decoded(shapes, asked.codes, arrays)
    projection = yield from basis.projected(shapes, bases, x, arrays)
    blocks = out[shapes.blocks_at].view(near.REQUEST)
    for at in chunks(shapes.values, arrays.codec_batch):
        if at.start:
            yield
        ranges = side.ranges.of_blocks[_blocks(at)]
        near.encode_request(projection[at], ranges, rng, blocks[_blocks(at)], arrays)
    if (statistics := out[shapes.statistics_at].view("<f4")).size:
        statistics[:] = arrays.get(x[shapes.statistics])


def answer(shapes: Shapes, request: Bytes, weight: float, end: Receiver, out: Bytes) -> Work:
    """Mix a request into the responder's model, and write the flow into the zeroed reply `out`."""
    arrays = end.arrays
    bases = yield from basis.decoded(shapes, request[shapes.basis_at], arrays)
    projection = yield from basis.projected(shapes, bases, end.x, arrays)
    reply, asked = np.zeros_like(out), request[shapes.blocks_at].view(near.REQUEST)
    blocks, statistics = _parts_of(shapes, reply)
    for at in chunks(shapes.values, arrays.codec_batch):
        if at.start:
            yield
        flow = blocks.view(near.REPLY)[_blocks(at)]
        near.encode_reply(asked[_blocks(at)], projection[at], weight, flow, arrays)
    if statistics.size:
        with np.errstate(over="ignore", invalid="ignore"):
            moved = request[shapes.statistics_at].view("<f4") - arrays.get(end.x[shapes.statistics])
            moved *= np.float32(weight * near.CARRIED)  # as far as the other values go
        statistics[:] = moved.view(np.uint32) >> 16
    if (flows := (yield from _decoded(shapes, reply, end))) is None:
        return False
    out[:] = reply
    yield from _apply(shapes, bases, *flows, end, 1)
    return True


def subtract(asked: Asked, reply: Bytes, end: Receiver, close: Callable[[], None]) -> Work:
    """Subtract a reply's flow from the initiator's model, and `close` its exchange."""
    shapes, ranges = asked.side.shapes, asked.side.ranges
    bases = list(asked.bases) if asked.side.arrays is end.arrays else []
    bases = bases or (yield from basis.decoded(shapes, asked.codes, end.arrays))
    flows = yield from _decoded(shapes, reply, end)
    if flows is not None:
        blocks = _parts_of(shapes, reply)[0].view(near.REPLY)
        ranges.update(np.arange(len(blocks)), blocks)
        yield from _apply(shapes, bases, *flows, end, -1)
    close()
    return flows is not None


def _blocks(at: slice) -> slice:
    return slice(at.start // BLOCK, -(-at.stop // BLOCK))


def _parts_of(shapes: Shapes, reply: Bytes) -> tuple[Bytes, NDArray[np.uint16]]:
    """A reply's ternary blocks, and the flow of its statistics."""
    split = codec_of(TERNARY).nbytes(shapes.values)
    return reply[:split], reply[split:].view("<u2")


def _decoded(
    shapes: Shapes, reply: Bytes, end: Receiver
) -> Generator[None, None, tuple[Array, Vector] | None]:
    """Return the flows of the projection and the statistics; None if the norm is not admitted."""
    (blocks, halves), arrays = _parts_of(shapes, reply), end.arrays
    statistics = (halves.astype(np.uint32) << 16).view(np.float32)
    flow, size = arrays.empty(shapes.values), math.inf
    if near.is_finite_reply(blocks):
        ternary = Encoded(TERNARY, shapes.values, blocks)
        for at in chunks(shapes.values, arrays.codec_batch):
            if at.start:
                yield
            flow[at] = near.decode_reply(ternary.chunk(at), at.stop - at.start, arrays)
        size = float(arrays.squared(flow)) + squared(statistics)
    if not math.isfinite(size):
        end.norm.is_cut = True
        return None
    return (flow, statistics) if end.norm.try_add(size) else None


def _apply(
    shapes: Shapes,
    bases: Sequence[Array],
    flow: Array,
    statistics: Vector,
    end: Receiver,
    sign: int,
) -> Iterator[None]:
    def move(at: slice, values: Array) -> None:
        part, share = end.x[at], values if end.taken == 1 else values * float(end.taken)
        if sign > 0:
            part += share
        else:
            part -= share
        for watch in end.watchers:
            watch(at, values, sign)

    for at, values in basis.lifted(shapes, bases, flow, end.arrays):
        if at.start:
            yield
        move(at, values)
    if statistics.size:
        move(shapes.statistics, end.arrays.put(statistics))


class WholeMixing(Mixing):
    """A `Mixing` whose work begins once all of its payload is there, and is then finished."""

    __slots__ = ("_has_begun", "_work")

    def __init__(self, payload: Encoded, work: Work, finalize: Callable[[bool], None]) -> None:
        super().__init__(payload, None, finalize)
        self._work, self._has_begun = work, False

    def advance(self, received: int) -> int:
        """See `Mixing`; no byte is final before the end."""
        if received < self._payload.nbytes:
            return 0
        for _ in self:
            pass
        return self._payload.nbytes

    def abort(self) -> None:
        """Leave the model as it is, or finish what has begun."""
        if self._has_begun:
            self.advance(self._payload.nbytes)
        super().abort()

    def __iter__(self) -> Iterator[None]:
        """Do the rest of the work, one chunk per step."""
        while not self.is_over:
            try:
                self._next_chunk()
            except Exception as error:
                self._end(error)
                raise
            yield

    def _next_chunk(self) -> None:
        size = self._payload.size
        if not self._has_begun and self.check_chunk and not self.check_chunk(slice(0, size)):
            self._end(None)
            return
        self._has_begun = True
        try:
            next(self._work)
        except StopIteration as stop:
            self.done, self._is_stopped = size, not stop.value
            self._end(None)
