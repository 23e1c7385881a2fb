"""Small made-up tables with a known rule, and their sites."""

import csv

import numpy as np

from p2pfl.config import TableConfig
from p2pfl.products.tables.model.learner import TableLearner
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.spec.fitting import fit_spec


def patients(count, seed=0, wards=("east", "west"), ages=(20, 80), severe=False):
    """Rows whose `state` is ill above an age of 50, or of 35 in the west; `cost` is a quantity."""
    rng = np.random.default_rng(seed)
    rows = []
    for _ in range(count):
        age = round(rng.uniform(*ages), 1)
        ward = str(rng.choice(wards))
        state = "ill" if age + rng.normal(0, 3) > (35 if ward == "west" else 50) else "well"
        rows.append(
            {
                "age": age,
                "ward": ward,
                "pulse": int(rng.normal(70, 9)) if rng.random() > 0.1 else "",
                "state": "severe" if severe and age > 70 else state,
                "cost": round(5000 + 40 * abs(age - 50) + rng.normal(0, 50), 2),
            }
        )
    return rows


def orders(count, seed=0, suppliers=400):
    """Rows whose `state` is late for every second supplier, of whom there are too many to list."""
    rng = np.random.default_rng(seed)
    return [
        {
            "weight": int(rng.integers(1, 9)),
            "supplier": f"S{supplier}",
            "state": "late" if supplier % 2 else "early",
            "cost": round(float(rng.exponential(30)) * (supplier % 2), 2),
        }
        for supplier in rng.integers(suppliers, size=count)
    ]


def write(path, rows):
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, rows[0])
        writer.writeheader()
        writer.writerows(rows)
    return path


def site(source, label="state", pinned=None, **options):
    other = "cost" if label == "state" else "state"
    return Site(source, TableConfig(**{"label": label, "ignore": other} | options), pinned=pinned)


def learner(one, spec=None, **options):
    return TableLearner(one, spec or fit_spec([one.summary]), swarm="test", seed=0, **options)


def trained(one, steps=600):
    weights = one.initial()
    return weights + one.step(weights, steps, None).delta
