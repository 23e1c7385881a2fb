"""Runs a torch module on generated weights and inputs; see `learning/outputs.py`.

A copy of the layers runs, and no tensor that existed before takes part: a parameter that all nodes
have is generated from its name, and any other tensor, which may hold a site's own statistics, is
filled with a constant. The run ends at a private matrix, such as a site's own head.
"""

from __future__ import annotations

import copy
import math
import sys
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import keystr, tree_flatten_with_path, tree_leaves, tree_map
from torch.utils.weak import WeakTensorKeyDictionary

from p2pfl.core.parameters.settings import Setting, brief
from p2pfl.errors import P2pflError
from p2pfl.learning.outputs import (
    ROWS,
    SIZES,
    VALUES_MAX,
    Shape,
    attempt,
    generated,
    outputs_setting,
    repeatable,
    with_generic_sizes,
)
from p2pfl.learning.pytorch.device import seeded
from p2pfl.learning.pytorch.loss import scores_of

Call = tuple[tuple[Any, ...], dict[str, Any]]
"""The positional and the named arguments of a module."""

_CONSTANT = 0.5
_CPU = torch.device("cpu")

_changing_settings = threading.Lock()
_earlier_settings: list[ExitStack] = []
"""For each probe that is running, what restores the global settings that it has found."""


def module_outputs(
    module: nn.Module,
    common: Mapping[str, Tensor],
    private: Collection[Tensor],
    try_batch: Callable[[], object] | None = None,
) -> Setting | None:
    """What a module computes; None if that cannot be told.

    Args:
        module: is not changed.
        common: by name, the parameters that are equal in shape and meaning on all nodes.
        private: the trained matrices that are not.
        try_batch: calls the module on real data, of which only the shapes are looked at, and only
            if no input that suits its first layer will do.
    """
    values = sum(parameter.numel() for parameter in module.parameters())
    if values > VALUES_MAX or any(map(_hides_its_tensors, module.modules())):
        return None
    probe = _Probe(module, common, private)
    for example in _first_layer_inputs(module):
        run = partial(probe.run, ((example,), {}), [tuple(example.shape)])
        if attempt(run, 0.0):
            return repeatable(run)
    if try_batch is None or not attempt(probe.detach):
        return None
    call = _first_call(module, try_batch)
    leaves = tree_leaves(call)
    if call is None or not all(isinstance(leaf, Tensor | bool | None) for leaf in leaves):
        return None  # texts and numbers are of rows, and cannot be generated
    shapes = [tuple(leaf.shape) for leaf in leaves if isinstance(leaf, Tensor)]
    return with_generic_sizes(shapes, partial(probe.run, call))


class _Probe:
    """Runs copies of a module; the arguments are those of `module_outputs`."""

    def __init__(
        self, module: nn.Module, common: Mapping[str, Tensor], private: Collection[Tensor]
    ) -> None:
        self._module = module
        self._names = {id(tensor): name for name, tensor in common.items()}
        self._private = set(map(id, private))
        kinds = (type(layer) for layer in module.modules() if not list(layer.children()))
        names = {kind.__name__ for kind in kinds if kind.__module__ == nn.ReLU.__module__}
        self._activations = brief(", ".join(sorted(names)))

    def detach(self) -> bool:
        """Go on with a copy, which misses what the module caches of a real batch."""
        self._module = _layers_copy(self._module)
        return True

    def run(self, call: Call, shapes: Sequence[Shape], jitter: float) -> Setting:
        """Call the module with generated tensors of these shapes in place of those of `call`."""
        module = _layers_copy(self._module).eval()
        mode = _Substitution(self._names, self._private, jitter)
        leaves, structure = tree_flatten_with_path(call)
        unused = iter(shapes)
        arguments = []
        described = []
        for path, leaf in leaves:
            if isinstance(leaf, Tensor):
                leaf = mode.own(_input(keystr(path), next(unused), leaf.dtype, jitter))
                described.append(f"{keystr(path)} {tuple(leaf.shape)} {leaf.is_floating_point()}")
            else:
                described.append(f"{keystr(path)} {leaf}")
            arguments.append(leaf)
        args, kwargs = structure.unflatten(arguments)
        try:
            with _CPU, _plain_float32(), seeded(int(jitter > 0)), mode:
                given = scores_of(module(*args, **kwargs))
        except _PrivateMatrixError as reached:
            given = reached.args
            described.append("up to a private matrix")
        outputs = next(t for t in tree_leaves(given) if mode.has_made(t) and t.is_floating_point())
        if not mode.has_used_weights:
            raise ValueError("no shared weight has taken part")
        described.append(f"{len(mode.replaced)} constants")
        array = outputs.detach().double().numpy()
        return outputs_setting("; ".join(sorted(described)), array, self._activations)


class _PrivateMatrixError(Exception):
    """Ends a run; its arguments are those of the operation that needs a private matrix."""


