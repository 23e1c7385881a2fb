"""p2pfl on a GPU, beside a plain loop, DDP and PowerSGD: real processes on one line; Linux only.

    python benchmarks/device.py                                # a convnet and GPT-2, all runners
    python benchmarks/device.py gpt2 --runners plain epochs --mbit 0 --profile
    python benchmarks/device.py gpt2 --runners powersgd epochs --steps 200 300
    python benchmarks/device.py tiny --device cpu --steps 50   # to try it without a GPU

runners
  plain         each member trains alone, on its own data
  ddp           DistributedDataParallel over gloo
  powersgd      the same, with PowerSGD of rank 4
  epochs        the plain loop in a run by epochs
  gossip        the plain loop in a gossiping swarm
  task          a task that gossips
  task-epochs   a task in a run by epochs

columns
  ms a step     from the first step to the last, as the mean of the members
  speed         the plain loop's ms a step, divided by this runner's
  every         a member's steps for each of its exchanges or updates
  longest ms    of the calls of `swarm.step`
  start s       from `join` or `start_node` to the first step; a task also builds its model then
  end s         from the last step until the script has its result and the node has left
  loss          of that result, on test rows of all members
  MB            all that the line has carried, with headers

Members share the GPUs that there are. Sharing one flatters a runner that waits, since the other
member computes meanwhile. The clock starts after three warm-up passes on a free line. So DDP's
broadcast and PowerSGD's uncompressed first steps cost them nothing.

The last lines say when a whole script has PowerSGD's loss. A schedule cannot be cut short, so
p2pfl's runners run once for each of --steps, and the time between two such runs is interpolated.
Nothing is downloaded: the text is the source of Python and its libraries, and images are made up.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
from itertools import pairwise, product
from pathlib import Path
from statistics import fmean

import torch
from _device.processes import Outcome, measure
from _device.runners import REFERENCES, RUNNERS, Run
from _device.work import LIBRARIES, RECIPES
from _shared.commit import ROOT
from _shared.line import enter_own_network
from _shared.results import Figures, join_options

from p2pfl.errors import ConfigError
from p2pfl.lan.credentials.keys import SwarmKey

_COLUMNS = {
    "steps": ".0f",
    "ms a step": ".1f",
    "speed": ".2f",
    "every": ".1f",
    "longest ms": ".0f",
    "start s": ".1f",
    "end s": ".1f",
    "whole s": ".1f",
    "loss": ".3f",
    "MB": ",.1f",
    "host GB": ".1f",
    "GPU GB": ".1f",
}
_MEANS = "steps", "ms a step", "loss", "shared"
"""The other figures are those of the worst member."""


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("models", nargs="*", metavar="MODEL", help=f"of {', '.join(RECIPES)}")
    add("--runners", nargs="+", choices=RUNNERS, default=list(RUNNERS), metavar="RUNNER")
    add("--mbit", nargs="+", type=float, default=[0, 100], help="the lines' rates; 0 is a free one")
    add("--steps", nargs="+", type=int, default=[200], help="a member's; references take the first")
    add("--members", type=int, choices=range(2, len(LIBRARIES) + 1), default=2)
    add("--device", choices=("cuda", "cpu"), default="cuda")
    add("--seed", type=int, default=0)
    add("--limit-s", type=float, default=120, help="for each run; gossip trains for half at most")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of the nodes")
    add("--target", type=float, metavar="LOSS", help="stands for PowerSGD's, which need not run")
    add("--profile", action="store_true", help="print where each thread spends its time")
    add("--logs", type=Path, default=ROOT / "runs/device", help="gets logs, figures and all stacks")
    arguments = parser.parse_args()
    if unknown := set(arguments.models) - set(RECIPES):
        parser.error(f"there is no model {min(unknown)}; choose from {', '.join(RECIPES)}")
    if (
        min(arguments.steps) < 1
        or arguments.limit_s <= 0
        or min(*arguments.mbit, arguments.seed) < 0
    ):
        parser.error("--steps and --limit-s must be above 0, and --mbit and --seed at least 0")
    return arguments


def _gpu_name() -> str:
    instead = "`tiny --device cpu` tries this benchmark without one"
    if not torch.backends.cuda.is_built():
        sys.exit(
            f"this needs a GPU, and torch {torch.__version__} is not built for CUDA; {instead}"
        )
    if not torch.cuda.is_available():
        sys.exit(f"this needs a GPU, and CUDA finds none, or no driver for it; {instead}")
    return f"{torch.cuda.device_count()} x {torch.cuda.get_device_name()}"


def _figures(outcome: Outcome, plain_ms: float | None) -> Figures:
    members = [one for one in outcome.members if one]
    figures = {
        key: (fmean if key in _MEANS else max)([one[key] for one in members])
        for key in (members[0] if members else ())
        if all(key in one for one in members)
    }
    if "shared" in figures:
        figures["every"] = figures["steps"] / figures["shared"] if figures["shared"] else math.inf
    if plain_ms and figures:
        figures["speed"] = plain_ms / figures["ms a step"]
    if outcome.failure:
        figures = {key: one for key, one in figures.items() if key not in ("loss", "whole s")}
    return figures | {"MB": outcome.megabytes}


def _print_row(runner: str, line: str, cells: list[str]) -> None:
    columns = (cell.rjust(max(len(name), 7)) for cell, name in zip(cells, _COLUMNS, strict=True))
    print(f"{runner:<12}{line:>6}", *columns, flush=True)


def time_to(loss: float, runs: list[Figures]) -> str:
    """Say when a whole script reaches this loss, from its runs of several lengths."""
    points = sorted((one["whole s"], one["loss"]) for one in runs)
    if points[0][1] <= loss:
        return f"{points[0][0]:.1f} s{' or less' if points[0][1] < loss else ''}"
    for (early_s, above), (late_s, below) in pairwise(points):
        if below <= loss:
            return f"{early_s + (late_s - early_s) * (above - loss) / (above - below):.1f} s"
    return f"over {points[-1][0]:.1f} s"


def _print_times(finished: dict[tuple[float, str], list[Figures]], target: float | None) -> None:
    theirs = [runs[0]["loss"] for (_, runner), runs in finished.items() if runner == "powersgd"]
    if (loss := target or min(theirs, default=None)) is None:
        return
    for mbit in dict.fromkeys(mbit for mbit, _ in finished):
        times = [
            f"{key[1]} {time_to(loss, runs)}" for key, runs in finished.items() if key[0] == mbit
        ]
        line = f"at {mbit:g} Mbit/s" if mbit else "on a free line"
        print(f"time to a loss of {loss:.3f} {line}: {'; '.join(times)}", flush=True)


def _compare(model: str, arguments: argparse.Namespace, options: dict[str, object]) -> bool:
    """Print a row for each run as it ends; return whether all have succeeded."""
    with torch.device("meta"):
        weights = sum(one.numel() for one in RECIPES[model].model().parameters())
    data, members = RECIPES[model].data(arguments.members), arguments.members
    print(f"\n{model}: {weights:,} weights")
    _print_row("runner", "Mbit/s", list(_COLUMNS))
    finished: dict[tuple[float, str], list[Figures]] = {}
    plain_ms, has_failed = None, False
    runners = [one for one in RUNNERS if one in arguments.runners]
    for mbit, runner, steps in product(arguments.mbit, runners, arguments.steps):
        is_repeated = runner == "plain" and mbit != arguments.mbit[0]
        if is_repeated or (runner in REFERENCES and steps != arguments.steps[0]):
            continue
        line = f"{mbit:g}" if mbit else "free"
        ring_s = 2 * (members - 1) * 32 * weights / (mbit * 1e6) if mbit else 0
        if runner == "ddp" and steps * ring_s > arguments.limit_s:
            print(f"{runner:<12}{line:>6} not run: the line needs {ring_s:.2g} s for each step")
            continue
        given = members, arguments.device, arguments.seed, arguments.limit_s, options
        run = Run(model, runner, mbit, steps, *given)
        outcome = measure(run, data, arguments.logs, is_profiled=arguments.profile)
        figures = _figures(outcome, plain_ms)
        plain_ms = figures.get("ms a step") if runner == "plain" else plain_ms
        cells = [
            format(figures[key], how) if key in figures else "" for key, how in _COLUMNS.items()
        ]
        _print_row(runner, line, cells)
        if outcome.failure:
            has_failed = True
            print(f"  FAILED: {outcome.failure}", flush=True)
        else:
            finished.setdefault((mbit, runner), []).append(figures)
        if runner not in REFERENCES:
            print(outcome.profile, end="", flush=True)
        with (arguments.logs / "results.jsonl").open("a") as results:
            named = {"model": model, "runner": runner, "mbit": mbit, "failure": outcome.failure}
            print(json.dumps(named | figures), file=results)
    _print_times(finished, arguments.target)
    return not has_failed


def main() -> None:
    arguments = _arguments()
    device = _gpu_name() if arguments.device == "cuda" else "the CPU"
    try:
        options = {"key": SwarmKey.new().text} | join_options(arguments.set)
        arguments.logs.mkdir(parents=True, exist_ok=True)
    except (ConfigError, OSError) as error:
        sys.exit(str(error))
    enter_own_network()
    print(f"{arguments.members} members on {device}, with torch {torch.__version__}")
    print(f"logs are in {arguments.logs}")
    try:
        passed = [
            _compare(one, arguments, options) for one in arguments.models or ("convnet", "gpt2")
        ]
    except KeyboardInterrupt:
        print(f"interrupted; {arguments.logs} has the finished runs", file=sys.stderr)
        sys.exit(130)
    sys.exit(not all(passed))


if __name__ == "__main__":
    main()
