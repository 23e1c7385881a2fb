"""Sample tables for a first try: the breast cancer data that come with p2pfl, as three clinics.

The clinics see different patients, so each has something to gain from the others.
"""

from __future__ import annotations

import numpy as np

from p2pfl.learning.datasets import breast_cancer_table

LABEL = "diagnosis"
CLINICS = ("north", "south", "west")
NEW_PATIENTS = "new-patients.csv"

_MEASURES = (
    "radius",
    "texture",
    "perimeter",
    "area",
    "smoothness",
    "compactness",
    "concavity",
    "concave_points",
    "symmetry",
    "fractal_dimension",
)
_COLUMNS = [f"{name}_{figure}" for figure in ("mean", "error", "worst") for name in _MEASURES]
_DIAGNOSES = ("malignant", "benign")
_SHARES = ((0.55, 0.3, 0.15), (0.2, 0.35, 0.45))
"""Of the malignant and of the benign cases, how many each clinic sees."""
_NEW_ROWS = 20


def sample_files() -> dict[str, str]:
    """CSV texts by file name: one per clinic, and new patients without a diagnosis."""
    rng = np.random.default_rng(0)
    header = ",".join(["patient", *_COLUMNS])
    files = {f"{clinic}.csv": f"{header},{LABEL}\n" for clinic in CLINICS}
    files[NEW_PATIENTS] = f"{header}\n"
    for number, (*values, code) in enumerate(rng.permutation(breast_cancer_table())):
        row = ",".join([f"P-{1001 + number}", *(f"{value:.6g}" for value in values)])
        if number < _NEW_ROWS:
            files[NEW_PATIENTS] += f"{row}\n"
        else:
            clinic = CLINICS[rng.choice(len(CLINICS), p=_SHARES[int(code)])]
            files[f"{clinic}.csv"] += f"{row},{_DIAGNOSES[int(code)]}\n"
    return files
