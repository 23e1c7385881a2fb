"""Whether the probabilities of a sealed model are true, on rows that no site has.

    python benchmarks/calibration.py --data DIR [--media DIR] [CASE ...] [--seeds 3] [--from 100]

Simulated sites run until they end by themselves, once as they are and once without the factor on
the logits. Losses are log losses, as means over the seeds:

    held out    the rows of all sites to which the factor is fitted
    no factor   the result if only the bias is shifted
    sealed      the result
    pooled      logistic regression on all rows in one place, with a cross-validated penalty
    slope       the factor that the new rows would still ask for, with the bias refitted; the
                lowest and the highest of the seeds. It is 1 for true probabilities.

`_table_cases.py` and `media.py` describe the directories. Without `--media`, images and texts are
left out. Needs pandas and scikit-learn.
"""

from __future__ import annotations

import argparse
import io
import logging
import tempfile
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import _table_cases as cases
import media
import numpy as np
import pandas as pd
import tables
from _report import finish, progress, table
from scipy.optimize import minimize
from scipy.special import softmax
from sklearn.linear_model import LogisticRegressionCV

from p2pfl.config import TableConfig
from p2pfl.tables.model.encoding import Encoder
from p2pfl.tables.model.examiner import TableExaminer
from p2pfl.tables.model.predictor import Predictor
from p2pfl.tables.model.site import Site
from p2pfl.tables.spec.fitting import fit_spec
from p2pfl.tables.task.samples import CLINICS, LABEL, sample_files

MEDIA = ("waste", "banking-hashed")
MINUTES = 1.0
"""Ends a table's run, since without the factor the loss can go on falling for long."""


@dataclass(frozen=True)
class Trial:
    """One seed of a case; `seal` runs the sites, and the inputs are those of the reference."""

    seal: Callable[[], Predictor]
    sites: list[Site]
    new_rows: Any
    new_labels: Any
    pooled: tuple[Any, Any]
    new_inputs: Any


def clinics(rng: np.random.Generator) -> cases.Case:
    """The shipped samples."""
    files = sample_files()
    parts = [pd.read_csv(io.StringIO(files[f"{name}.csv"])) for name in CLINICS]
    parts = [part.drop(columns="patient").rename(columns={LABEL: "y"}) for part in parts]
    return cases._split(parts, rng)


def parts(rng: np.random.Generator) -> cases.Case:
    """Made up: each of 300 parts is seen about eight times, and has its own odds."""
    logits = rng.normal(0, 2.5, (300, 2))
    part = rng.integers(300, size=12_000)
    y = (logits[part] + rng.gumbel(size=(len(part), 2))).argmax(axis=1)
    load = rng.normal(50, 9, len(part)).round(1)
    rows = pd.DataFrame({"part": [f"K{one}" for one in part], "load": load, "y": y})
    return cases._split(cases._dealt(rows, 3, rng), rng, share=0.8)


def of_table(make: Callable[[np.random.Generator], cases.Case], seed: int) -> Trial:
    case = make(np.random.default_rng(seed))
    rows = pd.concat([*case.sites, case.test])
    labels = rows.pop("y").astype(str).to_numpy()
    numbers = rows.select_dtypes("number")
    rows[numbers.columns] = ((numbers - numbers.mean()) / (numbers.std() + 1e-9)).fillna(0)
    inputs = pd.get_dummies(rows, dtype=float).to_numpy()
    end = len(rows) - len(case.test)
    return Trial(
        seal=lambda: tables.train(case.sites, seed, MINUTES),
        sites=[Site(one, TableConfig(label="y")) for one in case.sites],
        new_rows=case.test.drop(columns="y"),
        new_labels=labels[end:],
        pooled=(inputs[:end], labels[:end]),
        new_inputs=inputs[end:],
    )


