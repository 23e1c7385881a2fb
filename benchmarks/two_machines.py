"""Seconds to an accuracy in real time: two machines, with p2pfl and with torch's own means.

    python benchmarks/two_machines.py                           needs two idle cores
    python benchmarks/two_machines.py --quick --classes skewed disjoint
    python benchmarks/two_machines.py p2pfl alone --models convnet --classes even --speeds equal
    python benchmarks/two_machines.py p2pfl --quick --set train.drift_correction=true
    python benchmarks/two_machines.py p2pfl --without link-load     a rule of board.py
    python benchmarks/two_machines.py ddp --lines capped --seeds 0 --rate 0.003 --batch 512

Two processes with a core each train on Fashion-MNIST with Adam. The runners:

    p2pfl       two joined loops with the defaults; the mean accuracy of both nodes' results
    plain       the same with plain averaging, `train.momentum = 0`
    task        two nodes with a task file; task-plain has plain averaging
    ddp         DistributedDataParallel with gloo; on the capped line with float16 gradients
    local       torch's local SGD, which averages the models after `period` steps
    balanced    the same, but the fast one takes more steps, so that it need not wait
    alone       the fast machine with the rows of both

Every combination of these is a course. The defaults are both lines, and the first of the others.

    --lines     fast is loopback; capped has 100 Mbit/s for both directions together, like Wi-Fi
    --models    large and small are perceptrons of 1.07 and 0.24 million weights; the convnet has
                30,000, so its steps outweigh its exchanges
    --classes   a machine has nine tenths of five classes (skewed), half (even) or all (disjoint)
    --speeds    unequal: the slow machine computes every step three times; or equal
    --rows      1:1, 3:1 or 1:3, fast to slow; loops pass unequal ones as `samples`, while the
                references weight both machines alike

`ratio` is the time over that of the course's fastest reference. `final` is the accuracy after
--seconds, and `worst late` the lowest in their second half. Steps, cycles and megabytes are counted
up to the target. Neither the start nor scoring is timed. For each figure, a reference gets the
better of its model and that model's running average.

It all runs in a network namespace of its own, which needs Linux with `unshare`, `ip` and `tc`.
"""

from __future__ import annotations

import argparse
import gc
import itertools
import logging
import math
import multiprocessing
import os
import subprocess
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from _board.rules import RULES
from _machines import references, swarm, work
from _machines.score import Figures, figures
from _machines.work import FAST, SLOW, Course, Machine, Run, Settings
from _shared.line import enter_own_network
from _shared.report import finish, progress, spread, table
from _shared.results import difference, join_options

from p2pfl import P2pflError
from p2pfl.build import config_from_options
from p2pfl.config.configuring import parse_override, put

REFERENCE_S = 60.0
LINES = {"fast": "noqueue", "capped": "tbf rate 100mbit burst 128k latency 100ms"}
RUNNERS = [*swarm.RUNNERS, *references.RUNNERS]
USUAL = {
    "runners": ["p2pfl", "plain", "task", *references.RUNNERS],
    "lines": list(LINES),
    "seeds": [101, 102],
    "seconds": 18.0,
}
QUICK = {"runners": ["p2pfl", "ddp"], "lines": ["fast"], "seeds": [101], "seconds": 10.0}

_OF_PERCEPTRONS = {
    "p2pfl": Settings(0.002, 128),
    "alone": Settings(0.002, 256),
    "fast ddp": Settings(0.004, 128),
    "fast local": Settings(0.002, 128, 2),
    "capped ddp": Settings(0.002, 512),
    "capped local": Settings(0.001, 128, 32),
}
SETTINGS = {
    "large": _OF_PERCEPTRONS,
    "small": _OF_PERCEPTRONS,
    "convnet": {
        "p2pfl": Settings(0.008, 64),
        "alone": Settings(0.008, 64),
        "fast ddp": Settings(0.008, 64),
        "fast local": Settings(0.008, 64, 2),
        "capped ddp": Settings(0.008, 64),
        "capped local": Settings(0.008, 64, 8),
    },
}
"""Those for two machines were tuned only for the large model with the default classes, speeds and
rows, on seeds 0 to 2. Try others before trusting a narrow lead on another course."""

Seeds = list[tuple[Figures, Figures]]
"""For each seed, the figures of the fast machine and those of the slow one."""


def settings_of(runner: str, course: Course) -> Settings:
    known = SETTINGS[course.model]
    if runner in swarm.RUNNERS:
        return known["p2pfl"]
    if runner == "alone":
        return known[runner]
    return known[f"{course.line} {'ddp' if runner == 'ddp' else 'local'}"]


def run_machine(run: Run, folder: Path, rank: int) -> tuple[int, Figures]:
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[-rank]])
    dist.init_process_group("gloo", f"file://{folder}/group", rank=rank, world_size=2)
    machine = Machine(rank, run)
    if run.runner in swarm.RUNNERS:
        return rank, figures(swarm.snapshots(machine, run, folder), run, is_swarm=True)
    return rank, figures(references.snapshots(machine, run), run, is_swarm=False)


def race(run: Run) -> tuple[Figures, Figures]:
    progress(f"{run.runner} ({', '.join(run.course)}), seed {run.seed}")
    line = LINES["fast" if run.runner == "alone" else run.course.line]
    subprocess.run(f"tc qdisc replace dev lo root {line}".split(), check=True)
    # This pool kills its processes: gloo may hang in its teardown, or wait for one that has failed.
    with (
        tempfile.TemporaryDirectory(prefix="two-machines-") as folder,
        multiprocessing.get_context("fork").Pool(2) as pool,
    ):
        found = dict(pool.imap_unordered(partial(run_machine, run, Path(folder)), (FAST, SLOW)))
    return found[FAST], found[SLOW]


