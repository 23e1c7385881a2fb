"""Does an ordinary training script, with epochs, a schedule and an end, gain from a swarm?

    python benchmarks/recipes.py --quick                  one seed and a tenth of the steps
    python benchmarks/recipes.py                          the usual cases, each with its reference
    python benchmarks/recipes.py resnet --runners ddp ddp-by-speed joined epochs
    python benchmarks/recipes.py resnet --more-epochs 5 7     the time to DDP's final score
    python benchmarks/recipes.py wide --plot wide.png          a picture of score over time
    python benchmarks/recipes.py wide --runners powersgd epochs --mbit 20
    python benchmarks/recipes.py disjoint --runners epochs alone --against main
    python benchmarks/recipes.py resnet transformer --sweep   is the rate the best alone?

epochs        the script joins a swarm, and takes its epochs from `swarm.epochs`
awake         the same, but no device sleeps
near          the same, but no device is far away or cut off
joined        it joins, and keeps its own epochs
rounds        it joins with `members=`
alone         the first device by itself
ddp           every step takes a batch of each device, and waits for the slowest
ddp-free      the same on a free line, whatever the case's
ddp-by-speed  as ddp, with batches split so that nobody waits; ddp-by-speed-free on a free line
powersgd      as ddp, with torch's PowerSGD of rank 4; for real processes only
fedavg        the mean after every 5 steps, or after as many as the line needs for one

The script of best-file has a plateau schedule, stops early, and keeps its best epoch. Its runners
are `pooled`, on all rows, and `mixed` and `together`, after the block in which it validates. Its
score is that of the worst device's file, and its seconds are those of one epoch.

The score is that of the models which the programs hold at their end, as an accuracy in percent or
as a loss; `models` is how many different ones those are. `difference` and `time` compare a row with
the first, seed by seed. Cases run in virtual time, except `wide` and real-*. Those are two
processes on one line, where `MB` is all that it has carried. They need two idle cores, and Linux
with `unshare`, `ip` and `tc`. In real-lora the script is a `Trainer`, and joins by `SwarmCallback`.

Finished runs are kept, and used again while the code that they depend on is the same. The data are
Debian's dataset-fashion-mnist and fortunes, and MiniLM is downloaded.
"""

from __future__ import annotations

import argparse
import inspect
import logging
import os
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from statistics import fmean
from typing import Any

import _recipes.decisions
import _recipes.picture
import _recipes.processes
import _recipes.references
import _recipes.swarm
import torch
from _recipes.cases import CASES, USUAL, Case
from _recipes.work import RECIPES
from _shared.commit import Checkout, checked_out
from _shared.report import finish, progress, table
from _shared.results import Figures, Results, difference, digest, join_options, resumable

import p2pfl
from p2pfl.build.options import config_from_options
from p2pfl.errors import ConfigError
from p2pfl.learning.simulated.threads import one_thread

HERE = Path(__file__).resolve().parent
FRESH_SEEDS, TUNING_SEEDS = range(301, 306), range(10, 12)
QUICK_CASES = "unequal-rows", "resnet", "transformer"
GOSSIPING = "epochs", "awake", "near", "joined"
ON_FREE_LINE = "ddp-free", "ddp-by-speed-free"
RUNNERS = *GOSSIPING, "rounds", *_recipes.references.RUNNERS, *ON_FREE_LINE, "powersgd"
RUNNERS += _recipes.decisions.RUNNERS
TRAINER_RUNNERS = "epochs", "joined", "rounds", "alone"
SWEEP_FACTORS = 1, 0.5, 2

_SCRIPT = [HERE / f"_recipes/{part}.py" for part in ("work", "script", "references")]
_DRIVERS = [HERE / f"_recipes/{part}.py" for part in ("swarm", "processes", "trainer", "decisions")]
_REFERENCE_CODE = digest(_SCRIPT)
_ALL_CODE = digest([*_SCRIPT, *_DRIVERS, *Path(p2pfl.__file__).parent.rglob("*.py")])

Runs = dict[str, list[Figures]]
"""The runs of each row of a table, seed by seed."""


def run(case: Case, runner: str, seed: int, keys: list[str], results: Results) -> Figures:
    """Measure one run, unless it is among the results."""
    options = join_options(keys) if runner in GOSSIPING else {}
    if runner == "awake":
        case, runner = case._replace(sleeps=()), "epochs"
    if runner == "near":
        case, runner = case._replace(distances=(), split=()), "epochs"
    if runner.endswith("-free"):
        case, runner = case._replace(line_steps=0, mbit=0), runner.removesuffix("-free")
    is_computed = runner in _recipes.references.RUNNERS and not case.is_real
    code = [_REFERENCE_CODE if is_computed else _ALL_CODE, torch.__version__]
    entry = {"runner": runner, "seed": seed, **case._asdict(), "options": options, "code": code}
    if (found := results.find(entry)) is None:
        progress(f"{runner}, seed {seed}")
        began = _cpu_s()
        if is_computed:
            found = _recipes.references.RUNNERS[runner](case, seed)
        elif case.decides:
            found = _recipes.decisions.measure(case, runner, seed)
        elif case.is_real:
            found = _recipes.processes.measure(case, runner, seed, options)
        else:
            found = _recipes.swarm.simulate(case, runner, seed, options)
        found["cpu_s"] = _cpu_s() - began
        results.add(entry, found)
    return found


