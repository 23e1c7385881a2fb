"""The table of each node of a scenario: its own file, a part of one file, or a sample clinic.

Parts are written as files with the source's own cells, so a node reads them as a real site would.
Those of a folder are folders of links to its images.
"""

from __future__ import annotations

import csv
import logging
import shutil
from collections.abc import Mapping, Sequence, Sized
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from p2pfl.config import TableConfig
from p2pfl.errors import ConfigError
from p2pfl.learning.partition import shards
from p2pfl.product_loader import is_folder
from p2pfl.products.tables.columns.table import Categories, Cells, Column, Scalars, Table, name_key
from p2pfl.products.tables.model.site import Site, read_options
from p2pfl.products.tables.reading.reading import read_for_prediction
from p2pfl.products.tables.spec.agreement import conflict
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.spec.spec_file import read_spec, spec_text
from p2pfl.products.tables.task import samples
from p2pfl.scenario.engine.dealing import Dealer
from p2pfl.scenario.spec import CLINICS, Scenario

log = logging.getLogger(__name__)

Rows = NDArray[np.intp]


@dataclass(frozen=True)
class NodeTables:
    """The tables of the nodes that have data.

    Attributes:
        files, titles: by node index; a title says which rows the node has.
        config: how to read them.
        dealer: has matched their names to the nodes.
    """

    files: dict[int, Path]
    titles: dict[int, str]
    config: TableConfig
    dealer: Dealer

    def spec(self) -> Spec:
        """The pinned spec, or the one on which these sites would agree.

        Raises:
            ConfigError: a table cannot be read, or does not go with the others.
        """
        if self.config.spec is not None:
            return read_spec(Path(self.config.spec))
        summaries = {at: Site(file, self.config).summary for at, file in self.files.items()}
        first = min(summaries)
        for at, summary in summaries.items():
            if why := conflict(summaries[first], summary):
                raise ConfigError(f"{self.titles[at]} does not go with {self.titles[first]}: {why}")
        return fit_spec(summaries.values())

    def with_spec(self, path: Path) -> NodeTables:
        """The same with their spec written to a file and pinned; raises as `spec`."""
        path.write_text(spec_text(self.spec()), encoding="utf-8")
        return replace(self, config=self.config.model_copy(update={"spec": str(path)}))


def node_tables(scenario: Scenario, folder: Path) -> NodeTables:
    """Give each node its table; what has to be written goes into `folder`.

    Raises:
        ConfigError: a table cannot be read, or not be split among these nodes.
    """
    task = scenario.task
    cache = task.table.embedding_cache or str(folder / "embeddings")
    config = task.table.model_copy(update={"embedding_cache": cache})
    indices = [index for index in range(scenario.nodes) if index not in scenario.without_data]
    dealer = Dealer.of(scenario)
    if task.tables:
        paths = [Path(file).expanduser() for file in task.tables]
        titles = [path.name for path in paths]
        _check_count(scenario, paths)
        stems = [path.name if is_folder(path) else path.stem for path in paths]
        indices = dealer.deal("task.tables", stems)
    elif task.name == CLINICS:
        config = config.model_copy(update={"label": config.label or samples.LABEL})
        titles = list(samples.CLINICS)
        _check_count(scenario, titles)
        indices = dealer.deal(CLINICS, titles)
        paths = [folder / f"{clinic}.csv" for clinic in titles]
        texts = samples.sample_files()
        for path in paths:
            path.write_text(texts[path.name], encoding="utf-8")
    elif is_folder(task.name):
        parts, table = _split(scenario, config, len(indices))
        if any(column.kind == "text" for column in table.features.values()):
            raise ConfigError("a folder of texts cannot be split; name one a node in task.tables")
        config = config.model_copy(update={"layout": table.layout})  # a part may not show it
        titles, indices = _deal(scenario, dealer, parts, table, indices)
        paths = [folder / "parts" / scenario.names[index] for index in indices]
        for rows, path in zip(parts.values(), paths, strict=True):
            _link_images(table.take(rows), Path(task.name).expanduser(), path)
    else:
        parts, table = _split(scenario, config, len(indices))
        source = Path(task.name).expanduser()
        known = next(iter(table.features.values()))
        pins = read_spec(Path(config.spec)).backbones if config.spec else {}
        options = replace(read_options(config), ignore=(), pins=pins)
        every_row, cells = read_for_prediction(source, {known.name: known.kind}, options)
        places = np.searchsorted(every_row.row_numbers, table.row_numbers)
        forms = {"decimal": cells.decimal, "encoding": None, "sheet": None}
        images = config.image_folder or str(source.absolute().parent)
        config = config.model_copy(update=forms | {"image_folder": images})
        titles, indices = _deal(scenario, dealer, parts, table, indices)
        paths = [folder / f"{scenario.names[index]}.csv" for index in indices]
        _write_parts(cells, [places[rows] for rows in parts.values()], paths)
    files = dict(sorted(zip(indices, paths, strict=True)))
    return NodeTables(files, dict(zip(indices, titles, strict=True)), config, dealer)


