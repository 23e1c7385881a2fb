"""What a swarm learns from images and texts, beside logistic regression on the pooled embeddings.

    python benchmarks/media.py --data DIR [PART ...] [--seeds 3] [--from 10] [--only SET] [--json]

skewed      sites with disjoint classes, and with Dirichlet 0.1 shares of them
private     epsilon 3 with Dirichlet 1, beside each site alone without noise

Three simulated sites read their own files, agree on a spec and run until they end by themselves, in
`skewed` for `MINUTES` at most. The sealed result is scored on rows that no site has: a fifth, or
the test part of banking. Pooled regression gets the rows on which the sites train.

DIR holds the following; embeddings are kept in `--cache`, and take 15 minutes of one core at first.

waste/CLASS/*.jpg           120 of each class of TrashNet (Thung and Yang)
ultrasound/CLASS/*.jpg      BUSI (Al-Dhabyani et al., Data in Brief 28, 2020)
banking-{train,test}.csv    BANKING77 (Casanueva et al., arXiv:2003.04807); every third row is used
topics.csv                  SIB-200 (Adelani et al., arXiv:2309.07445): language, topic, text
reviews.csv                 1,500 of Nick Brooks's Women's E-Commerce Clothing Reviews

Needs scikit-learn and the extra `media`.
"""

from __future__ import annotations

import argparse
import asyncio
import csv
import logging
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from _shared.report import finish, progress, table
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score

from p2pfl.build.options import config_from_options
from p2pfl.config import NodeConfig, TableConfig
from p2pfl.core.privacy.budget import Budget
from p2pfl.learning.partition import parse_partition, shards
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.sim.isolation import outside
from p2pfl.sim.program import Program
from p2pfl.sim.world import World
from p2pfl.tables.columns.table import Table
from p2pfl.tables.model.encoding import Encoder
from p2pfl.tables.model.learner import CLASS_PRIOR
from p2pfl.tables.model.predictor import Predictor
from p2pfl.tables.model.site import Site
from p2pfl.tables.spec.fitting import fit_spec
from p2pfl.tables.spec.spec_file import spec_of_model, spec_text
from p2pfl.tables.task.task import TableTask

Row = dict[str, str]
LABEL = "class"
SITES = 3
STEP_S = 0.005
MINUTES = 0.25
"""About 2,500 steps."""
RUN_MAX_S = 600
TEST_SHARE = 0.2


@dataclass(frozen=True)
class DataSet:
    """Rows with `LABEL`, and how a site reads them; `test` is drawn if it is not given."""

    rows: list[Row]
    options: dict[str, Any]
    test: list[Row] = field(default_factory=list)

    def split(self, rule: str, seed: int) -> tuple[list[list[Row]], list[Row]]:
        """The rows of each site, and the test rows."""
        rng = np.random.default_rng(seed)
        is_test = rng.permutation(len(self.rows)) < (
            0 if self.test else TEST_SHARE * len(self.rows)
        )
        rows = [row for row, out in zip(self.rows, is_test, strict=True) if not out]
        test = self.test or [row for row, out in zip(self.rows, is_test, strict=True) if out]
        y = np.unique([row[LABEL] for row in rows], return_inverse=True)[1]
        if rule == "disjoint":
            order = rng.permutation(y.max() + 1)
            sites = min(SITES, len(order))
            parts = [np.flatnonzero(np.isin(y, order[at::sites])) for at in range(sites)]
        else:
            parts = list(shards(y, SITES, parse_partition(rule), seed))
        return [[rows[at] for at in part] for part in parts], test


