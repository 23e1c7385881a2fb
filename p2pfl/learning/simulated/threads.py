"""Limits BLAS to one thread, which makes small matrix products faster and reproducible.

OpenBLAS splits a product over the cores it finds, which changes the order of the sums, and makes a
busy machine wait for its threads (one virtual second of eight nodes: 0.2 s, or 14 s beside two
busy loops). Torch has a switch of its own.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from p2pfl.learning.torch_threads import torch_threads_restored


@contextmanager
def one_thread() -> Iterator[None]:
    """Let numpy's matrix products use one thread in here."""
    from threadpoolctl import threadpool_limits

    with threadpool_limits(limits=1, user_api="blas"), torch_threads_restored():
        yield
