"""Compares a model of transformers with the published one that it is named after.

The name proves nothing: a program may merge an adapter, add tokens or replace a head, and the
owner may upload other weights.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from blake3 import blake3
from torch import Tensor

from p2pfl.learning.pytorch.arrays import bytes_of
from p2pfl.learning.quiet_transformers import quiet_transformers

UNAVAILABLE = (OSError, ValueError, ImportError)
"""What transformers raises if it cannot get or read a published file."""

_WRAPPER = re.compile(r"\.(base_layer|original_module)\b")
"""What peft puts into the name of a weight whose layer it wraps."""
_BOOKKEEPING = {"architectures", "dtype", "torch_dtype", "transformers_version", "use_cache"}
"""Settings that do not change what a model computes."""
_TOKEN_IDS = {"bos_token_id", "eos_token_id", "pad_token_id"}


def load_published(kind: Any, name: str, dtype: torch.dtype, **options: Any) -> Any:
    """Call `from_pretrained` of a class, whose argument for the type was renamed in 4.56."""
    import transformers

    release = tuple(map(int, transformers.__version__.split(".")[:2]))
    options["dtype" if release >= (4, 56) else "torch_dtype"] = dtype
    options["revision"] = options.get("revision") or "main"
    return kind.from_pretrained(name, **options)


def cached_revisions(config: Any) -> list[str]:
    """Return the commits that a model of the hub may have been loaded from, the likeliest first.

    Later releases of transformers do not note the commit, so this looks into their cache.
    """
    from huggingface_hub import constants

    name = config.name_or_path
    if commit := getattr(config, "_commit_hash", None):
        return [commit]
    if not name or Path(name).is_dir():
        return []
    cache = Path(constants.HF_HUB_CACHE, "--".join(["models", *name.split("/")]))
    main = cache / "refs" / "main"
    first = main.read_text(encoding="utf-8").strip() if main.is_file() else ""
    commits = sorted(path.parent.name for path in cache.glob("snapshots/*/config.json"))
    return sorted(commits, key=lambda commit: commit != first)


def digest_of(tensors: Iterable[Tensor]) -> str:
    """Hash values regardless of their floating type, since loading may widen some."""
    digest = blake3()
    for tensor in tensors:
        values = tensor.detach().cpu()
        digest.update(
            bytes_of(values.float() if values.is_floating_point() else values).numpy().data
        )
    return digest.hexdigest(16)


def is_published(base: Any) -> bool:
    """Whether its name loads this model, but for its adapters."""
    from transformers import AutoConfig

    name = base.config.name_or_path
    if not name:
        return False
    try:
        # No revision is pinned, since the question is what the bare name loads today.
        config = AutoConfig.from_pretrained(name, trust_remote_code=False)  # nosec B615
        if type(base).__name__ not in (config.architectures or ()):
            return False
        with quiet_transformers():
            published = load_published(type(base), name, base.dtype)
    except (*UNAVAILABLE, RuntimeError):
        return False
    ours = _plain_weights(base)
    return _settings(base) == _settings(published) and all(
        key in ours and ours[key].cpu().equal(theirs.to(ours[key].dtype))
        for key, theirs in published.state_dict().items()
    )


def base_of(model: Any) -> Any:
    """Return the model of transformers that peft has wrapped, or else the model itself."""
    return model.get_base_model() if hasattr(type(model), "get_base_model") else model


def without_adapters(model: Any) -> Any:
    """Return the base of a model with adapters, which is unusable afterwards."""
    if hasattr(model, "unload"):
        return model.unload()
    model = base_of(model)  # a learnt prompt leaves the layers as they are
    with torch.device("meta"):
        plain = type(model)(model.config)
    weights = _plain_weights(model)
    plain.load_state_dict({name: weights[name] for name in plain.state_dict()}, assign=True)
    plain.generation_config = getattr(model, "generation_config", None)
    return plain


def _plain_weights(base: Any) -> dict[str, Tensor]:
    """Return a model's tensors under the names that they had before peft wrapped its layers."""
    return {_WRAPPER.sub("", name): tensor for name, tensor in base.state_dict().items()}


def _settings(model: Any) -> list[dict[str, Any]]:
    """Return what a model's configuration and that of its generation say about its outputs."""
    config = _significant(model.config.to_dict())
    if config.get("problem_type") == "single_label_classification":
        del config["problem_type"]  # the first step of training fills in this default
    if not model.can_generate():
        return [config]
    # A trainer copies its tokenizer's ids into both, and generation reads only the second.
    generation = _significant(model.generation_config.to_dict())
    generation.pop("pad_token_id", None)
    if isinstance(ends := generation.get("eos_token_id"), int):
        generation["eos_token_id"] = [ends]
    return [{key: value for key, value in config.items() if key not in _TOKEN_IDS}, generation]


def _significant(settings: dict[str, Any]) -> dict[str, Any]:
    return {
        key: _significant(value) if isinstance(value, dict) else value
        for key, value in settings.items()
        if not (value is None or key in _BOOKKEEPING or str(key).startswith("_"))
    }
