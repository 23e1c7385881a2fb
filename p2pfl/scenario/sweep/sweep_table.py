"""Tables and plots of a sweep: each figure's mean and 95 % confidence interval per cell.

    mean ± t(0.975, n-1) · s / √n     Student's t over seeds; s with n-1 in its denominator

    table.csv   a row for every cell            table.md    the main figures, to be pasted
    runs.csv    a row for every run             sweep.png   a panel for each main figure

A figure that a run could not measure is left out of the mean, and the n beside it says so.
"""

from __future__ import annotations

import csv
import itertools
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.transforms import ScaledTranslation
from scipy.special import stdtrit

from p2pfl import __version__
from p2pfl.scenario.output import wording
from p2pfl.scenario.output.tables import json_number
from p2pfl.scenario.spec import Bound
from p2pfl.scenario.spec.measures import METRIC
from p2pfl.scenario.sweep.sweep import (
    Axis,
    Cell,
    Sweep,
    version_of,
)
from p2pfl.scenario.sweep.workers import Summary
from p2pfl.support.text import printable
from p2pfl.support.units import count_text

TABLE, MARKDOWN, RUNS, PICTURE = "table.csv", "table.md", "runs.csv", "sweep.png"

DEFAULT_FIGURES = (
    "mean_accuracy",
    "worst_tenth_accuracy",
    "mean_loss",
    "consensus_distance",
    "bytes_per_node_per_s",
)
"""Figures that are shown if the scenario expects nothing."""

COLOURS = ("#4477aa", "#ee6677", "#228833", "#ccbb44", "#66ccee", "#aa3377")
"""Tol's bright scheme."""
BASELINE_STYLES = {"FedAvg": "--", "FedProx": "--", "pooled": ":", "alone": "-."}
_SHARES = ("accuracy", "backdoor_success", "suspended")
"""The endings of the figures that cannot exceed 1."""
_MARKS = "osD^vP"
_LOG_FROM = 8.0
_LOG_HEIGHT_FROM = 50.0
_APART_INCHES = 0.06


# --- means and intervals ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Estimate:
    """One figure of one cell.

    Attributes:
        values: of the n >= 1 runs that measured it; an infinite one makes the mean infinite.
        mean: of them.
        half: half the width of the 95 % confidence interval; None for n = 1.
    """

    values: tuple[float, ...]
    mean: float
    half: float | None

    def __str__(self) -> str:
        """`0.9531 ±0.0041`: four digits of the mean, two of the interval."""
        mean = _short(self.mean, 4)
        if self.half is None or self.half <= 1e-12 * abs(self.mean):
            return mean
        return f"{mean} ±{_short(self.half, 2)}"

    def interval(self, name: str, nodes: int) -> tuple[float, float]:
        """The ends of the confidence interval, within what the figure with this name can be."""
        low, high = self.mean - (self.half or 0.0), self.mean + (self.half or 0.0)
        if name.startswith(METRIC):  # only the task knows its range
            return low, high
        if all(value >= 0 for value in self.values):  # a task's own loss may be negative
            low = max(low, 0.0)
        most = 1.0 if name.endswith(_SHARES) else nodes if name == "up" else math.inf
        return low, min(high, max(most, self.mean))


def _short(value: float, digits: int) -> str:
    is_long = 10 ** (digits - 1) <= abs(value) < 1e15
    return f"{value:,.0f}" if is_long else f"{value:.{digits}g}"


def estimate(values: Sequence[float]) -> Estimate:
    """Mean and confidence interval of n >= 1 values."""
    n, mean, half = len(values), fmean(values), None
    if n > 1 and math.isfinite(mean):
        half = float(stdtrit(n - 1, 0.975)) * stdev(values) / math.sqrt(n)
    return Estimate(tuple(values), mean, half)


@dataclass(frozen=True, slots=True)
class Row:
    """The aggregated results of one cell.

    Attributes:
        runs, failed: the numbers of completed and of failed runs.
        held: of `runs`, those whose expectations all held.
        figures: by name; those that no run measured are not there.
        notes: of its runs; of those that differ only in their numbers, the first.
    """

    cell: Cell
    runs: int
    failed: int
    held: int
    figures: Mapping[str, Estimate]
    notes: tuple[str, ...] = ()

    @property
    def held_share(self) -> float | None:
        """The share of completed runs whose expectations all held."""
        return self.held / self.runs if self.runs else None

    def baselines(self, name: str) -> dict[str, str]:
        """Those of `wording.baselines_of` that were measured."""
        keys = wording.baselines_of(name, self.cell.scenario.measure)
        return {label: key for label, key in keys.items() if key in self.figures}

    def text(self, name: str) -> str:
        """Format a figure, with its n if some runs did not measure it."""
        one = self.figures.get(name)
        if one is None:
            return "-"
        n = len(one.values)
        return f"{one}" if n == self.runs else f"{one} (n={n})"


