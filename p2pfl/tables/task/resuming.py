"""What a table's node takes over from its last start: the spec, the split, and earlier options.

A forgotten `--ignore`, `--spec` or `--no-share-stats` would otherwise publish what was meant to
stay here. The options are stored at every start, apart from the model, which `restore` may replace.
"""

from __future__ import annotations

import json
import logging
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from p2pfl.config import TableConfig
from p2pfl.config.configuring import from_mapping
from p2pfl.lan.storage import state_files
from p2pfl.lan.storage.checkpoint_file import CheckpointFile, newest
from p2pfl.lan.storage.identity import is_in_use
from p2pfl.ports import StoredModel
from p2pfl.tables.columns.table import name_key
from p2pfl.tables.model.split import Split
from p2pfl.tables.spec.agreement import misfit
from p2pfl.tables.spec.spec import Spec
from p2pfl.tables.spec.spec_file import spec_of_model
from p2pfl.tables.spec.summary import Summary

log = logging.getLogger(__name__)

_REMEMBERED = (
    "label",
    "negative",
    "ignore",
    "group",
    "missing",
    "not_missing",
    "kind",
    "spec",
    "holdout",
    "subgroup",
    "share_stats",
)
"""Not those that describe the form of one file, such as its encoding."""


def last_checkpoint(state_dir: Path) -> CheckpointFile | None:
    """The checkpoint of a state directory, unless another node runs there.

    Raises:
        StateError: all its checkpoints are damaged.
    """
    with suppress(OSError):
        if not is_in_use(state_dir):
            return newest(state_dir, training=False)
    return None


def recipe(config: TableConfig, split: Split) -> str:
    """The options and the split as JSON, for `state_files.save_task`."""
    options = config.model_dump(include=set(_REMEMBERED), exclude_defaults=True)
    if config.spec is not None:
        options["spec"] = str(Path(config.spec).expanduser().absolute())
    return json.dumps({"table": options, "split": split.model_dump()})


def with_earlier_options(given: TableConfig, state_dir: Path) -> TableConfig:
    """Add the options of the last start that were left out now, and say so."""
    saved = _last_recipe(state_dir).get("table", {})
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
    return from_mapping(values, TableConfig, where=str(state_dir / state_files.TASK))


def earlier_split(state_dir: Path) -> Split | None:
    """How the last start held out rows; None if there was none, or that cannot be read."""
    saved = _last_recipe(state_dir)
    if "table" not in saved:
        return None
    with suppress(ValidationError):
        return Split.model_validate(saved.get("split", {"edition": 1}))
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


def _last_recipe(state_dir: Path) -> dict[str, Any]:
    with suppress(OSError):
        if not is_in_use(state_dir):
            return state_files.read_task(state_dir)
    return {}


def _spelled(key: str, value: object) -> str:
    if key == "share_stats":
        return "--no-share-stats"
    values = value if isinstance(value, list) else [value]
    return " ".join(f"--{key.replace('_', '-')} {shlex.quote(str(one))}" for one in values)