def _check_count(scenario: Scenario, tables: Sized) -> None:
    nodes = len(tables) + len(scenario.without_data)
    if nodes != scenario.nodes:
        raise ConfigError(f"the task has {len(tables)} tables, one per node; set nodes = {nodes}")


def _deal(
    scenario: Scenario, dealer: Dealer, parts: Mapping[str, Rows], table: Table, trainers: list[int]
) -> tuple[list[str], list[int]]:
    """The title and the node of each part; those of a partition have no names to go by."""
    split_by = scenario.task.split_by
    if split_by is None:
        return list(parts), trainers
    column = table.features.get(name_key(split_by), table.label)
    assert column is not None
    nodes = dealer.deal("task.split_by", list(parts), [len(rows) for rows in parts.values()])
    return [f"{column.name} {value}" for value in parts], nodes


def _split(scenario: Scenario, config: TableConfig, count: int) -> tuple[dict[str, Rows], Table]:
    """The rows of each part by its name, and the whole table."""
    task = scenario.task
    source = Path(task.name).expanduser()
    pinned = read_spec(Path(task.table.spec)) if task.table.spec else None
    # `split_by` may name an ignored column
    names = (name for text in config.ignore for name in (text, *text.split(",")))
    is_needed = name_key(task.split_by or "") in map(name_key, names)
    whole = config.model_copy(update={"ignore": () if is_needed else config.ignore, "group": ""})
    table = Site(source, whole, pinned=pinned).table
    assert table.label is not None
    column: Column | None
    if task.split_by is None or name_key(task.split_by) == name_key(table.label.name):
        column = table.label
    else:
        column = table.features.get(name_key(task.split_by))
    if not isinstance(column, Scalars):
        raise ConfigError(f"task.split_by: {source.name} has no column '{task.split_by}' to go by")
    if task.split_by is None:
        y = column.codes if isinstance(column, Categories) else column.values
        if task.split(y) != task.split():
            log.warning("task.partition is iid, since the label has no classes")
        found = shards(y, count, task.split(y), scenario.seed)
        parts = {f"part {at + 1}": rows for at, rows in enumerate(found)}
    else:
        parts = _by_value(column, count, len(scenario.without_data))
    return parts, table


def _link_images(table: Table, source: Path, part: Path) -> None:
    """Give a part the images of these rows, at the same places as in their source."""
    (column,) = table.features.values()
    for image in column.cells():
        link = part / image.relative_to(source)
        link.parent.mkdir(parents=True, exist_ok=True)
        try:
            link.symlink_to(image.absolute())
        except OSError:  # Windows allows links only to some users
            shutil.copyfile(image, link)


def _by_value(column: Scalars, count: int, without_data: int) -> dict[str, Rows]:
    """One part per value; numbers with more values are cut into bands of about equal rows."""
    if missing := int(column.is_missing.sum()):
        log.warning("task.split_by: %d rows without '%s' are left out", missing, column.name)
    if isinstance(column, Categories):
        titles = list(column.levels)
        codes = column.codes
    else:
        known = column.values[~column.is_missing]
        starts = np.unique(known)
        is_banded = len(starts) > count
        if is_banded:
            starts = np.unique(np.quantile(known, np.arange(count) / count, method="lower"))
        titles = [f"{'from ' if is_banded else ''}{start:.10g}" for start in starts]
        codes = np.where(column.is_missing, -1, np.searchsorted(starts, column.values, "right") - 1)
    if len(titles) != count:
        raise ConfigError(
            f"task.split_by: '{column.name}' gives {len(titles)} tables, one per node; set nodes = "
            f"{len(titles) + without_data}"
        )
    return {one: np.flatnonzero(codes == at) for at, one in enumerate(titles)}


def _write_parts(cells: Cells, parts: Sequence[Rows], paths: Sequence[Path]) -> None:
    rows = list(zip(*cells.columns, strict=True))
    for part, path in zip(parts, paths, strict=True):
        path.touch(0o600)
        with path.open("w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file, delimiter=cells.separator)
            writer.writerow(cells.header)
            writer.writerows(rows[at] for at in part)
