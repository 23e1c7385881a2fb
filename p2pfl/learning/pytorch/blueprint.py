"""Notes how a loop's model of transformers or peft is built, so that an export needs no user code.

A blueprint is JSON: the name of a class of transformers, its configuration, and those of its
adapters. It is stored with the model, as the entry `BLUEPRINT` of its state.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from typing import Any

from p2pfl.errors import ConfigError, StateError
from p2pfl.learning.pytorch.arrays import from_arrays
from p2pfl.learning.pytorch.tensors import named_layers
from p2pfl.learning.user_code import user_errors
from p2pfl.ports import BLUEPRINT, State, pack_json, unpack_json, with_prefix

_VERSION = 1


def blueprint_of(module: Any, shared: Iterable[str]) -> State:
    """The entry for a module; none unless one stock model in it has all `shared` tensors."""
    library = sys.modules.get("transformers")
    layers: Iterable[tuple[str, Any]] = named_layers(module)
    prefix, model = next((one for one in layers if _is_saveable(one[1])), ("", None))
    if library is None or model is None or not all(name.startswith(prefix) for name in shared):
        return {}
    has_adapters = hasattr(type(model), "get_base_model")
    base = model.get_base_model() if has_adapters else model
    if getattr(library, type(base).__name__, None) is not type(base):
        return {}
    adapters = model.peft_config if has_adapters else {}
    fields = {
        "version": _VERSION,
        "prefix": prefix,
        "class": type(base).__name__,
        "name": base.config.name_or_path,
        "dtype": str(base.dtype).removeprefix("torch."),
        "config": json.loads(base.config.to_json_string(use_diff=False)),
        "adapters": {name: config.to_dict() for name, config in adapters.items()},
    }
    try:
        return {BLUEPRINT: pack_json(json.loads(json.dumps(fields, default=sorted)))}
    except TypeError:  # an adapter's option is an object
        return {}


def rebuild(state: State, arrays: State) -> Any:
    """Build the model of a state's blueprint, with these arrays of `export.whole_model`.

    Raises:
        ConfigError: transformers or peft is missing, or cannot build it.
    """
    fields = unpack_json(state[BLUEPRINT])
    if fields["version"] != _VERSION:
        raise StateError("a later p2pfl has saved this model; upgrade p2pfl")
    arrays = with_prefix(arrays, fields["prefix"])
    tensors = {name: from_arrays(arrays, name) for name in arrays}
    with user_errors(f"building {fields['class']}"):
        model = _build(fields, is_loaded=False)
        if not {name for name, _ in model.named_parameters()} <= tensors.keys():
            del model  # a large frozen base is not in the state directory
            model = _build(fields, is_loaded=True)
        unexpected = model.load_state_dict(tensors, strict=False).unexpected_keys
    if unexpected:
        raise ConfigError(
            f"{fields['class']} has no '{unexpected[0]}', since the program has changed the "
            "model; export a .safetensors file instead"
        )
    return model


def _is_saveable(layer: Any) -> bool:
    return hasattr(type(layer), "save_pretrained")


def _build(fields: dict[str, Any], *, is_loaded: bool) -> Any:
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
        model = stock.from_pretrained(fields["name"], config=config, dtype=dtype)
    else:
        model = stock(config).to(dtype)
    for number, (name, options) in enumerate(fields["adapters"].items()):
        import peft

        adapter = peft.get_peft_config(options)
        if number:
            model.add_adapter(name, adapter)
        else:
            model = peft.get_peft_model(model, adapter, name)
    return model
