"""Notes how a loop's model of transformers or peft is built, so that an export needs no user code.

A blueprint is JSON: the name of a class of transformers, its configuration, and those of its
adapters. It is stored with the model, as the entry `BLUEPRINT` of its state, and the files of its
tokenizer or processor as `PROCESSOR`. Release 0.4 wrote no fields after "adapters".
"""

from __future__ import annotations

import io
import json
import logging
import sys
import tempfile
import zipfile
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.errors import ConfigError, StateError
from p2pfl.learning.pytorch.arrays import from_arrays
from p2pfl.learning.pytorch.published import base_of, cached_revisions, digest_of, load_published
from p2pfl.learning.pytorch.tensors import named_layers, unwrapped_prefixes
from p2pfl.learning.pytorch.weights import FROZEN_BYTES_MAX
from p2pfl.learning.user_code import user_errors
from p2pfl.ports import BLUEPRINT, PROCESSOR, State, pack_json, unpack_json, with_prefix

log = logging.getLogger(__name__)

_VERSION = 1
_INSTEAD = "export a .safetensors file instead"


class Blueprint:
    """Describes a module, if one stock model in it has all `shared` tensors.

    Args:
        processor: the tokenizer or processor that it is trained with, or None.
    """

    def __init__(self, module: Any, shared: Collection[str], processor: Any) -> None:
        layers: Iterable[tuple[str, Any]] = named_layers(module)
        prefix, model = next((one for one in layers if _is_saveable(one[1])), ("", None))
        self._model = model
        self._fixed: dict[str, Any] = {}
        self._processor: State = {}
        if model is None or not all(name.startswith(prefix) for name in shared):
            return
        base = base_of(model)
        if getattr(sys.modules.get("transformers"), type(base).__name__, None) is not type(base):
            return
        name = base.config.name_or_path
        if name and Path(name).is_dir():
            name = str(Path(name).absolute())  # an export may run in another folder
        frozen = {n: one for n, one in model.named_parameters() if not one.requires_grad}
        frozen_size = sum(one.numel() for one in module.parameters() if not one.requires_grad)
        is_left_out = 4 * frozen_size > FROZEN_BYTES_MAX
        self._fixed = {
            "version": _VERSION,
            "prefix": unwrapped_prefixes(module).get(prefix, prefix),
            "class": type(base).__name__,
            "name": name,
            "dtype": str(base.dtype).removeprefix("torch."),
            "revisions": cached_revisions(base.config),
            "frozen": list(frozen) if is_left_out else [],
            "frozen_digest": digest_of(frozen.values()) if is_left_out else "",
        }
        if processor is not None:
            self._processor = _archived(processor)

    def entries(self) -> State:
        """Return the entries for the model's state, with its settings as they are now."""
        if not self._fixed:
            return {}
        model, base = self._model, base_of(self._model)
        adapters = getattr(model, "peft_config", {}) if has_adapters(model) else {}
        generation = getattr(base, "generation_config", None)
        try:
            fields = self._fixed | {
                "config": json.loads(base.config.to_json_string(use_diff=False)),
                "adapters": {name: config.to_dict() for name, config in adapters.items()},
                "active": active_adapters(model),
                "is_wrapped": model is not base,
                "generation": generation and json.loads(generation.to_json_string()),
            }
            blueprint = pack_json(json.loads(json.dumps(fields, default=sorted)))
        except TypeError:  # an adapter's option is an object
            return {}
        return {BLUEPRINT: blueprint, **self._processor}


def has_adapters(model: Any) -> bool:
    """Whether peft has wrapped a model, or its own `add_adapter` has put adapters into it."""
    return base_of(model) is not model or getattr(model, "_hf_peft_config_loaded", False)


def active_adapters(model: Any) -> list[str]:
    """Return the names of the adapters that a model computes with."""
    if not has_adapters(model):
        return []
    active = model.active_adapters  # a method in transformers, and a property in peft
    return list(active() if callable(active) else active)


def rebuild(state: State, arrays: State) -> Any:
    """Build the model of a state's blueprint, with these arrays of `export.whole_model`.

    Raises:
        ConfigError: transformers or peft is missing, or would build another model.
    """
    fields = unpack_json(state[BLUEPRINT])
    if fields["version"] != _VERSION:
        raise StateError("a later p2pfl has saved this model; upgrade p2pfl")
    arrays = with_prefix(arrays, fields["prefix"])
    tensors = {name: from_arrays(arrays, name) for name in arrays}
    with user_errors(f"building {fields['class']}"):
        model = _build(fields, is_loaded=False)
    if missing := {name for name, _ in model.named_parameters()} - tensors.keys():
        del model  # a large frozen base is not in the state directory
        model = _with_published_base(fields, missing)
    with user_errors(f"building {fields['class']}"):
        unexpected = model.load_state_dict(tensors, strict=False).unexpected_keys
    if unexpected:
        raise _changed(fields, f"has no '{unexpected[0]}'")
    loaded = model.state_dict()
    for name, _ in model.named_parameters():
        if name in tensors and not loaded[name].equal(tensors[name].to(loaded[name].dtype)):
            raise _changed(fields, f"ties '{name}' to another weight")
    return model


