"""Columns whose cells name images; see `embedding.py`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from p2pfl import media
from p2pfl.errors import ConfigError
from p2pfl.tables.cells.conversion import Converter, Field
from p2pfl.tables.columns.table import SUBJECT, Groups, Kind, Table, text_hash
from p2pfl.tables.kinds.embedding import Embeddings, EmbeddingSpec, EmbeddingSummary, embedder_of
from p2pfl.tables.kinds.protocol import ColumnKind

_COMPARED_MAX = 4000
"""Rows among which nearly equal images are looked for."""


class Images(Embeddings):
    """A column of images; its sources are paths, or the bytes of a request."""

    kind: ClassVar[Kind] = "image"


class ImageSummary(EmbeddingSummary):
    """A column of images."""

    kind: Literal["image"] = "image"


class ImageSpec(EmbeddingSpec):
    """A column of images."""

    column_type: ClassVar = Images
    summary_type: ClassVar = ImageSummary
    kind: Literal["image"] = "image"


def _convert(column: Field, converter: Converter) -> Images:
    cells, codes = column.distinct
    files: list[Path | bytes | None] = []
    for code, cell in enumerate(cells):
        try:
            files.append(None if column.missing.means_none(cell) else converter.locate(cell))
        except ConfigError as error:
            raise column.error(int(np.argmax(codes == code)), str(error)) from None
    embedder = embedder_of(column, converter, "image")
    embedded = embedder.images(files)
    is_anonymised = len(set(embedded.patients.values())) == 1
    if is_anonymised and not converter.options.is_private:
        embedded = replace(embedded, patients={})
    for row in np.flatnonzero(np.isin(codes, list(embedded.broken))).tolist():
        code = codes[row]
        number = int(column.row_numbers[row])
        name = cells[code] if isinstance(files[code], Path) else f"the image of row {number}"
        converter.unreadable[number] = f"{name} {embedded.broken[code]}"
    return Images(column.name, embedder.backbone, files, embedded, codes)


def _sift(table: Table, key: str, names: Field) -> Table:
    """Leave out broken images and copies, and hold a patient's images out together."""
    column = table.features[key]
    assert isinstance(column, Images) and table.label is not None
    is_kept = np.isin(names.row_numbers, table.row_numbers)
    labels = [str(bits) for bits in table.label.bits()]
    cells = list(names.cells.select(is_kept))
    sifted = media.sift(cells, labels, _by_row(table, column))
    counts = {"broken": len(sifted.broken), "duplicates": sifted.duplicates}
    table = replace(
        table,
        features={**table.features, key: replace(column, tallies=counts)},
        groups=_with_patients(table, column),
    )
    rows = np.flatnonzero(sifted.keep)
    if not len(rows):
        raise ConfigError("every image is in two classes; keep each in one")
    notices = (*sifted.notices, *_near_copies(table, column, cells, rows[:_COMPARED_MAX]))
    warnings = (*table.warnings, *(f"{table.source}: {notice}" for notice in notices))
    return replace(table.take(rows), warnings=warnings)


def _near_copies(
    table: Table, column: Images, names: Sequence[str], rows: NDArray[np.intp]
) -> Iterator[str]:
    rows = rows[~column.is_missing[rows]]
    groups = table.groups[0].bits if table.groups else np.zeros(table.rows, np.uint64)
    vectors = column.embedded.vectors[column.codes[rows]]
    return media.near_copies([names[row] for row in rows], groups[rows], vectors)


def _by_row(table: Table, column: Images) -> media.Embedded:
    """What `media.sift` looks at; rows are copies only if their other features are equal too."""
    found = column.embedded
    digests = column.bits()
    for key, other in table.features.items():
        if other is not column:
            digests += other.bits() * np.uint64(text_hash(key) | 1)
    codes = column.codes.tolist()
    broken = {row: found.broken[code] for row, code in enumerate(codes) if code in found.broken}
    return replace(found, present=~column.is_missing, digests=digests, broken=broken, patients={})


def _with_patients(table: Table, column: Images) -> tuple[Groups, ...]:
    """The table's groups; a patient whom a file names goes before its folder."""
    patients = column.embedded.patients
    if not patients:
        return table.groups
    by_code = np.zeros(len(column.sources), np.uint64)
    by_code[list(patients)] = [text_hash(name) for name in patients.values()]
    bits = by_code[column.codes]
    for before in (one for one in table.groups if one.name == SUBJECT):
        bits = np.where(bits == 0, before.bits, bits)
    return Groups(SUBJECT, bits), *(one for one in table.groups if one.name != SUBJECT)


def _has_file_names(column: Field, reason: str) -> bool:
    return 2 * sum(map(media.is_image_name, column.sample)) > len(column.sample)


KIND = ColumnKind(
    plural="images",
    convert=_convert,
    summary=ImageSummary,
    spec=ImageSpec,
    claims=_has_file_names,
    sift=_sift,
)
