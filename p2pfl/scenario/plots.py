"""Matplotlib plots of a run's curves and of topologies.

pyplot is not used, so there is no global state and no display. A missing measurement is a gap in
its curve. User text is escaped, so that it is never parsed as mathtext.
"""

from __future__ import annotations

import io
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties, findfont, get_font
from matplotlib.ticker import LogLocator, NullFormatter, StrMethodFormatter

from p2pfl.core.topology import Rule
from p2pfl.core.topology_analysis import Shape, adjacency
from p2pfl.scenario.checks import figures, nodewise, passed, score_curves
from p2pfl.scenario.output.tables import series
from p2pfl.scenario.output.wording import baseline_curves, figure_text, scored_models, topology_name
from p2pfl.scenario.output.wording import title as figure_title
from p2pfl.scenario.trace import Floats, Trace
from p2pfl.support.units import count_text

BLUE, ORANGE = "#33669c", "#b8560f"
_INK, _FAINT, _SHADE = "#1b1f24", "#6a737d", "#b8860b"
_SCORES = 6
_LINES = 100
"""Up to this many nodes get a line each; more are drawn as a band from 5 % to 95 %."""
_MARKS, _ROWS, _CHARACTER = 200, 3, 0.0068
"""Maximum marks and rows of labels; a character's width as a share of the axes' width."""
_LINKS, _NAMES = 12_000, 40
"""Maximum links and node labels in a topology plot."""
_SPRINGS = 499
"""Maximum nodes for the spring layout; above it networkx needs scipy."""
_BENT = {"arrows": True, "arrowstyle": "-", "connectionstyle": "arc3,rad=0.15"}
_CIRCLES = ("ring", "exponential", "small-world", "full", "random")
_BASELINES = {
    "alone": ("alone_accuracy", _FAINT, "--"),
    "pooled": ("pooled_accuracy", "#19692f", "-."),
    "FedAvg": ("fedavg_accuracy", "#8a2bb8", ":"),
    "FedProx": ("fedavg_accuracy", "#8a2bb8", ":"),
}


def _escape(text: str, most: int) -> str:
    """Truncate user text and escape it for matplotlib."""
    return (text if len(text) <= most else f"{text[: most - 1]}…").replace("$", r"\$")


def _is_in_font(label: str) -> bool:
    """Whether the font has all its characters; matplotlib draws others as boxes, and warns."""
    font = get_font(findfont(FontProperties()))
    return all(font.get_char_index(ord(character)) for character in label)


# --- a run --------------------------------------------------------------------------------------


class _ShownFigure(Figure):
    """A notebook shows a plain figure only once pyplot has loaded its backend."""

    def _repr_png_(self) -> bytes:
        image = io.BytesIO()
        self.savefig(image, format="png", dpi=100, facecolor="white")
        return image.getvalue()


def plot_run(trace: Trace, path: Path | None) -> Figure:
    """Plot accuracy, loss, metrics, consensus distance and nodes up over time, and save that.

    Raises:
        OSError: it cannot be written.
    """
    scenario, columns = trace.scenario, series(trace)
    scores = dict(list(score_curves(trace).items())[:_SCORES])
    has_accuracy = bool(np.isfinite(trace.accuracy).any()) or not scores
    heights = [4.0] * has_accuracy + [1.5] * len(scores) + [1.5, 0.8]
    figure = _ShownFigure(figsize=(10, sum(heights) + 0.7), dpi=150, layout="constrained")
    *upper, distance, up = figure.subplots(len(heights), 1, sharex=True, height_ratios=heights)
    if has_accuracy:
        _accuracy(trace, columns, upper[0])
    for axes, (name, curve) in zip(upper[has_accuracy:], scores.items(), strict=True):
        axes.plot(trace.times, curve, color=_INK, lw=1.5)
        for label, baseline in baseline_curves(trace, name).items():
            _, colour, style = _BASELINES[label]
            axes.plot(trace.times, baseline, color=colour, ls=style, lw=1.3, label=label)
        if len(axes.lines) > 1 and not has_accuracy:
            axes.legend(loc="upper right", ncols=3, frameon=False, fontsize=9)
        axes.set_ylabel(_escape(figure_title(name), 20))
    _distance(columns, distance)
    up.fill_between(trace.times, columns["up"], step="post", color=BLUE, alpha=0.35, lw=0)
    up.set(ylim=(0, scenario.nodes * 1.05), yticks=[0, scenario.nodes], ylabel="nodes up")
    up.set(xlim=(0, trace.seconds or 1.0), xlabel="seconds")
    for axes in figure.axes:
        for mark in trace.marks[:_MARKS]:
            axes.axvspan(mark.at, mark.until or mark.at, color=_SHADE, alpha=0.16, zorder=0)
        axes.grid(axis="y", color="#e5e5e5", lw=0.8)
        axes.spines[["top", "right"]].set_visible(False)
    _label(trace, upper[0])
    verdict = "passed" if passed(trace) else "FAILED"
    rule = topology_name(scenario)
    about = f"{scenario.nodes:,} nodes, {rule}, {trace.engine}, seed {scenario.seed}"
    title = _escape(f"{scenario.name} ({about}): {verdict}", 120)
    figure.suptitle(f"{title}\n{scored_models([scenario])}", x=0.01, ha="left", fontsize=11)
    if path is not None:
        figure.savefig(path, facecolor="white")
    return figure


