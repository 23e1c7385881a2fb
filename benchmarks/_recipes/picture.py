"""The picture of recipes.py: each runner's score over time, with a panel for each case."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from _recipes.cases import Case
from _recipes.work import RECIPES
from matplotlib.axes import Axes
from matplotlib.figure import Figure

Runs = Mapping[str, list[Any]]

_NAMES = {
    "ddp": "DDP",
    "ddp-free": "DDP, unlimited link",
    "ddp-by-speed": "DDP, batches split by speed",
    "ddp-by-speed-free": "DDP, unlimited link, split by speed",
    "powersgd": "DDP with PowerSGD",
}


def mean_curve(runs: list[Any]) -> tuple[np.ndarray, np.ndarray]:
    """Average the seeds at equal shares of their time, so the curve ends at the table's row."""
    shares = np.linspace(max(one["curve"][0][0] / one["seconds"] for one in runs), 1, 40)
    scores = [np.interp(shares * one["seconds"], *zip(*one["curve"], strict=True)) for one in runs]
    return shares * fmean(one["seconds"] for one in runs), np.mean(scores, axis=0)


def _panel(axes: Axes, case: Case, runs: Runs) -> None:
    score, ends = RECIPES[case.recipe].score, []
    for row, own in runs.items():
        name = f"{case.epochs} epochs" if row == "epochs" else row
        name = f"p2pfl, {name}" if name.endswith(" epochs") else _NAMES.get(name, name)
        sent = fmean(one["MB"] for one in own)
        seconds, scores = mean_curve(own)
        axes.plot(
            seconds,
            scores,
            marker="o",
            markevery=[-1],
            color=None if ends else "0.2",
            label=f"{name}: {sent:,.0f} MB",
        )
        ends.append(scores[-1])
    axes.axhline(ends[0], color="0.6", linestyle=":", zorder=0)
    if score == "accuracy":  # the first seconds would hide the differences that matter
        axes.set_ylim(min(ends) - 13, max(ends) + 1)
    axes.set(xlabel="seconds", ylabel="test accuracy in %" if score == "accuracy" else "test loss")
    axes.set_xlim(left=0)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, fontsize="small", loc="lower right")


def draw(cases: Mapping[str, tuple[Case, Runs]], path: Path) -> None:
    """The dotted line is the first row's final score."""
    figure = Figure(figsize=(max(7, 4.5 * len(cases)), 3.2), layout="constrained")
    for place, (name, (case, runs)) in enumerate(cases.items(), 1):
        title = name if len(cases) > 1 else ""
        _panel(figure.add_subplot(1, len(cases), place, title=title), case, runs)
    figure.savefig(path, dpi=150)
