"""Reads a site's data as its node will, to say before the approval whether they fit the study.

Images and texts are not embedded here. That can take an hour, and may download a backbone, which
must not happen before the approval.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from p2pfl import media
from p2pfl.build import state_path
from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError, TaskError
from p2pfl.media.extra import require_extra
from p2pfl.support.units import list_text
from p2pfl.tables.columns.table import Table, name_key
from p2pfl.tables.model.site import options_under, read_options
from p2pfl.tables.reading.paths import is_folder
from p2pfl.tables.reading.reading import is_table, read_table
from p2pfl.tables.spec.outline import check_classes
from p2pfl.tables.spec.spec import Spec
from p2pfl.tables.task.resuming import earlier_split


@dataclass(frozen=True)
class Fit:
    """A site's data that fit.

    Attributes:
        table: the label, and the study's columns but for those of images and texts.
        unused: the names of the site's other columns.
    """

    table: Table
    unused: tuple[str, ...]


def check_data(spec: Spec, config: DeviceConfig, *, is_resumed: bool) -> Fit:
    """Read the table or folder that a configuration names, with the columns of a study's spec.

    Args:
        is_resumed: the state directory has a run of this study, and knows a folder's layout.

    Raises:
        ConfigError: it cannot be read, lacks a column, or has a class that the study lacks.
    """
    path = Path(config.task)
    if not (is_table(path) or is_folder(path)):
        raise ConfigError(f"{path} is no table (csv, tsv, xlsx, parquet) and no folder")
    embedded = {name_key(one.name): one for one in spec.columns if one.backbone}
    if is_folder(path) and (len(spec.columns) > 1 or not embedded):
        columns = list_text(list(spec.kinds), 12)
        raise ConfigError(f"{path} is a folder, but the study needs a table with {columns}")
    for backbone in spec.backbones.values():
        if backbone != media.known("text", "hashed"):
            require_extra(backbone.kind, f"the study's {backbone.kind} model")
    earlier = earlier_split(state_path(config)) if is_resumed else None
    options = replace(
        read_options(config.table),
        is_private=config.privacy.is_on,
        classes=spec.classes,
        earlier_layout=earlier.layout if earlier else "",
    )
    kinds = {name: kind for name, kind in spec.kinds.items() if name_key(name) not in embedded}
    table = read_table(
        path, options_under(spec, options, is_pinned=config.table.spec is not None), kinds
    )
    check_classes(spec, table)
    if is_folder(path):
        if (kind := spec.columns[0].kind) not in table.left_out:
            raise TaskError(f"{table.source} holds no {kind}s, which the study needs")
        return Fit(table, ())
    others = {name_key(name): name for name in table.left_out}
    if absent := [one.name for key, one in embedded.items() if key not in others]:
        raise TaskError(
            f"{table.source} has no column '{absent[0]}', which the study needs; add or rename it"
        )
    return Fit(table, tuple(name for key, name in others.items() if key not in embedded))
