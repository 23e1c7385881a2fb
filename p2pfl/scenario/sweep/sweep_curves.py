"""The curves of a sweep: each cell's mean over time, with its 95 % confidence band over the seeds.

    curves.csv   a row for every cell and sample     curves.png   a panel for each main figure

Runs that count cycles differ in length, so a cell's curves end with its shortest run.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from p2pfl.scenario.output.wording import baselines_of, scored_models
from p2pfl.scenario.spec.measures import METRIC
from p2pfl.scenario.sweep.sweep import Cell, Sweep
from p2pfl.scenario.sweep.sweep_table import (
    BASELINE_STYLES,
    COLOURS,
    Estimate,
    baseline_handles,
    bounds,
    estimate,
    title,
    write_csv,
)
from p2pfl.scenario.sweep.workers import Summary
from p2pfl.scenario.trace import Floats

TABLE, PICTURE = "curves.csv", "curves.png"

_DRAWN = ("mean_accuracy", "mean_loss", "consensus_distance", "optimum_distance")
_MARKS = ("", "o", "s", "^")
"""For more cells than colours."""
_UNKNOWN = Estimate((), math.nan, None)


class Curves(NamedTuple):
    """Of one cell: how many runs have curves, (T,) seconds, and T estimates of each figure."""

    cell: Cell
    runs: int
    seconds: Floats
    figures: Mapping[str, Sequence[Estimate]]

    def baselines(self, name: str) -> dict[str, str]:
        """Those of `baselines_of` that were measured."""
        keys = baselines_of(name, self.cell.scenario.measure)
        return {label: key for label, key in keys.items() if key in self.figures}


def write(sweep: Sweep, done: Mapping[str, Summary], path: Path) -> None:
    """Write the table and the picture into a folder; runs of 0.5 and earlier have no curves.

    Raises:
        OSError: one of them cannot be written.
    """
    found = []
    for cell in sweep.cells:
        summaries = [done.get(run.id, {}) for run in sweep.runs if run.cell is cell]
        if runs := [summary["curves"] for summary in summaries if "curves" in summary]:
            found.append(over_seeds(cell, runs))
    if found:
        write_csv(path / TABLE, _lines(found))
        _draw(sweep, found, path / PICTURE)
    else:
        for name in (TABLE, PICTURE):  # of an earlier sweep in this folder
            (path / name).unlink(missing_ok=True)


def over_seeds(cell: Cell, runs: Sequence[Mapping[str, Sequence[Any]]]) -> Curves:
    """Average the `curves` of a cell's summaries at the times of the shortest."""
    seconds = np.array(min((run["seconds"] for run in runs), key=max))
    figures = {}
    for name in dict.fromkeys(name for run in runs for name in run if name != "seconds"):
        having = (run for run in runs if name in run)
        values = [np.interp(seconds, run["seconds"], np.array(run[name], float)) for run in having]
        known = [column[~np.isnan(column)].tolist() for column in np.transpose(values)]
        if any(known):
            figures[name] = [estimate(column) if column else _UNKNOWN for column in known]
    return Curves(cell, len(runs), seconds, figures)


def _lines(found: Sequence[Curves]) -> Iterator[dict[str, Any]]:
    for curves in found:
        for sample, at in enumerate(curves.seconds.tolist()):
            line = {**curves.cell.values, "seconds": at}
            for name, estimates in curves.figures.items():
                if (one := estimates[sample]).values:
                    line |= {name: one.mean, f"{name}_ci95": one.half, f"{name}_n": len(one.values)}
            yield line


def _draw(sweep: Sweep, found: Sequence[Curves], path: Path) -> None:
    known = {name for curves in found for name in curves.figures}
    metrics = sorted(name for name in known if name.startswith(METRIC))
    wanted = dict.fromkeys([*_DRAWN, *metrics, *bounds(sweep), "up"])
    names = [name for name in wanted if name in known]
    columns = 2 if len(names) <= 4 else 3
    height = math.ceil(len(names) / columns)
    figure = Figure(figsize=(4.8 * columns, 3.1 * height + 0.9), dpi=150, layout="constrained")
    for index, name in enumerate(names, 1):
        _panel(figure.add_subplot(height, columns, index), found, name)
    handles = figure.axes[-1].get_legend_handles_labels()[0]
    handles += baseline_handles(
        label for curves in found for name in names for label in curves.baselines(name)
    )
    figure.legend(handles=handles, loc="outside lower center", ncols=2, frameon=False, fontsize=9)
    words = f"p2pfl sweep: {sweep.name}, means over n seeds with 95 % confidence bands"
    scored = scored_models(cell.scenario for cell in sweep.cells)
    figure.suptitle(f"{words}\n{scored}", x=0.012, ha="left", fontsize=10)
    figure.savefig(path)


def _panel(axes: Axes, found: Sequence[Curves], name: str) -> None:
    for index, curves in enumerate(found):
        if name not in curves.figures:
            continue
        colour, mark = COLOURS[index % len(COLOURS)], _MARKS[index // len(COLOURS) % len(_MARKS)]
        label = f"{curves.cell!s:.70} (n={curves.runs})".replace("$", r"\$")
        plot = partial(axes.plot, curves.seconds, marker=mark, markevery=0.15, markersize=4)
        estimates, nodes = curves.figures[name], curves.cell.scenario.nodes
        plot([one.mean for one in estimates], color=colour, label=label)
        low, high = np.transpose([one.interval(name, nodes) for one in estimates])
        axes.fill_between(curves.seconds, low, high, color=colour, alpha=0.2, lw=0)
        for baseline, key in curves.baselines(name).items():  # their bands would hide the cells'
            is_common = all(other.figures.get(key) == curves.figures[key] for other in found)
            means = [one.mean for one in curves.figures[key]]
            plot(means, color="grey" if is_common else colour, ls=BASELINE_STYLES[baseline], lw=1.2)
    axes.set_title(title(name), fontsize=10, loc="left", parse_math=False)
    axes.set_xlabel("seconds")
    axes.grid(axis="y", alpha=0.3)
