"""Writes a model of transformers or peft as a folder that `from_pretrained` and `pipeline` load.

Besides the weights, a pipeline needs the tokenizer or processor, and the names of the classes.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.errors import ConfigError
from p2pfl.learning.pytorch.blueprint import rebuild
from p2pfl.learning.pytorch.settings import are_placeholders
from p2pfl.learning.user_code import user_errors
from p2pfl.ports import State

if TYPE_CHECKING:
    from p2pfl.learning.task.factory import Prepared

log = logging.getLogger(__name__)

_PREPROCESSORS = (
    "ProcessorMixin",
    "PreTrainedTokenizerBase",
    "ImageProcessingMixin",
    "FeatureExtractionMixin",
)
"""Their base classes in transformers; a processor contains the others."""
_UNAVAILABLE = (OSError, ValueError, ImportError)


def save_pretrained(parts: Prepared, out: Path) -> None:
    """Write `parts.model`, which is unusable afterwards, into the folder `out`.

    Raises:
        ConfigError: it is no model of transformers or peft.
        TaskError: writing failed.
    """
    model = parts.model
    if not hasattr(model, "save_pretrained"):
        raise ConfigError(
            f"--pretrained needs a model of transformers or peft, and model() gives "
            f"{type(model).__name__}; export a .safetensors file instead"
        )
    _save(model, parts.schema.classes, out, parts)


def save_rebuilt(state: State, arrays: State, classes: Sequence[str], out: Path) -> None:
    """Write the model of a training loop into the folder `out`; see `blueprint.rebuild`."""
    _save(rebuild(state, arrays), classes, out, None)


def _save(model: Any, classes: Sequence[str], out: Path, parts: Prepared | None) -> None:
    config: Any = getattr(model, "config", None)
    with user_errors(f"writing {out}"):
        if not hasattr(config, "name_or_path"):  # another library's, or peft around plain torch
            model.save_pretrained(out)
            return
        _name_classes(config, classes)
        model.save_pretrained(out)
        if hasattr(model, "unload") and not _is_published(model.get_base_model()):
            model.unload().save_pretrained(out)
        _save_preprocessors(config.name_or_path, parts, out)


def _name_classes(config: Any, classes: Sequence[str]) -> None:
    """Replace `LABEL_0`, `LABEL_1`, ... by the task's classes."""
    labels = config.id2label or {}
    if classes and len(labels) == len(classes) and are_placeholders(list(labels.values())):
        config.id2label = dict(enumerate(classes))
        config.label2id = {name: number for number, name in enumerate(classes)}


def _is_published(base: Any) -> bool:
    """Whether an adapter's base is what its name loads; one with a new head, say, is not."""
    from transformers import AutoConfig

    if not base.config.name_or_path:
        return False
    try:
        revision = getattr(base.config, "_commit_hash", None) or "main"  # the one that was loaded
        theirs = AutoConfig.from_pretrained(
            base.config.name_or_path, revision=revision, trust_remote_code=False
        )
    except _UNAVAILABLE:
        return False
    sizes = [getattr(config, "vocab_size", None) for config in (base.config, theirs)]
    return (
        type(base).__name__ in (theirs.architectures or ())
        and base.config.id2label == theirs.id2label
        and sizes[0] == sizes[1]
    )


def _save_preprocessors(base: str, parts: Prepared | None, out: Path) -> None:
    found = (_in_task_file(parts) if parts else []) or _of_base(base)
    for preprocessor in found:
        preprocessor.save_pretrained(out)
    if not found:
        fix = f"make yours a global variable of {parts.task.name}" if parts else "save yours there"
        log.warning("%s has no tokenizer or processor, which pipeline() needs; %s", out, fix)


def _in_task_file(parts: Prepared) -> list[Any]:
    """The task's own, since it may have added tokens; of several, those with the usual names."""
    variables: dict[str, Any] = {}
    for function in (parts.task.model, parts.task.train_data):
        variables |= getattr(inspect.unwrap(function), "__globals__", {})
    usual = ("processor", "tokenizer", "image_processor", "feature_extractor")
    found: dict[str, Any] = {}
    for name in sorted(variables, key=lambda name: name not in usual):
        bases = {base.__name__ for base in type(variables[name]).__mro__}
        if kind := next((kind for kind in _PREPROCESSORS if kind in bases), None):
            found.setdefault(kind, variables[name])
    return [found[_PREPROCESSORS[0]]] if _PREPROCESSORS[0] in found else list(found.values())


def _of_base(name: str) -> list[Any]:
    """What was published with the pretrained model."""
    from transformers import AutoProcessor

    if name:
        with suppress(*_UNAVAILABLE):
            loader: Any = AutoProcessor
            return [loader.from_pretrained(name, trust_remote_code=False)]
    return []