def rows(sweep: Sweep, done: Mapping[str, Summary], failed: Iterable[str] = ()) -> list[Row]:
    """A row for every cell, in the order of the grid.

    Args:
        done: summaries by the id of their run.
        failed: ids of the failed runs.
    """
    lost = set(failed)
    first_with: dict[tuple[str, ...], Cell] = {}
    found = []
    for cell in sweep.cells:
        ids = [run.id for run in sweep.runs if run.cell is cell]
        summaries = [done[id_] for id_ in ids if id_ in done]
        measured: dict[str, list[float]] = {}
        for summary in summaries:
            for name, value in figures(summary).items():
                measured.setdefault(name, []).append(value)
        said = _notes_of(summaries)
        if others := sorted(set(map(version_of, summaries)) - {__version__}):
            said.append(
                f"runs of p2pfl {printable(', '.join(others))} follow that release's rules; a new "
                "--out computes them anew"
            )
        hashes = tuple(summary.get("event_hash", "") for summary in summaries)
        if any(hashes) and (twin := first_with.setdefault(hashes, cell)) is not cell:
            said.append(f"its nodes did exactly the same as with {twin}")
        found.append(
            Row(
                cell=cell,
                runs=len(summaries),
                failed=len(lost.intersection(ids)),
                held=sum(summary["ok"] for summary in summaries),
                figures={name: estimate(values) for name, values in measured.items()},
                notes=tuple(said),
            )
        )
    return found


def _notes_of(summaries: Iterable[Summary]) -> list[str]:
    by_wording: dict[str, list[str]] = {}
    for summary in summaries:
        for note in (*summary.get("notes", ()), *summary.get("warnings", ())):
            by_wording.setdefault(re.sub(r"[-\d.,]+", "", note), []).append(note)
    return [f"{one[0]}{' (and the like)' * (len(set(one)) > 1)}" for one in by_wording.values()]


def notes(found: Sequence[Row]) -> list[str]:
    """Each note once, with its cells unless all have it."""
    lines = []
    for note in dict.fromkeys(note for row in found for note in row.notes):
        having = [str(row.cell) for row in found if note in row.notes]
        lines.append(note if len(having) == len(found) else f"{'; '.join(having)}: {note}")
    return lines


def figures(summary: Summary) -> dict[str, float]:
    """A run's figures and wall time as floats; the text "inf" becomes infinity."""
    named = {**summary["figures"], "wall_s": summary["wall_s"]}
    return {name: float(value) for name, value in named.items() if value is not None}


def bounds(sweep: Sweep) -> dict[str, Bound | None]:
    """The figures that have an expectation, with the bound if all cells share it."""
    found: dict[str, Bound | None] = {}
    for cell in sweep.cells:
        for name, bound in cell.scenario.expect.bounds().items():
            found[name] = bound if found.get(name, bound) == bound else None
    return found


def main_figures(sweep: Sweep, found: Sequence[Row]) -> list[str]:
    """The figures to show: those with an expectation, or else the defaults and the metrics.

    A figure for which a baseline was measured is always among them.
    """
    metrics = sorted({name for row in found for name in row.figures if name.startswith(METRIC)})
    defaults = [*DEFAULT_FIGURES[:3], *metrics, *DEFAULT_FIGURES[3:]]
    expected = list(bounds(sweep))
    wanted = [name for name in expected if name != "deaths"] or expected or defaults
    compared = [name for name in defaults if any(row.baselines(name) for row in found)]
    shown = dict.fromkeys([*wanted, *compared])
    return [name for name in shown if any(name in row.figures for row in found)]


def title(name: str) -> str:
    """A figure's name and unit."""
    unit = " [B/s]" if name == "bytes_per_node_per_s" else " [s]" if name.endswith("_s") else ""
    return wording.title(name) + unit


# --- files --------------------------------------------------------------------------------------


def write(
    sweep: Sweep, done: Mapping[str, Summary], failed: Mapping[str, str], path: Path
) -> list[Row]:
    """Write all tables and the plot into a folder, and return the rows.

    Args:
        done: summaries by the id of their run.
        failed: failure reasons by run id.
        path: the folder.

    Raises:
        OSError: one of them cannot be written.
    """
    found = rows(sweep, done, failed)
    write_csv(path / TABLE, _by_cell(found))
    write_csv(path / RUNS, _by_run(sweep, done, failed))
    (path / MARKDOWN).write_text(markdown(sweep, found), encoding="utf-8")
    draw(sweep, found, path / PICTURE)
    return found


