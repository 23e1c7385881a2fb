"""What a table's node takes over from its last start: the spec, the split, and earlier options.

A forgotten `--ignore`, `--spec` or `--no-share-stats` would otherwise publish what was meant to
stay here. The options are stored at every start, apart from the model, which `restore` may replace.
"""

from __future__ import annotations

import json
import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from p2pfl.config import TableConfig
from p2pfl.config.configuring import from_mapping
from p2pfl.config.device import MEDIA_KEYS
from p2pfl.errors import StateError, WireError
from p2pfl.ports import StoredModel, unpack_json
from p2pfl.product_loader import SUMMARY, is_folder
from p2pfl.products.media import at_commit_of
from p2pfl.products.tables.cells.editions import OF_0_3
from p2pfl.products.tables.columns.table import name_key
from p2pfl.products.tables.model.history import RowHistory
from p2pfl.products.tables.model.learner import ADOPTED
from p2pfl.products.tables.model.memory import FILE as ROWS_FILE
from p2pfl.products.tables.model.memory import RowMemory, load_memory
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.model.split import Split
from p2pfl.products.tables.spec.agreement import misfit
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.spec.spec_file import read_spec, spec_of_model
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.storage import state_files
from p2pfl.storage.checkpoint_file import CheckpointFile, newest
from p2pfl.storage.documents_file import load_documents
from p2pfl.storage.garbled_keys import ungarbled
from p2pfl.storage.identity import is_in_use, node_of
from p2pfl.support import shell
from p2pfl.support.text import one_line

log = logging.getLogger(__name__)

_REMEMBERED = (
    "label",
    "negative",
    "ignore",
    "group",
    "missing",
    "not_missing",
    "kind",
    "layout",
    *MEDIA_KEYS,
    "spec",
    "outline",
    "holdout",
    "subgroup",
    "share_stats",
)
"""Not those that describe the form of one file, such as its encoding."""
_FORMS = ("decimal", "dates", "encoding", "sheet")
_PATHS = ("spec", "outline", "image_folder", "backbones", "embedding_cache")

EMBEDDINGS = "embeddings"
"""The folder of a state directory in which they are kept."""


def last_checkpoint(state_dir: Path) -> CheckpointFile | None:
    """The checkpoint of a state directory, unless another node runs there.

    Raises:
        StateError: all its checkpoints are damaged.
    """
    with suppress(OSError):
        if not is_in_use(state_dir):
            return newest(state_dir, training=False)
    return None


def recipe(config: TableConfig, site: Site, source: str) -> str:
    """The options, the split and the path of the data as JSON, for `state_files.save_task`."""
    options = config.model_dump(include=set(_REMEMBERED), exclude_defaults=True)
    for key, value in options.items():
        if key in _PATHS or (key.endswith("_model") and is_folder(value)):
            options[key] = _absolute(value)
    if site.options.kind:
        options["kind"] = site.options.kind
    is_prescribed = site.pinned is not None or site.outline is not None
    if not is_prescribed and any(one.kind == "text" for one in site.summary.columns):
        # this default depends on what is installed
        options.setdefault("text_model", site.options.embedders.named("text").backbone.name)
    for backbone in filter(None, (one.backbone for one in site.summary.columns)):
        if (key := f"{backbone.kind}_model") in options:
            options[key] = at_commit_of(options[key], backbone.name)
    forms = config.model_dump(include=set(_FORMS), exclude_defaults=True)
    source_facts = {"path": _absolute(source), **forms}
    return json.dumps({"table": options, "split": site.split.model_dump(), "source": source_facts})


def with_cache(config: TableConfig, state_dir: Path) -> TableConfig:
    """The options with a place for embeddings."""
    cache = config.embedding_cache or str(state_dir / EMBEDDINGS)
    return config.model_copy(update={"embedding_cache": cache})


def last_site(state_dir: Path) -> Site:
    """Read the data of a node again as its last start did.

    Raises:
        StateError: they are not known.
        ConfigError: they cannot be read.
    """
    saved = state_files.read_task(state_dir)
    forms = dict(saved.get("source", {}))
    if "path" not in forms:
        raise StateError(f"{state_dir} does not say where its data are; start its node once more")
    path = Path(forms.pop("path"))
    values = saved.get("table", {}) | forms
    config = from_mapping(values, TableConfig, where=str(state_dir / state_files.TASK))
    pinned = None if config.spec is None else read_spec(Path(config.spec))
    split = _split_of(saved)
    is_private = split is not None and split.is_private
    config = with_cache(config, state_dir)
    memory = load_memory(state_dir)
    found = newest(state_dir, training=False)
    return Site(
        path,
        config,
        pinned=pinned,
        is_private=is_private,
        earlier=split,
        memory=memory,
        classes=stored_classes(found),
        adopted=stored_adoptions(found),
    )


def stored_adoptions(found: StoredModel | None) -> dict[str, str]:
    """`Site.adopted` as the checkpoint has it."""
    state = found.saved.learner if found else {}
    return dict(unpack_json(state[ADOPTED])) if ADOPTED in state else {}


