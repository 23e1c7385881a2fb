"""Finds the settings of a torch module that give its weights their meaning; see `Settings`.

    labels       `config.id2label` of transformers, if the head is shared
    options      the scale of adapters, the number of attention heads, the activation
    tensors      buffers that look like random draws, and the statistics of frozen norm layers
    outputs      for generated weights and inputs; see `outputs.py`

Of a tensor only three rounded projections leave the node. They differ between two draws, but not
between processors that round differently.
"""

from __future__ import annotations

import logging
import math
import re
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pfl.core.parameters.settings import SETTINGS_MAX, Kind, Setting, Settings, brief
from p2pfl.errors import StateError
from p2pfl.learning.outputs import SAMPLED_VALUES, check_outputs, projections
from p2pfl.learning.pytorch.arrays import bytes_of, is_dense
from p2pfl.learning.pytorch.checksums import checksums
from p2pfl.learning.pytorch.norms import STATISTICS
from p2pfl.learning.pytorch.tensors import named_layers

log = logging.getLogger(__name__)

_OPTIONS = ("num_attention_heads", "hidden_act", "activation_function", "position_embedding_type")
_MEASURED = re.compile(r"mean|std|var($|iance|_)|median|count|prior|(^|_)(mu|sigma|min|max)($|_)")
_LEAST_VALUES = 16
_BUFFERS_MAX, _HASHED_VALUES = 4, 64


class ModuleSettings:
    """The settings of a module, without the tensors that training turns out to change.

    Args:
        module: the model.
        is_compared: whether the buffer or tensor attribute of this name is meant to be equal.
        held: the frozen norm layers whose statistics stay as they are.
        has_shared_head: whether the last layer travels.

    Attributes:
        current: replaced as a whole, so any thread may read it.
    """

    def __init__(
        self,
        module: nn.Module,
        is_compared: Callable[[str], bool],
        held: Collection[nn.Module],
        *,
        has_shared_head: bool,
    ) -> None:
        self._module = module
        self._is_compared = is_compared
        self._held = held
        self._texts = [*(_labels(module) if has_shared_head else ()), *_options(module)]
        self._outputs: tuple[Setting, ...] = ()
        self._start()

    def _start(self) -> None:
        self._cycles = 0
        self._checksums = self._tensors()
        self.current = Settings((*self._texts, *self._checksums)[:SETTINGS_MAX] + self._outputs)

    def add_outputs(self, outputs: Setting) -> None:
        """Compare these too; call it before training."""
        self._outputs = (outputs,)
        self._start()

    def after_training(self) -> None:
        """Leave out the tensors that have changed; looks after cycles 1, 2, 4, 8 and so on."""
        self._cycles += 1
        if self._cycles.bit_count() == 1:
            now = self._tensors()
            kept = tuple(s for s in self.current.items if now.get(s) == self._checksums.get(s))
            self.current = Settings(kept, is_trained=True)

    def check(self, saved: Settings) -> None:
        """Check that the weights of a checkpoint mean the same in this model.

        Raises:
            StateError: they were trained with other labels or options, or in another model.
        """
        for now, before in Settings(tuple(self._texts)).differences(saved):
            raise StateError(
                f"the checkpoint was trained with another {now.name}: '{before.text}', now "
                f"'{now.text}'; undo that change to continue, or give another state directory"
            )
        check_outputs(self.current, saved)

    def resume(self, saved: Settings) -> None:
        """Look again after the buffers were restored; warn of a draw that has not come back."""
        self._start()
        for now, _ in self.current.differences(saved) if saved.is_trained else ():
            log.warning(
                "%s is not saved and has other values than before the restart; make it a "
                "persistent buffer, or give it a fixed seed",
                now.name,
            )

    def _tensors(self) -> dict[Setting, list[int]]:
        """The tensors to compare, draws first, with a checksum that shows any change."""
        found = {}
        for name, tensor, is_buffer in _constants(self._module):
            if not _looks_drawn(tensor) or not self._is_compared(name):
                continue
            # a vector, a mask or a plain attribute may as well hold this node's own data
            is_matrix = sum(size > 1 for size in tensor.shape) > 1
            is_table = is_matrix or not tensor.is_floating_point()
            is_certain = is_buffer and is_table and not _is_mask(_sample(tensor))
            kind = Kind.DRAW if is_certain else Kind.CONSTANT
            title = brief(f"'{name}' {tuple(tensor.shape)}")
            found[Setting(kind, title, sketch=_sketch(_sample(tensor)))] = checksums(
                bytes_of(tensor)
            )
        if self._held:
            parts = [getattr(layer, name).flatten() for layer in self._held for name in STATISTICS]
            values = torch.cat([part.float().cpu() for part in parts])
            sketch = _sketch(_sample(values[:: math.ceil(len(values) / SAMPLED_VALUES)]))
            statistics = Setting(Kind.CONSTANT, "the statistics of frozen layers", sketch=sketch)
            found = {statistics: checksums(bytes_of(values)), **found}
        return dict(sorted(found.items(), key=lambda item: item[0].kind is not Kind.DRAW))


