"""The device of these tests: the stand-in, or a real GPU under `make test-gpu`."""

import os
from contextlib import contextmanager, nullcontext

import torch

from tests.accelerator import standin

IS_REAL = bool(os.environ.get("TEST_ON_GPU"))
NAME = "cuda" if IS_REAL else standin.NAME

_BUSY_CYCLES = 2_000_000_000
"""About a second, in which another stream overtakes what is queued behind them."""


def what_is_missing():
    """Return why torch has no GPU; empty if it has one."""
    if not torch.backends.cuda.is_built():
        return f"torch {torch.__version__} is built without CUDA; install a build with it"
    if not torch.cuda.is_available():
        return f"torch {torch.__version__} finds none; check nvidia-smi and CUDA_VISIBLE_DEVICES"
    return ""


class Gpu:
    """Offers what tests use of the `StandIn`, but counts nothing and lacks no operator."""

    def __init__(self):
        torch.backends.cudnn.allow_tf32 = False  # the tests compare with the CPU's results
        torch.backends.cudnn.deterministic = True

    def counting(self):
        return nullcontext(standin.Usage())

    def captured(self, work):
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
            result = work()
        return result, graph.replay

    @contextmanager
    def side_stream(self):
        torch.cuda.synchronize()
        with torch.cuda.stream(torch.cuda.Stream()):
            torch.cuda._sleep(_BUSY_CYCLES)
            yield
        torch.cuda.synchronize()