def stored_classes(found: StoredModel | None) -> tuple[str, ...]:
    """The classes of a stored model, whose names its swarm knows already."""
    spec = spec_of_model(found.about, found.path) if found else None
    return spec.classes if spec else ()


def with_earlier_options(given: TableConfig, state_dir: Path, source: str = "") -> TableConfig:
    """Add the options of the last start that were left out now, and say so.

    Args:
        source: the path of the data. In another folder, the earlier layout might name patients.
    """
    last = _last_recipe(state_dir, warns=True)
    saved = last.get("table", {})
    if source and last.get("source", {}).get("path") != _absolute(source):
        saved.pop("layout", None)
    if given.label is not None and name_key(given.label) != name_key(
        saved.get("label", given.label)
    ):
        return given
    kept = {key: saved[key] for key in _REMEMBERED if key in saved.keys() - given.model_fields_set}
    if kept:
        log.warning(
            "going on with %s from the last start; give an option again to change it, or "
            "--set table.KEY=[] to empty it",
            " ".join(_spelled(key, value) for key, value in kept.items()),
        )
    values = given.model_dump(exclude_unset=True) | kept
    # an option whose name is garbled would pass for one that was never given
    if unknown := {key: saved[key] for key in saved if key not in TableConfig.model_fields}:
        values.setdefault("share_stats", False)
        log.warning(
            "%s has %s, which is no option, so the file may be damaged; give any earlier --ignore "
            "or --spec again. Statistics are withheld until a start has --share-stats",
            state_dir / state_files.TASK,
            one_line(json.dumps(unknown)),
        )
    for key in ("image_model", "text_model"):
        if values.get(key):  # the owner of the model may have uploaded other weights since
            values[key] = at_commit_of(values[key], str(saved.get(key, "")))
    return from_mapping(values, TableConfig, where=str(state_dir / state_files.TASK))


def earlier_split(state_dir: Path) -> Split | None:
    """How the last start held out rows; None if there was none, or that cannot be read."""
    return _split_of(_last_recipe(state_dir))


def earlier_memory(state_dir: Path) -> RowMemory | None:
    """What the last start knew of its rows; of release 0.4, only the share that it held out.

    Raises:
        StateError: a later release wrote it.
    """
    saved = _last_recipe(state_dir)
    has_file = os.path.isfile(state_dir / ROWS_FILE)
    memory = load_memory(state_dir) if has_file else None
    if memory is not None or "table" not in saved:
        return memory
    history = RowHistory(share=saved["table"].get("holdout"))
    return RowMemory(history, _published_summary(state_dir) if has_file else None)


def _published_summary(state_dir: Path) -> Summary | None:
    """The statistics that a node has last sent, from its copy of the swarm's documents."""
    own = node_of(state_dir), SUMMARY
    for document in load_documents(state_dir):
        if (document.author, document.name) == own:
            with suppress(WireError):
                summary = Summary.unpack(document.data)
                return None if summary.is_withheld else summary
    return None


def _split_of(saved: dict[str, Any]) -> Split | None:
    if "table" not in saved:
        return None
    with suppress(ValidationError):
        return Split.model_validate(saved.get("split", {"edition": OF_0_3}))
    return None


def earlier_spec(found: StoredModel | None, own: Summary) -> Spec | None:
    """The spec of the last start, if the table still fits it; lost columns become optional."""
    spec = spec_of_model(found.about, found.path) if found else None
    if spec is None or misfit(own, spec):
        return None
    present = own.features
    columns = tuple(
        column if key in present else column.model_copy(update={"optional": True})
        for key, column in spec.features.items()
    )
    return spec.model_copy(update={"columns": columns})


def _last_recipe(state_dir: Path, *, warns: bool = False) -> dict[str, Any]:
    """The options of the last start; none if another node runs there.

    Args:
        warns: of a garbled key.

    Raises:
        StateError: they cannot be read.
    """
    with suppress(OSError):  # a backup may lack the lock file
        if is_in_use(state_dir):
            return {}
    file = state_dir / state_files.TASK if warns else None
    saved = ungarbled(state_files.read_task(state_dir), ("table", "split", "source"), file)
    if "source" in saved and "table" not in saved:  # the options are then the one unknown mapping
        others = (one for key, one in saved.items() if key not in ("split", "source"))
        saved["table"] = next((one for one in others if isinstance(one, dict)), None)
    if "table" not in saved:
        return saved
    if not isinstance(saved["table"], dict):
        raise state_files.damaged_task(state_dir)
    return saved | {"table": ungarbled(saved["table"], _REMEMBERED, file)}


def _absolute(path: str) -> str:
    return str(Path(path).expanduser().absolute())


def _spelled(key: str, value: object) -> str:
    if key == "share_stats":
        return "--no-share-stats"
    values = value if isinstance(value, list) else [value]
    return " ".join(f"--{key.replace('_', '-')} {shell.quote(str(one))}" for one in values)
