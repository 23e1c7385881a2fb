"""How well gossip learns real models, and what a change or a single rule does to learning.

    python benchmarks/board.py                    gossip beside epochs, pooled training and alone
    python benchmarks/board.py gru-thin-4 --seeds 1
    python benchmarks/board.py --against main
    python benchmarks/board.py --without calls clip calls+clip     each alone, then both
    python benchmarks/board.py churn split --set gossip.mixing_weight=0.3
    python benchmarks/board.py --replace p2pfl.gossip.rules.update.momentum.JUMP=3
    python benchmarks/board.py crashes --without momentum --rates 1 3 9     each at its best rate

A real model's case is MODEL-LINE-MEMBERS (_real/cases.py). Its *share* is gossip's gain over
training alone, as a share of what a run by epochs gains. The other cases have what those lack, such
as churn, splits, latency, unequal speeds and long runs, on small models.

Two sides run the same cases on the same seeds, in virtual time. A difference is this tree's figure
less the other's, with its standard error over the seeds; a star marks more than two of them. With
five seeds, chance alone gives one row in nine a star, so confirm a surprise on other seeds.

    accuracy        percent; a script's at its end, else the mean of the last part of the run
    early accuracy  the mean of the run's first half, or of a long one's first fifth
    fall            how far the last tenth of a long run lies below its best tenth
    norm            of the served weights at the end
    loss            on held-out rows of all members
    seconds         to a script's end, or to the race's target; inf if a seed misses that
    MB              sent by all, in the whole run or up to that target

--without and --replace name today's modules, so they do not go with a commit that has others.

Finished runs are kept, and used again while the code is the same. The package is copied at the
start, so you may go on editing it. The data are Python's own library, and Debian's
dataset-fashion-mnist and fortunes.
"""

from __future__ import annotations

import argparse
import logging
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from pkgutil import resolve_name
from statistics import fmean
from typing import Any
from unittest.mock import patch

from _board.cases import CASES, RARE, USUAL, CannotRunError
from _board.rules import RULES, Switch
from _real.cases import GOSSIP, REFERENCES
from _shared.commit import ROOT, Checkout, checked_out
from _shared.report import finish, progress, table
from _shared.results import Figures, Results, difference, digest, resumable

import p2pfl
from p2pfl.config.configuring import parse_override
from p2pfl.errors import ConfigError
from p2pfl.learning.simulated.threads import one_thread

SEEDS, TUNING_SEEDS = range(40, 45), range(10, 12)


def measure(folder: Path, case: str, seed: int, switch: Switch) -> Figures:
    """Run a case, in a process that has imported the package in `folder`."""
    assert Path(p2pfl.__file__).is_relative_to(folder), p2pfl.__file__
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    began = time.process_time()
    with one_thread(), ExitStack() as patches:
        for name, value in switch.names.items():
            try:
                resolve_name(name)
            except ImportError, AttributeError, ValueError:
                raise ConfigError(f"the code has no name '{name}' to replace") from None
            patches.enter_context(patch(name, value))
        return CASES[case](seed, switch.keys) | {"cpu_s": time.process_time() - began}


class Tree:
    """A copy of the package, and the process that runs today's cases on it."""

    def __init__(self, checkout: Checkout, results: Results, device: str) -> None:
        self._on_device = Switch(names={"_real.cases.DEVICE": device})
        self._checkout, self._results, folder = checkout, results, checkout.folder
        cases = [*ROOT.glob("benchmarks/_*/*.py"), ROOT / "benchmarks/race.toml"]
        self._code = digest([*folder.rglob("*.py"), *folder.rglob("*.toml"), *cases])

    def run(self, case: str, seed: int, switch: Switch) -> Figures:
        switch += self._on_device
        names = {name: getattr(one, "__name__", one) for name, one in switch.names.items()}
        run = {"case": case, "seed": seed, "keys": switch.keys, "names": names, "code": self._code}
        if (found := self._results.find(run)) is None:
            found = self._checkout.call(measure, self._checkout.folder, case, seed, switch)
            self._results.add(run, found)
        return found


def rows_of(case: str, ours: list[Figures], theirs: list[Figures]) -> Iterator[dict[str, Any]]:
    """Yield a row for each figure; `theirs` is empty if the other side cannot run the case."""
    for figure in (name for name in ours[0] if name != "cpu_s"):
        here, there = ([run[figure] for run in runs] for runs in (ours, theirs))
        gap, error = difference(here, there) if there else (None, None)
        yield {
            "case": case,
            "figure": figure,
            "this tree": fmean(here),
            "other": fmean(there) if there else None,
            "difference": None if gap is None or math.isnan(gap) else round(gap, 3),
            "error": error and round(error, 3),
            "clear": "*" if error is not None and abs(gap) > 2 * error else "",
        }


def beside_references(tree: Tree, case: str, seeds: Sequence[int]) -> dict[str, Any]:
    """Return the row of a real model's case: the losses, and the costs of both swarms."""
    progress(case)
    names = {"gossip": case} | {one: GOSSIP[case].reference(one).name for one in REFERENCES}
    runs = {one: [tree.run(names[one], seed, Switch()) for seed in seeds] for one in names}

    def mean(runner: str, figure: str) -> float:
        return fmean(run[figure] for run in runs[runner])

    losses = {runner: mean(runner, "loss") for runner in runs}
    gain = losses["alone"] - losses["epochs"]
    return {
        "case": case,
        **{runner: f"{loss:.3f}" for runner, loss in losses.items()},
        "share": (losses["alone"] - losses["gossip"]) / gain if gain > 0 else None,
        **{
            f"{figure} of {runner}": mean(runner, figure)
            for figure in ("MB", "seconds")
            for runner in ("gossip", "epochs")
        },
    }