def data_sets(data: Path, cache: Path) -> dict[str, DataSet]:
    def images(name: str) -> DataSet:
        files = sorted((data / name).glob("*/*.jpg"))
        rows = [{"image": f"{one.parent.name}/{one.name}", LABEL: one.parent.name} for one in files]
        return DataSet(rows, kept | {"image_folder": str(data / name)})

    def read(name: str, label: str, *columns: str) -> list[Row]:
        with (data / f"{name}.csv").open(encoding="utf-8", newline="") as file:
            rows = list(csv.DictReader(file))
        rows = [row for row in rows if row.get("language", "deu") == "deu"]
        return [{LABEL: row[label], **{one: row[one] for one in columns}} for row in rows]

    kept = {"label": LABEL, "embedding_cache": str(cache)}
    train = read("banking-train", "category", "text")
    test = read("banking-test", "category", "text")[-len(train) % 3 :: 3]
    review = "Recommended IND", "Review Text"
    others = "Age", "Positive Feedback Count", "Division Name", "Department Name", "Class Name"
    return {
        "waste": images("waste"),
        "ultrasound": images("ultrasound"),
        "reviews": DataSet(read("reviews", *review), kept),
        "reviews+columns": DataSet(
            read("reviews", *review, *others), kept | {"kind": "Review Text=text"}
        ),
        "german": DataSet(read("topics", "topic", "text"), kept),
        "banking": DataSet(train[::3], kept, test),
        "banking-hashed": DataSet(train[::3], kept | {"text_model": "hashed"}, test),
    }


class NoRecorder:
    def record(self, *_: object) -> None:
        pass

    on_down = on_resume = record


class Swarm:
    """Simulated sites, each with a file of its own rows."""

    def __init__(
        self, folder: Path, data: DataSet, parts: Sequence[list[Row]], seed: int, **options: Any
    ) -> None:
        self._folder = folder
        self._data = data
        self._seed = seed
        self._options = data.options | {"members": len(parts)} | options
        self._files = [_written(folder / f"{at}.csv", rows) for at, rows in enumerate(parts)]
        self.world = World(
            seed=seed,
            names=[f"site-{at}" for at in range(len(parts))],
            config=NodeConfig(),
            learner=outside()(self._program),
            step_s=[STEP_S] * len(parts),
            jitter=0.3,
            recorder=NoRecorder(),
        )

    def _program(self, place: int, starts: int) -> Program:
        own = {"task": self._files[place], "name": f"site-{place}", "swarm": f"s{self._seed}"}
        config = config_from_options(self._options | own, where="the benchmark")
        task = TableTask(config, 100 * self._seed + place, None)
        mechanism = None
        if config.privacy.is_on:
            noise = np.random.default_rng([self._seed, place]).bytes
            mechanism = Mechanism(Budget(config.privacy), noise)
        return Program(task.first_learner(mechanism), config, task.follower)

    def run(self) -> Predictor:
        """The result at the first site, once all have ended."""
        world = self.world

        async def script() -> None:
            for host in world.hosts:
                world.start(host)
            async with asyncio.timeout(RUN_MAX_S):
                while any(host.process for host in world.hosts):
                    await asyncio.sleep(1)

        with one_thread():
            world.play(script)
        assert not world.deaths, world.deaths
        assert world.hosts[0].disk.listing().default == "sealed"
        found = world.hosts[0].disk.choose()
        spec = spec_of_model(found.about, self._folder)
        assert spec is not None
        return Predictor(spec, found.saved.weights)


@contextmanager
def swarm(data: DataSet, parts: Sequence[list[Row]], seed: int, **options: Any) -> Iterator[Swarm]:
    with tempfile.TemporaryDirectory() as folder:
        yield Swarm(Path(folder), data, parts, seed, **options)


def _written(path: Path, rows: Sequence[Row]) -> Path:
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, rows[0])
        writer.writeheader()
        writer.writerows(rows)
    return path


def _site(data: DataSet, rows: Sequence[Row]) -> Site:
    return Site(rows, TableConfig(**data.options))


def _labels(rows: Table) -> Any:
    assert rows.label is not None
    return np.array(rows.label.cells(), str)


def _score(truth: Any, classes: Sequence[str], chances: Any) -> float:
    """AUC of two classes, else accuracy."""
    if len(set(truth)) == 2 == len(classes):
        return float(roc_auc_score(truth == classes[1], chances[:, 1]))
    return float(np.mean(np.array(classes)[chances.argmax(axis=1)] == truth))