def revisions_of(state: State) -> list[str]:
    """Return the commits of the published model that a blueprint's may have been loaded from."""
    return list(unpack_json(state[BLUEPRINT]).get("revisions", ()))


def write_processor(state: State, out: Path) -> bool:
    """Write the files of the stored tokenizer or processor; False if none is stored."""
    if PROCESSOR not in state:
        return False
    with zipfile.ZipFile(io.BytesIO(state[PROCESSOR].tobytes())) as archive:
        archive.extractall(out)
    return True


def _is_saveable(layer: Any) -> bool:
    return hasattr(type(layer), "save_pretrained")


def _archived(processor: Any) -> State:
    data = io.BytesIO()
    with tempfile.TemporaryDirectory() as folder:
        try:
            processor.save_pretrained(folder)
        except Exception as error:  # that is no reason not to train
            log.warning("an export will lack the tokenizer or processor: %s", error)
            return {}
        with zipfile.ZipFile(data, "w", zipfile.ZIP_DEFLATED) as archive:
            for path in sorted(Path(folder).rglob("*")):
                archive.write(path, path.relative_to(folder))
    return {PROCESSOR: np.frombuffer(data.getvalue(), np.uint8)}


def _changed(fields: dict[str, Any], how: str) -> ConfigError:
    return ConfigError(
        f"{fields['class']} {how}, since the program has changed the model; {_INSTEAD}"
    )


def _with_published_base(fields: dict[str, Any], missing: set[str]) -> Any:
    """Build the model on the published weights that have the digest of those it was trained on."""
    name, frozen = fields["name"], fields.get("frozen")
    if frozen is not None and (removed := missing - set(frozen)):
        raise _changed(fields, f"needs '{min(removed)}'")
    for revision in fields.get("revisions") or [None]:
        with user_errors(f"loading {name}"):
            model = _build(fields, is_loaded=True, revision=revision)
        if frozen is None:
            log.warning(
                "p2pfl 0.4 has not noted the frozen weights, so those of %s are taken; the export "
                "is wrong if the program had changed them, as by merging an adapter",
                name,
            )
            return model
        parameters = dict(model.named_parameters())
        if digest_of(parameters[n] for n in frozen if n in parameters) == fields["frozen_digest"]:
            return model
        del model, parameters
    raise ConfigError(
        f"the frozen weights of this training are not those of {name}, as after merging an "
        f"adapter, and were too large to store; {_INSTEAD}, and load it with strict=False into "
        "the model as your program builds it"
    )


def _build(fields: dict[str, Any], *, is_loaded: bool, revision: str | None = None) -> Any:
    import torch
    import transformers

    kind: Any = getattr(transformers, fields["class"], None)
    if not (isinstance(kind, type) and issubclass(kind, transformers.PreTrainedModel)):
        raise ConfigError(f"this version of transformers has no {fields['class']}")
    stock: Any = kind
    config = stock.config_class.from_dict(fields["config"])
    config.name_or_path = fields["name"]
    dtype = getattr(torch, fields["dtype"])
    if is_loaded:
        model = load_published(stock, fields["name"], dtype, config=config, revision=revision)
    else:
        model = stock(config).to(dtype)
    if generation := fields.get("generation"):
        model.generation_config = transformers.GenerationConfig.from_dict(generation)
    return _with_adapters(model, fields) if fields["adapters"] else model


def _with_adapters(model: Any, fields: dict[str, Any]) -> Any:
    import peft

    for number, (name, options) in enumerate(fields["adapters"].items()):
        adapter = peft.get_peft_config(options)
        if not fields.get("is_wrapped", True):
            model.add_adapter(adapter, name)
        elif number:
            model.add_adapter(name, adapter)
        else:
            model = peft.get_peft_model(model, adapter, name)
    active = fields.get("active", ())
    if len(active) > 1:
        raise several_adapters(active)
    if active and active != active_adapters(model):
        model.set_adapter(active[0])
    return model


def several_adapters(names: Iterable[str]) -> ConfigError:
    """Return the refusal of a model that computes with more than one adapter at a time."""
    return ConfigError(
        f"the model uses the adapters {', '.join(names)} together, and from_pretrained would load "
        f"only one; {_INSTEAD}"
    )
