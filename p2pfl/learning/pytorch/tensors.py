"""A module's persistent tensors by name, while training replaces them or adds further ones."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from typing import cast

import torch
from torch import Tensor, nn

from p2pfl.learning.pytorch.arrays import converted, is_dense, overwrite

_COMPILED = re.compile(r"(?<![^.])_orig_mod\.")
_WRAPPERS = {
    "OptimizedModule": ("_orig_mod",),
    "DataParallel": ("module",),
    "DistributedDataParallel": ("module",),
    "ActivationWrapper": ("_checkpoint_wrapped_module",),
    "_FabricModule": ("_forward_module", "_original_module"),
}
"""Classes of torch and Fabric that only change how a module runs, with the attributes that hold it.
They go by name, since importing them takes seconds. Accelerate uses those of torch."""
_NAMES_SHOWN = 4


class NamedTensors:
    """The parameters and buffers of a `state_dict`, each once.

    Attributes:
        places: name -> (layer, attribute).
        tied: further name -> first name of a tensor.
        unwrapped: see `unwrapped_prefixes`.
        fault: says what `refresh` could not follow; empty if there is nothing.
        unshared: likewise, for a change that does no harm without peers.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._layers = dict(module.named_modules())
        self._identities = _identities(self._layers.values())
        self.places, self.tied = _find_tensors(module)
        self.unwrapped = unwrapped_prefixes(module)
        self.fault = self.unshared = ""
        self._pinned: dict[str, Tensor] = {}

    def pin(self, names: Iterable[str]) -> None:
        """Let these parameters keep their names if the module renames them, as `prune` does."""
        self._pinned = {name: self[name] for name in names}

    def __getitem__(self, name: str) -> Tensor:
        if name in self._pinned:
            layer, attribute = self.places[name]
            own = layer._parameters  # that of a scripted module has no `get`
            if attribute in own and (parameter := own[attribute]) is not None:
                self._pinned[name] = parameter
            elif self._is_plain_tensor(name):
                return cast(Tensor, getattr(layer, attribute))
            return self._pinned[name]
        # looked up each time: moving a module to a device replaces its buffers
        tensor: Tensor = getattr(*self.places[name])
        return tensor

    def _is_plain_tensor(self, name: str) -> bool:
        """Whether a constant or a computed tensor has taken the place of a pinned parameter."""
        kept = self.places[name][0].parameters()
        return all(one is not self._pinned[name] for one in kept) and self.has(name)

    def has(self, name: str) -> bool:
        """Whether the module has a tensor of this name now."""
        return name in self.places and getattr(*self.places[name], None) is not None

    def refresh(self) -> list[str]:
        """Follow the module's changes; return the names that are new or no longer tied."""
        layers = dict(self._module.named_modules())
        for name, layer in layers.items():
            if self._layers.get(name) is not layer and list(layer.parameters(recurse=False)):
                self.fault = f"layer '{name}' is new since the node started; add it before"
                return []
        identities = _identities(layers.values())
        if identities == self._identities:
            return []
        self._identities = identities
        places, tied = _find_tensors(self._module)
        pinned = {id(self[name]): name for name in self._pinned}
        present = {id(getattr(*place)): name for name, place in places.items()}
        for key, name in pinned.items():
            if key not in present:
                self._note_loss(name, places)
            elif present[key] not in self.places:
                tied[present[key]] = name
                del places[present[key]]
        if self.fault:
            return []
        new = [name for name in places if name not in self.places]
        self.places |= places
        self.tied = {name: first for name, first in tied.items() if name not in self.places}
        return new

    def _note_loss(self, name: str, places: dict[str, tuple[nn.Module, str]]) -> None:
        """A parameter may leave with its layer, or become a constant; then nothing trains it."""
        layer, _ = self.places[name]
        text = (
            f"'{name}' is no longer a parameter of the model, so it cannot be shared; "
            "make that change before the node starts, or after it has stopped"
        )
        if not self.has(name):
            self.fault = text
        elif any(owner is layer and new not in self.places for new, (owner, _) in places.items()):
            self.unshared = text

    @torch.no_grad()
    def assign(self, name: str, value: Tensor) -> bool:
        """Give a tensor this value, whatever its shape; False if there is no layer for it.

        A name that the layer lacks becomes a buffer.
        """
        if self.has(name):
            present = self[name]
            if value.is_floating_point() == present.is_floating_point():
                value = converted(value, present)
            else:  # a buffer that began as an integer 0, say
                value = value.to(present.device)
            if is_dense(present) and (present.shape, present.dtype) == (value.shape, value.dtype):
                overwrite(present, value)
            elif isinstance(present, nn.Parameter):
                present.data = value
            else:
                setattr(*self.places[name], value)
            return True
        path, _, attribute = name.rpartition(".")
        layer = dict(named_layers(self._module)).get(f"{path}." if path else "")
        if layer is None or (hasattr(layer, attribute) and attribute not in layer._buffers):
            return False
        layer.register_buffer(attribute, value.to(next(self._module.parameters()).device))
        self.places[name] = layer, attribute
        self.tied.pop(name, None)
        return True


