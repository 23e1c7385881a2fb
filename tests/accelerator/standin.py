"""A strict stand-in for an accelerator, which works with the CPU build of torch.

After `install()`, `torch.accelerator` finds the device "standin". Its tensors are in the CPU's
memory, and the CPU's kernels compute on them. Like a GPU, it refuses `.numpy()` and operands on two
devices, and draws from a generator of its own. It has CUDA's rules for graphs and streams,
and cuDNN's for recurrent layers. It has no queue, no memory limit and no rounding of its own, so it
shows nothing about speed, memory or a real device's kernels.

torch cannot remove a device, so only a process that is meant to have it may install it.
"""

import ctypes
import threading
import time
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cache, partial

import torch
from torch.utils import backend_registration, dlpack
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

NAME = "standin"

_KEYS = torch._C.DispatchKey
_DLPACK_CPU, _DLPACK_EXTENSION = 1, 12
_TAKE_CPU_INDICES = ("index", "index_put_", "_index_put_impl_")
_WITHOUT_FALLBACK = (
    "convolution",
    "convolution_backward",
    "native_group_norm",
    "native_layer_norm",
)
_AUTOCAST = {"linear": None, "conv2d": None, "matmul": None, "cross_entropy_loss": torch.float32}
"""The type that these compute in under autocast; None is the one that was asked for."""


@dataclass(eq=False)
class Usage:
    """What the device was asked for.

    Attributes:
        bytes_up, bytes_down: copied to it, and from it.
        waits: how often the host needed a result, for which a GPU would empty its queue.
        threads: the names of those that have used it, without autograd's own.
        kernel_s: the CPU time of its kernels, and of this class's own work around them.
    """

    bytes_up: int = 0
    bytes_down: int = 0
    waits: int = 0
    threads: set = field(default_factory=set)
    kernel_s: float = 0.0


class Stream:
    """Knows what it has waited for: `seen` has, for each stream, a count of its kernels."""

    def __init__(self, device=None, priority=0):
        self.seen = {self: 1}

    def wait_stream(self, other):
        for stream, count in list(other.seen.items()):
            self.seen[stream] = max(self.seen.get(stream, 0), count)


