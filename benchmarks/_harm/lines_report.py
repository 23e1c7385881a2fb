"""The columns and the summary of `harm.py --mode lines`."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import Any

from _shared.results import Figures

Row = dict[str, Any]


def columns(ours: Figures, release: Figures, epochs: Figures | None) -> Row:
    """Return what a draw's row shows beside its gains."""
    rate, earlier_rate = (run["MB"] / run["seconds"] for run in (ours, release))
    return {
        "true mean": ours["true mean"],
        "below epochs": epochs and epochs["accuracy"] - ours["accuracy"],
        "MB": ours["MB"],
        "MB/s": rate,
        "MB/s / release": rate / earlier_rate,
        "seconds": ours["seconds"],
        "s / release": ours["seconds"] / release["seconds"],
        "cycles": round(ours["cycles"]),
        "CPU s": ours["CPU s"],
    }


def summary(rows: Sequence[Row], repeated: Sequence[Row]) -> Row:
    """Return the figures of a whole search; None for one that nothing was run for."""
    thin = {row["script"]: row["below epochs"] for row in rows if row["below epochs"] is not None}
    distances = list(filter(math.isfinite, thin.values()))
    gaps = [row["true mean"] - row["defaults"] for row in rows]

    def worst_loss(gain: str) -> float | None:
        return max((-row[gain] for row in repeated if gain in row), default=None)

    return {
        "worst confirmed loss against the release": worst_loss("gain"),
        "worst confirmed loss against plain averaging": worst_loss("gain over plain"),
        "mean gain over the release": fmean(row["gain"] for row in rows),
        "mean distance to epochs on thin lines": fmean(distances) if distances else None,
        "draws without a score by epochs": sorted(one for one in thin if math.isnan(thin[one])),
        "mean gap from the served model to the true mean": fmean(gaps),
        "draws with more bytes a second than the release": sorted(
            row["script"] for row in rows if row["MB/s / release"] > 1
        ),
    }
