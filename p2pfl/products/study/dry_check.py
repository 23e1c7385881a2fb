"""Reads a site's data as its node will, to say before the approval whether they fit the study.

Images and texts are decoded, but not embedded. That can take an hour, and may download a backbone,
which must not happen before the approval.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from p2pfl.build import state_path
from p2pfl.config import DeviceConfig
from p2pfl.errors import ConfigError
from p2pfl.product_loader import is_folder, may_be_table
from p2pfl.products import media
from p2pfl.products.media.extra import require_extra
from p2pfl.products.tables.cells.editions import EDITION
from p2pfl.products.tables.cells.embedders import Embedders
from p2pfl.products.tables.columns.table import Table
from p2pfl.products.tables.model.site import options_under, read_options
from p2pfl.products.tables.reading.reading import read_table
from p2pfl.products.tables.spec.outline import check_classes
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.task.resuming import earlier_split, with_cache
from p2pfl.products.tables.task.task import why_unscaled
from p2pfl.support.units import list_text


@dataclass(frozen=True)
class Fit:
    """A site's data that fit.

    Attributes:
        table: the label and the study's columns; the vectors of images and texts are not usable.
        unused: the names of the site's other columns.
    """

    table: Table
    unused: tuple[str, ...]


def check_data(spec: Spec, config: DeviceConfig, *, is_resumed: bool) -> Fit:
    """Read the table or folder that a configuration names, with the columns of a study's spec.

    Args:
        is_resumed: the state directory has a run of this study, and knows a folder's layout.

    Raises:
        ConfigError: it cannot be read, lacks a column, has a class that the study lacks, or has
            too few people.
    """
    path = Path(config.task)
    if not may_be_table(path):
        raise ConfigError(f"{path} is no table (csv, tsv, xlsx, parquet) and no folder")
    if is_folder(path) and (len(spec.columns) > 1 or not spec.backbones):
        columns = list_text(list(spec.kinds), 12)
        raise ConfigError(f"{path} is a folder, but the study needs a table with {columns}")
    embedders = dry_embedders(config)
    for backbone in dict.fromkeys(spec.backbones.values()):
        if backbone != media.known("text", "hashed"):
            require_extra(backbone.kind, f"the study's {backbone.kind} model")
        if not is_resumed:  # a resumed run may have all its embeddings, and need no backbone
            embedders.check(backbone)
    earlier = earlier_split(state_path(config)) if is_resumed else None
    options = replace(
        read_options(config.table),
        is_private=config.privacy.is_on,
        classes=spec.classes,
        embedders=embedders,
        edition=earlier.edition if earlier else EDITION,
        earlier_group=earlier.group if earlier else None,
        earlier_layout=earlier.layout if earlier else "",
    )
    options = options_under(spec, options, is_pinned=config.table.spec is not None)
    table = read_table(path, options, spec.kinds)
    check_classes(spec, table)
    if config.table.spec is None and config.table.share_stats and (why := why_unscaled(table)):
        raise ConfigError(
            f"{why}. Have the study give each number a range, or give --no-share-stats if another "
            "site has enough"
        )
    return Fit(table, () if is_folder(path) else tuple(table.left_out))


def dry_embedders(config: DeviceConfig) -> Embedders:
    """Return those that only check images and texts, and skip what the node has embedded."""
    return Embedders(with_cache(config.table, state_path(config)), is_dry=True)
