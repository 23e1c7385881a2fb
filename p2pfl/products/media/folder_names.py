"""Says what the name of a folder suggests: a split, a person, an occasion, or nothing at all.

These are only signs. `layout.py` weighs them, and uses none of them to send more.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection
from typing import Literal

type Split = Literal["train", "held_out"]

_SPLIT = re.compile(
    r"(.*?)(?:(training|train)|validation|valid|val|testing|test)(.*)", re.IGNORECASE
)
_PATIENT = re.compile(
    r"(?<![^\W_])(patient(in)?|paciente|pat|pt|subject|subj|sub|case|person|participant|proband"
    r"|donor|mrn|pid|id)[ _#.-]*[a-z]?\d+",
    re.IGNORECASE,
)
_DATE = re.compile(r"(19|20)\d\d([-_.]?)[01]\d\2[0-3]\d|\d\d?[-_.]\d\d?[-_.](19|20)\d\d")
_PERSONAL = re.compile(rf"\w\^\w|\w@\w|\d+(\.\d+){{4}}|{_DATE.pattern}")
"""A name as DICOM writes it, an address, a UID, or a date such as that of a birth."""
_SURNAME = re.compile(r"[^\W\d_]'?[^\W\d_]+")
_SERIAL = re.compile(r"\d{4}")
_GRADES = {
    *("", "c", "class", "classe", "klasse", "label", "category", "cat", "digit", "grade", "stage"),
    *("level", "type", "subtype", "score", "severity", "birads", "gleason", "isup", "kl"),
}
"""What stands before the number in the names of numbered classes."""
_NUMBERED_CLASSES_MAX = 10
"""Of bare numbers, as for digits; more of them may as well count patients."""
_CONTAINERS = {
    *("image", "images", "img", "imgs", "photos", "pictures", "pics", "scans", "masks", "labels"),
    *("annotations", "data", "dataset", "files", "export", "archive", "raw", "processed", "dcim"),
    *("dicom", "jpg", "jpeg", "png", "texts", "docs", "part", "batch", "fold", "set", "folder"),
    *("site", "hospital", "clinic", "center", "centre", "scanner", "camera", "all"),
}
_VISITS = {"study", "series", "visit", "session", "ses", "exam", "se", "st", "baseline", "followup"}
_VIEWS = {
    *("left", "right", "l", "r", "od", "os", "cc", "mlo", "ap", "pa", "lateral", "frontal"),
    *("axial", "coronal", "sagittal", "ct", "mr", "mri", "pet", "us", "t", "flair", "anat"),
}


def split_families(names: Collection[str]) -> dict[str, dict[str, Split]]:
    """The names that hold `train`, `test` or the like, by the rest of the name, such as `_set`."""
    families: dict[str, dict[str, Split]] = defaultdict(dict)
    for name in names:
        if found := _SPLIT.fullmatch(name):
            families[f"{found[1]}{found[3]}".lower()][name] = "train" if found[2] else "held_out"
    return families


def is_like_a_split(name: str) -> bool:
    """Whether a word of a folder's name is `train`, `test` or the like."""
    matches = map(_SPLIT.fullmatch, _words(name))
    return any(found and not found[1] and not found[3] for found in matches)


def patient_in(name: str) -> str | None:
    """The part of a name that numbers a patient, as `patient-7` in `patient-7_left.png`."""
    found = _PATIENT.search(name)
    return found[0] if found else None


def is_personal(name: str) -> bool:
    """Whether a name by itself looks like that of a patient, and like no class."""
    return bool(patient_in(name) or _PERSONAL.search(name))


def has_serial_number(name: str) -> bool:
    """Whether a name holds a number as long as that of a record."""
    return bool(_SERIAL.search(name))


def full_names(names: Collection[str]) -> list[str]:
    """Those written like `Anna Meier`; most do not share a word, as in `Mild Demented`."""
    found = {name: words for name in names if _is_full_name(words := _words(name))}
    counts = Counter(word for words in found.values() for word in set(words))
    is_shared = len(found) > 2 and max(counts.values()) > len(found) / 2
    return [] if is_shared else list(found)


def surnames(names: Collection[str]) -> list[str]:
    """Those that are one word with a capital, as `Meier`, `O'NEILL` and alas also `Rose` are."""
    return [name for name in names if name[:1].isupper() and _SURNAME.fullmatch(name)]


def numbered(names: Collection[str]) -> list[str]:
    """Those that differ only in a number, as `P1` and `P2` do, unless they count classes."""
    series = defaultdict(list)
    for name in names:
        if re.search(r"\d", name):
            series["".join(_words(name)).lower()].append(name)
    return [
        name
        for stem, members in series.items()
        for name in members
        if (len(members) > 1 and stem not in _GRADES)
        or (not stem and len(members) > _NUMBERED_CLASSES_MAX)
    ]


def is_container(name: str) -> bool:
    """Whether a name says how or where files are kept, as `images_part_1` does, not what of."""
    words = [word.lower() for word in _words(name)]
    has_only_such = all(word in _CONTAINERS or len(word) == 1 for word in words)
    return has_only_such and any(word in _CONTAINERS for word in words)


def is_visit(name: str) -> bool:
    """Whether a name is that of a day or an examination, as in the folder of a patient."""
    words = _words(name)
    return bool(_DATE.match(name)) or (bool(words) and words[0].lower() in _VISITS)


def is_view(name: str) -> bool:
    """Whether a name is that of a side, a plane or a modality, as `left_CC` or `T1` is."""
    words = _words(name)
    return bool(words) and all(word.lower() in _VIEWS for word in words)


def is_occasion(name: str) -> bool:
    """Whether a name is a year, a magnification or a place, of which one patient has several."""
    return bool(re.fullmatch(r"(19|20)\d\d([-_]\d\d)?|\d+[xX]", name)) or is_container(name)


def _words(name: str) -> list[str]:
    return re.findall(r"[^\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name))


def _is_full_name(words: list[str]) -> bool:
    return 2 <= len(words) <= 4 and words[0][0].isupper() and words[-1][0].isupper()