def _accuracy(trace: Trace, columns: dict[str, Floats], axes: Axes) -> None:
    times, n = trace.times, trace.scenario.nodes
    if n <= _LINES:
        alpha = min(max(6 / n, 0.16), 0.5)
        axes.plot(times, trace.accuracy, color=BLUE, lw=0.8, alpha=alpha)
    else:
        low, high = (
            nodewise(lambda rows, axis, q=q: np.nanpercentile(rows, q, axis=axis), trace.accuracy)
            for q in (5, 95)
        )
        axes.fill_between(times, low, high, color=BLUE, alpha=0.25, lw=0, label="90 % of nodes")
    final = figures(trace)

    def draw(name: str, key: str, curve: Floats, **style: Any) -> None:
        axes.plot(times, curve, label=f"{name} {figure_text(key, final[key])}", **style)

    draw("mean", "mean_accuracy", columns["mean_accuracy"], color=_INK, lw=2.6, zorder=2.1)
    draw(
        "worst tenth", "worst_tenth_accuracy", columns["worst_tenth_accuracy"], color=ORANGE, lw=1.8
    )
    for name, curve in baseline_curves(trace).items():
        key, colour, style = _BASELINES[name]
        draw(name, key, curve, color=colour, ls=style, lw=1.3, zorder=2.2)
    where = "that the\nprogram reports" if trace.scenario.program else "on the\ncommon test set"
    axes.set(ylim=(0, 1.02), ylabel=f"accuracy {where}")
    axes.legend(loc="lower right", edgecolor="none", fontsize=9)


def _distance(columns: dict[str, Floats], axes: Axes) -> None:
    curves = {"consensus_distance": "-", "optimum_distance": "--", "mass_drift": ":"}
    for key, style in curves.items():
        known = np.where(columns[key] > 0, columns[key], np.nan)
        if np.isfinite(known).any():
            label = key.replace("_", " ")
            axes.plot(columns["seconds"], known, color=_INK, lw=1.5, ls=style, label=label)
    axes.set_ylabel("distance")
    if axes.lines:
        axes.set_yscale("log")
        low, high = axes.get_ylim()
        subs = (1.0, 2.0, 5.0) if high < 100 * low else (1.0,)
        axes.yaxis.set_major_locator(LogLocator(subs=subs, numticks=6))
        axes.yaxis.set_major_formatter(StrMethodFormatter("{x:g}"))
        axes.yaxis.set_minor_formatter(NullFormatter())
        axes.legend(loc="upper right", frameon=False, fontsize=9)


def _label(trace: Trace, axes: Axes) -> None:
    """Label the marks above the curves, skipping labels that do not fit."""
    free = [0.0] * _ROWS
    labels = trace.node_labels
    illegible = [name for name, label in labels.shown.items() if not _is_in_font(label)]
    for mark in trace.marks:
        text = mark.text
        for name in illegible:
            text = text.replace(labels.title(name), name)
        text = _escape(text, 40)
        width = _CHARACTER * (len(text) + 2)
        begin = max(0.0, min(mark.at / (trace.seconds or 1.0), 1 - width))
        row = next((row for row in range(_ROWS) if free[row] <= begin), None)
        if row is not None:
            free[row] = begin + width
            axes.text(begin, 1.02 + 0.04 * row, text, transform=axes.transAxes, fontsize=8)


# --- a topology ---------------------------------------------------------------------------------


