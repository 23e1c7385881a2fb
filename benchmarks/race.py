"""Time to accuracy on unequal devices: p2pfl against a tuned server, and against plain gossip.

    python benchmarks/race.py                       six fleets on two seeds, in a few minutes
    python benchmarks/race.py --whole               all fleets on ten seeds, over an hour of CPU
    python benchmarks/race.py wifi --seeds 201      one of each
    python benchmarks/race.py five five-churn --runners loops FedAvgM FedBuff

All get the same devices, lines, absences and shards, in virtual time. The data are Debian's
packages dataset-fashion-mnist and fortunes. p2pfl is given only a learning rate. The references'
settings in race.toml were tuned for each fleet on seed 0 (race_tuning.py).

The runner p2pfl is nodes with a task, and loops is programs that call `p2pfl.join`. Unless fleets
or runners are named, the quick form runs loops only with five devices.
"""

from __future__ import annotations

import argparse
import json
import logging
import math
import tomllib
from collections import defaultdict
from itertools import product
from pathlib import Path
from statistics import fmean, median
from typing import Any

import _race.loops
import _race.references
import _race.swarm
import numpy as np
from _race.course import DEBIAN_DATA, FLEETS, SAMPLES, Course, Figures, Sample, figures
from _race.work import FORTUNES, TOPICS
from _shared.report import progress, table

from p2pfl.config import NodeConfig
from p2pfl.learning.simulated.threads import one_thread

SEEDS = range(201, 211)
QUICK_LOOP_FLEETS = "five", "five-churn"
QUICK_FLEETS, QUICK_SEEDS = ("lan", "spread", "wifi", "churn", *QUICK_LOOP_FLEETS), SEEDS[:2]
OURS = "p2pfl"
LOOPS = _race.loops.NAME
RUNNERS = [OURS, LOOPS, *_race.references.METHODS]
SETTINGS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())

Settings = dict[str, float]
Curves = dict[str, list[list[Sample]]]
"""One fleet's curves by their names, one for each seed."""


def run(
    fleet: str, runner: str, settings: Settings, seed: int, data: Path
) -> dict[str, list[Sample]]:
    progress(f"{runner} on {fleet}, seed {seed}")
    others = dict(settings)
    course = Course(FLEETS[fleet], seed, others.pop("learning_rate"), data)
    with one_thread():
        if runner == OURS:
            return _race.swarm.run(course, NodeConfig())
        if runner == LOOPS:
            return _race.loops.run(course)
        return _race.references.run(course, runner, **others)


def kept_run(
    fleet: str, runner: str, settings: Settings, seed: int, data: Path, folder: Path | None
) -> dict[str, list[Sample]]:
    """As `run`, unless the folder has that run already."""
    if folder is None:
        return run(fleet, runner, settings, seed, data)
    named = ",".join(f"{key}={value:g}" for key, value in settings.items())
    file = folder / f"{fleet}-{runner}-{seed}-{named}.json"
    if not file.exists():
        folder.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(run(fleet, runner, settings, seed, data)))
    return json.loads(file.read_text())


def by_seed(fleet: str, seeds: list[list[Sample]]) -> list[Figures]:
    return [figures(curve, FLEETS[fleet].target) for curve in seeds]


def typical(fleet: str, curves: Curves) -> dict[str, Figures]:
    """Take the mean accuracy of the seeds, and their median costs, since some may be infinite."""
    found = {}
    for name, seeds in curves.items():
        seconds, megabytes, final = zip(*by_seed(fleet, seeds), strict=True)
        found[name] = Figures(median(seconds), median(megabytes), fmean(final))
    return found


def best_server(found: dict[str, Figures]) -> str:
    servers = [name for name in found if name.startswith("Fed")]
    return min(servers, key=lambda name: (found[name].seconds, -found[name].final))


def verdict(fleet: str, curves: Curves, runner: str = OURS) -> dict[str, Any]:
    found = typical(fleet, curves)
    ours, best = found[runner], best_server(found)
    highest = max(one.final for name, one in found.items() if name.startswith("Fed"))
    own, its = ([one.seconds for one in by_seed(fleet, curves[name])] for name in (runner, best))
    pairs = list(zip(own, its, strict=True))
    ratios = [a / b for a, b in pairs if math.isfinite(a + b)]
    return {
        "fleet": fleet,
        "runner": runner,
        "fastest server": best,
        "time over its": ours.seconds / found[best].seconds,
        "by seed": f"{min(ratios):.2f} to {max(ratios):.2f}" if ratios else None,
        "seeds won": f"{sum(a < b for a, b in pairs)} of {len(pairs)}",
        "missed; its": f"{own.count(math.inf)}; {its.count(math.inf)}",
        "bytes over its": ours.megabytes / found[best].megabytes,
        "points over the most accurate": round(100 * (ours.final - highest), 1),
    }