def scored(model: Predictor, test: Table) -> float:
    return _score(_labels(test), model.spec.classes, model.outputs(test))


def regression(sites: Sequence[Site], test: Table) -> float:
    """Logistic regression on these sites' training rows, with the swarm's inputs and prior."""
    spec = fit_spec(site.summary for site in sites)
    examples = [site.examples(spec) for site in sites]
    x = np.concatenate([one.encoder.encode(one.train) for one in examples])
    y = np.concatenate([_labels(one.table)[one.train] for one in examples])
    if len(set(y)) == 1:
        return float(np.mean(_labels(test) == y[0]))
    fitted = LogisticRegression(C=1 / CLASS_PRIOR, max_iter=1000).fit(x, y)
    chances = fitted.predict_proba(Encoder(spec, test).encode(np.arange(test.rows)))
    return _score(_labels(test), fitted.classes_, chances)


def skewed(sets: dict[str, DataSet], seeds: Sequence[int]) -> Iterator[dict[str, Any]]:
    for name, data in sets.items():
        for rule in ("disjoint", "dirichlet:0.1"):
            progress(f"{name}, {rule}")
            together, pooled = [], []
            for seed in seeds:
                parts, rows = data.split(rule, seed)
                test = _site(data, rows).table
                with swarm(data, parts, seed, minutes=MINUTES) as sites:
                    together.append(scored(sites.run(), test))
                pooled.append(regression([_site(data, part) for part in parts], test))
            yield {
                "set": name,
                "classes": rule,
                "sites": len(parts),
                "swarm": fmean(together),
                "pooled": fmean(pooled),
                "worst gap": float(max(np.subtract(pooled, together))),
            }


def private(sets: dict[str, DataSet], seeds: Sequence[int]) -> Iterator[dict[str, Any]]:
    for name, epsilon in (("waste", 3), ("ultrasound", 3), ("german", 3), ("banking", 3)):
        if (data := sets.get(name)) is None:
            continue
        progress(f"{name}, epsilon {epsilon}")
        together, alone = [], []
        for seed in seeds:
            parts, rows = data.split("dirichlet:1", seed)
            test = _site(data, rows).table
            sites = [_site(data, part) for part in parts]
            with tempfile.NamedTemporaryFile("w", suffix=".toml", encoding="utf-8") as spec:
                spec.write(spec_text(fit_spec(one.summary for one in sites).for_privacy()))
                spec.flush()
                privacy = {"epsilon": epsilon, "hours": 0.01}
                with swarm(data, parts, seed, spec=spec.name, privacy=privacy) as found:
                    together.append(scored(found.run(), test))
            alone += [regression([one], test) for one in sites]
        yield {
            "set": name,
            "epsilon": epsilon,
            "rows a site": round(fmean(map(len, parts))),
            "swarm": fmean(together),
            "worst": min(together),
            "alone, no noise": fmean(alone),
        }


PARTS = {part.__name__: part for part in (skewed, private)}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--data", type=Path, required=True, metavar="DIR")
    parser.add_argument("--cache", type=Path, metavar="DIR", help="default: DIR/embeddings")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--from", type=int, default=10, dest="first", help="the first seed")
    parser.add_argument("--only", action="append", metavar="SET", help="repeatable")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - PARTS.keys():
        parser.error(f"no part '{min(unknown)}', there are {', '.join(PARTS)}")
    logging.disable(logging.WARNING)
    data = arguments.data.absolute()
    sets = data_sets(data, arguments.cache or data / "embeddings")
    sets = {name: one for name, one in sets.items() if name in (arguments.only or sets)}
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    figures = {}
    for name in arguments.parts or PARTS:
        figures[name] = []
        for row in PARTS[name](sets, seeds):
            print(row, file=sys.stderr, flush=True)
            figures[name].append(row)
        if figures[name] and not arguments.json:
            print(f"{name}\n{table(figures[name])}\n", flush=True)
    finish(figures, as_json=arguments.json, packages=["numpy", "transformers"])


if __name__ == "__main__":
    main()
