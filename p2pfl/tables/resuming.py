"""What a table's node takes over from its last start: the spec, and options that are not repeated.

A forgotten `--ignore` or `--no-share-stats` would otherwise publish what was meant to stay here.
"""

from __future__ import annotations

import logging
import shlex
from contextlib import suppress
from pathlib import Path

from p2pfl.config import TableConfig
from p2pfl.configuring import from_mapping
from p2pfl.lan.storage.checkpoint_file import CheckpointFile, newest
from p2pfl.lan.storage.identity import is_in_use
from p2pfl.ports import unpack_json
from p2pfl.tables.agreement import misfit
from p2pfl.tables.learner import OPTIONS
from p2pfl.tables.spec import Spec
from p2pfl.tables.spec_file import spec_of_model
from p2pfl.tables.summary import Summary
from p2pfl.tables.table import name_key

log = logging.getLogger(__name__)

_REMEMBERED = ("label", "negative", "ignore", "missing", "kind", "holdout", "share_stats")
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


def with_earlier_options(given: TableConfig, found: CheckpointFile | None) -> TableConfig:
    """Add the options of the last start that were left out now, and say so."""
    if found is None or OPTIONS not in found.saved.learner:
        return given
    saved = unpack_json(found.saved.learner[OPTIONS])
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
    return from_mapping(values, TableConfig, where=str(found.path))


def earlier_spec(found: CheckpointFile | None, own: Summary) -> Spec | None:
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


def _spelled(key: str, value: object) -> str:
    if key == "share_stats":
        return "--no-share-stats"
    values = value if isinstance(value, list) else [value]
    return " ".join(f"--{key} {shlex.quote(str(one))}" for one in values)
