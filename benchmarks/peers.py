"""Gossip against real Flower: real processes on one shared line, in real time.

    python benchmarks/peers.py                                  seven cases, a minute for each race
    python benchmarks/peers.py --runners flower --together 3    Flower's races, to be kept
    python benchmarks/peers.py convnet-100 churn --against 93568789 --seeds 1 2
    python benchmarks/peers.py convnet-20 --runners flower --rounds 4 8 --rates 0.002
    python benchmarks/peers.py distilgpt2 --runners alone flower gossip
    python benchmarks/peers.py --tune                           Flower's settings; needs no Flower

Four devices with steps of 0.1, 0.1, 0.2 and 0.4 s train with AdamW, each on other data. The number
in a case's name is the line's Mbit/s, for all devices and both directions together.

    convnet-N       813,000 weights on skewed classes of Fashion-MNIST; accuracy in percent
    transformer-N   434,000 weights on the bytes of four parts of Python's library; loss
    churn           convnet-100, while two devices in turn are killed for a quarter of the race
    distilgpt2      three equal devices fine-tune all of it for four minutes at 100 Mbit/s, each on
                    other text; the files of `p2pfl export` are scored on all three texts

    gossip          task nodes with their defaults; the mean score of the models that they serve
    flower          FedAvg with the case's length of round, rate and server momentum; see --tune
    alone           the same devices without any exchange

`share` is the time until a runner first has the best score of Flower's race, as a share of the
race. Flower finishes all rounds that would fit without any overhead, and `seconds` tells how late
it then ends. `steps %` is the share of their possible steps that the devices took. The race used
`cores`, and the machine was `busy %`; near 100, the cores were the limit.

Finished races are kept in --results, and repeated only when their code or their peer changes. It
all runs in network namespaces without a route out, which need Linux with `unshare`, `ip` and `tc`.
"""

from __future__ import annotations

import argparse
import itertools
import math
import os
from collections.abc import Iterator, Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import torch
from _peers.cases import CASES, USUAL, Case, Run, Settings
from _peers.race import Figures, race_together
from _peers.rounds import plan
from _peers.scores import best_score, score_at, seconds_to
from _peers.tuning import Search
from _peers.work import TEXTS, WORKS
from _shared.commit import ROOT, Checkout, checked_out
from _shared.line import enter_own_network
from _shared.report import finish, progress, table
from _shared.results import Results, digest, resumable

from p2pfl.errors import ConfigError

PEERS = {"flower": "flwr"}
"""Each runner's package on PyPI."""
RUNNERS = ["alone", *PEERS, "gossip"]
SHOWN = 1 / 6, 1 / 3, 1 / 2, 3 / 4, 1
"""The shares of the race at which the table has scores."""


class Entry(NamedTuple):
    """A race as the table names it; `commit` is that of the nodes, or None for this tree."""

    case: str
    label: str
    run: Run
    commit: str | None = None


def peer_version(runner: str) -> str:
    try:
        return version(PEERS[runner])
    except PackageNotFoundError:
        raise ConfigError(
            f"{runner} is no dependency of p2pfl; run `pip install --target /tmp/peers "
            f"{PEERS[runner]}`, and add /tmp/peers to PYTHONPATH"
        ) from None


def entries_of(name: str, case: Case, options: argparse.Namespace) -> Iterator[Entry]:
    usual, best = Settings(options.rate or WORKS[case.work].rate), case.flower
    for seed, runner in itertools.product(options.seeds, options.runners):
        if runner not in PEERS:
            yield Entry(name, runner, Run(runner, case, usual, seed))
            continue
        momenta = (options.momenta or [best.momentum]) if runner == "flower" else [0.0]
        tried = options.rates or [best.rate], options.rounds or [best.round_s], momenta
        for one in itertools.starmap(Settings, itertools.product(*tried)):
            round_s = plan(case, one.round_s).round_s if runner == "flower" else one.round_s
            label = f"{runner} ({round_s:.3g} s, {one.rate:g}, {one.momentum:g})"
            yield Entry(name, label, Run(runner, case, one, seed))
    for seed in options.seeds if options.against else ():
        run = Run("gossip", case, usual, seed)
        yield Entry(name, f"gossip at {options.against}", run, options.against)


def identity(run: Run, checkout: Checkout) -> dict[str, Any]:
    """Return all that a race's figures depend on."""
    files = [ROOT / f"benchmarks/_peers/{name}.py" for name in ("work", "track", "race", "scores")]
    files += [ROOT / f"benchmarks/_peers/{name}.py" for name in (run.runner, "rounds", "task")]
    if run.runner == "gossip":
        files += checkout.folder.rglob("*.py")
    peer = peer_version(run.runner) if run.runner in PEERS else None
    described = run._replace(case=run.case._replace(flower=None))._asdict()
    return {**described, "peer": peer, "code": digest(files)}


def measure(entries: Sequence[Entry], results: Results, together: int) -> dict[Entry, Figures]:
    found = {}
    for commit in dict.fromkeys(one.commit for one in entries):
        with checked_out(commit) as checkout:
            keys = {one: identity(one.run, checkout) for one in entries if one.commit == commit}
            missing = [one for one in keys if results.find(keys[one]) is None]
            for wave in itertools.batched(missing, together, strict=False):
                progress("; ".join(f"{one.case}, {one.label}, seed {one.run.seed}" for one in wave))
                raced = checkout.call(race_together, [one.run for one in wave])
                for entry, figures in zip(wave, raced, strict=True):
                    results.add(keys[entry], figures)
            found |= {entry: results.find(key) for entry, key in keys.items()}
    return found


