"""How well and how fast sites learn from their tables, with no option but the label.

    python benchmarks/tables.py --data DIR [PART ...]

    public     heart, adult and housing in the simulator, beside pooled training and boosting
    hard       four tables with many levels, single days or heavy tails: the sealed result
    others     tables of other kinds, likewise; needs no DIR
    private    heart at epsilon 3
    day        heart after half a minute and after a simulated day, with the first seed
    processes  four real nodes on heart: seconds from their start to the score
    scale      seconds and memory until a node trains on a large file, beside pandas.read_csv

DIR has heart-{cleveland,hungarian,switzerland,va}.csv.gz and adult.csv.gz of the UCI repository,
with header rows, and housing.csv.gz, the California housing data. Scores are AUC or R2 on rows set
aside from all sites, as means over the seeds and the nodes; classes also have a log loss, which is
that of calibrated probabilities only for a sealed result (`calibration.py`).
The swarm also holds out its usual share; the references train on all rows. Needs pandas and
scikit-learn 1.9.

DIR/hard has these tables of Rdatasets as NAME.csv.gz, each with the label `y`:

    flights      60,000 of nycflights13: when, carrier, origin, dest, distance; over 15 minutes late
    insteval     InstEval of lme4, its codes as texts; a rating of 4 or 5
    check_times  of modeldata, without package and status; check_time
    randhie      RandHIE of sampleSelection, 17 columns on the person and the plan; meddol
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any

import _table_cases as cases
import numpy as np
import pandas as pd
from _nodes import Running, free_port, nodes
from _report import finish, progress, table
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.metrics import log_loss, r2_score, roc_auc_score
from sklearn.model_selection import KFold, StratifiedKFold
from sklearn.preprocessing import TargetEncoder

import p2pfl
from p2pfl.config import NodeConfig, TableConfig
from p2pfl.core.privacy.budget import Budget
from p2pfl.errors import ConfigError
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.sim.world import World
from p2pfl.tables.model.learner import TableLearner
from p2pfl.tables.model.predictor import Predictor
from p2pfl.tables.model.site import Site
from p2pfl.tables.spec.fitting import fit_spec

Rows = list[dict[str, Any]]

HEART_AUC = 0.88
STEP_S = 0.001
BOOSTING_LEVELS_MAX = 255


class NoRecorder:
    def record(self, *_: object) -> None:
        pass

    on_down = on_resume = record


def train(
    frames: Sequence[pd.DataFrame],
    seed: int,
    seconds: float | None,
    *,
    holdout: float | None = None,
    epsilon: float | None = None,
    minutes: float | None = None,
) -> list[Predictor]:
    """Train one simulated node per table, with the spec that they would agree on.

    Without `seconds`, they end by themselves or after `minutes`, and their sealed result is
    returned.
    """
    options = TableConfig(label="y", holdout=holdout)
    sites = [Site(frame, options, is_private=epsilon is not None) for frame in frames]
    spec = fit_spec(site.summary for site in sites)
    config = (
        NodeConfig() if seconds else NodeConfig(stop={"members": len(sites), "minutes": minutes})
    )
    if epsilon is not None:
        spec = spec.for_privacy()
        config = NodeConfig(privacy={"epsilon": epsilon, "hours": 0})

    def learner(place: int) -> TableLearner:
        noise = np.random.default_rng([seed, place]).bytes
        mechanism = Mechanism(Budget(config.privacy), noise) if epsilon else None
        return TableLearner(sites[place], spec, swarm=str(seed), seed=place, mechanism=mechanism)

    learners = [learner(place) for place in range(len(sites))]
    world = World(
        seed=seed,
        names=[f"site-{place}" for place in range(len(sites))],
        config=config,
        learner=lambda place, _: learners[place],
        step_s=[STEP_S] * len(sites),
        jitter=0.3,
        recorder=NoRecorder(),
    )

    async def script() -> list[Predictor]:
        for host in world.hosts:
            world.start(host)
            await asyncio.sleep(0.023)
        if seconds is None:
            while any(host.node for host in world.hosts):
                await asyncio.sleep(1)
            return [Predictor(spec, world.hosts[0].disk.choose().saved.weights)]
        await asyncio.sleep(seconds)
        states = [host.process.node.state for host in world.hosts]
        return [Predictor(spec, state.x.copy()) for state in states]

    with one_thread():
        return world.play(script)


def score(case: cases.Case, model: Any, rows: pd.DataFrame | None = None) -> float:
    """The AUC or R2 of anything that predicts as scikit-learn does."""
    rows = case.test.drop(columns="y") if rows is None else rows
    if case.is_regression:
        return r2_score(case.test.y, model.predict(rows))
    chances = model.predict_proba(rows)
    if chances.shape[1] == 2:
        return roc_auc_score(case.test.y, chances[:, 1])
    return roc_auc_score(case.test.y, chances, multi_class="ovr")


def loss(case: cases.Case, model: Any, rows: pd.DataFrame | None = None) -> float:
    """The log loss of the same; NaN for a quantity."""
    rows = case.test.drop(columns="y") if rows is None else rows
    return np.nan if case.is_regression else log_loss(case.test.y, model.predict_proba(rows))


def boosting(case: cases.Case) -> tuple[float, float]:
    """The score and the loss of default boosting on the pooled rows.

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
    return score(case, model, pooled[end:]), loss(case, model, pooled[end:])


