"""How near the report's AUC, made from the sites' cells, is to that of all rows in one table.

Run: python benchmarks/report_auc.py
"""

from __future__ import annotations

import argparse

import numpy as np

from p2pfl.products.tables.model.figures.measuring import of_two_classes
from p2pfl.products.tables.model.scores import auc, rankable
from p2pfl.report.estimates import pooled_auc

RUNS = 300
CASES = {
    "four small sites": ((56, 72, 28, 33), (-0.3, -1.0, 3.5, 1.5)),
    "three sites of 200": ((200, 200, 200), (0.0, -0.5, 0.5)),
    "a rare class": ((2000, 1000, 500), (-6.0, -6.5, -5.5)),
}
"""The held-out rows of each site, and the mean log odds there."""


def draw(rng: np.random.Generator, rows: int, mean: float) -> tuple[np.ndarray, np.ndarray]:
    """Classes, and the probabilities of a model that knows most of their cause."""
    log_odds = rng.normal(mean, 2, rows)
    truth = rng.logistic(size=rows) < log_odds + rng.normal(0, 1, rows)
    return truth.astype(int), 1 / (1 + np.exp(-log_odds))


def exact_auc(sites: list[tuple[np.ndarray, np.ndarray]]) -> float:
    """Of all rows together."""
    truth, probabilities = map(np.concatenate, zip(*sites, strict=True))
    return auc(truth == 1, probabilities)


def main() -> None:
    """Print one line for each case."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    rng = np.random.default_rng(1)
    for name, (sizes, means) in CASES.items():
        shapes = list(zip(sizes, means, strict=True))
        true = exact_auc([draw(rng, 300 * rows, mean) for rows, mean in shapes])
        errors = []
        covered = 0
        for _ in range(RUNS):
            sites = [draw(rng, *shape) for shape in shapes]
            stated = [
                (of_two_classes(y, p)[0].cells, auc(y == 1, p) if rankable(y) else None)
                for y, p in sites
            ]
            found = pooled_auc(stated)
            errors.append(found.value - exact_auc(sites))
            covered += found.low <= true <= found.high
        print(
            f"{name}: mean error {np.mean(errors):+.4f}, 95 % within "
            f"{np.quantile(np.abs(errors), 0.95):.4f}; the interval holds the true AUC in "
            f"{covered / RUNS:.0%}"
        )


if __name__ == "__main__":
    main()