def race_without(rule: str, run: Run, keys: list[str]) -> tuple[Figures, Figures]:
    with ExitStack() as patches:  # the machines are forked, and inherit them
        for name, value in RULES[rule].names.items():
            patches.enter_context(patch(name, value))
        return race(run._replace(node=join_options([*keys, *RULES[rule].keys])))


def gain(rule: str, ours: Seeds, theirs: Seeds) -> str:
    points, error = difference(*([100 * fast.final for fast, _ in one] for one in (ours, theirs)))
    return f"{rule} gains {points:.2f}{f' ± {error:.2f}' if error else ''} points at the end."


def summary(results: dict[str, Seeds]) -> list[dict[str, Any]]:
    """The seeds' means for each runner of a course; `inf` means that one missed the target."""
    times = {runner: fmean(fast.seconds for fast, _ in seeds) for runner, seeds in results.items()}
    arrived = [one for one in times if one in references.RUNNERS and math.isfinite(times[one])]
    reference = min(arrived, key=times.__getitem__, default=None)
    rows = []
    for runner, seeds in results.items():
        fast, slow = zip(*seeds, strict=True)
        cycles = megabytes = None
        if runner not in references.RUNNERS:
            cycles = "; ".join(f"{fmean(one.cycles for one in own):.0f}" for own in (fast, slow))
            megabytes = sum(one.sent_bytes for one in fast + slow) / len(seeds) / 1e6
        has_ratio = reference is not None and math.isfinite(times[runner])
        rows.append(
            {
                "runner": runner,
                "seconds": spread([one.seconds for one in fast]),
                "ratio": times[runner] / times[reference] if has_ratio else None,
                "to": reference,
                "final": fmean(one.final for one in fast),
                "worst late": fmean(one.worst_late for one in fast),
                "fast steps": round(fmean(one.steps for one in fast)),
                "slow steps": round(fmean(one.steps for one in slow)),
                "cycles": cycles,
                "megabytes": megabytes,
            }
        )
    return rows


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("runners", nargs="*", metavar="RUNNER")
    add("--quick", action="store_true", help="p2pfl and ddp, fast line, one seed, 10 s at most")
    add("--lines", nargs="+", choices=LINES)
    add("--models", nargs="+", choices=work.MODELS, default=["large"])
    add("--classes", nargs="+", choices=work.OWN_SHARES, default=["skewed"])
    add("--speeds", nargs="+", choices=work.SLOWDOWNS, default=["unequal"])
    add("--rows", nargs="+", choices=work.KEPT_ROWS, default=["1:1"])
    add("--seeds", nargs="+", type=int)
    add("--seconds", type=float, help=f"of training; a reference may take {REFERENCE_S:g}")
    add("--target", type=float, help="in place of the model's accuracy")
    for name, kind in ("rate", float), ("batch", int), ("period", int):
        add(f"--{name}", type=kind, help="in place of each runner's own")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a key of both nodes")
    rules = {"nargs": "+", "default": [], "choices": RULES, "metavar": "RULE"}
    add("--without", **rules, help="also run p2pfl without each of these rules")
    add("--data", type=Path, default="/usr/share/datasets/fashion-mnist")
    add("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    for name in ("seconds", "target", *Settings._fields):
        if (value := getattr(options, name)) is not None and value <= 0:
            parser.error(f"--{name} is {value}, must be > 0")
    for name, value in (QUICK if options.quick else USUAL).items():
        setattr(options, name, getattr(options, name) or value)
    if unknown := set(options.runners) - set(RUNNERS):
        parser.error(f"no runner '{min(unknown)}', there are {', '.join(RUNNERS)}")
    if options.without and "p2pfl" not in options.runners:
        parser.error("--without needs the runner p2pfl")
    if not options.data.is_dir():
        parser.error(f"no folder {options.data}; install dataset-fashion-mnist, or give --data")
    options.node = {}
    try:
        for text in options.set:
            put(options.node, *parse_override(text))
        config_from_options(options.node, {"task": "a benchmark"}, where="--set")
    except P2pflError as error:
        parser.error(str(error))
    return options


def run_course(course: Course, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Print the course's table, and return its rows."""
    given = {name: value for name in Settings._fields if (value := getattr(options, name))}
    target = options.target or work.MODELS[course.model].target
    limit_s = options.seconds if options.quick else max(options.seconds, REFERENCE_S)
    results: dict[str, Seeds] = {}
    for seed, runner in itertools.product(options.seeds, options.runners):
        settings = settings_of(runner, course)._replace(**given)
        run = Run(runner, course, settings, seed, target, options.seconds, limit_s, options.node)
        results.setdefault(runner, []).append(race(run))
        for rule in options.without if runner == "p2pfl" else ():
            results.setdefault(f"without {rule}", []).append(race_without(rule, run, options.set))
    rows = summary(results)
    about = {**course._asdict(), "target": target}
    print(", ".join(f"{name} {value}" for name, value in about.items()))
    gains = [gain(rule, results["p2pfl"], results[f"without {rule}"]) for rule in options.without]
    print(table(rows), *gains, "", sep="\n", flush=True)
    return [{**about, **row} for row in rows]


def main() -> None:
    options = parse_arguments()
    enter_own_network()
    torch.set_num_threads(1)
    torch.optim.Adam([torch.zeros(1)]).step()  # torch's own lazy imports
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    work.DATA.update({split: work.read(options.data, split) for split in ("train", "t10k")})
    gc.freeze()  # or a collection in a forked machine would copy all these pages, on the clock
    axes = options.lines, options.models, options.classes, options.speeds, options.rows
    rows = [row for one in itertools.product(*axes) for row in run_course(Course(*one), options)]
    finish({"races": rows}, as_json=options.json, packages=("torch",))


if __name__ == "__main__":
    main()
