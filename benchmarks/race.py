"""Time to accuracy on unequal devices: p2pfl against a tuned server, and against plain gossip.

    python benchmarks/race.py                       all fleets and seeds, about an hour of CPU
    python benchmarks/race.py wifi --seeds 101      one of each
    python benchmarks/race.py --plot race.png

All get the same devices, lines, absences and shards of Fashion-MNIST (Debian's package
dataset-fashion-mnist), in virtual time. p2pfl is given only a learning rate. The references'
settings in race.toml were tuned for each fleet on seed 0.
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
from typing import Any, NamedTuple

import _race_references
import _race_swarm
import numpy as np
from _race_course import DEBIAN_DATA, FLEETS, SAMPLES, Course, Sample
from _report import progress, table

from p2pfl.config import NodeConfig
from p2pfl.learning.simulated.threads import one_thread

TARGET = 0.82
SEEDS = range(101, 106)
OURS = "p2pfl"
RUNNERS = [OURS, *_race_references.METHODS]
SETTINGS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())

Curves = dict[str, list[list[Sample]]]
"""One fleet's curves by their names, one for each seed."""


class Figures(NamedTuple):
    """The cost of reaching `TARGET`, which may be infinite; the accuracy of the last fifth."""

    seconds: float
    megabytes: float
    final: float


def figures(curve: list[Sample]) -> Figures:
    """The target counts as reached when the mean of three samples reaches it."""
    seconds, sent, accuracy = np.array(curve).T
    final = float(accuracy[-SAMPLES // 5 :].mean())
    smooth = np.convolve(np.pad(accuracy, 1, "edge"), np.full(3, 1 / 3), "valid")
    if smooth.max() < TARGET:
        return Figures(math.inf, math.inf, final)
    first = int(np.argmax(smooth >= TARGET))
    around = slice(max(first - 1, 0), first + 1)
    costs = (np.interp(TARGET, smooth[around], cost[around]) for cost in (seconds, sent / 1e6))
    return Figures(*map(float, costs), final)


def run(fleet: str, runner: str, seed: int, data: Path) -> dict[str, list[Sample]]:
    settings = dict(SETTINGS[fleet][runner])
    course = Course(FLEETS[fleet], seed, settings.pop("learning_rate"), data)
    with one_thread():
        if runner == OURS:
            return _race_swarm.run(course, NodeConfig())
        return _race_references.run(course, runner, **settings)


def means(curves: Curves) -> dict[str, Figures]:
    """Average over the seeds; one seed that misses the target makes the time infinite."""
    return {name: Figures(*np.mean([*map(figures, seeds)], 0)) for name, seeds in curves.items()}


def best_server(found: dict[str, Figures]) -> str:
    servers = [name for name in found if name.startswith("Fed")]
    return min(servers, key=lambda name: (found[name].seconds, -found[name].final))


def verdict(fleet: str, found: dict[str, Figures]) -> dict[str, Any]:
    ours, best = found[OURS], best_server(found)
    highest = max(one.final for name, one in found.items() if name.startswith("Fed"))
    return {
        "fleet": fleet,
        "fastest server": best,
        "time over its": ours.seconds / found[best].seconds,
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
            ("fastest server", best_server(means(curves)), "#d55e00"),
            (OURS, OURS, "#0072b2"),
        ):
            moments = np.linspace(0, FLEETS[fleet].seconds, SAMPLES + 1)[1:]
            seeds = np.array([np.interp(moments, *np.array(one).T[::2]) for one in curves[name]])
            axes.plot(moments, seeds.mean(0), color=colour, label=label)
            axes.fill_between(moments, seeds.min(0), seeds.max(0), color=colour, alpha=0.12, lw=0)
        axes.axhline(TARGET, color="black", linestyle=":", linewidth=0.8)
        axes.set(title=fleet, xlabel="seconds", xlim=0, ylim=(0.6, 0.88))
        axes.spines[["top", "right"]].set_visible(False)
    figure.supylabel("accuracy", fontsize="medium")
    figure.legend(
        *axes.get_legend_handles_labels(),
        loc="outside upper center",
        ncols=4,
        reverse=True,
        frameon=False,
    )
    figure.savefig(path, dpi=110)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("fleets", nargs="*", metavar="FLEET", help=", ".join(FLEETS))
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--runners", nargs="+", choices=RUNNERS, default=RUNNERS)
    parser.add_argument("--data", type=Path, default=DEBIAN_DATA, help="folder of the .gz files")
    parser.add_argument(
        "--resume", type=Path, help="keep runs in this folder, and reuse them as they are"
    )
    parser.add_argument("--plot", type=Path, help="write a picture")
    arguments = parser.parse_args()
    if unknown := set(arguments.fleets) - FLEETS.keys():
        parser.error(f"no fleet '{min(unknown)}', there are {', '.join(FLEETS)}")
    if not (arguments.data / "train-images-idx3-ubyte.gz").exists():
        parser.error(f"no data in {arguments.data}; install dataset-fashion-mnist, or give --data")
    if arguments.plot and set(arguments.runners) != set(RUNNERS):
        parser.error("--plot needs all runners")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    fleets: dict[str, Curves] = {name: defaultdict(list) for name in arguments.fleets or FLEETS}
    for fleet, runner, seed in product(fleets, arguments.runners, arguments.seeds):
        file = arguments.resume and arguments.resume / f"{fleet}-{runner}-{seed}.json"
        if file and file.exists():
            found = json.loads(file.read_text())
        else:
            progress(f"{runner} on {fleet}, seed {seed}")
            found = run(fleet, runner, seed, arguments.data)
            if file:
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(json.dumps(found))
        for name, curve in found.items():
            fleets[fleet][name].append(curve)
    for fleet, curves in fleets.items():
        print(table([{fleet: name, **one._asdict()} for name, one in means(curves).items()]), "\n")
    if set(arguments.runners) == set(RUNNERS):
        print(table([verdict(fleet, means(curves)) for fleet, curves in fleets.items()]))
    if arguments.plot:
        plot(fleets, arguments.plot)


if __name__ == "__main__":
    main()
