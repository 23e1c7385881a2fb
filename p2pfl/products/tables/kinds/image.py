"""Columns whose cells name images; see `embedding.py`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.products import media
from p2pfl.products.media.folder_names import patient_in
from p2pfl.products.tables.cells.conversion import Converter, Field
from p2pfl.products.tables.cells.editions import Rule
from p2pfl.products.tables.cells.identifiers import names_subject
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.columns.table import SUBJECT, Categories, Groups, Kind, Table, text_hash
from p2pfl.products.tables.kinds.embedding import (
    Embeddings,
    EmbeddingSpec,
    EmbeddingSummary,
    embedder_of,
)
from p2pfl.products.tables.kinds.protocol import ColumnKind

_COMPARED_MAX = 4000
"""Rows among which nearly equal images are looked for."""
_PATIENT_FOLDERS_MIN = 3
"""Two classes with one PatientID each may come from two tools that anonymise."""
_ANONYMISED_SHARE = 0.25
"""Of the rows; a PatientID in more is likely a placeholder, and too large to be held out."""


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
    embedded = embedder.images(files, is_as_0_4=not converter.options.follows(Rule.IMAGES_AS_SHOWN))
    if embedded.outdated:
        converter.warnings.append(
            f"this model reads images as release 0.4 did, which shows {embedded.outdated:,} of "
            "these wrongly (deep colour, enhanced DICOM or transparency); a model that is trained "
            "in a new --state-dir reads them rightly"
        )
    for row in np.flatnonzero(np.isin(codes, list(embedded.broken))).tolist():
        code = codes[row]
        number = int(column.row_numbers[row])
        name = cells[code] if isinstance(files[code], Path) else f"the image of row {number}"
        converter.unreadable[number] = f"{name} {embedded.broken[code]}"
    return Images(column.name, embedder.backbone, files, embedded, codes)


def _sift(table: Table, key: str, names: Field, options: ReadOptions) -> Table:
    """Leave out broken images and copies, and hold a patient's images out together."""
    column = table.features[key]
    assert isinstance(column, Images) and table.label is not None
    patients = _patients(column)
    if table.sides is not None and options.layout is None:  # the top folders are a guess
        _refuse_patients_as_classes(table.label.bits(), patients)
    is_kept = np.isin(names.row_numbers, table.row_numbers)
    labels = [str(bits) for bits in table.label.bits()]
    cells = list(names.cells.select(is_kept))
    if table.sides is None and options.follows(Rule.PATIENTS_IN_PATHS):
        table = replace(table, groups=_with_patients_of_paths(table, cells, options))
    sifted = media.sift(cells, labels, _by_row(table, column))
    counts = {"broken": len(sifted.broken), "duplicates": sifted.duplicates}
    table = replace(
        table,
        features={**table.features, key: replace(column, tallies=counts)},
        groups=_with_patients(table, patients, options),
    )
    rows = np.flatnonzero(sifted.keep)
    if not options.is_private:
        table = replace(table, groups=_with_shared_images(table, column, rows, options))
    if not len(rows):
        raise ConfigError("every image is in two classes; keep each in one")
    notices = (*sifted.notices, *_near_copies(table, column, cells, rows[:_COMPARED_MAX]))
    warnings = (*table.warnings, *(f"{table.source}: {notice}" for notice in notices))
    table = replace(table.take(rows), warnings=warnings)
    return table if table.sides is None else _without_empty_classes(table)


def _without_empty_classes(table: Table) -> Table:
    """A folder that holds only reports or broken files is no class, and its name stays here."""
    label = table.label
    assert isinstance(label, Categories)
    if label.counts.all():
        return table
    used, codes = np.unique(label.codes, return_inverse=True)
    levels = tuple(label.levels[code] for code in used)
    return replace(table, label=Categories(label.name, levels, codes.astype(np.int32)))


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