def compared(name: str, make: Callable[..., cases.Case], arguments: argparse.Namespace) -> Rows:
    """One row: the swarm beside the same model and boosting on all rows in one place."""
    progress(name)
    found = []
    for seed in arguments.seeds:
        case = make(np.random.default_rng(seed))
        models = train(case.sites, seed, arguments.seconds)
        swarm = np.mean([(score(case, one), loss(case, one)) for one in models], axis=0)
        (pooled,) = train([pd.concat(case.sites)], seed, arguments.seconds, holdout=0)
        boosted = boosting(case)
        found.append((swarm[0], score(case, pooled), boosted[0], swarm[1], boosted[1]))
    means = np.mean(found, axis=0).tolist()
    names = "swarm", "pooled", "pooled boosting", "log loss", "boosting's log loss"
    figures = dict(zip(names, (None if np.isnan(one) else one for one in means), strict=True))
    return [{"table": name, "score": "R2" if case.is_regression else "AUC", **figures}]


def public(arguments: argparse.Namespace) -> Rows:
    return [
        row
        for make in cases.PUBLIC
        for row in compared(make.__name__, partial(make, arguments.data), arguments)
    ]


def hard(arguments: argparse.Namespace) -> Rows:
    rows = []
    for make in cases.HARD:
        progress(make.__name__)
        found = []
        for seed in arguments.seeds:
            case = make(arguments.data, np.random.default_rng(seed))
            (sealed,) = train(case.sites, seed, None)
            found.append((score(case, sealed), loss(case, sealed), *boosting(case)))
        swarm, losses, boosted, boosted_losses = np.transpose(found)
        rows.append(
            {
                "table": make.__name__,
                "score": "R2" if case.is_regression else "AUC",
                "swarm": float(swarm.mean()),
                "pooled boosting": float(boosted.mean()),
                "worst seed's lead": float((swarm - boosted).min()),
                "log loss": None if case.is_regression else float(losses.mean()),
                "boosting's log loss": None if case.is_regression else float(boosted_losses.mean()),
            }
        )
    return rows


def others(arguments: argparse.Namespace) -> Rows:
    return [row for make in cases.OTHERS for row in compared(make.__name__, make, arguments)]


def private(arguments: argparse.Namespace) -> Rows:
    """The spec is taken as public."""
    scores = []
    for seed in arguments.seeds:
        case = cases.heart(arguments.data, np.random.default_rng(seed))
        scores += [score(case, model) for model in train(case.sites, seed, 90, epsilon=3)]
    return [{"table": "heart", "epsilon": 3, "swarm": float(np.mean(scores))}]


def day(arguments: argparse.Namespace) -> Rows:
    case = cases.heart(arguments.data, np.random.default_rng(0))
    rows = []
    for seconds in (30, 86_400):
        scores = [score(case, model) for model in train(case.sites, 0, seconds)]
        rows.append({"table": "heart", "after s": seconds, "swarm": float(np.mean(scores))})
    return rows


