"""The final accuracy of devices with different data, beside pooled training and FedAvg.

    python benchmarks/skew.py                       the small cases
    python benchmarks/skew.py two-classes --seeds 901 902 --runners epochs fedavg
    python benchmarks/skew.py batchnorm --runners epochs --commit main
    python benchmarks/skew.py constant-rate --step-ms 0 --runners gossip one-byte one-byte-twice

All runners get the same batches, and the swarms run in virtual time. Each score is that of the
model at the end, and not of the best one on the way. Each case runs at its own step time, and at
25 ms a step, where an update covers fewer steps.

    pooled                    one machine with the batches of all devices
    epochs, gossip, rounds    p2pfl; `rounds` joins with members=
    fedavg                    a server, with as many rounds as the bytes of `epochs` pay for
    fedavg-short              the same with rounds of six steps, whatever they cost
    one-byte, one-byte-twice  FedAvg whose changes are rounded to int8, with the bytes of `gossip`
                              or twice as many. Its rate is doubled or halved while that gains on
                              the very seeds that are shown. These two run only if they are named.

Finished runs are kept, and used again while the code is the same. The data are Debian's
dataset-fashion-mnist.
"""

from __future__ import annotations

import argparse
import logging
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from _shared.commit import ROOT, Checkout, checked_out
from _shared.report import finish, progress, table
from _shared.results import Figures, Results, best_rate, digest, join_options, resumable
from _skew import runners
from _skew.cases import CASES, SMALL, Case

MODES = "epochs", "gossip", "rounds"
RUNNERS = "pooled", *MODES, "fedavg", "fedavg-short"
ONE_BYTE = {"one-byte": 1, "one-byte-twice": 2}
"""Each with its bytes, as a multiple of those of gossip."""
SHORT_ROUND_STEPS = 6


def measure(function: str, *arguments: Any) -> Figures:
    """Call one of `runners`, in the process that has imported the package under test."""
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    torch.set_flush_denormal(True)  # the gradients of absent classes would slow every step
    return getattr(runners, function)(*arguments)


class Runs:
    """Measures each run once; the references do not depend on the package."""

    def __init__(self, checkout: Checkout, results: Results, keys: Sequence[str]) -> None:
        self._checkout, self._results, self._options = checkout, results, join_options(keys)
        self._scripts = digest(ROOT / f"benchmarks/_skew/{one}.py" for one in ("runners", "work"))
        self._package = digest(checkout.folder.rglob("*.py"))

    def figures(self, case: Case, runner: str, seed: int) -> Figures:
        if runner in MODES:
            return self._once(self._package, "in_swarm", case, seed, runner, self._options)
        if runner == "pooled":
            return self._once("", "pooled", case._replace(step_s=0), seed)
        rounds = case.steps / SHORT_ROUND_STEPS
        if runner == "fedavg":
            rounds = self.figures(case, "epochs", seed)["MB"] / runners.round_megabytes(case)
        return self._once("", "fedavg", case, seed, min(max(round(rounds), 1), case.steps))

    def one_byte(self, case: Case, times: int, seeds: Sequence[int]) -> tuple[float, list[Figures]]:
        """Return the best rate of FedAvg with so many times the bytes of gossip, and its runs."""
        megabytes = times * fmean(self.figures(case, "gossip", seed)["MB"] for seed in seeds)
        rounds = min(max(round(megabytes / runners.round_megabytes(case, True)), 1), case.steps)

        def runs(rate: float) -> list[Figures]:
            tried = case._replace(rate=rate, step_s=0)
            return [self._once("", "fedavg", tried, seed, rounds, True) for seed in seeds]

        rate = best_rate(lambda one: fmean(run["accuracy"] for run in runs(one)), case.rate)
        return rate, runs(rate)

    def _once(self, package: str, *call: Any) -> Figures:
        run = {"call": call, "code": self._scripts + package}
        if (found := self._results.find(run)) is None:
            found = self._checkout.call(measure, *call)
            self._results.add(run, found)
        return found


def _row(runner: str, runs: list[Figures]) -> dict[str, Any]:
    means = {
        figure: fmean(run[figure] for run in runs) if figure in runs[0] else None
        for figure in ("accuracy", "seconds", "MB")
    }
    each = " ".join(f"{run['accuracy']:.1f}" for run in runs)
    return {"runner": runner, **means, "by seed": each if len(runs) > 1 else None}


def rows_of(
    name: str, case: Case, runs: Runs, options: argparse.Namespace
) -> Iterator[dict[str, Any]]:
    for runner in options.runners:
        progress(f"{name}, {runner}")
        if runner in ONE_BYTE:
            rate, found = runs.one_byte(case, ONE_BYTE[runner], options.seeds)
            yield _row(f"{runner}, rate {rate:g}", found)
        else:
            yield _row(runner, [runs.figures(case, runner, seed) for seed in options.seeds])
    if case.published:
        yield _row("published by Flower (best round, 500 passes)", [{"accuracy": case.published}])


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("cases", nargs="*", metavar="CASE", default=list(SMALL), help=", ".join(CASES))
    add("--runners", nargs="+", choices=[*RUNNERS, *ONE_BYTE], default=RUNNERS, metavar="RUNNER")
    add("--seeds", nargs="+", type=int, default=[901, 902, 903])
    add("--step-ms", nargs="+", type=float, default=[0, 25], help="0 is the case's own step time")
    add("--set", nargs="+", default=[], metavar="KEY=VALUE", help="configure the nodes")
    add("--commit", help="run the nodes of this commit; by default those of this tree")
    add("--results", type=Path, default=ROOT / "runs/skew.jsonl", help="keeps finished runs")
    add("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"no case '{min(unknown)}', there are {', '.join(CASES)}")
    if min(options.step_ms) < 0:
        parser.error("--step-ms must not be negative")
    return options


def main() -> None:
    options, tables = parse(), {}
    with checked_out(options.commit) as checkout:
        runs = Runs(checkout, Results(options.results), options.set)
        for name in options.cases:
            for step_s in dict.fromkeys(ms / 1000 or CASES[name].step_s for ms in options.step_ms):
                case = CASES[name]._replace(step_s=step_s)
                title = name if case == CASES[name] else f"{name} at {1000 * step_s:g} ms"
                tables[title] = list(rows_of(title, case, runs, options))
                print(f"{name}; steps of {1000 * step_s:g} ms; seeds", *options.seeds)
                print(table(tables[title]), "", sep="\n", flush=True)
    finish(tables, as_json=options.json, packages=["numpy", "torch"])


if __name__ == "__main__":
    with resumable():
        main()
