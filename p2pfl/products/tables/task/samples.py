"""Sample tables for a first try: made-up skin lesions of three clinics.

No patient is real. The signs of a malignant lesion are those that dermatologists look for, but
their frequencies are made up, and are no medical knowledge. A lesion looks the same at every
clinic; the clinics differ in their size and in who comes to them.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.tables.spec.spec import Spec


class _Clinic(NamedTuple):
    patients: int
    mean_age: float
    male_share: float


_CLINICS = {
    "north": _Clinic(patients=1800, mean_age=64, male_share=0.55),  # a hospital
    "south": _Clinic(patients=700, mean_age=55, male_share=0.48),
    "west": _Clinic(patients=300, mean_age=47, male_share=0.40),  # a small practice
}
_NEWCOMERS = _Clinic(patients=20, mean_age=58, male_share=0.5)

LABEL = "diagnosis"
CLINICS = tuple(_CLINICS)
NEW_PATIENTS = "new-patients.csv"

type _Columns = dict[str, NDArray[Any]]

# Each pair is for a benign and for a malignant lesion.
_PATTERN_PERCENTAGES = {
    "reticular": (24, 9),
    "globular": (14, 4),
    "homogeneous": (13, 8),
    "cobblestone": (7, 1),
    "cerebriform": (9, 2),
    "lacunar": (6, 1),
    "parallel furrow": (5, 1),
    "starburst": (4, 5),
    "atypical network": (8, 22),
    "multicomponent": (5, 21),
    "arborizing vessels": (3, 15),
    "blue-white veil": (2, 11),
}
_SIGN_SHARES = {
    "asymmetric": (0.25, 0.68),
    "irregular_border": (0.22, 0.58),
    "growing": (0.20, 0.60),
    "bleeding": (0.05, 0.24),
    "itching": (0.17, 0.23),
}
_MEDIAN_SIZES_MM = (5.0, 7.5)

_AGES = (18, 95)
_FAMILY_HISTORY_SHARE = 0.15
_UNASKED_SHARE = 0.05
"""Of the patients, whose family history was not recorded."""


def sample_files() -> dict[str, str]:
    """CSV texts by file name: one per clinic, and new patients without a diagnosis."""
    rng = np.random.default_rng(1)
    files = {f"{name}.csv": _csv(name, _patients(one, rng)) for name, one in _CLINICS.items()}
    undiagnosed = _patients(_NEWCOMERS, rng)
    del undiagnosed[LABEL]
    return files | {NEW_PATIENTS: _csv("new", undiagnosed)}


def is_sample(spec: Spec) -> bool:
    """Whether a spec is that of these tables, by names that hardly any other has."""
    names = {"pattern", "size_mm", "family_history", *_SIGN_SHARES}
    return spec.label.name == LABEL and spec.features.keys() >= names


def _patients(clinic: _Clinic, rng: np.random.Generator) -> _Columns:
    """Draw who comes, then the diagnosis by their risk, and then the lesion by the diagnosis."""
    rows = clinic.patients
    youngest, oldest = _AGES
    centre = (clinic.mean_age - youngest) / (oldest - youngest)
    age = (youngest + (oldest - youngest) * rng.beta(6 * centre, 6 - 6 * centre, rows)).round()
    is_male = rng.random(rows) < clinic.male_share
    has_history = rng.random(rows) < _FAMILY_HISTORY_SHARE
    log_odds = -1.1 + 0.04 * (age - 55) + 0.3 * is_male + 0.7 * has_history
    is_malignant = rng.logistic(size=rows) < log_odds
    return {
        "age": age.astype(int),
        "sex": np.where(is_male, "male", "female"),
        **_lesions(is_malignant.astype(int), rng),
        "family_history": np.where(
            rng.random(rows) < _UNASKED_SHARE, "", np.where(has_history, "1", "0")
        ),
        LABEL: np.where(is_malignant, "malignant", "benign"),
    }


def _lesions(diagnoses: NDArray[np.int64], rng: np.random.Generator) -> _Columns:
    """Draw what the doctor sees, for (rows,) diagnoses that are 0 if benign and 1 if malignant."""
    rows = len(diagnoses)
    patterns = list(_PATTERN_PERCENTAGES)
    chances = np.transpose(list(_PATTERN_PERCENTAGES.values())) / 100
    sizes = np.take(_MEDIAN_SIZES_MM, diagnoses) * rng.lognormal(0, 0.42, rows)
    return {
        "pattern": np.array([rng.choice(patterns, p=chances[one]) for one in diagnoses]),
        "size_mm": sizes.round(1),
        **{name: rng.binomial(1, np.take(pair, diagnoses)) for name, pair in _SIGN_SHARES.items()},
    }


def _csv(place: str, columns: _Columns) -> str:
    lines = [",".join(["patient", *columns])]
    for number, cells in enumerate(zip(*columns.values(), strict=True), start=1):
        lines.append(",".join([f"made-up-{place}-{number:04}", *map(str, cells)]))
    return "\n".join(lines) + "\n"