def processes(arguments: argparse.Namespace) -> Rows:
    rows = []
    for seed in arguments.seeds:
        case = cases.heart(arguments.data, np.random.default_rng(seed))
        with nodes() as group:
            first = free_port()
            for place, frame in enumerate(case.sites):
                path = group.folder / f"{place}.csv"
                frame.to_csv(path, index=False)
                peer = ("--peer", f"127.0.0.1:{first}") if place else ()
                group.start(str(path), "--label", "y", *peer, port=None if place else first)
            rows.append({"seed": seed, **_watch(case, group.running, arguments.seconds)})
    return rows


def _watch(case: cases.Case, running: Sequence[Running], seconds: float) -> dict[str, Any]:
    """When all nodes first had one spec and the score, and their worst score in the end."""
    reached = "never"
    worst = 0.0
    while (elapsed := time.monotonic() - running[0].started) < seconds:
        Event().wait(1)
        try:
            models = [p2pfl.load(node.state_dir) for node in running]
        except ConfigError:  # no checkpoint yet
            continue
        worst = min(score(case, model) for model in models)
        is_agreed = len({model.spec for model in models}) == 1
        if reached == "never" and is_agreed and worst >= HEART_AUC:
            reached = time.monotonic() - running[0].started
    return {f"s to AUC {HEART_AUC}": reached, "after s": elapsed, "worst AUC": worst}


def scale(arguments: argparse.Namespace) -> Rows:
    rows = []
    for count in (100_000, 1_000_000):
        with tempfile.TemporaryDirectory() as folder, nodes() as group:
            path = Path(folder) / "large.csv"
            _write_large(path, count)
            began = time.process_time()
            pd.read_csv(path)
            pandas_s = time.process_time() - began
            node = group.start(str(path), "--label", "y")
            node.until(lambda status: status["cycles"] > 0, timeout_s=600)
            node_s = node.cpu_s()
            status = Path(f"/proc/{node.process.pid}/status").read_text()
        rows.append(
            {
                "rows": count,
                "CPU s to training": node_s,
                "of read_csv": pandas_s,
                "ratio": node_s / pandas_s,
                "peak MB": int(status.partition("VmHWM:")[2].split()[0]) // 1000,
            }
        )
    return rows


def _write_large(path: Path, count: int) -> None:
    """Thirty columns: 24 of numbers, five of categories, and the label."""
    rng = np.random.default_rng(0)
    cells = [np.char.mod("%.4f", rng.normal(0, 50, 20_000)).astype(object) for _ in range(24)]
    cells += [np.array([f"level {n}" for n in range(size)], object) for size in (2, 5, 9, 20, 50)]
    cells.append(np.array(["no", "yes"], object))
    with path.open("w", encoding="utf-8") as file:
        file.write(",".join([*(f"x{n}" for n in range(29)), "y"]) + "\n")
        for _ in range(count // 50_000):
            columns = [rng.choice(choices, 50_000).tolist() for choices in cells]
            file.writelines(",".join(row) + "\n" for row in zip(*columns, strict=True))


def main() -> None:
    parts = {part.__name__: part for part in (public, hard, others, private, day, processes, scale)}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--data", type=Path, metavar="DIR")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--from", type=int, default=0, dest="first", help="the first seed")
    parser.add_argument("--seconds", type=float, default=30, help="of training")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    arguments = parser.parse_args()
    arguments.seeds = range(arguments.first, arguments.first + arguments.seeds)
    names = arguments.parts or list(parts)
    if unknown := set(names) - parts.keys():
        parser.error(f"no part '{min(unknown)}', there are {', '.join(parts)}")
    if arguments.data is None and (needing := set(names) - {"others", "scale"}):
        parser.error(f"part '{min(needing)}' needs --data DIR")
    figures = {}
    for name in names:
        figures[name] = parts[name](arguments)
        if not arguments.json:
            print(f"{name}\n{table(figures[name])}\n", flush=True)
    finish(figures, as_json=arguments.json, packages=["numpy", "pandas", "scikit-learn"])


if __name__ == "__main__":
    main()
