"""Simulates recovery.toml, and draws each node's accuracy into recovery.png for scenarios.md."""

from pathlib import Path

from matplotlib.figure import Figure

from p2pfl.scenario.load import load
from p2pfl.scenario.play import play
from p2pfl.scenario.trace import Trace


def draw(trace: Trace) -> Figure:
    """Give each half of the swarm a colour, and shade the times of the faults."""
    figure = Figure(figsize=(8, 2.3), layout="constrained")
    axes = figure.subplots()
    for first, colour in ((0, "#3f51b5"), (3, "#e8710a")):
        lines = axes.plot(trace.times, trace.accuracy[:, first : first + 3], color=colour, lw=1.2)
        lines[0].set_label(f"devices {first + 1} to {first + 3}")
    (split,), (crash, restart) = trace.scenario.faults.events, trace.scenario.churn.events
    for begin, end, text in (
        (split.at, split.until, "the network is split"),
        (crash.at, restart.at, "three devices are down"),
    ):
        axes.axvspan(begin, end, color="0.93", zorder=0)
        axes.text((begin + end) / 2, 0.07, text, ha="center")
    axes.set(xlabel="simulated seconds", ylabel="test accuracy", ylim=(0, 1))
    axes.margins(x=0)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="lower right", frameon=False)
    return figure


if __name__ == "__main__":
    here = Path(__file__)
    draw(play(load(str(here.with_suffix(".toml"))))).savefig(here.with_suffix(".png"), dpi=150)
