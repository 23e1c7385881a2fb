"""The `Arrays` of an accelerator, on which gossip computes beside the training.

All of that work goes to a stream of its own, from whichever thread. So it runs in the order in
which it was asked for, and the node never waits behind a script's steps or its evaluation. The
thread that trains joins the two streams whenever it moves weights between the model and the node.

An operation that fails there, for lack of memory or of a kernel, is done by the CPU. So a flow is
never half applied, and the node can move to the host at its next update (`placement.py`). If
the device does not even give the operands back, as after a wrong index, that is a `DeviceError`.
"""

from __future__ import annotations

import ctypes
import math
import sys
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map

from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.arrays import Array, Arrays
from p2pfl.errors import DeviceError, is_out_of_memory
from p2pfl.learning.data.loader import as_tensor
from p2pfl.learning.pytorch.bus import download

_CAPTURE_MODE_THREAD_LOCAL = 1


class DeviceArrays(Arrays):
    """Computes with torch on this device; `Arrays` describes each method.

    Args:
        has_stream: False leaves the work on the script's stream, for use by its own thread alone.
    """

    xp = torch
    batch = 1 << 24
    codec_batch = 1 << 23

    def __init__(self, device: torch.device, *, has_stream: bool = True) -> None:
        self.device = device
        self._backend: Any = torch.get_device_module(device)
        self._stream: Any = self._backend.Stream(device, priority=-1) if has_stream else None
        self._is_cuda = device.type == "cuda" and torch.version.cuda is not None
        self._fallback = _CpuFallback()
        self._of_thread = threading.local()
        self._constants: dict[int, Tensor] = {}
        self._segments: dict[tuple[int, ...], tuple[int, Tensor]] = {}

    @property
    def fault(self) -> str:
        """Why the CPU has had to do an operation; empty if it never has."""
        return self._fallback.fault

    @contextmanager
    def working(self) -> Iterator[None]:
        """Use the node's stream, and none of the modes that a script has set for its thread."""
        if getattr(self._of_thread, "is_working", False):
            yield
            return
        with ExitStack() as stack:
            if self._is_cuda:
                stack.enter_context(_ignoring_captures())
            if self._stream is not None:
                # or leaving the stream would select GPU 0 in this thread, and take memory there
                stack.enter_context(self._backend.device(self.device))
                stack.enter_context(self._backend.stream(self._stream))
            if torch.is_autocast_enabled(self.device.type):
                stack.enter_context(torch.autocast(self.device.type, enabled=False))
            if torch.is_inference_mode_enabled():
                stack.enter_context(torch.inference_mode(False))
            stack.enter_context(torch.no_grad())
            stack.enter_context(self._fallback)
            stack.callback(setattr, self._of_thread, "is_working", False)
            self._of_thread.is_working = True
            yield

    @contextmanager
    def between_steps(self) -> Iterator[None]:
        """As `working`, in the thread that trains: after its earlier work, and before its later."""
        training = self._backend.current_stream(self.device)
        self._stream.wait_stream(training)
        try:
            with self.working():
                yield
        finally:
            training.wait_stream(self._stream)

    def stepwise[Y, R](self, work: Generator[Y, None, R]) -> Generator[Y, None, R]:
        """See `Arrays`."""
        while True:
            with self.working():
                try:
                    step = next(work)
                except StopIteration as stop:
                    result: R = stop.value
                    return result
            yield step

    # --- to and from the host ---------------------------------------------------------------------

    def put(self, values: Array) -> Array:
        """A tensor is there already."""
        if isinstance(values, Tensor):
            return values
        with self.working():
            # CUDA has read pageable memory by the time that it returns, and so need not wait
            return as_tensor(values).to(self.device, non_blocking=self._is_cuda, copy=True)

    def get(self, values: Array) -> NDArray[Any]:
        """An array of numpy is there already."""
        if not isinstance(values, Tensor):
            return np.asarray(values)
        with self.working():
            return values.to("cpu", copy=True).numpy()

    def get_all(self, arrays: Sequence[Array]) -> Sequence[NDArray[Any]]:
        """See `Arrays`."""
        with self.working():
            return download(arrays)

    def get_into(self, values: Array, out: Vector) -> None:
        """See `Arrays`."""
        with self.working():
            torch.from_numpy(out).copy_(values)

    def on_host(self, values: Any) -> Any:
        """See `Arrays`."""
        return _OnHost(values, self)

    def constant(self, table: NDArray[Any]) -> Array:
        """See `Arrays`."""
        if id(table) not in self._constants:
            self._constants[id(table)] = self.put(table)
        return self._constants[id(table)]

    # --- new arrays -------------------------------------------------------------------------------

    def halves(self, size: int) -> Array:
        """See `Arrays`."""
        return torch.zeros(size, dtype=torch.bfloat16, device=self.device)

    def estimate(self, size: int, *, is_halved: bool) -> Array:
        """It has float32, since each step would otherwise have to widen it."""
        return self.zeros(size)

    def estimate_of(self, values: Vector, *, is_halved: bool) -> Array:
        """See `estimate`."""
        return self.put(values)

    def copy(self, values: Array) -> Array:
        """See `Arrays`."""
        return values.clone()

    def cast(self, values: Array, dtype: Any) -> Array:
        """See `Arrays`."""
        return values.to(dtype)

    # --- arithmetic -------------------------------------------------------------------------------

    def look_up(self, table: NDArray[Any], rows: int | NDArray[np.uint8]) -> Array:
        """See `Arrays`."""
        return self.constant(table)[rows if isinstance(rows, int) else self.put(rows).int()]

    def split(self, values: Array, sizes: Sequence[int]) -> Sequence[Array]:
        """See `Arrays`."""
        return list(values.split_with_sizes(sizes))

    def matmul(self, a: Array, b: Array) -> Array:
        """TF32 can be switched off only for all threads, so float64 takes its place."""
        if self.device.type == "cuda" and torch.backends.cuda.matmul.fp32_precision == "tf32":
            return (a.double() @ b.double()).to(a.dtype)
        return a @ b

    def add_product(self, matrix: Array, a: Array, b: Array, times: float) -> None:
        """See `Arrays`."""
        matrix.addmm_(a, b, alpha=times)

    def inverse_cholesky(self, grams: Array) -> Array:
        """See `Arrays`."""
        lower = torch.linalg.cholesky_ex(grams)[0]  # `cholesky` would wait for the outcome
        identity = torch.eye(grams.shape[1], dtype=grams.dtype, device=self.device)
        return torch.linalg.solve_triangular(lower, identity, upper=False)

    def squared(self, values: Array) -> Any:
        """See `Arrays`."""
        return torch.dot(values, values)

    def norms(self, values: Array, ends: tuple[int, ...]) -> Array:
        """See `Arrays`."""
        width, rows = self._in_rows(ends)
        squares = values.square().view(-1, width).sum(1)
        return torch.segment_reduce(squares, "sum", lengths=rows, unsafe=True).sqrt()

    def shorten(
        self, values: Array, ends: tuple[int, ...], limits: Array, times: float = 1.0
    ) -> None:
        """See `Arrays`."""
        (width, rows), lengths = self._in_rows(ends), self.norms(values, ends)
        factors = torch.where(lengths > limits, limits / lengths, 1) * times
        of_rows = factors.repeat_interleave(rows, output_size=ends[-1] // width)
        values.view(-1, width).mul_(of_rows[:, None])

    def _in_rows(self, ends: tuple[int, ...]) -> tuple[int, Tensor]:
        """Return the widest rows of which these segments consist, and how many each has."""
        if ends not in self._segments:
            width = math.gcd(*ends)
            self._segments[ends] = width, self.put(np.diff(ends, prepend=0) // width)
        return self._segments[ends]

    def clear(self, values: Array, where: Array) -> None:
        """See `Arrays`."""
        values.masked_fill_(where, 0)

    def finite_or_zeros(self, values: Array) -> Array:
        """See `Arrays`."""
        return torch.where(self.squared(values).isfinite(), values, 0)


class _OnHost:
    """Values on a device, whose slices cross the bus as they are read and written."""

    def __init__(self, values: Any, arrays: DeviceArrays) -> None:
        self._values, self._arrays = values, arrays

    @property
    def size(self) -> int:
        return len(self._values)

    def blocks(self, at: slice) -> Any:
        """See `Part`."""
        return self._values.blocks(at)

    def __getitem__(self, at: Any) -> Vector:
        with self._arrays.working():
            return self._arrays.get(self._values[at])

    def __setitem__(self, at: slice, values: Vector) -> None:
        with self._arrays.working():
            self._values[at] = self._arrays.put(values)


class _CpuFallback(TorchFunctionMode):
    """Repeats on the CPU what has failed on the device; new tensors then stay on the CPU."""

    fault = ""

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        try:
            return func(*args, **kwargs or {})
        except (RuntimeError, TypeError) as error:
            fault = _first_line(error)
        copies: list[tuple[Tensor, Tensor, int]] = []

        def on_cpu(value: Any) -> Any:
            if isinstance(value, torch.device):
                return torch.device("cpu")
            if not isinstance(value, Tensor) or value.is_cpu:
                return value
            copy = _rescued(value)
            copies.append((value, copy, copy._version))
            return copy

        result = func(*tree_map(on_cpu, args), **tree_map(on_cpu, kwargs or {}))
        self.fault = self.fault or fault
        for original, copy, version in copies:
            if copy._version != version:
                original.copy_(copy)
                result = original if result is copy else result
        return result


def _rescued(values: Tensor) -> Tensor:
    """Return a copy on the CPU, or raise a `DeviceError`."""
    try:
        return values.cpu()
    except RuntimeError as error:
        if is_out_of_memory(error):
            raise
        raise DeviceError(
            f"{values.device} has failed ({_first_line(error)}), and the node's previous "
            "checkpoint is intact; most often a label or an index is out of range, which a run on "
            "the CPU names with its line"
        ) from None


@contextmanager
def _ignoring_captures() -> Iterator[None]:
    """Let this thread allocate and wait while another captures a CUDA graph.

    By default, either would fail and spoil the capture. Torch has no call for this.
    """
    exchange, mode = _exchange_capture_mode(), ctypes.c_int(_CAPTURE_MODE_THREAD_LOCAL)
    exchange(ctypes.byref(mode))
    try:
        yield
    finally:
        exchange(ctypes.byref(mode))


@cache
def _exchange_capture_mode() -> Callable[[Any], int]:
    driver = ctypes.PyDLL("nvcuda.dll" if sys.platform == "win32" else "libcuda.so.1")
    return driver.cuThreadExchangeStreamCaptureMode


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0].partition(". ")[0] or type(error).__name__