def layout(topology: Rule, graph: nx.Graph) -> Floats:
    """Compute node positions: (n, 2) float64, y upwards.

    Ring-like rules are drawn as a circle, a torus as a grid, a star around its centre, and all
    others with a spring layout.

    Args:
        topology: the rule.
        graph: its links among the nodes 0 .. n-1, which are sorted by their ids.
    """
    n = len(graph)
    if topology.name == "torus":
        columns = min(topology.parameter or math.isqrt(n - 1) + 1, n)
        positions = np.arange(n)
        return np.stack([positions % columns, -(positions // columns)], axis=1).astype(np.float64)
    is_star = topology.name == "star" and n > 1
    if not is_star and topology.name not in _CIRCLES and n <= _SPRINGS:
        found = nx.spring_layout(graph, seed=0, iterations=200)
        return np.array([found[node] for node in range(n)], np.float64)
    found = nx.shell_layout(graph, [[0], range(1, n)] if is_star else [range(n)], rotate=0)
    # x and y exchanged: from the top, and clockwise
    return np.array([found[node][::-1] for node in range(n)], np.float64)


def plot_topology(
    topology: Rule,
    members: Sequence[str],
    measured: Shape,
    name: str = "",
    drawn: Mapping[str, str] | None = None,
) -> Figure:
    """Plot the graph of a topology rule, titled with its metrics.

    Args:
        topology: the rule.
        members: n >= 1 ids, sorted; an edge list's are named in the picture, others numbered.
        measured: the rule's shape on these members.
        name: the title; the rule's text if empty.
        drawn: the labels of an edge list's vertices.
    """
    graph = nx.from_numpy_array(adjacency(topology, members))
    positions = layout(topology, graph)
    figure = Figure(figsize=(8.5, 8.5), dpi=150, layout="constrained")
    axes = figure.subplots()
    axes.set_aspect("equal", anchor="NW")
    axes.axis("off")
    links = np.array(sorted(graph.edges), int).reshape(-1, 2)
    note = f"; each node picks {topology.draws} of its links a cycle" if topology.draws else ""
    if len(links) > _LINKS:
        note += f"; {_LINKS:,} of {len(links):,} links are drawn"
        links = np.random.default_rng(0).choice(links, _LINKS, replace=False)
    shade = min(max(3 * len(graph) / max(len(links), 1), 0.05), 0.8)
    style: dict[str, Any] = {"edge_color": _FAINT, "alpha": shade, "ax": axes}
    # bend the wrap-around links of a torus, so that they do not hide the others
    length = np.hypot(*(positions[links[:, 0]] - positions[links[:, 1]]).T)
    is_bent = (length > 1) & (topology.name == "torus")
    nx.draw_networkx_edges(graph, positions, links[~is_bent], **style)
    if is_bent.any():
        nx.draw_networkx_edges(graph, positions, links[is_bent], **style, **_BENT)
    dot = _dot_points(positions)
    nx.draw_networkx_nodes(graph, positions, node_size=dot**2, node_color=BLUE, ax=axes)
    if len(graph) <= _NAMES:
        names = members if topology.links else [str(node) for node in graph]
        above = positions + np.array([0, np.ptp(positions, axis=0).max() * dot / 900])
        legible = {vertex: label for vertex, label in (drawn or {}).items() if _is_in_font(label)}
        labels = {node: _escape(legible.get(one, one), 14) for node, one in enumerate(names)}
        nx.draw_networkx_labels(
            graph, above, labels, font_size=9, verticalalignment="bottom", ax=axes
        )
    title = _escape(name or (topology.name if topology.links else topology.text), 60)
    nodes = count_text(measured.nodes, "node")
    figure.suptitle(f"{title}: {nodes}", x=0.01, ha="left", fontsize=12, weight="bold")
    axes.set_title(_metrics_text(measured), fontsize=9.5, color=_FAINT, loc="left")
    figure.supxlabel(note.removeprefix("; "), x=0.01, ha="left", fontsize=9, color=_FAINT)
    return figure


def _metrics_text(measured: Shape) -> str:
    low, high = measured.degree_min, measured.degree_max
    return (
        f"{count_text(measured.links, 'link')}, "
        f"degree {low if low == high else f'{low}-{high}'}, diameter {measured.diameter:g}, "
        f"spectral gap {measured.gap:.3g}"
    )


def _dot_points(positions: Floats) -> float:
    """The dot diameter, in points, at which no two nodes overlap."""
    at = positions.astype(np.float32).view(np.complex64).ravel()
    apart = np.abs(np.subtract.outer(at, at))
    np.fill_diagonal(apart, np.inf)
    side = float(np.ptp(positions, axis=0).max()) or 1.0
    return float(np.clip(0.6 * apart.min() / side * 520, 0.8, 26.0))