class StandIn(backend_registration._DummyBackendModule):
    """The module `torch.standin`.

    Attributes:
        has_float64: False refuses that type, as Apple's MPS does.
        missing: the names of operators that it has no kernel for.
        races: those of kernels whose operands another stream may not have finished with.
        wakes_first_device: a thread has used a stream without selecting its device. At the end of
            that block, CUDA would make a context on GPU 0.
    """

    def __init__(self):
        self.has_float64 = True
        self.missing = ()
        self.races = []
        self.wakes_first_device = False
        self._generator = torch.Generator()
        self._generator.seed()
        self._usages = []
        self._tape = self._before_capture = None
        self._on_side_stream = self._busy_thread = None
        self._default_stream, self._of_thread = Stream(), threading.local()
        self._done = Stream()

    Stream = Stream

    def current_stream(self, device=None):
        return getattr(self._of_thread, "stream", self._default_stream)

    @contextmanager
    def device(self, device):
        before, self._of_thread.device = getattr(self._of_thread, "device", None), device
        try:
            yield
        finally:
            self._of_thread.device = before

    @contextmanager
    def stream(self, stream):
        self.wakes_first_device |= getattr(self._of_thread, "device", None) is None
        before, self._of_thread.stream = self.current_stream(), stream
        try:
            yield
        finally:
            self._of_thread.stream = before

    def _order(self, name, read, written):
        """Note a kernel on the present stream, and whether it is one of the `races`."""
        stream = self.current_stream()
        count = stream.seen[stream] = stream.seen[stream] + 1
        for tensor, writes in (*((one, False) for one in read), *((one, True) for one in written)):
            if tensor.is_cpu:
                continue
            uses = tensor.untyped_storage().__dict__.setdefault("uses", {})
            for (other, has_written), at in list(uses.items()):
                is_over = at <= max(stream.seen.get(other, 0), self._done.seen.get(other, 0))
                if (writes or has_written) and not is_over:
                    self.races.append(name)
            uses[stream, writes] = count

    @contextmanager
    def counting(self):
        """Yield the `Usage` of all threads during the block."""
        self._usages.append(usage := Usage())
        try:
            yield usage
        finally:
            self._usages.remove(usage)

    def captured(self, work):
        """Record the kernels of a function as a CUDA graph does; return its result and a replay."""
        tape = self._tape = []
        before = self._before_capture = []
        try:
            result = work()
        finally:
            self._tape = None
            for tensor, values in reversed(before):  # recording computes nothing
                tensor.copy_(values)

        def replay():
            for operator, args, kwargs, outputs in tape:
                found = operator(*args, **kwargs)
                for output, new in zip(*map(_tensors_in, (outputs, found)), strict=True):
                    output.copy_(new)

        return result, replay

    def is_current_stream_capturing(self):
        return self._tape is not None

    @contextmanager
    def side_stream(self):
        """Refuse other threads while this one has work that it has not waited for."""
        self._on_side_stream = threading.current_thread()
        try:
            yield
        finally:
            self._on_side_stream = self._busy_thread = None

    def mem_get_info(self, device=None):
        return 1 << 40, 1 << 40

    def memory_reserved(self, device=None):
        return 0

    max_memory_allocated = memory_reserved

    def get_per_process_memory_fraction(self, device=None):
        return 1.0

    def manual_seed(self, seed):
        self._generator.manual_seed(seed)

    manual_seed_all = manual_seed

    def get_rng_state(self, device=None):
        return self._generator.get_state()

    def set_rng_state(self, state, device=None):
        self._generator.set_state(state)

    def get_amp_supported_dtype(self):
        return [torch.bfloat16, torch.float16]

    def register_kernels(self):
        every, aten = self._libraries = [torch.library.Library(n, "IMPL") for n in ("_", "aten")]
        every.fallback(partial(self._timed, self._kernel), "PrivateUse1")
        every.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
        aten.impl("_copy_from", partial(self._timed, self._copy), "PrivateUse1")
        for name in _WITHOUT_FALLBACK:
            operator = getattr(torch.ops.aten, name).default
            aten.impl(name, partial(self._kernel, operator), "PrivateUse1")
        for name, dtype in _AUTOCAST.items():
            operator = getattr(torch.ops.aten, name).default
            aten.impl(name, partial(_autocast, operator, dtype), "AutocastPrivateUse1")
        aten.impl("rnn_tanh.input", _rnn, "AutogradPrivateUse1")
        # `module.to` then keeps the parameters that an optimizer holds, as it does with a GPU
        for key in ("PrivateUse1", "AutogradPrivateUse1"):
            aten.impl("_has_compatible_shallow_copy_type", lambda *_: True, key)

    def _count(self, *, up=0, down=0, waits=False):
        if self._tape is not None and (up or waits):
            raise RuntimeError("operation not permitted when stream is capturing")
        if self._on_side_stream is not None and torch._C._current_graph_task_id() < 0:
            thread = threading.current_thread()
            if self._busy_thread not in (None, thread):
                raise RuntimeError(f"{thread.name} overtakes the work of {self._busy_thread.name}")
            self._busy_thread = None if waits else thread
        if waits:
            self._done.wait_stream(self.current_stream())
        for usage in self._usages:
            usage.bytes_up += up
            usage.bytes_down += down
            usage.waits += waits
            if torch._C._current_graph_task_id() < 0:
                usage.threads.add(threading.current_thread().name)

    def _timed(self, kernel, /, *args, **kwargs):
        if getattr(self._of_thread, "is_timed", False) or not self._usages:
            return kernel(*args, **kwargs)
        began, self._of_thread.is_timed = time.thread_time(), True
        try:
            return kernel(*args, **kwargs)
        finally:
            self._of_thread.is_timed = False
            for usage in self._usages:
                usage.kernel_s += time.thread_time() - began

    def _copy(self, source, target, non_blocking=False):
        up, down = target.nbytes * source.is_cpu, source.nbytes * target.is_cpu
        self._order("copy", [source], [target])
        self._count(up=up, down=down, waits=target.is_cpu)
        self._run(torch.Tensor.copy_, _alias(target, _DLPACK_CPU), _alias(source, _DLPACK_CPU))
        return target

    def _run(self, operator, /, *args, **kwargs):
        if self._tape is None:
            return operator(*args, **kwargs)
        self._before_capture += [(one, one.clone()) for one in _tensors_in((args, kwargs))]
        outputs = operator(*args, **kwargs)
        self._tape.append((operator, args, kwargs, outputs))
        return outputs

    def _kernel(self, operator, *args, **kwargs):
        """Run an operator's CPU kernel on the memory of the operands."""
        if operator.is_view or operator._opname == "set_":
            return operator.redispatch(torch._C.DispatchKeySet(_KEYS.CPU), *args, **kwargs)
        operands = _tensors_in((args, kwargs))
        self._check(operator._opname, operands)
        up = sum(one.nbytes for one in operands if one.is_cpu and one.ndim)
        self._order(operator._opname, operands, _written(operator, args, kwargs))
        self._count(up=up, waits=_makes_host_wait(operator) and "output_size" not in kwargs)
        originals = {}

        def to_host(value):
            if isinstance(value, torch.device):
                return torch.device("cpu")
            if not isinstance(value, torch.Tensor) or value.is_cpu:
                return value
            host = _alias(value, _DLPACK_CPU)
            if operator._opname == "resize_" or not value.numel():
                host = host.clone()  # borrowed memory cannot grow
            originals[id(host)] = value
            return host

        def to_device(host):
            if host.dtype == torch.float64 and not self.has_float64:
                raise TypeError(f"{NAME} does not support float64")
            original = originals.get(id(host))
            if original is None:
                return _alias(host, _DLPACK_EXTENSION)
            if original.shape != host.shape:
                original.set_(_alias(host, _DLPACK_EXTENSION))
            return original

        args, kwargs = tree_map(to_host, (args, kwargs))
        is_random = torch.Tag.nondeterministic_seeded in operator.tags
        if operator._opname.startswith("bitwise_"):  # a number arrives in place of its tensor
            operator = operator.overloadpacket
        with self._drawing() if is_random else nullcontext():
            return tree_map_only(torch.Tensor, to_device, self._run(operator, *args, **kwargs))

    def _check(self, name, operands):
        if name in self.missing:
            raise NotImplementedError(f"aten::{name} is not implemented for {NAME}")
        checked = operands[:1] if name in _TAKE_CPU_INDICES else operands
        if any(one.is_cpu and one.ndim for one in checked):
            raise RuntimeError(f"Expected all tensors to be on the same device, in aten::{name}")

    @contextmanager
    def _drawing(self):
        of_cpu = torch.get_rng_state()
        torch.set_rng_state(self.get_rng_state())
        try:
            yield
        finally:
            self.set_rng_state(torch.get_rng_state())
            torch.set_rng_state(of_cpu)


