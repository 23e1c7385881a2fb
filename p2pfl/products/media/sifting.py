"""Leaves out broken and repeated image files, and finds what would make a score too high.

The notices name files and count them, so they are for this site's terminal and log alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.products.media.embedder import Embedded
from p2pfl.products.media.images.content import NO_IMAGE
from p2pfl.products.media.images.folder import Scan
from p2pfl.support.units import count_text, list_text

BROKEN_SHARE_MAX = 0.1
_NEAR_SHARE = 0.05
"""Near copies are nearer than this share of the mean squared distance. A fixed cosine of 0.98
finds about the same in ultrasound scans, but also a quarter of handwritten digits."""
_BLOCK = 256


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

    A sound DICOM file without an image, such as a dose report, is left out but is not broken.

    Raises:
        ConfigError: more than one file, and more than a tenth of all, are broken.
    """
    reports = [names[row] for row, reason in embedded.broken.items() if reason == NO_IMAGE]
    faults = {row: reason for row, reason in embedded.broken.items() if reason != NO_IMAGE}
    broken = {names[row]: reason for row, reason in faults.items()}
    reasons = [f"{name} {reason}" for name, reason in broken.items()]
    files = int(embedded.present.sum()) + len(faults)
    if reports and not files:
        raise ConfigError(f"its DICOM files hold no images: {list_text(reports, 3)}")
    if len(faults) > max(1, BROKEN_SHARE_MAX * files) or len(faults) == files > 0:
        raise ConfigError(
            f"{len(faults):,} of {count_text(files, 'image')} cannot be used, at most a "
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
            (reports, "DICOM file", " without an image", 3),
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


def unused_notices(scan: Scan) -> Iterator[str]:
    """Say what a folder holds besides the images or texts of its classes."""
    if scan.others:
        count = count_text(len(scan.others), "file")
        yield f"skipped {count} of other kinds than {scan.kind}s: {list_text(scan.others, 3)}"
    if loose := [file.name for file in scan.files if not file.label]:
        count = count_text(len(loose), scan.kind)
        yield f"left out {count} outside the folders of classes: {list_text(loose, 3)}"


def near_copies(
    names: Sequence[str], groups: NDArray[np.uint64], vectors: NDArray[np.float32]
) -> Iterator[str]:
    """Say if there are nearly equal images that a hold-out could part.

    Args:
        names: of n images; the time grows with the square of n.
        groups: (n,) equal for those that are held out together; 0 for none.
        vectors: (n, width) their embeddings.
    """
    if not names:
        return
    near_cosine = 1 - _NEAR_SHARE * float(vectors.var(axis=0).sum())
    pairs = []
    for at in range(0, len(names), _BLOCK):
        cosines = np.tril(vectors[at : at + _BLOCK] @ vectors.T, at - 1)
        cosines[(groups[at : at + _BLOCK, None] == groups) & (groups != 0)] = 0
        rows = np.flatnonzero(cosines.max(axis=1) > near_cosine).tolist()
        pairs += [f"{names[cosines[row].argmax()]} and {names[at + row]}" for row in rows]
    if pairs:
        yield (
            f"scores may be too high: found {count_text(len(pairs), 'pair')} of nearly equal "
            f"images, such as {pairs[0]}; keep those of one patient or object together, by a "
            "folder below the class or by --group"
        )
