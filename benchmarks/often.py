"""What do three devices with their own classes serve, while they fine-tune over one thin line?

    python benchmarks/often.py --plot often.png      the usual runners, unless they have run
    python benchmarks/often.py gossip simulator      these again, beside the others' kept results
    python benchmarks/often.py pooled --rate 0.002   is the learning rate the best for pooled data?

Three processes share a line of 20 Mbit/s. They train the last stage of a pretrained ResNet-18 on
Fashion-MNIST, with AdamW at a constant rate, in batches of 16, and all for the same seconds.

gossip      real processes with the default settings
release     the same with the package of --against; it runs only if it is named
epochs      real processes in `swarm.steps`, which they leave with `break` when the time is up
fedavg      computed in one process: a round takes the measured steps, and then the time that the
            line's rate gives for its changes, at one byte a weight. One device is the server.
simulator   its prediction of `gossip`, from the measured step and the line's rate
pooled      one machine with all data and as many steps; it runs only if it is named

A score is the accuracy in percent of what `swarm.mixed()` gives, here without its usual exchanges,
as the mean of the devices. Copies are scored after the run. `final` is the model that the scripts
hold once they have closed, at `ended s`, and `exported` is the file of `p2pfl export` at the first
device. `MB` is all that the line has carried. `exchanges` counts those that all devices have begun,
by codec; some carry only a part of the model. The plain step is timed once for a file of results.

It needs two idle cores, Linux with `unshare`, `ip` and `tc`, and Debian's dataset-fashion-mnist.
The weights are downloaded.
"""

from __future__ import annotations

import argparse
import logging
from pathlib import Path
from typing import Any

import _recipes.processes
import torch
from _often import runners
from _often.runners import Figures, Plan
from _shared.commit import ROOT, checked_out
from _shared.report import progress, table
from _shared.results import Results, resumable
from matplotlib.figure import Figure

RELEASE = "93568789"
RUNNERS = "gossip", "release", "epochs", "fedavg", "simulator", "pooled"


def measure(runner: str, plan: Plan, options: argparse.Namespace) -> Figures:
    match runner:
        case "release":
            with checked_out(options.against) as other:
                return other.call(runners.real, plan)
        case "fedavg":
            return runners.fedavg(plan, options.rounds)
        case "simulator":
            return runners.simulated(plan)
        case "pooled":
            return runners.pooled(plan)
    return runners.real(plan, by_epochs=runner == "epochs")


def row_of(runner: str, run: Figures, plan: Plan) -> dict[str, Any]:
    """A run's copies are taken a little after their moments, and FedAvg's after its rounds."""
    scores = [score for _, score in run["curve"]]
    if runner == "fedavg":
        so_far = ([s for at, s in run["curve"] if at < moment + 1e-6] for moment in plan.moments)
        scores = [one[-1] if one else None for one in so_far]
    kinds = (f"{count} {kind}" for kind, count in sorted(run.get("kinds", {}).items()))
    return {
        "runner": runner,
        **{f"{moment:g} s": score for moment, score in zip(plan.moments, scores, strict=True)},
        "final": run["final"][1],
        "worst final": run.get("worst final"),
        "exported": run.get("exported"),
        "ended s": run["final"][0],
        "MB": run.get("MB"),
        "steps": round(run["steps"]),
        "steps a cycle": run["steps"] / run["cycles"] if run.get("cycles") else None,
        "exchanges": ", ".join(kinds) or None,
    }


def draw(runs: dict[str, Figures], path: Path) -> None:
    styles = {
        "gossip": ("gossip", "C0o-"),
        "release": (f"gossip of {runs.get('release', {}).get('version')}", "C1o-"),
        "epochs": ("run by epochs", "C2o-"),
        "fedavg": ("FedAvg at one byte a weight, computed", "C3s-"),
        "simulator": ("gossip, simulated", "C0--"),
        "pooled": ("pooled data", "k:"),
    }
    figure = Figure(figsize=(8.5, 3.2), layout="constrained")
    axes = figure.add_subplot(xlabel="seconds", ylabel="served test accuracy in %")
    for runner, run in runs.items():
        label, style = styles[runner]
        label += f": {run['MB']:,.0f} MB" if "MB" in run else ""
        axes.plot(*zip(*run["curve"], strict=True), style, markersize=4, label=label)
    axes.set_xlim(left=0)
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(frameon=False, fontsize="small", loc="outside right center")
    figure.savefig(path, dpi=150)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("runners", nargs="*", metavar="RUNNER", help="to measure, even if they have run")
    add("--seconds", type=float, default=80, help="of training")
    add("--rate", type=float, default=0.003, help="the learning rate")
    add("--set", nargs="+", default=[], metavar="KEY=VALUE", help="for all nodes")
    add("--seed", type=int, default=301)
    add("--rounds", type=int, default=0, help="of FedAvg; by default it trains a third of the time")
    add("--against", default=RELEASE, metavar="COMMIT", help="the package of `release`")
    add("--plot", type=Path, metavar="FILE", help="draw the scores over time")
    add("--results", type=Path, default=ROOT / "runs/often.jsonl", help="finished runs")
    options = parser.parse_args()
    if unknown := set(options.runners) - set(RUNNERS):
        parser.error(f"no runner '{min(unknown)}', there are {', '.join(RUNNERS)}")
    if options.plot and not options.plot.parent.is_dir():
        parser.error("--plot needs a file in a folder that exists")
    if (
        not (1 <= options.seconds <= 1000 and options.rate > 0)
        or min(options.seed, options.rounds) < 0
    ):
        parser.error("--seconds are 1 to 1000, and --rate, --seed and --rounds are positive")
    return options


def main() -> None:
    options = parse()
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    torch.set_num_threads(1)
    results = Results(options.results)
    plan = Plan(options.seconds, options.rate, options.seed, keys=" ".join(options.set))
    _recipes.processes.prepare([plan.case])
    if not results.find(step := {"runner": "plain step"}):
        results.add(step, {"step_s": runners.plain_step_s(plan)})
    plan, runs = plan._replace(**results.find(step)), {}
    own = {"release": {"against": options.against}, "fedavg": {"rounds": options.rounds}}
    for runner in RUNNERS:
        entry = {"runner": runner, **plan._asdict(), **own.get(runner, {})}
        is_missing = runner not in ("release", "pooled") and not results.find(entry)
        if runner in options.runners or (is_missing and not options.runners):
            progress(runner)
            results.add(entry, measure(runner, plan, options))
        if run := results.find(entry):
            runs[runner] = run
    print(f"seed {plan.seed}, rate {plan.rate:g}; a plain step takes {1000 * plan.step_s:.0f} ms")
    print(table([row_of(runner, run, plan) for runner, run in runs.items()]))
    if options.plot:
        draw(runs, options.plot)


if __name__ == "__main__":
    with resumable():
        main()
