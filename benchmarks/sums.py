"""How exact the fits of secure sums are, and how good their models.

    python benchmarks/sums.py [--data DIR] [--from SEED] [PART ...]

    digits   20 sites with skewed classes at epsilon 1 and 3, and one trusted place; needs no DIR
    fits     regressions of heart, adult and housing beside statsmodels on the pooled rows
    models   `train` on those tables, without noise and at epsilon 1

_shared/table_cases.py describes DIR.

All sites run in this process, through the real masks and noise. Models train on all rows of the
sites, and are scored on rows that were set aside from all of them. A trusted place has all rows,
takes the same steps, and adds the noise once. Needs pandas, scikit-learn and statsmodels.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from _shared import table_cases as cases
from _shared.commit import ROOT
from _shared.report import finish, progress, table

from p2pfl.config import TableConfig
from p2pfl.learning import datasets
from p2pfl.learning.partition import parse_partition, shards
from p2pfl.products.roster.questions_folder import summed_model
from p2pfl.products.sums.rules.question import Result, Roster
from p2pfl.products.tables.model import scores
from p2pfl.products.tables.model.predictor import predictor_of
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.sums.arguments import Arguments, Regress, Train
from p2pfl.products.tables.sums.fit import Fit
from p2pfl.products.tables.sums.planner import plan
from p2pfl.products.tables.sums.private_descent import Noise, descend_privately
from p2pfl.products.tables.sums.training import EXACT_STEPS, PRIVATE_STEPS, examples_of, network_of

sys.path.append(str(ROOT))
from tests.products.sums import in_memory

Rows = list[dict[str, Any]]

OPTIONS = TableConfig(label="y", holdout=0)
DIGIT_SITES = 20
DIGIT_SEEDS = 5
FITS = {
    cases.heart: (
        ("age", "trestbps", "thalach", "oldpeak"),
        ("sex", "cp", "restecg", "exang"),
    ),
    cases.adult: (
        ("age", "education_num", "hours_per_week", "capital_gain", "capital_loss"),
        ("sex", "race", "relationship"),
    ),
    cases.housing: (
        ("median_income", "housing_median_age", "total_rooms", "total_bedrooms", "population"),
        (),
    ),
}
"""The numbers and the categories of each regression."""


def ask(
    arguments: Arguments, sites: Sequence[Site], seed: int = 0, colluding: int = 1
) -> tuple[in_memory.Outcome[Result], dict[str, Any]]:
    """The outcome, and what it has cost a site."""
    roster = Roster({str(at): str(at) for at in range(len(sites))}, colluding)
    began = time.process_time()
    programs = [plan(arguments.question(), site, roster).start() for site in sites]
    outcome = in_memory.run(programs, colluding, seed)
    seconds = (time.process_time() - began) / len(sites)
    return outcome, {
        "sums": len(outcome.totals),
        "kB": outcome.answer_bytes / 1e3,
        "CPU s": seconds,
    }


def score_of(result: Result, test: Site) -> float:
    """Accuracy of more than two classes, AUC of two, or R2."""
    predictor = predictor_of(summed_model(result.values), Path())
    return _score(predictor.outputs(test.table), test)


def _score(predicted: np.ndarray, test: Site) -> float:
    examples = test.examples(test.pinned)
    if predicted.ndim == 1:
        return scores.evaluate(test.table.label.values, predicted).metrics["r2"]
    found = scores.evaluate(examples.targets, predicted)
    return found.metrics["auc"] if predicted.shape[1] == 2 else found.accuracy


def one_place(site: Site, test: Site, epsilon: float, seed: int) -> float:
    network = network_of(site.pinned, is_private=True)
    examples = examples_of(site, network.spec, is_private=True)
    program = descend_privately(network, examples, Noise(epsilon, 1e-5, PRIVATE_STEPS))
    rng = np.random.default_rng(seed)
    one = next(program)
    try:
        while True:
            one = program.send(rng.normal(one.vector, one.sigma * one.sensitivity))
    except StopIteration as end:
        weights = end.value.weights.astype(np.float32)
    tested = test.examples(network.spec)
    return _score(network.predict(weights, tested.encoder, tested.train), test)


def digits(_: Path | None, first_seed: int) -> Rows:
    """Its spec is public: every pixel lies from 0 to 16."""
    train, test = (
        pd.DataFrame(np.rint(16 * x)).add_prefix("p").assign(y=y)
        for x, y in (datasets.digits().train, datasets.digits().test)
    )
    columns = [{"kind": "number", "name": name, "range": [0, 16]} for name in train.columns[:-1]]
    label = {"kind": "category", "name": "y", "classes": [*"0123456789"]}
    spec = Spec.model_validate({"label": label, "columns": columns})
    pooled, tested = (Site(one, OPTIONS, pinned=spec, is_private=True) for one in (train, test))
    found: dict[tuple[str, float], list[float]] = {}
    costs = {}
    for seed in range(first_seed, first_seed + DIGIT_SEEDS):
        parts = shards(train.y.to_numpy(), DIGIT_SITES, parse_partition("dirichlet:0.5"), seed)
        sites = [Site(train.iloc[rows], OPTIONS, pinned=spec, is_private=True) for rows in parts]
        for epsilon, colluding in ((1, 1), (1, DIGIT_SITES // 2), (3, 1)):
            question = Train(steps=PRIVATE_STEPS, epsilon=epsilon)
            outcome, cost = ask(question, sites, seed, colluding)
            key = f"colluding = {colluding}", epsilon
            found.setdefault(key, []).append(score_of(outcome.result, tested))
            costs[key] = cost
        for epsilon in (1, 3):
            found.setdefault(("one place", epsilon), []).append(
                one_place(pooled, tested, epsilon, seed)
            )
    return [
        {"noise": name, "epsilon": epsilon, "accuracy": np.mean(one), "worst": min(one)}
        | costs.get((name, epsilon), dict.fromkeys(cost, ""))
        for (name, epsilon), one in found.items()
    ]


def fits(data: Path, first_seed: int) -> Rows:
    import statsmodels.api as models

    rows = []
    for make, (numbers, categories) in FITS.items():
        case = make(data, np.random.default_rng(first_seed))
        parts = [part.rename(columns=lambda name: name.replace("-", "_")) for part in case.sites]
        parts = [part[[*numbers, *categories, "y"]] for part in parts]
        options = OPTIONS.model_copy(
            update={"kind": tuple(f"{one}=category" for one in categories)}
        )
        whole = pd.concat([part.assign(site=at) for at, part in enumerate(parts)]).dropna()
        spec = fit_spec([Site(pd.concat(parts), options).summary])
        sites = [Site(part, OPTIONS, pinned=spec) for part in parts]
        y = whole.y if case.is_regression else whole.y == whole.y.max()
        x = pd.get_dummies(whole[[*numbers, *categories]], columns=[*categories], drop_first=True)
        for by_site in (False, True):
            outcome, cost = ask(Regress(columns=(*numbers, *categories), by_site=by_site), sites)
            fit = Fit.model_validate(outcome.result.values)
            terms = [one for one in fit.terms if one.column and not one.is_reference]
            design = np.c_[x, pd.get_dummies(whole.site) if by_site else np.ones(len(x))].astype(
                float
            )
            if case.is_regression:
                pooled = models.OLS(y.to_numpy(float), design).fit()
            else:
                pooled = models.Logit(y.to_numpy(float), design).fit(disp=0, tol=1e-12)
            theirs = np.c_[pooled.params, pooled.conf_int()][: len(terms)]
            ours = [[one.coefficient, one.low, one.high] for one in terms]
            about = {"data": make.__name__, "by site": by_site, "rows": fit.rows.used}
            gap = float(np.abs(ours - theirs).max())
            rows.append(about | {"terms": len(terms), "largest difference": gap} | cost)
    return rows


def models(data: Path, first_seed: int) -> Rows:
    """The spec is fitted to the pooled rows, and counts as public."""
    rows = []
    for make in cases.PUBLIC:
        case = make(data, np.random.default_rng(first_seed))
        spec = fit_spec([Site(pd.concat(case.sites), OPTIONS).summary])
        *sites, test = (Site(one, OPTIONS, pinned=spec) for one in (*case.sites, case.test))
        for question in (Train(steps=EXACT_STEPS), Train(steps=PRIVATE_STEPS, epsilon=1)):
            outcome, cost = ask(question, sites, first_seed)
            about = {"data": make.__name__, "epsilon": question.epsilon or "none"}
            rows.append(about | {"score": score_of(outcome.result, test)} | cost)
    return rows


def main() -> None:
    parts = {part.__name__: part for part in (digits, fits, models)}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--data", type=Path, metavar="DIR")
    parser.add_argument("--from", dest="first_seed", type=int, default=0, metavar="SEED")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    arguments, figures = parser.parse_args(), {}
    chosen = arguments.parts or (list(parts) if arguments.data else ["digits"])
    if unknown := set(chosen) - parts.keys():
        parser.error(f"no part '{min(unknown)}', there are {', '.join(parts)}")
    if arguments.data is None and set(chosen) != {"digits"}:
        parser.error("these parts need --data DIR")
    for name in chosen:
        progress(name)
        figures[name] = parts[name](arguments.data, arguments.first_seed)
        if not arguments.json:
            print(f"{name}\n{table(figures[name])}\n", flush=True)
    finish(figures, as_json=arguments.json, packages=("numpy", "pandas"))


if __name__ == "__main__":
    main()
