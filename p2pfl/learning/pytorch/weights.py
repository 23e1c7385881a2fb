"""Sorts a torch module's tensors into shared, private and frozen ones.

    shared    trained parameters and running statistics: the vector that nodes exchange
    private   those that `shared(name)` excludes, and other buffers: saved, never sent
    frozen    parameters without gradient: never sent, and compared by their hash

Running statistics are measurements: momentum does not move them, and a variance travels as its
square root, so that no codec, delay or peer can make it negative.

Private heads: Arivazhagan et al., arXiv:1912.00818. Private norms: Li et al., arXiv:2102.07623.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from p2pfl.core.parameters import SQRT, Entry, Layout, Vector
from p2pfl.errors import TaskError
from p2pfl.learning.pytorch.data import as_tensor
from p2pfl.ports import MODEL, TIED, State, pack_json, with_prefix

log = logging.getLogger(__name__)

FROZEN_BYTES_MAX = 512 << 20
"""A larger frozen base is not copied to the state directory, and so not into exported files."""

_COMPILED = re.compile(r"(?<![^.])_orig_mod\.")
_STATISTICS = ("running_mean", "running_var")
_NAMES_SHOWN = 4


class ModuleWeights:
    """Reads and writes the tensors of a module, on any device and in any floating type.

    Args:
        module: the model; wrappers such as `torch.compile` do not change its names.
        shared: whether the parameter or buffer of this name is shared; None shares all.
        facts: what must be equal on all nodes, see `Layout`. Classes may differ if the last layer
            is private, and columns if the first one is.
        buffers: which are shared: "statistics" of norm layers, all floating ones ("average"), or
            none ("local").
        keeps_modes: layers in eval mode will stay in it, so their statistics are frozen.

    Attributes:
        layout: of the shared parameters, followed by the shared buffers.
        summary: what is shared, private and frozen, in words.
        has_private: whether the model's outputs depend on more than shared and frozen values.

    Raises:
        TaskError: nothing is shared, or a trained parameter has no real values.
    """

    def __init__(
        self,
        module: nn.Module,
        shared: Callable[[str], bool] | None = None,
        facts: Mapping[str, str] | None = None,
        buffers: str = "statistics",
        *,
        keeps_modes: bool = True,
    ) -> None:
        check_parameters(module)
        while isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
            module = module.module
        self._module, self._layers = module, dict(module.named_modules())
        self._places, self._tied = _find_tensors(module)
        groups: dict[str, list[str]] = {"trained": [], "measured": [], "private": [], "frozen": []}
        for name, (layer, attribute) in self._places.items():
            group = _group(layer, attribute, buffers, keeps_modes)
            is_private = group != "frozen" and shared is not None and not shared(name)
            groups["private" if is_private else group].append(name)
        self._trained, self._measured, self._private, self._frozen = groups.values()
        self._versions = {name: self[name]._version for name in self._frozen}
        if not self._trained:
            raise TaskError("shared() is False for every trained parameter; nothing would travel")
        entries = [Entry(name, tuple(self[name].shape)) for name in self._trained]
        entries += [
            Entry(name + SQRT * name.endswith("running_var"), tuple(self[name].shape))
            for name in self._measured
        ]
        self.layout = Layout(tuple(entries), self._facts(facts or {}))
        private = [name for name in self._private if not name.endswith("num_batches_tracked")]
        self.has_private = bool(private)
        self.summary = self._summary(private)

    def __getitem__(self, name: str) -> Tensor:
        # looked up each time: moving a module to a device replaces its buffers
        tensor: Tensor = getattr(*self._places[name])
        return tensor

    # --- shared values --------------------------------------------------------------------------

    @torch.no_grad()
    def read(self) -> Vector:
        """Copy the shared values into a new vector, (d,) float32."""
        out = np.empty(self.layout.size, np.float32)
        for name, view in self._views(out).items():
            view.copy_(self[name.removesuffix(SQRT)])
            if name.endswith(SQRT):
                view.sqrt_()
        return out

    @torch.no_grad()
    def write(self, vector: Vector, *, read_back: bool = False) -> None:
        """Set the shared values from (d,) float32; `read_back` rounds it to what the module has."""
        for name, view in self._views(vector).items():
            tensor = self[name.removesuffix(SQRT)]
            tensor.copy_(view.square() if name.endswith(SQRT) else view)
            if read_back and tensor.dtype != view.dtype and not name.endswith(SQRT):
                view.copy_(tensor)

    def descent(self, direction: Vector) -> Callable[[float], None]:
        """Return a function that subtracts rate x `direction`, (d,), from the shared parameters."""
        views = self._views(direction)
        parameters = [self[name].detach() for name in self._trained]
        parts = [views[name].to(self[name].device) for name in self._trained]

        def descend(rate: float) -> None:
            torch._foreach_add_(parameters, parts, alpha=-rate)

        return descend

    def wait(self) -> None:
        """Wait for the work that is queued on an accelerator."""
        self[self._trained[0]].detach().reshape(-1)[:1].cpu()

    def _views(self, vector: Vector) -> dict[str, Tensor]:
        entries = self.layout.entries
        parts = as_tensor(vector).split_with_sizes([entry.size for entry in entries])
        return {e.name: part.view(e.shape) for e, part in zip(entries, parts, strict=True)}

    # --- private and frozen values --------------------------------------------------------------

    def state(self) -> State:
        """A copy of the private values, and the names of tied ones.

        Raises:
            TaskError: a layer was replaced.
        """
        for name, layer in self._module.named_modules():
            if self._layers.get(name) is not layer and list(layer.parameters(recurse=False)):
                raise TaskError(f"layer '{name}' is new since the node started; add it before")
        if changed := [n for n, version in self._versions.items() if self[n]._version != version]:
            log.warning(
                "%s was frozen at the start and has changed: it is saved, but not shared",
                abbreviated(changed, self._trained),
            )
            self._private += changed
            self._versions = {n: v for n, v in self._versions.items() if n not in changed}
        state = {MODEL + name: as_array(self[name]).copy() for name in self._private}
        return state | ({TIED: pack_json(self._tied)} if self._tied else {})

    @torch.no_grad()
    def restore(self, state: State) -> None:
        """Set the private values; one whose shape has changed starts anew, with a warning."""
        for name, array in with_prefix(state, MODEL).items():
            is_own = name in self._private or name in self._versions
            if is_own and array.shape == self[name].shape:
                self[name].copy_(as_tensor(array))
            else:
                log.warning("saved '%s' %s no longer fits the model: dropped", name, array.shape)

    def frozen(self) -> State:
        """The frozen values; none if they exceed `FROZEN_BYTES_MAX` in float32."""
        if 4 * self._size(self._frozen) > FROZEN_BYTES_MAX:
            return {}
        return {name: as_array(self[name]) for name in self._frozen}

    def _facts(self, given: Mapping[str, str]) -> dict[str, str]:
        facts = dict(given)
        matrices = [n for n in self._places if self[n].requires_grad and self[n].ndim > 1]
        for fact, names in (("columns", matrices[:1]), ("classes", matrices[-1:])):
            if any(name in self._private for name in names):
                facts.pop(fact, None)
        if self._frozen:
            digest = blake3()
            for name in self._frozen:
                tensor = self[name].detach().cpu()
                digest.update(f"{name} {tuple(tensor.shape)}".encode())
                digest.update(tensor.contiguous().view(-1).view(torch.uint8).numpy().data)
            dtype = str(self[self._frozen[0]].dtype).removeprefix("torch.")
            size = self._size(self._frozen)
            facts["frozen base"] = f"{size:,} {dtype} values with hash {digest.hexdigest(8)}"
        return facts

    def _size(self, names: Collection[str]) -> int:
        return sum(self[name].numel() for name in names)

    def _summary(self, private: Collection[str]) -> str:
        total = self.layout.size + self._size([*private, *self._frozen])
        text = f"{self.layout.size:,} of {total:,} values travel"
        if self._measured:
            text += f", {self._size(self._measured):,} of them statistics"
        if private:
            text += f"; private: {abbreviated(private, [*self._trained, *self._measured])}"
        if self._frozen:
            text += f"; frozen: {self.layout.facts['frozen base']}"
        return text


def check_parameters(module: nn.Module) -> None:
    """Check that a module has something to train and to average.

    Raises:
        TaskError: it has not.
    """
    trained = {name: p for name, p in module.named_parameters() if p.requires_grad}
    if not trained:
        raise TaskError(f"model() gives {type(module).__name__} with no parameter to train")
    for name, parameter in trained.items():
        if is_lazy(parameter):
            raise TaskError(f"model(): the shape of '{name}' is not known yet; run a batch first")
        if not parameter.is_floating_point():
            raise TaskError(f"model(): '{name}' has dtype {parameter.dtype}, expected floating")


def _find_tensors(module: nn.Module) -> tuple[dict[str, tuple[nn.Module, str]], dict[str, str]]:
    """Return name -> (layer, attribute) of each persistent tensor, and tied name -> first name."""
    places, tied, first = {}, {}, dict[int, tuple[str, Tensor]]()
    for path, layer in module.named_modules(remove_duplicate=False):
        for find in (layer.named_parameters, layer.named_buffers):
            for attribute, tensor in find(recurse=False, remove_duplicate=False):
                if attribute in layer._non_persistent_buffers_set:
                    continue
                name = _COMPILED.sub("", f"{path}.{attribute}" if path else attribute)
                known, _ = first.setdefault(id(tensor), (name, tensor))
                if known == name:
                    places[name] = layer, attribute
                else:
                    tied[name] = known
    return places, tied


def _group(layer: nn.Module, attribute: str, buffers: str, keeps_modes: bool) -> str:
    """The group of a tensor, before `shared` is asked."""
    tensor, parameters = getattr(layer, attribute), dict(layer.named_parameters(recurse=False))
    if attribute in parameters:
        return "trained" if tensor.requires_grad else "frozen"
    if attribute not in _STATISTICS:
        return "measured" if buffers == "average" and tensor.is_floating_point() else "private"
    if "FrozenBatchNorm" in type(layer).__name__:  # of torchvision, timm and transformers
        return "frozen"
    if keeps_modes and not layer.training:
        return "frozen"
    if not keeps_modes and parameters and not any(p.requires_grad for p in parameters.values()):
        return "private"  # a loop may or may not keep a frozen layer in eval mode
    return "private" if buffers == "local" else "measured"


def abbreviated(names: Collection[str], others: Collection[str]) -> str:
    """List dotted names by their shortest prefixes that match none of `others`, as in `head.*`."""

    def prefixes(name: str) -> list[str]:
        return [name[: dot.end()] + "*" for dot in re.finditer(r"\.", name)] + [name]

    taken = {prefix for name in others for prefix in prefixes(name)}
    short = list(dict.fromkeys(next(p for p in prefixes(n) if p not in taken) for n in names))
    more = len(short) - _NAMES_SHOWN
    return ", ".join(short[:_NAMES_SHOWN]) + f" and {more} more" * (more > 0)


def as_array(tensor: Tensor) -> NDArray[Any]:
    """A tensor as an array, sharing CPU memory; bfloat16, which numpy lacks, becomes float32."""
    tensor = tensor.detach().cpu()
    return (tensor.float() if tensor.dtype == torch.bfloat16 else tensor).numpy()