def buffer_settings(places: Mapping[str, tuple[nn.Module, str]]) -> tuple[Setting, ...]:
    """Describe the first few kinds of floating buffers, by their names and layers.

    A buffer may hold figures of a member's data, so only a checksum of 16 bits is sent. Its values
    are rounded first, since processors differ in the last bits of a computed table.
    """
    found: dict[str, Setting] = {}
    for name, (layer, attribute) in places.items():
        tensor = getattr(layer, attribute)
        is_plain = is_dense(tensor) and tensor.is_floating_point()
        is_new = attribute not in found and len(found) < _BUFFERS_MAX
        if is_plain and is_new and not isinstance(layer, nn.modules.loss._Loss):
            sample = tensor.detach().flatten()[:: tensor.numel() // _HASHED_VALUES | 1]
            checksum = zlib.crc32(sample.cpu().bfloat16().float().numpy().tobytes()) & 0xFFFF
            title = brief(f"the buffer '{name}', so your saved models differ")
            found[attribute] = Setting(Kind.CONSTANT, title, f"{checksum:04x}")
    return tuple(found.values())


def are_placeholders(labels: list[str]) -> bool:
    """Whether these are the names that transformers gives to classes that have none."""
    return labels == [f"LABEL_{number}" for number in range(len(labels))]


def _labels(module: nn.Module) -> list[Setting]:
    for layer in module.modules():
        names = getattr(getattr(layer, "config", None), "id2label", None)
        if isinstance(names, dict):
            ordered = [str(names[number]) for number in sorted(names, key=int)]
            if are_placeholders(ordered):
                return []
            return [Setting(Kind.NAMES, "order of labels", brief(", ".join(ordered)))]
    return []


def _options(module: nn.Module) -> list[Setting]:
    found: dict[str, list[str]] = {}
    for layer in module.modules():
        for name, value in _options_of(layer):
            found.setdefault(name, []).append(value)
    return [
        Setting(Kind.OPTION, name, brief(", ".join(dict.fromkeys(values))))
        for name, values in found.items()
    ]


def _options_of(layer: nn.Module) -> Iterator[tuple[str, str]]:
    own = vars(layer)
    scaling = own.get("scaling")
    if hasattr(layer, "lora_A") or hasattr(layer, "adapter_layer_names"):  # loralib, peft
        for scale in scaling.values() if isinstance(scaling, dict) else [scaling]:
            if isinstance(scale, int | float):
                yield "adapter scale (alpha / r)", f"{scale:g}"
    if isinstance(layer, nn.MultiheadAttention):
        yield "num_attention_heads", str(layer.num_heads)
    if hasattr(own.get("config"), "to_json_string"):  # transformers
        for name in _OPTIONS:
            if isinstance(value := getattr(own["config"], name, None), int | str):
                yield name, str(value)


def _constants(module: nn.Module) -> Iterator[tuple[str, Tensor, bool]]:
    """Yield name and tensor of buffers and plain attributes, and whether it is a buffer."""
    for prefix, layer in named_layers(module):
        if isinstance(layer, nn.modules.loss._Loss):
            continue  # class weights are each node's own
        for attribute, value in (*layer._buffers.items(), *vars(layer).items()):
            if not isinstance(value, Tensor) or value.requires_grad:
                continue
            if not _MEASURED.search(attribute):
                yield prefix + attribute, value, attribute in layer._buffers


def _looks_drawn(tensor: Tensor) -> bool:
    """Whether neighbouring values vary, and are uncorrelated."""
    is_readable = is_dense(tensor) and not (tensor.is_meta or tensor.is_quantized)
    if not is_readable or nn.parameter.is_lazy(tensor) or tensor.numel() < _LEAST_VALUES:
        return False
    values = _sample(tensor)
    if not np.isfinite(values).all() or values.min() == values.max():
        return False
    centred = values - values.mean()
    correlation = centred[1:] @ centred[:-1] / (centred @ centred)
    return bool(abs(correlation) < min(5 / math.sqrt(len(values)), 0.7))


def _is_mask(values: NDArray[np.float64]) -> bool:
    """Whether values repeat and have one sign, as those of a mask or an adjacency matrix do."""
    first = values[:64]
    return 4 * len(np.unique(first)) < 3 * len(first) and not values.min() < 0 < values.max()


def _sample(tensor: Tensor) -> NDArray[np.float64]:
    return torch.real(tensor.detach().reshape(-1)[:SAMPLED_VALUES].cpu().clone()).double().numpy()


def _sketch(values: NDArray[np.float64]) -> tuple[float, ...]:
    return tuple(projections(values).round(2).tolist())