def named_layers(module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield each layer with the prefix of its tensors' names, such as `body.0.`."""
    for path, layer in module.named_modules(remove_duplicate=False):
        yield _COMPILED.sub("", f"{path}." if path else ""), layer


def unwrapped_prefixes(module: nn.Module) -> dict[str, str]:
    """For each layer whose prefix in `named_layers` shows a wrapper, the prefix without any.

    Checkpoints and peers know the tensors by the former, and the user's module by the latter.
    """
    layers = dict(module.named_modules(remove_duplicate=False))
    own, found = {"": ""}, {}
    for path, layer in list(layers.items())[1:]:
        parent, _, child = path.rpartition(".")
        own[path] = own[parent] + ("" if child in _holders(layers[parent]) else f"{child}.")
        if (prefix := _COMPILED.sub("", f"{path}.")) != own[path] and not _holders(layer):
            found[prefix] = own[path]
    return found


def _holders(layer: nn.Module) -> list[str]:
    return [name for kind in type(layer).__mro__ for name in _WRAPPERS.get(kind.__name__, ())]


def placement(tensors: Iterable[Tensor]) -> list[tuple[torch.device, torch.dtype]]:
    """The device and type of each tensor, which show that a model was moved or cast."""
    return [(tensor.device, tensor.dtype) for tensor in tensors]


def _identities(layers: Collection[nn.Module]) -> list[tuple[str, int]]:
    groups = (group for layer in layers for group in (layer._parameters, layer._buffers))
    return [(name, id(tensor)) for group in groups for name, tensor in group.items()]


def _find_tensors(module: nn.Module) -> tuple[dict[str, tuple[nn.Module, str]], dict[str, str]]:
    """Return name -> (layer, attribute) of each persistent tensor, and tied name -> first name."""
    places = {}
    tied = {}
    first = dict[int, tuple[str, Tensor]]()
    for prefix, layer in named_layers(module):
        for find in (layer.named_parameters, layer.named_buffers):
            for attribute, tensor in find(recurse=False, remove_duplicate=False):
                if attribute in layer._non_persistent_buffers_set:
                    continue
                name = prefix + attribute
                known, _ = first.setdefault(id(tensor), (name, tensor))
                if known == name:
                    places[name] = layer, attribute
                else:
                    tied[name] = known
    return places, tied


def abbreviated(names: Collection[str], others: Collection[str]) -> str:
    """List dotted names by their shortest prefixes that match none of `others`, as in `head.*`."""

    def prefixes(name: str) -> list[str]:
        return [name[: dot.end()] + "*" for dot in re.finditer(r"\.", name)] + [name]

    taken = {prefix for name in others for prefix in prefixes(name)}
    short = list(dict.fromkeys(next(p for p in prefixes(n) if p not in taken) for n in names))
    more = len(short) - _NAMES_SHOWN
    return ", ".join(short[:_NAMES_SHOWN]) + (f" and {more} more" if more > 0 else "")