def costs(case: Case, races: Sequence[Figures]) -> dict[str, Any]:
    possible = sum(case.seconds / one for one in WORKS[case.work].steps_s)
    row = {"steps %": round(fmean(100 * one["steps"] / possible for one in races))}
    for name in "MB", "seconds", "cores", "busy %":
        row[name] = fmean(one[name] for one in races) if name in races[0] else None
    return row


def rows_over_time(case: Case, races: dict[str, list[Figures]]) -> Iterator[dict[str, Any]]:
    """Yield the seeds' means for each label. Each seed's target is from Flower's best settings."""
    work = WORKS[case.work]
    bests = {label: [best_score(work, one["curve"]) for one in races[label]] for label in races}
    flowers = [bests[label] for label in races if label.startswith("flower")]
    targets = max(flowers, key=lambda scores: work.merit(fmean(scores)), default=None)
    for label, seeds in races.items():
        curves, row = [one["curve"] for one in seeds], {"runner": label}
        for seconds in (share * case.seconds for share in SHOWN):
            row[f"{seconds:.3g} s"] = _or_none(fmean(score_at(one, seconds) for one in curves))
        row |= {"best": _or_none(fmean(bests[label])), "share": None}
        if targets and not label.startswith("flower"):
            times = [seconds_to(work, *one) for one in zip(curves, targets, strict=True)]
            shares = [f"{one / case.seconds:.2f}" if one < math.inf else "never" for one in times]
            row["share"] = ", ".join(shares)
        yield row | costs(case, seeds)


def _or_none(score: float) -> float | None:
    return None if math.isnan(score) else score


def rows_by_text(case: Case, races: dict[str, list[Figures]]) -> Iterator[dict[str, Any]]:
    for label, seeds in races.items():
        for holder in seeds[0]["models"]:
            losses = list(map(fmean, zip(*(one["models"][holder] for one in seeds), strict=True)))
            scores = dict(zip(TEXTS, losses, strict=True)) | {"mean": fmean(losses)}
            yield {"runner": label, "model of": holder, **scores, **costs(case, seeds)}


def raced_tables(
    cases: dict[str, Case], results: Results, options: argparse.Namespace
) -> dict[str, list[Any]]:
    for runner in PEERS.keys() & options.runners:
        peer_version(runner)
    for work in {WORKS[case.work] for case in cases.values()}:
        work.data(), work.model()  # a download needs the network that we now leave
    enter_own_network()
    os.environ |= {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "0"}
    entries = [one for name, case in cases.items() for one in entries_of(name, case, options)]
    races: dict[str, dict[str, list[Figures]]] = {name: {} for name in cases}
    for entry, figures in measure(entries, results, options.together).items():
        races[entry.case].setdefault(entry.label, []).append(figures)
    return {
        name: list((rows_by_text if case.is_exported else rows_over_time)(case, races[name]))
        for name, case in cases.items()
    }


def tuned_tables(cases: dict[str, Case], results: Results) -> dict[str, list[Any]]:
    """Outages are left out, so a case with churn gets the settings of the same case without."""
    torch.set_num_threads(1)
    searches, rows = {work: Search(work, results) for work in WORKS}, []
    for name, case in cases.items():
        best = searches[case.work].best(case)
        rows.append(
            {"case": name, **best._asdict(), "score": searches[case.work].score(case, best)}
        )
    return {"Flower's best settings": rows}


def positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"is {text}, must be > 0")
    return float(text)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("cases", nargs="*", choices=CASES, metavar="CASE")
    add("--runners", nargs="+", choices=RUNNERS, default=["flower", "gossip"])
    add("--against", metavar="COMMIT", help="also race the nodes of this commit")
    add("--seeds", nargs="+", type=int, default=[1], help="--tune has used 0")
    add("--seconds", type=positive, help="in place of the case's")
    add("--rate", type=positive, help="the learning rate of gossip and alone")
    add("--rates", nargs="+", type=positive, help="a peer's learning rates to try")
    add("--rounds", nargs="+", type=positive, metavar="SECONDS", help="its lengths of round")
    add("--momenta", nargs="+", type=float, help="those of Flower's server")
    add("--together", type=int, choices=range(1, 17), default=1, metavar="N", help="races at once")
    add("--tune", action="store_true", help="search Flower's settings, and race nothing")
    add("--results", type=Path, default=ROOT / "runs/peers.jsonl", help="where races are kept")
    add("--json", action="store_true", help="one JSON object as the last line")
    return parser.parse_args()


def main() -> None:
    options = parse_arguments()
    cases = {
        name: CASES[name]._replace(seconds=options.seconds or CASES[name].seconds)
        for name in options.cases or USUAL
    }
    results = Results(options.results)
    with resumable():
        tables = (
            tuned_tables(cases, results) if options.tune else raced_tables(cases, results, options)
        )
    for name, rows in tables.items():
        print(f"{name}\n{table(rows)}\n")
    peers = [] if options.tune else [PEERS[one] for one in options.runners if one in PEERS]
    finish(tables, as_json=options.json, packages=("torch", *peers))


if __name__ == "__main__":
    main()
