"""Writes a model of transformers or peft as a folder that `from_pretrained` and `pipeline` load.

Besides the weights, a pipeline needs the tokenizer or processor, and the names of the classes.
An adapter is written alone only if its base, with all weights and settings, is what its name loads.
"""

from __future__ import annotations

import inspect
import json
import logging
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.errors import ConfigError
from p2pfl.learning.pytorch.blueprint import (
    active_adapters,
    has_adapters,
    rebuild,
    revisions_of,
    several_adapters,
    write_processor,
)
from p2pfl.learning.pytorch.published import (
    UNAVAILABLE,
    base_of,
    cached_revisions,
    is_published,
    without_adapters,
)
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
_MODEL_FILES = (
    "config.json",
    "generation_config.json",
    "adapter_config.json",
    "adapter_model.safetensors",
    "model.safetensors",
    "model.safetensors.index.json",
    "model-*-of-*.safetensors",
)
"""If an earlier export left one of these, `from_pretrained` would mix it with the new files."""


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
    _save(model, parts.schema.classes, out, partial(_save_of_task, parts, out))


def save_rebuilt(state: State, arrays: State, classes: Sequence[str], out: Path) -> None:
    """Write the model of a training loop into the folder `out`; see `blueprint.rebuild`."""
    _save(rebuild(state, arrays), classes, out, partial(_save_of_loop, state, out))


def _save(
    model: Any, classes: Sequence[str], out: Path, save_processor: Callable[[Any, Path], None]
) -> None:
    config: Any = getattr(model, "config", None)
    if not hasattr(config, "name_or_path"):  # another library's, or peft around plain torch
        with _new_files(out) as folder:
            model.save_pretrained(folder)
        return
    if len(active := active_adapters(model)) > 1:
        raise several_adapters(active)
    _name_classes(config, classes)
    with _new_files(out) as folder:
        if has_adapters(model):
            _save_adapter(model, active[0], folder, out)
        else:
            model.save_pretrained(folder)
        save_processor(config, folder)


@contextmanager
def _new_files(out: Path) -> Iterator[Path]:
    """Yield a folder whose files, once all are written, move to `out` as private ones."""
    with user_errors(f"writing {out}"):
        out.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=out) as scratch:
            yield Path(scratch)
            _move_files(Path(scratch), out)


def _save_adapter(model: Any, active: str, folder: Path, out: Path) -> None:
    """Write the adapters, and the base too unless `from_pretrained` can get it by its name."""
    base = base_of(model)
    model.save_pretrained(folder)
    if (folder / active).is_dir():  # peft puts only the adapter "default" where it is looked for
        _move_files(folder / active, folder)
        (folder / active).rmdir()
    path = folder / "adapter_config.json"
    options = json.loads(path.read_text(encoding="utf-8"))
    name = base.config.name_or_path
    if Path(name).resolve() != out.resolve() and is_published(base):
        options["revision"] = next(iter(cached_revisions(base.config)), None)
        if Path(name).is_dir():
            options["base_model_name_or_path"] = str(Path(name).absolute())
    else:
        without_adapters(model).save_pretrained(folder)
        # transformers takes the base in the folder, but peft goes by this name
        options |= {"base_model_name_or_path": str(out.absolute()), "revision": None}
        if "init_lora_weights" in options:  # PiSSA and its kin would change the base once more
            options["init_lora_weights"] = True
    path.write_text(json.dumps(options, indent=2, sort_keys=True), encoding="utf-8")


def _move_files(source: Path, target: Path) -> None:
    for pattern in _MODEL_FILES:
        for stale in target.glob(pattern):
            stale.unlink()
    for path in sorted(source.rglob("*"), reverse=True):
        if path.is_dir():
            path.rmdir()
        else:
            moved = target / path.relative_to(source)
            moved.parent.mkdir(parents=True, exist_ok=True)
            with suppress(OSError):  # FAT has no modes
                path.chmod(0o600)
            path.replace(moved)


def _name_classes(config: Any, classes: Sequence[str]) -> None:
    """Replace `LABEL_0`, `LABEL_1`, ... by the task's classes."""
    labels = config.id2label or {}
    if classes and len(labels) == len(classes) and are_placeholders(list(labels.values())):
        config.id2label = dict(enumerate(classes))
        config.label2id = {name: number for number, name in enumerate(classes)}


def _save_of_task(parts: Prepared, out: Path, config: Any, folder: Path) -> None:
    found = _in_task_file(parts)
    for preprocessor in found:
        preprocessor.save_pretrained(folder)
    if not found:
        fix = f"make yours a global variable of {parts.task.name}"
        _save_of_base(config, cached_revisions(config), folder, out, fix)


def _save_of_loop(state: State, out: Path, config: Any, folder: Path) -> None:
    if not write_processor(state, folder):
        fix = "save yours there, and next time give it as processing_class or join(processor=)"
        _save_of_base(config, revisions_of(state), folder, out, fix)


def _save_of_base(config: Any, revisions: Sequence[str], folder: Path, out: Path, fix: str) -> None:
    """Write the tokenizer or processor of the published model; that is a guess, so say it."""
    from transformers import AutoConfig, AutoProcessor

    name = config.name_or_path
    revision = revisions[0] if revisions else "main"
    loader: Any = AutoProcessor
    found = None
    with suppress(*UNAVAILABLE):
        base = name and AutoConfig.from_pretrained(name, revision=revision, trust_remote_code=False)
        if base and _vocabulary(base) == _vocabulary(config):
            found = loader.from_pretrained(name, revision=revision, trust_remote_code=False)
    if found is None:
        log.warning("%s has no tokenizer or processor, which pipeline() needs; %s", out, fix)
    else:
        found.save_pretrained(folder)
        log.warning("%s has the tokenizer or processor of %s; if yours differs, %s", out, name, fix)


def _vocabulary(config: Any) -> int | None:
    return getattr(config.get_text_config(), "vocab_size", None)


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