def run_in_worker(case: Case, seed: int, results: Results) -> Figures:
    """Measure `epochs` in a process that has imported the package of --against."""
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    with one_thread():
        torch.set_num_threads(1)
        return run(case, "epochs", seed, [], results)


def _cpu_s() -> float:
    """Of this process and its ended children."""
    return sum(os.times()[:4])


def run_all(
    plan: Mapping[str, tuple[Case, str | Checkout]], options: argparse.Namespace, results: Results
) -> Runs:
    """The rows take turns, so that a machine whose speed changes treats them alike."""
    runs: Runs = {row: [] for row in plan}
    for seed in options.seeds:
        for row, (case, runner) in plan.items():
            if isinstance(runner, Checkout):
                runs[row].append(runner.call(run_in_worker, case, seed, results))
            else:
                runs[row].append(run(case, runner, seed, options.set, results))
    return runs


def rows_of(runs: Runs, score: str) -> list[dict[str, Any]]:
    first, rows = next(iter(runs.values())), []
    reference = [one[score] for one in first]
    for name, own in runs.items():
        scores = [one[score] for one in own]
        gap, error = difference(scores, reference)
        gaps = [one - other for one, other in zip(scores, reference, strict=True)]
        compared = {
            "difference": round(gap, 3),
            "error": error and round(error, 3),
            "worst seed": round(max(gaps) if score == "loss" else min(gaps), 3),
            "time": fmean(a["seconds"] / b["seconds"] for a, b in zip(own, first, strict=True)),
        }
        peaks = [one["peak MB"] for one in own if "peak MB" in one]
        rows.append(
            {
                "runner": name,
                score: fmean(scores),
                "seconds": fmean(one["seconds"] for one in own),
                **(dict.fromkeys(compared) if own is first else compared),
                "MB": fmean(one["MB"] for one in own),
                **({"peak MB": max(peaks)} if peaks else {}),
                "models": max(one.get("models", 1) for one in own),
                "CPU s a run": fmean(one["cpu_s"] for one in own),
            }
        )
    return rows


def lengthen(case: Case, runs: Runs, options: argparse.Namespace, results: Results) -> str:
    """Add whole runs of more epochs until their mean has the first row's score; say when it has."""
    score, first = RECIPES[case.recipe].score, next(iter(runs))
    for count in sorted({case.epochs, *options.more_epochs}):
        name = "epochs" if count == case.epochs else f"{count} epochs"
        runs |= run_all({name: (case._replace(epochs=count), "epochs")}, options, results)
        _, row = rows_of({first: runs[first], name: runs[name]}, score)
        if row["difference"] <= 0 if score == "loss" else row["difference"] >= 0:
            return (
                f"{count} epochs reach the final score of {first} in {row['time']:.2f} of its time."
            )
    return f"{count} epochs do not reach the final score of {first}."


