"""Scores what the waking devices of `scenarios/office.py` serve, over time and by class.

    python benchmarks/office.py --plot office.png
    python benchmarks/office.py --variants p2pfl "no absences" --seeds 1

Figures are percent of a common test set, which no node sees. The published rules run as published,
without keeping absent members' classes. Two further variants have one of our two rules each.
"""

from __future__ import annotations

import argparse
import logging
import runpy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
from _shared.report import finish, progress, table
from _shared.results import Results, digest, resumable

import p2pfl

SCRIPT = Path(__file__).parents[1] / "scenarios" / "office.py"
CODE = digest([Path(__file__), SCRIPT, *Path(p2pfl.__file__).parent.rglob("*.py")])
STORY = SimpleNamespace(**runpy.run_path(str(SCRIPT)))
VARIANTS = {
    "no absences": ("catch-up", True),
    "p2pfl": ("catch-up", True),
    "plain averaging": ("plain", False),
    "FedAsync's polynomial": ("polynomial", False),
    "FedAsync's hinge": ("hinge", False),
    "only catching up": ("catch-up", False),
    "only keeping classes": ("plain", True),
}
"""The staleness rule of each, and whether it keeps classes."""
WINDOW_S = 8
"""A recall before the journey, or at its end, is the mean over so long."""


def measure(variant: str, seed: int) -> dict[str, Any]:
    """Run the office, and return curves of the mean over the waking devices."""
    rule, keeps_classes = VARIANTS[variant]
    task, tables = STORY.Office(seed), {} if variant == "no absences" else STORY.absences()
    node = {"gossip": {"staleness_rule": rule}, "train": {"keep_classes": keeps_classes}}
    result = STORY.office(task, seed=seed, node=node, **tables).run()
    assert result.passed, result
    trace = result.trace
    recalls = 100 * np.nanmean([trace.metrics[f"recall_{one}"][1:] for one in range(10)], axis=2)
    return {
        "seconds": trace.times[1:].tolist(),
        "accuracy": (100 * np.nanmean(trace.accuracy[1:], axis=1)).tolist(),
        "recalls": recalls.tolist(),
        "absent": recalls[task.travelling_classes].mean(axis=0).tolist(),
        "new": recalls[task.new_class].tolist(),
        "cycles": float(trace.cycles[-1].max()),
    }


def figures(run: dict[str, Any]) -> dict[str, float]:
    """Summarise the curves of one run."""
    times = np.array(run["seconds"])

    def before(curve: str, end_s: float) -> float:
        return np.array(run[curve])[(end_s - WINDOW_S <= times) & (times < end_s)].mean()

    return {
        "mean accuracy": np.mean(run["accuracy"]),
        "n8's classes as it leaves": before("absent", STORY.LEAVES_S),
        "before it returns": before("absent", STORY.RETURNS_S),
        "new class then": before("new", STORY.RETURNS_S),
    }


def draw(runs: dict[str, list[dict[str, Any]]], path: Path) -> None:
    """Plot the accuracy and the recall of the traveller's classes, as means over the seeds."""
    from matplotlib.figure import Figure

    figure = Figure((7.2, 4.2), layout="constrained")
    panels = figure.subplots(2, sharex=True)
    colours = dict(zip(VARIANTS, ("black", "C0", "grey", "C1", "C2"), strict=False))
    for axes, curve in zip(panels, ("accuracy", "absent"), strict=True):
        for variant in (one for one in runs if one in colours):
            days = np.array(runs[variant][0]["seconds"]) / STORY.DAY_S
            mean = np.mean([run[curve] for run in runs[variant]], axis=0)
            style = {"lw": 2, "zorder": 3} if variant == "p2pfl" else {"lw": 0.8}
            axes.plot(days, mean, label=variant, c=colours[variant], **style)
        for day in range(STORY.DAYS):
            axes.axvspan(day + STORY.WORK_S / STORY.DAY_S, day + 1, color="0.93", lw=0)
        for at_s in STORY.LEAVES_S, STORY.RETURNS_S:
            axes.axvline(at_s / STORY.DAY_S, c="black", ls=":", lw=1)
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set(ylabel="served accuracy (%)")
    panels[1].set(
        xlabel="simulated days; nights are grey, and one laptop travels between the dotted lines",
        ylabel="recall of that\nlaptop's classes (%)",
    )
    entries = panels[0].get_legend_handles_labels()
    figure.legend(*entries, loc="outside upper center", ncols=3, frameon=False)
    figure.savefig(path, dpi=120)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=list(VARIANTS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1511])
    parser.add_argument("--results", type=Path, default=Path("runs/office.jsonl"))
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--plot", type=Path, metavar="FILE")
    options = parser.parse_args()
    if options.plot and not options.plot.parent.is_dir():
        parser.error(f"--plot names the folder {options.plot.parent}, which does not exist")
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    runs, rows = {}, []
    with resumable():
        kept = Results(options.results)
        for variant in options.variants:
            keys = [{"of": [variant, seed], "code": CODE} for seed in options.seeds]
            for key in (one for one in keys if kept.find(one) is None):
                progress(", ".join(map(str, key["of"])))
                kept.add(key, measure(*key["of"]))
            runs[variant] = [kept.find(key) for key in keys]
            found = [figures(run) for run in runs[variant]]
            means = {name: float(np.mean([one[name] for one in found])) for name in found[0]}
            rows.append({"variant": variant, **means})
    if options.plot:
        draw(runs, options.plot)
    print(table(rows))
    finish({"office": rows}, as_json=options.json, packages=["numpy"])


if __name__ == "__main__":
    main()