def write_csv(path: Path, lines: Iterable[Mapping[str, Any]]) -> None:
    """Write lines that may lack some columns."""
    lines = list(lines)
    names = dict.fromkeys(itertools.chain.from_iterable(lines))
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, list(names))
        writer.writeheader()
        writer.writerows(lines)


def _by_cell(found: Iterable[Row]) -> Iterable[dict[str, Any]]:
    for row in found:
        line = {**row.cell.values, "runs": row.runs, "failed": row.failed}
        line["held_share"] = row.held_share
        for name, one in row.figures.items():
            line |= {name: one.mean, f"{name}_ci95": one.half, f"{name}_n": len(one.values)}
        yield line


def _by_run(
    sweep: Sweep, done: Mapping[str, Summary], failed: Mapping[str, str]
) -> Iterable[dict[str, Any]]:
    for run in sweep.runs:
        summary = done.get(run.id, {})
        if summary or run.id in failed:
            yield {
                "run": run.id,
                **run.cell.values,
                "seed": run.seed,
                "state": "done" if summary else "failed",
                "held": summary.get("ok"),
                "event_hash": summary.get("event_hash"),
                "error": failed.get(run.id),
                "command": run.command,
                **(figures(summary) if summary else {}),
                "p2pfl": version_of(summary) if summary else None,
                "notes": "; ".join(summary.get("notes", ())),
            }


def cells(sweep: Sweep, found: Sequence[Row]) -> list[list[str]]:
    """Format the main figures as a header row and one row per cell and per baseline."""
    names, expected = main_figures(sweep, found), bounds(sweep)
    heads = [_heading(name, expected.get(name)) for name in names]
    lines = [[*(one.key for one in sweep.axes), "runs", "held", *heads]]
    for row in found:
        lines += lines_of(row, names)
    return lines


def lines_of(row: Row, names: Sequence[str]) -> list[list[str]]:
    """Format these figures of a cell, and below them those of each of its baselines."""
    tried = f"{row.runs} ({row.failed} failed)" if row.failed else f"{row.runs}"
    front = [*(f"{value}" for value in row.cell.values.values()), tried, f"{row.held}/{row.runs}"]
    lines = [[*front, *map(row.text, names)]]
    columns = [row.baselines(name) for name in names]
    for label in dict.fromkeys(itertools.chain(*columns)):
        texts = [row.text(keys[label]) if label in keys else "" for keys in columns]
        lines.append([f"vs {label}", *[""] * (len(front) - 1), *texts])
    return lines


def _heading(name: str, bound: Bound | None) -> str:
    return title(name) if bound is None else f"{title(name)} ({bound})"


def markdown(sweep: Sweep, found: Sequence[Row]) -> str:
    """Format the main figures as a Markdown page."""
    heads, *lines = ([text.replace("|", "\\|") for text in line] for line in cells(sweep, found))
    keys = len(sweep.axes)
    lines = [heads, ["---"] * keys + ["---:"] * (len(heads) - keys), *lines]
    drawn = "\n".join(f"| {' | '.join(line)} |" for line in lines)
    return (
        f"# Sweep of {sweep.name}\n\n    {sweep.command}\n\n{drawn}\n\n"
        f"Mean over seeds ± half the width of its 95 % confidence interval (Student's t); "
        f"*held*: runs in which every expectation held.\n"
    ) + "".join(f"\nNote: {note}\n" for note in notes(found))


def as_json(found: Iterable[Row]) -> list[dict[str, Any]]:
    """Every cell as plain JSON values; an infinite mean is the text "inf"."""
    return [
        {
            "values": dict(row.cell.values),
            "runs": row.runs,
            "failed": row.failed,
            "held": row.held,
            "held_share": row.held_share,
            "notes": list(row.notes),
            "figures": {
                name: {"mean": json_number(one.mean), "ci95": one.half, "n": len(one.values)}
                for name, one in row.figures.items()
            },
        }
        for row in found
    ]


# --- the picture --------------------------------------------------------------------------------


