"""Matrix products in tiles that are too small for BLAS to wake its threads.

Those threads wait for each other, and spin beside the ones that train. On a device whose cores are
busy, a product then takes many times as long, and the node stands still meanwhile. A limit on
BLAS's threads would hold for the whole process, and so for a user's own training too.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters.parameters import chunks

_ONE_THREAD = 1 << 18
"""The most multiplications that OpenBLAS leaves to the calling thread."""


def matmul[T: np.floating](a: NDArray[T], b: NDArray[T]) -> NDArray[T]:
    """Return `a @ b`, computed by the calling thread alone; that is fastest for a tall `a`.

    Both may be stacks of matrices.
    """
    (rows, inner), columns = a.shape[-2:], b.shape[-1]
    if rows * inner * columns <= _ONE_THREAD:
        product: NDArray[T] = a @ b
        return product
    if a.ndim > 2:
        products = [matmul(one, other) for one, other in zip(a, b, strict=True)]
        return products[0][None] if len(a) == 1 else np.stack(products)
    if (height := _ONE_THREAD // (inner * columns) // 4 * 4) and rows >= min(inner, columns):
        out, whole = np.empty((rows, columns), a.dtype), rows - rows % height
        stacked = out[:whole].reshape(-1, height, columns)
        np.matmul(a[:whole].reshape(-1, height, inner), b, out=stacked)
        if whole < rows:
            np.matmul(a[whole:], b, out=out[whole:])
        return out
    if inner > columns:
        product = matmul(a[:, : inner // 2], b[: inner // 2])
        product += matmul(a[:, inner // 2 :], b[inner // 2 :])
        return product
    out = np.empty((rows, columns), a.dtype)
    for at in chunks(columns, max(_ONE_THREAD // (rows * inner) // 16, 1) * 16):
        np.matmul(a, b[:, at], out=out[:, at])
    return out
