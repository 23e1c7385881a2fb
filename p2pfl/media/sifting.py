"""Leaves out broken and repeated image files, and finds what would make a score too high.

The notices name files and count them, so they are for this site's terminal and log alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.media.embedder import Embedded
from p2pfl.media.images.folder import ImageFile, Scan
from p2pfl.support.units import count_text, list_text

_BROKEN_SHARE_MAX = 0.1
_NEAR_COSINE = 0.98
_BLOCK = 256
_COMPARED_MAX = 4000
"""Images among which near copies are looked for; the time grows with its square."""


@dataclass(frozen=True)
class Sifted:
    """Which rows to train on.

    Attributes:
        keep: (n,) false for broken and repeated files; a row without a file is kept.
        broken: name -> what is wrong with it.
        duplicates: rows left out because another has the same bytes.
        notices: sentences about both.
    """

    keep: NDArray[np.bool_]
    broken: dict[str, str]
    duplicates: int
    notices: tuple[str, ...]


def sift(names: Sequence[str], labels: Sequence[Hashable], embedded: Embedded) -> Sifted:
    """Leave out broken files; keep the first of equal ones, or none if their labels differ.

    Raises:
        ConfigError: more than one file, and more than a tenth of all, are broken.
    """
    broken = {names[row]: reason for row, reason in embedded.broken.items()}
    reasons = [f"{name} {reason}" for name, reason in broken.items()]
    files = int(embedded.present.sum()) + len(embedded.broken)
    if (
        len(embedded.broken) > max(1, _BROKEN_SHARE_MAX * files)
        or len(embedded.broken) == files > 0
    ):
        raise ConfigError(
            f"{len(embedded.broken):,} of {count_text(files, 'image')} cannot be used, at most a "
            f"tenth may: {list_text(reasons, 3)}; mend or remove them"
        )
    keep = np.ones(len(names), bool)
    keep[list(embedded.broken)] = False
    copies = []
    contradictions = []
    for first, *others in _equal_rows(embedded):
        keep[others] = False
        if other := next((row for row in others if labels[row] != labels[first]), None):
            keep[first] = False
            contradictions.append(f"{names[first]} = {names[other]}")
        else:
            copies += [f"{names[row]} = {names[first]}" for row in others]
    notices = [
        f"left out {count_text(len(found), noun)}{why}: {list_text(found, most)}"
        for found, noun, why, most in (
            (reasons, "broken file", "", 20),
            (copies, "duplicate", "", 3),
            (contradictions, "image", " with two labels", 10),
        )
        if found
    ]
    return Sifted(keep, broken, int((~keep).sum()) - len(embedded.broken), tuple(notices))


def _equal_rows(embedded: Embedded) -> list[list[int]]:
    rows = defaultdict(list)
    for row in np.flatnonzero(embedded.present).tolist():
        rows[int(embedded.digests[row])].append(row)
    return [equal for equal in rows.values() if len(equal) > 1]


def groups_of(files: Sequence[ImageFile], patients: Mapping[int, str]) -> list[str | None]:
    """What to hold out together: each file's PatientID, or else its folder below the class.

    One PatientID for all, or one folder in every class (`benign/images`), tells nothing.
    """
    if len(set(patients.values())) == 1:  # anonymised
        patients = {}
    folders = {(file.split, file.label, file.group) for file in files}
    is_one_a_class = len(folders) == len({(file.split, file.label) for file in files})
    return [
        patients.get(row, None if is_one_a_class else file.group) for row, file in enumerate(files)
    ]


def unused_notices(scan: Scan) -> Iterator[str]:
    """Say what a folder holds besides the images of its classes."""
    if scan.others:
        count = count_text(len(scan.others), "file")
        yield f"skipped {count} of other kinds than images: {list_text(scan.others, 3)}"
    if loose := [file.name for file in scan.files if not file.label]:
        count = count_text(len(loose), "image")
        yield f"left out {count} outside the folders of classes: {list_text(loose, 3)}"


def leak_notices(files: Sequence[ImageFile], vectors: NDArray[np.float32]) -> Iterator[str]:
    """Say where held-out images may resemble those that are trained on.

    Args:
        files: the n that are kept, with the groups of `groups_of`.
        vectors: (n, width) their embeddings.
    """
    trained = {file.group for file in files if file.split == "train"}
    held_out = {file.group for file in files if file.split == "held_out"}
    if both := sorted(group for group in trained & held_out if group):
        yield (
            f"scores will be too high: the training and the held-out folders share "
            f"{count_text(len(both), 'group')}: {list_text(both, 3)}"
        )
    if pairs := list(_near_copies(files[:_COMPARED_MAX], vectors[:_COMPARED_MAX])):
        yield (
            f"scores may be too high: found {count_text(len(pairs), 'pair')} of nearly equal "
            f"images, such as {pairs[0]}; keep those of one patient or object together, by a "
            "folder below the class or by --group"
        )


def _near_copies(files: Sequence[ImageFile], vectors: NDArray[np.float32]) -> Iterator[str]:
    """Pairs that a hold-out could part, one for each image that resembles an earlier one."""
    groups = np.unique([file.group or file.name for file in files], return_inverse=True)[1]
    for at in range(0, len(files), _BLOCK):
        cosines = np.tril(vectors[at : at + _BLOCK] @ vectors.T, at - 1)
        cosines[groups[at : at + _BLOCK, None] == groups] = 0
        for row in np.flatnonzero(cosines.max(axis=1) > _NEAR_COSINE).tolist():
            yield f"{files[cosines[row].argmax()].name} and {files[at + row].name}"
