"""Made-up hospitals that answer questions through the real masks."""

import numpy as np

from p2pfl.config import TableConfig
from p2pfl.errors import SumError
from p2pfl.products.sums.rules.question import Roster
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.sums.planner import plan
from tests.products.sums import in_memory

ILL = {"kind": "category", "name": "state", "classes": ["well", "ill"]}
COST = {"kind": "number", "name": "cost", "range": [0, 20_000]}
COLUMNS = [
    {"kind": "number", "name": "age", "range": [0, 100]},
    {"kind": "number", "name": "pulse", "range": [30, 200]},
    {"kind": "number", "name": "smoker", "range": [0, 1]},
    {"kind": "category", "name": "pain", "levels": ["none", "mild", "strong", "unbearable"]},
]


def spec_of(label=ILL, more=()):
    return Spec.model_validate({"label": label, "columns": [*COLUMNS, *more]})


def patients(count, seed, risk=0.0):
    """A tenth have no pulse, and nobody's pain is unbearable."""
    rng = np.random.default_rng(seed)
    rows = []
    for _ in range(count):
        age = round(rng.uniform(20, 80), 1)
        smoker = int(rng.random() < 0.3)
        pain = int(rng.integers(3))
        log_odds = risk + 0.06 * (age - 55) + smoker + 0.5 * pain - 0.7
        rows.append(
            {
                "age": age,
                "pulse": int(rng.normal(70, 9)) if rng.random() > 0.1 else "",
                "smoker": smoker,
                "pain": COLUMNS[3]["levels"][pain],
                "state": "ill" if rng.logistic() < log_odds else "well",
                "cost": round(5000 + 900 * log_odds + rng.normal(0, 400), 2),
            }
        )
    return rows


def tables(sizes=(150, 90, 60, 120)):
    return [patients(size, seed, risk=0.5 * seed - 0.7) for seed, size in enumerate(sizes)]


def roster_of(count, colluding=1):
    return Roster({f"id-{at}": f"site {at}" for at in range(count)}, colluding)


def sites(rows, spec=None, is_private=False, **options):
    config = TableConfig(**options)
    return [Site(one, config, pinned=spec or spec_of(), is_private=is_private) for one in rows]


def plans(arguments, members):
    return [plan(arguments.question(), site, roster_of(len(members))) for site in members]


def answer(arguments, members, seed=0):
    """The `in_memory.Outcome`."""
    return in_memory.run([one.start() for one in plans(arguments, members)], seed=seed)


def refusal(arguments, members):
    """The sentence, and the number of sums that were taken."""
    programs = [one.start() for one in plans(arguments, members)]
    vectors = [next(program) for program in programs]
    for count in range(1, 100):
        total = np.sum(vectors, axis=0)
        try:
            vectors = [program.send(total) for program in programs]
        except SumError as error:
            return str(error), count
    raise AssertionError("it goes on")