@cache
def install():
    """Add the device to torch, before the first backward pass, and return its `StandIn`."""
    device = StandIn()
    backend_registration._setup_privateuseone_for_python_backend(NAME, device)
    device.register_kernels()
    # torch's own need an allocator, which Python cannot register
    torch.UntypedStorage.clone = _clone_storage
    torch.accelerator.empty_cache = lambda: None
    return device


def _tensors_in(tree):
    return [one for one in tree_leaves(tree) if isinstance(one, torch.Tensor)]


def _written(operator, args, kwargs):
    given = dict(zip((one.name for one in operator._schema.arguments), args, strict=False)) | kwargs
    changed = (one for one in operator._schema.arguments if one.is_write)
    return _tensors_in([given.get(one.name) for one in changed])


def _rnn(inputs, hidden, weights, has_biases, layers, dropout, is_training, *options):
    def refuse(_):
        raise RuntimeError("cudnn RNN backward can only be called in training mode")

    arguments = inputs, hidden, weights, has_biases, layers, dropout, is_training, *options
    outputs, last = torch.ops.aten.rnn_tanh.input.decompose(*arguments)
    if outputs.requires_grad and not is_training:
        outputs.register_hook(refuse)
    return outputs, last


def _clone_storage(storage):
    as_bytes = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
    return as_bytes.clone().untyped_storage()


def _makes_host_wait(operator):
    """Whether the result is a Python value, or has a shape that depends on values."""
    tags = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
    return operator._opname != "index" and bool(tags & {*operator.tags})  # a mask calls `nonzero`


def _autocast(operator, dtype, *args):
    def cast(one):
        return one.to(dtype or torch.get_autocast_dtype(NAME)) if one.is_floating_point() else one

    with torch.autocast(NAME, enabled=False):
        return operator(*tree_map_only(torch.Tensor, cast, args))


class _DLTensor(ctypes.Structure):
    """The first fields of DLPack's description of a tensor."""

    _fields_ = (("data", ctypes.c_void_p), ("device_type", ctypes.c_int32))


_open_capsule = ctypes.pythonapi["PyCapsule_GetPointer"]
_open_capsule.argtypes = ctypes.py_object, ctypes.c_char_p
_open_capsule.restype = ctypes.POINTER(_DLTensor)


def _alias(tensor, device_type):
    """Return a tensor over the same memory, which claims to be on this type of device."""
    capsule = dlpack.to_dlpack(tensor)
    _open_capsule(capsule, b"dltensor").contents.device_type = device_type
    return dlpack.from_dlpack(capsule)