def _patients(column: Images) -> NDArray[np.uint64]:
    """(rows,) a hash of the PatientID in each row's file; 0 if it has none."""
    patients = column.embedded.patients
    by_code = np.zeros(len(column.sources), np.uint64)
    by_code[list(patients)] = [text_hash(name) for name in patients.values()]
    return by_code[column.codes]


def _refuse_patients_as_classes(classes: NDArray[np.uint64], patients: NDArray[np.uint64]) -> None:
    """Raises `ConfigError` if most classes are one patient each, as in an export of a PACS."""
    pairs = np.unique(np.c_[classes, patients][patients != 0], axis=0).tolist()
    of_class = Counter(label for label, _ in pairs)
    alone = {patient for label, patient in pairs if of_class[label] == 1}
    if len(alone) >= _PATIENT_FOLDERS_MIN and 2 * len(alone) > len(of_class):
        raise ConfigError(
            f"{len(alone):,} of its folders hold one patient each, and their names would be sent "
            "as classes; give each class a folder, as in scans/benign/patient-7/, name the "
            "level of the classes with --layout, or name the files in a table with --label"
        )


def _with_patients_of_paths(
    table: Table, paths: Sequence[str], options: ReadOptions
) -> tuple[Groups, ...]:
    """The table's groups; unless a column names the patients, a path such as `patient7/` does."""
    if options.group not in (None, SUBJECT) or any(names_subject(one.name) for one in table.groups):
        return table.groups
    bits = [text_hash(name.casefold()) if name else 0 for name in map(patient_in, paths)]
    subjects = Groups(SUBJECT, np.array(bits, np.uint64))
    is_wanted = SUBJECT in (options.group, options.earlier_group) and subjects.bits.any()
    # names that never repeat only number the files
    return (subjects, *table.groups) if is_wanted or (subjects.sizes > 1).any() else table.groups


def _with_patients(
    table: Table, patients: NDArray[np.uint64], options: ReadOptions
) -> tuple[Groups, ...]:
    """The table's groups; a patient whom a file names goes before its folder, unless anonymised."""
    folders = _subjects(table)
    if not options.is_private:
        ids, codes, sizes = np.unique(patients, return_inverse=True, return_counts=True)
        is_common = sizes[codes] > _ANONYMISED_SHARE * table.rows
        is_anonymised = (is_common & (folders != 0)) | (np.count_nonzero(ids) == 1)
        patients = np.where(is_anonymised, np.uint64(0), patients)
    if not patients.any():
        return table.groups
    subjects = Groups(SUBJECT, np.where(patients == 0, folders, patients))
    return subjects, *(one for one in table.groups if one.name != SUBJECT)


def _with_shared_images(
    table: Table, column: Images, kept: NDArray[np.intp], options: ReadOptions
) -> tuple[Groups, ...]:
    """The table's groups; where several rows have one image, it is the subject of last resort."""
    images = column.bits()
    subjects = _subjects(table)
    sizes = Groups(SUBJECT, images[kept]).sizes
    must_stay = options.earlier_group == SUBJECT and not subjects.any()
    if not (sizes > 1).any() and not must_stay:
        return table.groups
    groups = {one.name: one for one in table.groups}
    groups[SUBJECT] = Groups(SUBJECT, np.where(subjects == 0, images, subjects))
    return tuple(groups.values())


def _subjects(table: Table) -> NDArray[np.uint64]:
    found = (one.bits for one in table.groups if one.name == SUBJECT)
    return next(found, np.zeros(table.rows, np.uint64))


def names_images(column: Field) -> bool:
    """Whether most cells of a column end as the files of images do."""
    return 2 * sum(map(media.is_image_name, column.sample)) > len(column.sample)


KIND = ColumnKind(
    plural="images",
    convert=_convert,
    summary=ImageSummary,
    spec=ImageSpec,
    claims=lambda column, reason: names_images(column),
    sift=_sift,
)