def at_rate(factor: float) -> Switch:
    return Switch() if factor == 1 else Switch(names={"_board.cases.RATE_FACTOR": factor})


def best_rate(tree: Tree, case: str, switch: Switch, factors: Sequence[float]) -> float:
    """Return the factor of the learning rate that ends best on the tuning seeds."""

    def score(factor: float) -> float:
        runs = [tree.run(case, seed, switch + at_rate(factor)) for seed in TUNING_SEEDS]
        return fmean(-run["loss"] if "loss" in run else run["accuracy"] for run in runs)

    return max(factors, key=score) if len(factors) > 1 else factors[0]


def compare(
    ours: Tree,
    other: Tree,
    switch: Switch,
    cases: Sequence[str],
    seeds: Sequence[int],
    rates: Sequence[float] = (1,),
) -> tuple[list[dict[str, Any]], list[str]]:
    """Return the rows of the board, and the notes below it."""
    rows, notes, cpu_s = [], [], 0.0
    for case in cases:
        progress(case)
        here = best_rate(ours, case, Switch(), rates)
        try:
            there = best_rate(other, case, switch, rates)
            theirs = [other.run(case, seed, switch + at_rate(there)) for seed in seeds]
            if list(rates) != [1]:
                notes.append(f"{case} has {here:g} times its rate here, and {there:g} times there.")
        except CannotRunError as lack:
            theirs = []
            notes.append(f"The other side cannot run {case}: {lack}.")
        own = [ours.run(case, seed, at_rate(here)) for seed in seeds]
        rows += rows_of(case, own, theirs)
        cpu_s += sum(run["cpu_s"] for run in own + theirs)
    return rows, [*notes, f"These runs took {cpu_s:.0f} s of CPU."]


def switches(options: argparse.Namespace) -> dict[str, Switch]:
    """Return what is changed on the other side of each comparison, by its title."""
    common = Switch(tuple(options.set), dict(map(parse_override, options.replace)))
    title = ", ".join([options.against or "itself", *options.set, *options.replace])
    found = {}
    for rules in options.without:
        if unknown := set(rules.split("+")) - RULES.keys():
            raise ConfigError(f"no rule '{min(unknown)}', there are {', '.join(RULES)}")
        found[f"{title} without {rules}"] = sum((RULES[one] for one in rules.split("+")), common)
    return found or {title: common}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, many = parser.add_argument, {"nargs": "+", "action": "extend", "default": []}
    cases = f"by default {', '.join(USUAL)}; besides {', '.join(RARE)}"
    add("cases", nargs="*", metavar="CASE", help=cases)
    add("--against", metavar="COMMIT", help="the other side's code; by default this tree's")
    add("--without", **many, metavar="RULE", help=", ".join(RULES))
    add("--set", **many, metavar="KEY=VALUE", help="configure the other side's nodes")
    add("--replace", **many, metavar="NAME=VALUE", help="a constant in the other side's code")
    factors = {"nargs": "+", "type": float, "default": [1], "metavar": "FACTOR"}
    add("--rates", **factors, help="each side takes the best of these multiples of a case's rate")
    add("--seeds", nargs="+", type=int, default=SEEDS)
    add("--device", default="cpu", help="takes the steps of the real models, such as cuda")
    add("--results", type=Path, default=ROOT / "runs/board.jsonl", help="keeps finished runs")
    add("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"no case '{min(unknown)}', there are {', '.join(CASES)}")
    options.compares = bool(options.against or options.without or options.set or options.replace)
    options.cases = options.cases or list(USUAL if options.compares else GOSSIP)
    if not options.compares and (set(options.cases) - GOSSIP.keys() or options.rates != [1]):
        parser.error("name the other side with --against, --without, --set or --replace")
    if options.rates != [1] and "table" in options.cases:
        parser.error("a table chooses its own rate, so name other cases for --rates")
    return options


def main() -> None:
    options, boards = parse(), {}
    results, seeds = Results(options.results), sorted(set(options.seeds))
    with ExitStack() as trees:
        ours = other = Tree(trees.enter_context(checked_out(None)), results, options.device)
        if options.against:
            other = Tree(trees.enter_context(checked_out(options.against)), results, options.device)
        if not options.compares:
            boards["references"] = [beside_references(ours, case, seeds) for case in options.cases]
            print("The loss of each runner; seeds", *seeds)
            print(table(boards["references"]))
        for title, switch in (switches(options) if options.compares else {}).items():
            boards[title], notes = compare(ours, other, switch, options.cases, seeds, options.rates)
            print(f"This tree against {title}; seeds", *seeds)
            print(table(boards[title]), *notes, "", sep="\n", flush=True)
    finish({"boards": boards}, as_json=options.json, packages=["numpy"])


if __name__ == "__main__":
    with resumable():
        main()