class _Substitution(TorchFunctionMode):
    """Gives each operation generated tensors in place of those that the run has not made.

    Attributes:
        replaced: by id, the tensors and arrays for which a constant has stood.
    """

    def __init__(self, names: Mapping[int, str], private: Collection[int], jitter: float) -> None:
        super().__init__()
        self.replaced: dict[int, object] = {}
        self.has_used_weights = False
        self._names = names
        self._private = private
        self._jitter = jitter
        self._made = WeakTensorKeyDictionary()

    def own(self, value: Any) -> Any:
        """Let the tensors in this value pass from now on."""
        for leaf in tree_leaves(value):
            if isinstance(leaf, Tensor):
                self._made[leaf] = True
        return value

    def has_made(self, value: object) -> bool:
        """Whether this is a tensor of the run."""
        return isinstance(value, Tensor) and value in self._made

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        given = args, kwargs or {}
        if any(id(leaf) in self._private for leaf in tree_leaves(given)):
            raise _PrivateMatrixError(*given)
        args, kwargs = tree_map(self._substitute, given)
        return self.own(func(*args, **kwargs))

    def _substitute(self, value: Any) -> Any:
        if not isinstance(value, Tensor | np.ndarray) or self.has_made(value):
            return value
        if (name := self._names.get(id(value))) is not None:
            self.has_used_weights = True
            return _weight(name, tuple(value.shape), self._jitter)
        self.replaced[id(value)] = value
        like = torch.as_tensor(value)
        if like.is_floating_point():
            return torch.full(like.shape, _CONSTANT, dtype=torch.float32, device=_CPU)
        return torch.zeros(like.shape, dtype=like.dtype, device=_CPU)


def _weight(name: str, shape: Shape, jitter: float) -> Tensor:
    """Values that carry a signal through many layers: He's, small biases, and scales near 1."""
    values = torch.from_numpy(generated(name, shape, jitter))
    if len(shape) > 1:
        return values.mul_(math.sqrt(6 / math.prod(shape[1:])))
    return values.mul_(0.3).add_(0 if "bias" in name else 1)


def _input(name: str, shape: Shape, dtype: torch.dtype, jitter: float) -> Tensor:
    """Integers are 0 or 1, which suits tokens, masks and labels alike."""
    values = torch.from_numpy(generated(name, shape, jitter))
    return 2 * values if dtype.is_floating_point else (values > -0.5).to(dtype)


def _first_layer_inputs(module: nn.Module) -> Iterator[Tensor]:
    """Empty tensors in the shapes that the first layer with parameters accepts."""
    first = next(layer for layer in module.modules() if list(layer.parameters(recurse=False)))
    shapes: list[Shape] = []
    if isinstance(first, nn.Embedding | nn.EmbeddingBag):
        yield torch.empty(ROWS, SIZES[0], dtype=torch.int64, device="meta")
    elif isinstance(first, nn.Linear):
        shapes = [(first.in_features,), (SIZES[0], first.in_features)]
    elif isinstance(first, nn.RNNBase):
        shapes = [(SIZES[0], first.input_size)]
    elif isinstance(first, nn.MultiheadAttention):
        shapes = [(SIZES[0], first.embed_dim)]
    elif isinstance(first, nn.Conv1d):
        shapes = [(first.in_channels, size) for size in SIZES]
    elif isinstance(first, nn.Conv2d):
        shapes = [(first.in_channels, size, size) for size in SIZES[:-1]]
    for shape in shapes:
        yield torch.empty(ROWS, *shape, dtype=torch.float32, device="meta")


def _first_call(module: nn.Module, try_batch: Callable[[], object]) -> Call | None:
    """The arguments that the module gets first; the learner reports errors of the batch later."""
    calls: list[Call] = []

    def note(_: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        calls.append((args, kwargs))

    with module.register_forward_pre_hook(note, with_kwargs=True), suppress(P2pflError):
        try_batch()
    return calls[0] if calls else None


def _layers_copy(module: nn.Module) -> nn.Module:
    """A deep copy that shares the module's tensors, so what a run caches does not stay."""
    shared = {
        id(value): value
        for layer in module.modules()
        for value in (*layer._parameters.values(), *layer._buffers.values(), *vars(layer).values())
        if isinstance(value, Tensor | np.ndarray)
    }
    return copy.deepcopy(module, shared)


def _hides_its_tensors(layer: nn.Module) -> bool:
    return isinstance(layer, torch.jit.ScriptModule) or ".quantized" in type(layer).__module__


@contextmanager
def _plain_float32() -> Iterator[None]:
    """Compute without gradients, a compiler, and the shortcuts in precision that a program set.

    The compiler and oneDNN are set for all threads, whose blocks may end in any order. Each undoes
    the latest change, so the last one restores the program's settings. No lock is held meanwhile,
    since a model that sleeps in a simulation gives another thread its turn.
    """
    onednn: Any = torch.backends.mkldnn  # multiplies in bfloat16 if the program allows it
    with _changing_settings, ExitStack() as stack:
        if "torch._dynamo" in sys.modules:
            stack.enter_context(torch.compiler.set_stance("force_eager"))
        stack.callback(setattr, onednn, "enabled", onednn.enabled)
        onednn.enabled = False
        _earlier_settings.append(stack.pop_all())
    try:
        with torch.no_grad(), torch.autocast("cpu", enabled=False):
            yield
    finally:
        with _changing_settings:
            _earlier_settings.pop().close()
