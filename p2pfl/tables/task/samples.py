"""Sample tables for a first try: made-up skin lesions of three clinics.

No patient is real, and the rule behind the diagnosis is no medical knowledge. Much of it lies in a
lesion's pattern. Each clinic sees a third of the patterns a few times, and the others only once.
Most other columns have few values, which keeps the model small and a run cheap.
"""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.spec.spec import Spec

LABEL = "diagnosis"
CLINICS = ("north", "south", "west")
NEW_PATIENTS = "new-patients.csv"

_Columns: TypeAlias = dict[str, NDArray[Any]]

_PATTERNS = 390
_OFTEN = 5
_RARELY = 1
"""Rows of a pattern at a clinic."""
_PATTERN_LOG_ODDS = 3.5
_MEAN_AGES = (62, 55, 48)
_NEW_ROWS = 20
_SIGNS = {
    "asymmetric": 0.6,
    "irregular_border": 0.5,
    "growing": 0.7,
    "bleeding": 0.4,
    "itching": 0.0,
    "family_history": 0.3,
}
"""What each adds to the log odds of a malignant lesion."""


def sample_files() -> dict[str, str]:
    """CSV texts by file name: one per clinic, and new patients without a diagnosis."""
    rng = np.random.default_rng(1)
    patterns = np.arange(_PATTERNS)
    pattern_odds = rng.permutation(np.resize([-_PATTERN_LOG_ODDS, _PATTERN_LOG_ODDS], _PATTERNS))
    files = {}
    for at, clinic in enumerate(CLINICS):
        counts = np.where(patterns % len(CLINICS) == at, _OFTEN, _RARELY)
        seen = rng.permutation(patterns.repeat(counts))
        columns = _findings(seen, _MEAN_AGES[at], rng)
        is_malignant = rng.logistic(size=len(seen)) < pattern_odds[seen] + _log_odds(columns)
        columns[LABEL] = np.where(is_malignant, "malignant", "benign")
        files[f"{clinic}.csv"] = _csv(clinic, columns)
    files[NEW_PATIENTS] = _csv("new", _findings(rng.choice(patterns, _NEW_ROWS), 55, rng))
    return files


def is_sample(spec: Spec) -> bool:
    """Whether a spec is that of these tables, by names that hardly any other has."""
    return spec.label.name == LABEL and spec.features.keys() >= {"pattern", "size_mm", *_SIGNS}


def _findings(patterns: NDArray[Any], mean_age: float, rng: np.random.Generator) -> _Columns:
    rows = len(patterns)
    return {
        "age": rng.normal(mean_age, 14, rows).clip(18, 95).astype(int),
        "sex": rng.choice(["female", "male"], rows),
        "pattern": np.array([f"P{pattern + 1:03}" for pattern in patterns]),
        "size_mm": 2 + rng.binomial(8, 0.45, rows),
        **{name: rng.binomial(1, 0.35, rows) for name in _SIGNS},
    }


def _log_odds(columns: _Columns) -> NDArray[np.float64]:
    """(rows,) what all but the pattern adds."""
    odds = -1.3 + 0.03 * (columns["age"] - 55) + 0.3 * (columns["size_mm"] - 6)
    odds += 0.4 * (columns["sex"] == "male")
    return np.asarray(odds + sum(effect * columns[name] for name, effect in _SIGNS.items()))


def _csv(place: str, columns: _Columns) -> str:
    lines = [",".join(["patient", *columns])]
    for number, cells in enumerate(zip(*columns.values(), strict=True), start=1):
        lines.append(",".join([f"made-up-{place}-{number:04}", *map(str, cells)]))
    return "\n".join(lines) + "\n"