def measure(
    name: str, options: argparse.Namespace, results: Results, other: Checkout | None
) -> tuple[Case, Runs]:
    """Print the table of one case, and return the case as it has run, with its runs."""
    progress(name)
    case, reference = CASES[name]
    if options.mbit is not None:
        case = case._replace(mbit=options.mbit)
    if options.plot:
        case = case._replace(has_curve=True)
    if options.quick:
        case = case._replace(epoch_steps=case.epoch_steps // 10)
    if options.sweep:  # whoever tunes a script tests it on data like their own
        alone = case._replace(skew=0, is_real=False)
        rates = [factor * case.rate for factor in SWEEP_FACTORS]
        plan = {f"alone at {rate:g}": (alone._replace(rate=rate), "alone") for rate in rates}
    else:
        usual = _recipes.decisions.RUNNERS if case.decides else (reference, "epochs")
        plan = {runner: (case, runner) for runner in options.runners or usual}
    if other:
        plan = {f"epochs of {options.against}": (case, other), **plan}
    runs = run_all(plan, options, results)
    notes = [lengthen(case, runs, options, results)] if options.more_epochs else []
    rows = rows_of(runs, RECIPES[case.recipe].score)
    line = [f"{case.mbit:g} Mbit/s"] if case.mbit and not options.sweep else []
    title = ", ".join(
        [name, *line, *(["a tenth of the steps"] if options.quick else []), *options.set]
    )
    print(f"{title}; seeds", *options.seeds)
    print(table(rows), *notes, "", sep="\n", flush=True)
    return case, runs


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, many = parser.add_argument, {"nargs": "+", "action": "extend", "default": []}
    others = ", ".join(name for name in CASES if name not in USUAL)
    add("cases", nargs="*", metavar="CASE", help=f"by default {', '.join(USUAL)}; besides {others}")
    add("--runners", **many, choices=RUNNERS, metavar="RUNNER", help="the first is the reference")
    add("--seeds", **many, type=int, help="by default 301 to 305; tune on 10 to 19")
    add("--set", **many, metavar="KEY=VALUE", help=f"an option of join, for {', '.join(GOSSIPING)}")
    add("--mbit", type=float, help="the rate of the line between real processes; 0 frees it")
    add("--against", metavar="COMMIT", help="its `epochs` come first, as the reference")
    add("--more-epochs", **many, type=int, metavar="N", help="to try in place of the usual 3")
    add("--plot", type=Path, metavar="FILE", help="draw the scores of real processes over time")
    add("--sweep", action="store_true", help="train alone at other rates")
    add("--quick", action="store_true", help="shows that all works; its scores mean little")
    add("--results", type=Path, default=HERE.parent / "runs/recipes.jsonl", help="finished runs")
    add("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"no case '{min(unknown)}', there are {', '.join(CASES)}")
    if options.sweep and (options.runners or options.set or options.more_epochs):
        parser.error("--sweep trains alone, so it takes no --runners, --set or --more-epochs")
    if options.sweep and (options.against or options.mbit is not None):
        parser.error("--sweep trains alone, so it takes no --against or --mbit")
    if options.plot and (options.sweep or not options.plot.parent.is_dir()):
        parser.error("--plot needs a file in a folder that exists, and no --sweep")
    if options.mbit and not 0.1 <= options.mbit <= 10_000:
        parser.error(f"--mbit is {options.mbit:g}, expected 0.1 to 10000, or 0 for a free line")
    if options.more_epochs and options.runners[:1] == ["epochs"] and not options.against:
        parser.error("--more-epochs needs a reference as the first of --runners")
    if min(options.more_epochs, default=1) < 1 or min(options.seeds, default=0) < 0:
        parser.error("--more-epochs begin at 1, and --seeds at 0")
    if options.set and options.runners and not set(options.runners) & set(GOSSIPING):
        parser.error(f"--set needs one of the runners {', '.join(GOSSIPING)}")
    usual = TUNING_SEEDS[:1] if options.quick else TUNING_SEEDS if options.sweep else FRESH_SEEDS
    options.seeds = sorted(set(options.seeds or usual))
    options.cases = options.cases or (QUICK_CASES if options.quick else USUAL)
    return options


def check_cases(options: argparse.Namespace) -> None:
    """Refuse what a case cannot run, before another has been paid for."""
    for name in options.cases:
        case, _ = CASES[name]
        if not case.is_real and (options.mbit is not None or "powersgd" in options.runners):
            real = ", ".join(name for name, (case, _) in CASES.items() if case.is_real)
            raise ConfigError(f"{name} is simulated; --mbit and powersgd need one of {real}")
        if options.plot and (case.has_trainer or not case.is_real):
            raise ConfigError(
                f"--plot needs real processes with a plain loop, which {name} has not"
            )
        if any((one in _recipes.decisions.RUNNERS) != case.decides for one in options.runners):
            raise ConfigError(
                "pooled, mixed and together are the runners of best-file, and of no other"
            )
        if case.decides and (
            options.sweep or options.against or options.more_epochs or options.plot or options.set
        ):
            raise ConfigError(f"{name} takes no --sweep, --against, --more-epochs, --plot or --set")
        if case.has_trainer and set(options.runners) - set(TRAINER_RUNNERS):
            raise ConfigError(f"{name} has only the runners {', '.join(TRAINER_RUNNERS)}")


def check_keys(keys: list[str]) -> None:
    """Refuse a wrong key before a reference has been paid for."""
    arguments = inspect.signature(p2pfl.join).parameters
    others = {name: value for name, value in join_options(keys).items() if name not in arguments}
    config_from_options(others, {"task": "recipes"}, where="--set")


def main() -> None:
    options = parse()
    check_cases(options)
    check_keys(options.set)
    results = Results(options.results)
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    cases = [CASES[name][0] for name in options.cases]
    with one_thread():
        torch.set_num_threads(1)
        if any(case.is_real for case in cases) and not options.sweep:
            _recipes.processes.prepare(cases)
        with checked_out(options.against) if options.against else nullcontext() as other:
            measured = {name: measure(name, options, results, other) for name in options.cases}
    if options.plot:
        _recipes.picture.draw(measured, options.plot)
    figures = {
        name: rows_of(runs, RECIPES[case.recipe].score) for name, (case, runs) in measured.items()
    }
    finish(figures, as_json=options.json, packages=["torch"])


if __name__ == "__main__":
    with resumable():
        main()
