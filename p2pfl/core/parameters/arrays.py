"""The arithmetic on a whole model, wherever that lies.

Gossip's update, low rank and mean are written once, against `Arrays`. This class does the work with
numpy on the host, and `learning/pytorch/device_arrays.py` with torch on an accelerator. Code that
is to run on both keeps to three rules:

- It uses only what numpy and torch spell alike, through `Arrays.xp`: `len(a)` and not `a.size`.
- It runs inside `Arrays.working`, or as work that `Arrays.stepwise` has wrapped.
- It keeps factors in arrays. Each `float`, `bool` and `Arrays.get` makes the host wait.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters.halves import Halves, zeros
from p2pfl.core.parameters.matmul import matmul
from p2pfl.core.parameters.parameters import CHUNK, Vector, read_only, squared

type Array = Any
"""A numpy array or a tensor, as some `Arrays` have made it; float32 unless more is said."""

_NO_CONTEXT = nullcontext()


class Arrays:
    """The operations that numpy and torch do not spell alike, as numpy does them.

    Attributes:
        xp: the module with all other operations.
        device: for the functions of `xp` that make an array.
        batch: the values that are worked on at once, a multiple of `CHUNK`.
        codec_batch: the same for the near codec, which needs many arrays of that size.
    """

    xp: Any = np
    device: Any = "cpu"
    batch = CHUNK
    codec_batch = 1 << 14

    def working(self) -> AbstractContextManager[None]:
        """Give a block in which the calling thread may compute; it must not yield or await."""
        return _NO_CONTEXT

    def stepwise[Y, R](self, work: Generator[Y, None, R]) -> Generator[Y, None, R]:
        """Return this work with each of its steps inside `working`."""
        return work

    # --- to and from the host; these may be called anywhere ---------------------------------------

    def put(self, values: NDArray[Any]) -> Array:
        """Return an array of the host as one of these; that may be the array itself."""
        return values

    def get(self, values: Array) -> NDArray[Any]:
        """Return one of these as an array of the host; that may be the array itself."""
        found: NDArray[Any] = values
        return found

    def get_all(self, arrays: Sequence[Array]) -> Sequence[NDArray[Any]]:
        """As `get` for each, with a single wait."""
        return arrays

    def get_into(self, values: Array, out: Vector) -> None:
        """Copy one of these into an array of the host."""
        out[:] = values

    def on_host(self, values: Any) -> Any:
        """Return what reads and writes slices of these values as arrays of the host."""
        return values

    def constant(self, table: NDArray[Any]) -> Array:
        """As `put`, for an array that lasts as long as the process and never changes."""
        return table

    # --- new arrays -------------------------------------------------------------------------------

    def empty(self, size: int) -> Array:
        """Return (size,) values that are not set."""
        return self.xp.empty(size, dtype=self.xp.float32, device=self.device)

    def zeros(self, size: int) -> Array:
        """Return (size,) zeros."""
        return self.xp.zeros(size, dtype=self.xp.float32, device=self.device)

    def halves(self, size: int) -> Array:
        """Return (size,) zeros in 16 bits, which may only be added to and read by slices."""
        return Halves(size)

    def estimate(self, size: int, *, is_halved: bool) -> Array:
        """Return (size,) zeros of an `Estimate`."""
        return zeros(size, is_halved=is_halved)

    def estimate_of(self, values: Vector, *, is_halved: bool) -> Array:
        """Return an `Estimate` with these values of the host."""
        return Halves.of(values) if is_halved else values

    def copy(self, values: Array) -> Array:
        """Return an equal array."""
        return values.copy()

    def cast(self, values: Array, dtype: Any) -> Array:
        """Return the values in a type of `xp`."""
        return values.astype(dtype)

    # --- arithmetic -------------------------------------------------------------------------------

    def look_up(self, table: NDArray[Any], rows: int | NDArray[np.uint8]) -> Array:
        """Return some rows of a `constant`, whose numbers are on the host."""
        return table[rows]

    def split(self, values: Array, sizes: Sequence[int]) -> Sequence[Array]:
        """Return views of consecutive pieces, which cover the values."""
        return [values[start:stop] for start, stop in pairwise(accumulate(sizes, initial=0))]

    def matmul(self, a: Array, b: Array) -> Array:
        """Return `a @ b` in the full precision of their type, whatever a script has set."""
        return matmul(a, b)

    def add_product(self, matrix: Array, a: Array, b: Array, times: float) -> None:
        """Add a multiple of `a @ b` in place; their values may be rounded to 11 bits for that."""
        matrix += times * self.matmul(a, b)

    def inverse_cholesky(self, grams: Array) -> Array:
        """Return the inverse of the lower factor of each positive definite matrix, (k, n, n)."""
        return np.linalg.inv(np.linalg.cholesky(grams))

    def squared(self, values: Array) -> Any:
        """Return the squared l2 norm of (n,) values, as a float or an array without axes."""
        return squared(values)

    def norms(self, values: Array, ends: tuple[int, ...]) -> Array:
        """Return the l2 norm of each of the consecutive segments that end at these places."""
        if len(ends) == 1:
            return np.array([math.sqrt(squared(values))])
        return np.sqrt([squared(values[start:stop]) for start, stop in pairwise((0, *ends))])

    def shorten(
        self, values: Array, ends: tuple[int, ...], limits: Array, times: float = 1.0
    ) -> None:
        """Scale each such segment in place so that its norm is within its limit, and by `times`."""
        for (start, stop), limit in zip(pairwise((0, *ends)), limits.tolist(), strict=True):
            part = values[start:stop]
            length = math.sqrt(squared(part))
            if (factor := times * limit / length if length > limit else times) != 1:
                part *= factor

    def clear(self, values: Array, where: Array) -> None:
        """Set some values to zero."""
        np.copyto(values, 0, where=where)

    def finite_or_zeros(self, values: Array) -> Array:
        """Return (n,) values if their norm is finite, and else as many zeros."""
        return values if math.isfinite(squared(values)) else np.zeros_like(values)


HOST = Arrays()


def chunk_ends(size: int) -> tuple[int, ...]:
    """Return where the chunks in a batch of so many values end."""
    return (*range(CHUNK, size, CHUNK), size)


class Placed:
    """A model's values where some `Arrays` compute, with a copy on the host for all who only read.

    Args:
        values: (d,) float32 on the host, which are owned from now on.
        there: what stands for them, if they need not be put there.

    Attributes:
        values: to be changed in place.
        writes: whoever has changed them raises it.
        view: what `read` returns, which may be out of date until then.
    """

    def __init__(self, values: Vector, arrays: Arrays = HOST, there: Array = None) -> None:
        self.arrays = arrays
        self.values: Array = arrays.put(values) if there is None else there
        self._on_host, self.view = values, read_only(values)
        self.writes = self._read = 0

    @classmethod
    def blank(cls, size: int, arrays: Arrays) -> Placed:
        """Return so many values that are not set."""
        with arrays.working():
            return cls(HOST.empty(size), arrays, None if arrays is HOST else arrays.empty(size))

    def read(self) -> Vector:
        """Return a read-only view on the host, which is always the same object.

        It follows changes in place: at once on the host, and from a device with each call.
        """
        if self.arrays is not HOST and (writes := self.writes) != self._read:
            self.arrays.get_into(self.values, self._on_host)
            self._read = writes
        return self.view

    def placed_on(self, arrays: Arrays) -> Placed:
        """Return the same values elsewhere, in place of these."""
        self.read()
        return Placed(self._on_host, arrays)