def draw(sweep: Sweep, found: Sequence[Row], path: Path) -> None:
    """Write the picture as PNG: a panel for every main figure, every run as a faint dot.

    The first numeric axis of the grid runs to the right, or else its first axis; every other
    combination of values is a line.

    Raises:
        OSError: it cannot be written.
    """
    names, expected = main_figures(sweep, found), bounds(sweep)
    across = next((one for one in sweep.axes if one.is_numeric), next(iter(sweep.axes), None))
    lines: dict[str, list[Row]] = {}
    for row in found:
        rest = (
            f"{key}={value}"
            for key, value in row.cell.values.items()
            if not across or key != across.key
        )
        lines.setdefault(", ".join(rest), []).append(row)
    columns = {1: 1, 2: 2, 4: 2}.get(len(names), 3)
    height = math.ceil(len(names) / columns) or 1
    size = (4.6 * max(columns, 1.5) + 0.4, 3.1 * height + 0.9)
    figure = Figure(figsize=size, dpi=150, layout="constrained")
    for index, name in enumerate(names, 1):
        axes = figure.add_subplot(height, columns, index)
        _panel(axes, across, lines, name, expected.get(name))
    handles = figure.axes[0].get_legend_handles_labels()[0] if names and len(lines) > 1 else []
    labels = (label for row in found for name in names for label in row.baselines(name))
    if handles := [*handles, *baseline_handles(labels)]:
        figure.legend(
            handles=handles, loc="outside lower center", ncols=4, frameon=False, fontsize=9
        )
    n = len(sweep.seeds)
    words = f"{count_text(n, 'seed')}: means with 95 % confidence intervals, faint dots are runs"
    title = f"p2pfl sweep: {sweep.name}, {words}"
    scored = wording.scored_models(cell.scenario for cell in sweep.cells)
    figure.suptitle(f"{title}\n{scored}", wrap=True, x=0.012, ha="left", fontsize=10)
    figure.savefig(path)


def baseline_handles(labels: Iterable[str]) -> list[Line2D]:
    """A legend's entries for baselines, which differ from their cells by the style of the line."""
    return [
        Line2D([], [], color="grey", ls=BASELINE_STYLES[label], label=label)
        for label in dict.fromkeys(labels)
    ]


def _panel(
    axes: Axes,
    across: Axis | None,
    lines: Mapping[str, Sequence[Row]],
    name: str,
    bound: Bound | None,
) -> None:
    values = across.values if across else (0,)
    is_scale = across is not None and across.is_numeric
    everything: list[float] = []
    for index, (label, line) in enumerate(lines.items()):
        known = [(row, row.figures[name]) for row in line if name in row.figures]
        known = [(row, one) for row, one in known if math.isfinite(one.mean)]
        x = [row.cell.values[across.key] if across else 0 for row, _ in known]
        x = x if is_scale else [values.index(value) for value in x]
        dots = [(at, value) for at, (_, one) in zip(x, known, strict=True) for value in one.values]
        everything += [value for _, value in dots]
        colour = COLOURS[index % len(COLOURS)]
        ends = [at for at, _ in dots], [value for _, value in dots]
        singles = axes.plot(*ends, "o", color=colour, alpha=0.22)
        means = [one.mean for _, one in known]
        spans = [one.interval(name, row.cell.scenario.nodes) for row, one in known]
        halves = np.abs(np.reshape(spans, (-1, 2)).T - means)
        # when the colours are used up, other marks begin
        mark = _MARKS[index // len(COLOURS) % len(_MARKS)] + "-" * is_scale
        intervals = axes.errorbar(
            x, means, halves, fmt=mark, label=label, capsize=3, color=colour
        ).get_children()
        # beside each other, so that no interval covers one of another line
        aside = (index - (len(lines) - 1) / 2) * _APART_INCHES
        shift = ScaledTranslation(aside, 0, axes.figure.dpi_scale_trans)
        for artist in (*singles, *intervals):
            artist.set_transform(axes.transData + shift)
        for at, (row, _) in zip(x, known, strict=True):
            for baseline, key in row.baselines(name).items():
                everything.append(row.figures[key].mean)
                _level(axes, (at, row.figures[key].mean), colour, BASELINE_STYLES[baseline])
    if everything and min(everything) > 0 and max(everything) > _LOG_HEIGHT_FROM * min(everything):
        axes.set_yscale("log")
    if is_scale and min(values) > 0 and max(values) >= _LOG_FROM * min(values):
        axes.set_xscale("log")
    if across:
        axes.set_xlabel(across.key)
        axes.set_xticks(values if is_scale else range(len(values)), across.texts)
        axes.set_xticks([], minor=True)
    if not is_scale:
        axes.set_xlim(-0.5, len(values) - 0.5)
    if bound is not None:
        axes.axhline(bound.value, color="grey", lw=0.8, zorder=0)
        axes.set_title(f"expected {bound}", fontsize=8, color="grey", loc="right")
    axes.set_title(title(name), fontsize=10, loc="left")
    axes.grid(axis="y", alpha=0.3)


def _level(axes: Axes, point: tuple[float, float], colour: str, style: str) -> None:
    """Draw a short horizontal line through a point, equally long on any scale."""
    axes.plot(*point, alpha=0)  # so that the axes include it
    shift = ScaledTranslation(*point, axes.transData)  # type: ignore[arg-type]
    place = axes.figure.dpi_scale_trans + shift
    axes.add_artist(Line2D([-0.25, 0.25], [0, 0], color=colour, ls=style, transform=place))
