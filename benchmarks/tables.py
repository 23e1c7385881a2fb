"""How well sites learn from hard tables, with no option but the label.

    python benchmarks/tables.py --data DIR [--seeds 3] [--from 20]

Five simulated sites run until they end by themselves. Their sealed result is scored beside gradient
boosting on the pooled rows, by AUC or R2 on rows set aside from all sites. The swarm also holds out
its usual share, while boosting trains on all rows. Needs pandas and scikit-learn 1.9.

DIR/hard has these tables of Rdatasets as NAME.csv.gz, each with the label `y`:

    flights      60,000 of nycflights13: when, carrier, origin, dest, distance; over 15 minutes late
    insteval     InstEval of lme4, its codes as texts; a rating of 4 or 5
    check_times  of modeldata, without package and status; check_time
    randhie      RandHIE of sampleSelection, 17 columns on the person and the plan; meddol
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from _shared import table_cases as cases
from _shared.report import finish, progress, table
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.metrics import r2_score, roc_auc_score
from sklearn.model_selection import KFold, StratifiedKFold
from sklearn.preprocessing import TargetEncoder

from p2pfl.config import NodeConfig, TableConfig
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.sim.world import World
from p2pfl.tables.model.learner import TableLearner
from p2pfl.tables.model.predictor import Predictor
from p2pfl.tables.model.site import Site
from p2pfl.tables.spec.fitting import fit_spec

Rows = list[dict[str, Any]]

STEP_S = 0.001
BOOSTING_LEVELS_MAX = 255


class NoRecorder:
    def record(self, *_: object) -> None:
        pass

    on_down = on_resume = record


def train(
    frames: Sequence[pd.DataFrame], seed: int, minutes: float | None = None, weighting: str = "auto"
) -> Predictor:
    """Run one simulated node per table until they end, and return their sealed result."""
    sites = [Site(frame, TableConfig(label="y")) for frame in frames]
    spec = fit_spec(site.summary for site in sites)
    learners = [TableLearner(one, spec, swarm=str(seed), seed=at) for at, one in enumerate(sites)]
    world = World(
        seed=seed,
        names=[f"site-{place}" for place in range(len(sites))],
        config=NodeConfig(
            stop={"members": len(sites), "minutes": minutes}, train={"weighting": weighting}
        ),
        learner=lambda place, _: learners[place],
        step_s=[STEP_S] * len(sites),
        jitter=0.3,
        recorder=NoRecorder(),
    )

    async def script() -> Predictor:
        for host in world.hosts:
            world.start(host)
            await asyncio.sleep(0.023)
        while any(host.node for host in world.hosts):
            await asyncio.sleep(1)
        return Predictor(spec, world.hosts[0].disk.choose().saved.weights)

    with one_thread():
        return world.play(script)


def score(case: cases.Case, model: Any, rows: pd.DataFrame | None = None) -> float:
    """The AUC or R2 of anything that predicts as scikit-learn does."""
    rows = case.test.drop(columns="y") if rows is None else rows
    if case.is_regression:
        return r2_score(case.test.y, model.predict(rows))
    return roc_auc_score(case.test.y, model.predict_proba(rows)[:, 1])


def boosting(case: cases.Case) -> float:
    """The score of default boosting on the pooled rows.

    It gets the parts of dates as columns, and a category with too many levels target-encoded.
    """
    pooled = pd.concat([*case.sites, case.test], ignore_index=True)
    y = pooled.pop("y")
    for name in pooled.select_dtypes("datetime"):
        moment = pooled.pop(name).dt
        parts = {"month": moment.month, "weekday": moment.day_of_week, "hour": moment.hour}
        pooled = pooled.assign(**parts, day=moment.year * 366 + moment.day_of_year)
    end = len(pooled) - len(case.test)
    for name in pooled.select_dtypes(exclude="number"):
        if pooled[name].nunique() > BOOSTING_LEVELS_MAX:
            folds = KFold if case.is_regression else StratifiedKFold
            encoder = TargetEncoder(cv=folds(shuffle=True, random_state=0))
            known = encoder.fit_transform(pooled[[name]][:end], y[:end])
            pooled[name] = np.r_[known, encoder.transform(pooled[[name]][end:])][:, 0]
    pooled = pooled.astype(dict.fromkeys(pooled.select_dtypes(exclude="number"), "category"))
    kind = HistGradientBoostingRegressor if case.is_regression else HistGradientBoostingClassifier
    model = kind(random_state=0).fit(pooled[:end], y[:end])
    return score(case, model, pooled[end:])


def hard(data: Path, seeds: Sequence[int]) -> Rows:
    rows = []
    for make in cases.HARD:
        progress(make.__name__)
        found = []
        for seed in seeds:
            case = make(data, np.random.default_rng(seed))
            found.append((score(case, train(case.sites, seed)), boosting(case)))
        swarm, boosted = np.transpose(found)
        rows.append(
            {
                "table": make.__name__,
                "score": "R2" if case.is_regression else "AUC",
                "swarm": float(swarm.mean()),
                "pooled boosting": float(boosted.mean()),
                "worst seed's lead": float((swarm - boosted).min()),
            }
        )
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, metavar="DIR", required=True)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--from", type=int, default=20, dest="first", help="the first seed")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    arguments = parser.parse_args()
    rows = hard(arguments.data, range(arguments.first, arguments.first + arguments.seeds))
    if not arguments.json:
        print(table(rows))
    finish({"hard": rows}, as_json=arguments.json, packages=["numpy", "pandas", "scikit-learn"])


if __name__ == "__main__":
    main()