def of_media(data: media.DataSet, seed: int) -> Trial:
    own_rows, new_rows = data.split("dirichlet:1", seed)
    sites = [media._site(data, rows) for rows in own_rows]
    new = media._site(data, new_rows).table
    spec = fit_spec(site.summary for site in sites)

    def inputs(rows: Any) -> Any:
        return Encoder(spec, rows).encode(np.arange(rows.rows))

    def seal() -> Predictor:
        with media.swarm(data, own_rows, seed, minutes=media.MINUTES) as swarm:
            return swarm.run()

    pooled = (
        np.concatenate([inputs(site.table) for site in sites]),
        np.concatenate([media._labels(site.table) for site in sites]),
    )
    return Trial(seal, sites, new, media._labels(new), pooled, inputs(new))


def log_loss(labels: Any, classes: Any, probabilities: Any) -> float:
    is_true = labels[:, None] == np.array(classes, str)
    return float(-np.log((probabilities * is_true).sum(axis=1).clip(1e-15)).mean())


def slope(labels: Any, classes: Any, probabilities: Any) -> float:
    is_true = labels[:, None] == np.array(classes, str)
    logits = np.log(probabilities.clip(1e-30))

    def loss(values: Any) -> tuple[float, Any]:
        fitted = softmax(values[0] * logits + values[1:], axis=1)
        errors = fitted - is_true
        gradient = np.r_[(errors * logits).sum(), errors.sum(axis=0)]
        return -np.log(fitted[is_true].clip(1e-300)).sum(), gradient

    start = np.r_[1.0, np.zeros(len(classes))]
    return float(minimize(loss, start, jac=True, method="L-BFGS-B").x[0])


def measured(trial: Trial) -> dict[str, float]:
    def predictions(model: Predictor) -> tuple[Any, Any, Any]:
        rows = trial.new_rows
        rows = model.read(rows)[0] if isinstance(rows, pd.DataFrame) else rows
        return trial.new_labels, model.spec.classes, model.outputs(rows)

    model = trial.seal()
    with patch.object(TableExaminer, "scale", return_value=None):
        unscaled = trial.seal()
    reference = LogisticRegressionCV(
        Cs=np.geomspace(1e-3, 100, 6), cv=3, scoring="neg_log_loss", max_iter=200
    )
    with warnings.catch_warnings(action="ignore"):
        reference.fit(*trial.pooled)
    pooled = reference.predict_proba(trial.new_inputs)
    return {
        "held out": sum(len(site.examples(model.spec).held_out) for site in trial.sites),
        "no factor": log_loss(*predictions(unscaled)),
        "sealed": log_loss(*predictions(model)),
        "pooled": log_loss(trial.new_labels, reference.classes_, pooled),
        "slope": slope(*predictions(model)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE")
    parser.add_argument("--data", type=Path, metavar="DIR", required=True)
    parser.add_argument("--media", type=Path, metavar="DIR")
    cache = Path(tempfile.gettempdir()) / "p2pfl-benchmark-embeddings"
    parser.add_argument("--cache", type=Path, default=cache, help="keeps the embeddings")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--from", type=int, default=100, dest="first", help="the first seed")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    makers = {
        "clinics": clinics,
        "heart": partial(cases.heart, arguments.data),
        "parts": parts,
    }
    trials = {name: partial(of_table, make) for name, make in makers.items()}
    if arguments.media is not None:
        data_sets = media.data_sets(arguments.media, arguments.cache)
        trials |= {name: partial(of_media, data_sets[name]) for name in MEDIA}
    if unknown := set(arguments.cases) - trials.keys():
        parser.error(f"no case '{min(unknown)}', there are {', '.join(trials)}")
    rows = []
    for name in arguments.cases or trials:
        progress(name)
        seeds = range(arguments.first, arguments.first + arguments.seeds)
        found = pd.DataFrame(measured(trials[name](seed)) for seed in seeds)
        slopes = found.pop("slope")
        span = f"{slopes.min():.2f} to {slopes.max():.2f}"
        rows.append({"case": name, **found.mean().to_dict(), "slope": span})
    if not arguments.json:
        print(table(rows))
    finish({"cases": rows}, as_json=arguments.json, packages=["numpy", "scikit-learn"])


if __name__ == "__main__":
    main()