def plot(fleets: dict[str, Curves], path: Path) -> None:
    """Draw each fleet's means over the seeds, with bands from the lowest to the highest."""
    from matplotlib.figure import Figure

    rows = math.ceil(len(fleets) / 4)
    figure = Figure((10, 0.5 + 2.6 * rows), layout="constrained")
    for place, (fleet, curves) in enumerate(fleets.items(), 1):
        axes = figure.add_subplot(rows, math.ceil(len(fleets) / rows), place)
        for label, name, colour in (
            ("AD-PSGD", "AD-PSGD", "#999999"),
            ("FedAvg", "FedAvg", "#009e73"),
            ("fastest server", best_server(typical(fleet, curves)), "#d55e00"),
            (LOOPS, LOOPS, "#56b4e9"),
            (OURS, OURS, "#0072b2"),
        ):
            if name not in curves:
                continue
            moments = np.linspace(0, FLEETS[fleet].seconds, SAMPLES + 1)[1:]
            seeds = np.array([np.interp(moments, *np.array(one).T[::2]) for one in curves[name]])
            axes.plot(moments, seeds.mean(0), color=colour, label=label)
            axes.fill_between(moments, seeds.min(0), seeds.max(0), color=colour, alpha=0.12, lw=0)
        target = FLEETS[fleet].target
        axes.axhline(target, color="black", linestyle=":", linewidth=0.8)
        axes.set(title=fleet, xlabel="seconds", xlim=0, ylim=(target - 0.22, target + 0.06))
        axes.spines[["top", "right"]].set_visible(False)
    figure.supylabel("accuracy", fontsize="medium")
    lines = {
        line.get_label(): line
        for axes in figure.axes
        for line in axes.get_legend_handles_labels()[0]
    }
    figure.legend(
        lines.values(),
        lines.keys(),
        loc="outside upper center",
        ncols=5,
        reverse=True,
        frameon=False,
    )
    figure.savefig(path, dpi=110)


def parse_arguments(about: str, *, is_tuning: bool = False) -> argparse.Namespace:
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    parser = argparse.ArgumentParser(
        description=about, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("fleets", nargs="*", metavar="FLEET", help=", ".join(FLEETS))
    parser.add_argument("--whole", action="store_true", help="all fleets and seeds, unless named")
    parser.add_argument("--runners", nargs="+", choices=RUNNERS)
    parser.add_argument("--data", type=Path, default=DEBIAN_DATA, help="folder of the .gz files")
    parser.add_argument(
        "--resume",
        type=Path,
        required=is_tuning,
        help="keep runs in this folder, and reuse them as they are",
    )
    if not is_tuning:
        parser.add_argument("--seeds", nargs="+", type=int)
        parser.add_argument("--plot", type=Path, help="write a picture")
    arguments = parser.parse_args()
    arguments.is_quick = not (arguments.whole or arguments.fleets or arguments.runners)
    arguments.runners = arguments.runners or RUNNERS
    arguments.fleets = arguments.fleets or (FLEETS if arguments.whole else QUICK_FLEETS)
    if unknown := set(arguments.fleets) - FLEETS.keys():
        parser.error(f"no fleet '{min(unknown)}', there are {', '.join(FLEETS)}")
    if not (arguments.data / "train-images-idx3-ubyte.gz").exists():
        parser.error(f"no data in {arguments.data}; install dataset-fashion-mnist, or give --data")
    if "text" in arguments.fleets and not (FORTUNES / TOPICS[0]).exists():
        parser.error(f"no texts in {FORTUNES}; install fortunes, or leave out the fleet 'text'")
    if not is_tuning and arguments.plot and not has_verdict(arguments.runners):
        parser.error("--plot needs p2pfl or loops, FedAvgM and FedBuff among the runners")
    return arguments


def has_verdict(runners: list[str]) -> bool:
    return {"FedAvgM", "FedBuff"} <= set(runners) and (OURS in runners or LOOPS in runners)


def main() -> None:
    arguments = parse_arguments(__doc__)
    seeds = arguments.seeds or (SEEDS if arguments.whole else QUICK_SEEDS)
    fleets: dict[str, Curves] = {name: defaultdict(list) for name in arguments.fleets}
    for fleet, curves in fleets.items():
        for runner, seed in product(filter(SETTINGS[fleet].get, arguments.runners), seeds):
            if runner == LOOPS and arguments.is_quick and fleet not in QUICK_LOOP_FLEETS:
                continue
            settings = SETTINGS[fleet][runner]
            found = kept_run(fleet, runner, settings, seed, arguments.data, arguments.resume)
            for name, curve in found.items():
                curves[name].append(curve)
        rows = [{fleet: name, **one._asdict()} for name, one in typical(fleet, curves).items()]
        print(table(rows) if rows else f"{fleet} has none of these runners", "\n", flush=True)
    entrants = [(fleet, one) for fleet in fleets for one in (OURS, LOOPS) if one in fleets[fleet]]
    if entrants and has_verdict(arguments.runners):
        print(table([verdict(fleet, fleets[fleet], runner) for fleet, runner in entrants]))
    if arguments.plot:
        plot(fleets, arguments.plot)


if __name__ == "__main__":
    main()
