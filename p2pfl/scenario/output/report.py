"""The HTML report of a run: the dashboard page with the trace embedded, in one file.

`recording` converts a `Trace` into a view in the format of `/v1/view` (`p2pfl.dashboard.view`),
per-node columns for each sample, and the run's verdicts and settings.

Data are embedded as JSON and rendered as text, never as markup. The content security policy allows
only the page's own script and style, by their hashes.
"""

from __future__ import annotations

import base64
import hashlib
import json
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from importlib.resources import files
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import tomli_w
from numpy.typing import NDArray

import p2pfl
from p2pfl.dashboard.view import FIELDS, FORMAT
from p2pfl.scenario.checks import check_expectations
from p2pfl.scenario.engine.observe import used_links
from p2pfl.scenario.evidence import doubts
from p2pfl.scenario.output.account import account, epochs_by_sample
from p2pfl.scenario.output.gains import gains
from p2pfl.scenario.output.tables import series, summary
from p2pfl.scenario.output.wording import (
    UNKNOWN,
    baseline_curves,
    bound_text,
    figure_text,
    other_figures,
    percent,
    scored_models,
    title,
    topology_name,
)
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.trace import STALENESS_EDGES, Floats, Trace

SAMPLES, NODES, LINKS, MARKS = 1000, 1000, 6000, 1000
"""Maximum samples, nodes, links and marks in a report."""
CELLS = 60_000
"""Maximum samples times nodes, which keeps a report of thousands of nodes to a few megabytes."""
PRESENCE = ("not there yet", "up", "paused", "down", "ended")
"""Labels of the values of `Presence`, and of a node that is down since it has come to its end."""
_GAINS = 32
_RATE_SHARE = 0.1
"""The traffic curve is a moving average over this share of the run."""
_REFERENCES = {
    "pooled_accuracy": "to compare with: all data in one place",
    "fedavg_accuracy": "to compare with: rounds with a server",
    "alone_accuracy": "to compare with: each node by itself",
}
_MODULES = (
    "dom format ending connection swarm chart figures labels graph table panels overview scores "
    "live playback theme main"
)
"""The script's modules in dependency order; they are concatenated, so names must not clash."""


def write_report(trace: Trace, path: Path, *, command: str) -> None:
    """Write the report of a run, with the ends of the nodes' logs that lie beside it.

    Args:
        command: the command that reproduces the run.

    Raises:
        OSError: it cannot be written.
    """
    path.write_text(page(recording(trace, command, path.parent)), encoding="utf-8")


def page(recorded: dict[str, Any]) -> str:
    """The dashboard's page as one file, with a recording to play."""
    # inside a script element only this could end it
    data = json.dumps(recorded, allow_nan=False, separators=(",", ":")).replace("<", "\\u003c")
    modules = "".join(_asset(f"{name}.js") for name in _MODULES.split())
    script = re.sub(r"^(import .*\n|export )", "", modules, flags=re.MULTILINE)
    style = _asset("page.css")
    policy = (
        f"default-src 'none'; script-src {_hash(script)}; style-src {_hash(style)}; "
        "base-uri 'none'; form-action 'none'"
    )
    replacements = {
        '<html lang="en">': '<html lang="en" data-kind="run">',
        '<link rel="icon" href="assets/icon.svg" type="image/svg+xml">': "<meta "
        f'http-equiv="Content-Security-Policy" content="{policy}">',
        '<link rel="stylesheet" href="assets/page.css">': f"<style>{style}</style>",
        '<script type="module" src="assets/main.js"></script>': f'<script type="module">{script}'
        f'</script>\n<script type="application/json" id="recorded">{data}</script>',
    }
    text = _asset("index.html")
    for mark, wanted in replacements.items():
        assert mark in text, f"index.html has no {mark}"
        text = text.replace(mark, wanted, 1)
    return text


def _asset(name: str) -> str:
    return (files("p2pfl.dashboard") / "assets" / name).read_text(encoding="utf-8")


def _hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


# --- the embedded data ----------------------------------------------------------------------------


def _links_by_period(trace: Trace) -> Iterator[tuple[float, Iterable[tuple[int, int]]]]:
    """Yield when each topology began, and the links used under it; nothing if it never changed."""
    changes = (mark for mark in trace.marks if mark.kind == "topology")
    times = {at for mark in changes for at in (0.0, mark.at, mark.until or 0.0, np.inf)}
    ended = trace.exchanges[:, 0]
    for since, until in pairwise(sorted(times)):
        rows = trace.exchanges[(since <= ended) & (ended < until)]
        yield since, used_links(rows, np.random.default_rng(0))


def _shown_links(pairs: Iterable[tuple[int, int]], known: dict[int, int]) -> list[tuple[int, int]]:
    links = [(known[a], known[b]) for a, b in pairs if a in known and b in known]
    return [links[at] for at in _evenly(len(links), LINKS)]


def recording(trace: Trace, command: str, folder: Path | None = None) -> dict[str, Any]:
    """Everything that the page shows of a run, as plain JSON values."""
    scenario, names = trace.scenario, trace.titles
    indices = _evenly(scenario.nodes, NODES)
    samples = _evenly(len(trace.times), min(SAMPLES, CELLS // max(len(indices), 1)))
    known = {index: at for at, index in enumerate(indices)}
    shown = f", {len(indices):,} nodes are shown" if len(indices) < scenario.nodes else ""
    columns = {
        "accuracy": trace.accuracy,
        "cycles": trace.cycles,
        "age": trace.age,
        "bytes_out": trace.sent,
    }
    result = summary(trace, command)
    doubted, epochs = doubts(trace), epochs_by_sample(trace)
    idle = {"task" if scenario.program else "arguments"}
    whole = scenario.model_dump(mode="json", by_alias=True, exclude_none=True, exclude=idle)
    return {
        "view": {
            "format": FORMAT,
            "name": scenario.name,
            "swarm": f"{topology_name(scenario)}, seed {scenario.seed}{shown}",
            "fields": [
                field._asdict() for field in FIELDS if field.key in ("name", "state", *columns)
            ],
            "staleness": {"edges": STALENESS_EDGES, "counts": trace.staleness.tolist()},
            "warnings": [
                *(f"{node} exited unexpectedly: {report}" for node, report in trace.deaths.items()),
                *(note for note in trace.notes if note in doubted),
                *trace.warnings,
            ],
            "notes": [note for note in trace.notes if note not in doubted],
        },
        "seconds": trace.seconds,
        "scored": scored_models([scenario]),
        "nodes": scenario.nodes,
        "names": [names[index] for index in indices],
        "times": _rounded(trace.times[samples], 6),
        "presence": PRESENCE,
        "states": ["".join(map(str, row)) for row in _states(trace)[samples][:, indices].tolist()],
        "columns": {
            key: [_rounded(row, 4) for row in values[samples][:, indices]]
            for key, values in columns.items()
        },
        "links": _shown_links(trace.planned_links or trace.links, known),
        "links_since": [(at, _shown_links(links, known)) for at, links in _links_by_period(trace)],
        **_curves(trace),
        "gains": _gains(trace),
        "account": account(trace, folder),
        "epochs": [epochs[at] for at in samples] if epochs else None,
        "marks": [
            {"id": at, "at": float(f"{mark.at:.4g}"), "until": mark.until, "detail": mark.text}
            for at, mark in enumerate(trace.marks[:MARKS])
        ],
        "texts": {
            "state": "passed" if result.pop("ok") else "failed",
            "about": scenario.description,
            "averaged": "Accuracies and distances are those with which the nodes ended."
            if trace.has_ended
            else "Accuracies and distances are means over the last "
            f"{scenario.measure.last_share:.0%} of the run.",
            "command": result.pop("command"),
            "config": _toml(result["config"], scenario),
            "settings": _toml(whole, scenario),
            "facts": f"Written by p2pfl {p2pfl.__version__}: one file, which loads nothing.",
        },
        "facts": {"checks": _checks(trace), "made": _run_facts(result)},
    }


def _states(trace: Trace) -> NDArray[np.int8]:
    """(T, n) indices of `PRESENCE`."""
    ended_s = dict(trace.ended_s)
    ends = np.array([ended_s.get(name, np.inf) for name in trace.names])
    return np.where(trace.times[:, None] >= ends, PRESENCE.index("ended"), trace.presence)


def _curves(trace: Trace) -> dict[str, Any]:
    """The swarm's curves (`curves.overall` of a view, extended) and the send rate per node."""
    curves = series(trace)
    rows = _evenly(len(trace.times), SAMPLES)
    times = trace.times[rows]
    names = ("mean_accuracy", "worst_tenth_accuracy", "consensus_distance", "optimum_distance")
    columns = [times, *(curves[name][rows] for name in (*names, "mass_drift", "up"))]
    sent = curves["sent_bytes"][rows] / trace.scenario.nodes
    recent = _rate(times, sent, _RATE_SHARE * trace.seconds)
    so_far = sent / np.where(times > 0, times, np.nan)
    # time, in and out as in the traffic of a node; then the mean since the start
    rates = np.stack([times, recent * np.nan, recent, so_far], axis=1)
    return {
        "overall": [_rounded(row, 5) for row in np.stack(columns, axis=1)],
        "baselines": {
            name: [_rounded(row, 5) for row in np.stack([times, curve[rows]], axis=1)]
            for name, curve in baseline_curves(trace).items()
        },
        "rates": [_rounded(row, 5) for row in rates[1:]],
    }


def _gains(trace: Trace) -> dict[str, Any] | None:
    """The table of scores alone and in the swarm, with their places from 0 to 1 on one axis."""
    compared = gains(trace, _GAINS)
    if compared is None:
        return None
    scores = np.array([(row.alone, row.together) for row in compared.rows])
    known = scores[np.isfinite(scores)]
    low, high = known.min(initial=0.0), known.max(initial=0.0)
    return {
        "verdict": compared.verdict,
        "head": _whole_titles(compared.head),
        "axis": f"from {low:.3g} to {high:.3g}",
        "rows": [
            {"cells": row.cells, "places": _rounded((pair - low) / (high - low or 1), 3)}
            for row, pair in zip(compared.rows, scores, strict=True)
        ],
    }


def _whole_titles(head: Sequence[str]) -> list[str]:
    """Name the figure in each "in the swarm", for which a terminal has no room."""
    before = ["", *(one.removesuffix(" alone") for one in head)]
    return [f"{a} {b}" if b == "in the swarm" else b for a, b in zip(before, head, strict=False)]


def _rate(times: Floats, total: Floats, window_s: float) -> Floats:
    """The growth of a counter per second, in a window around each time.

    Real nodes renew their counters less often than they are sampled, so the difference of two
    neighbouring samples is either nothing or too much.
    """
    if not len(times):
        return total
    begin = np.maximum(times - window_s / 2, times[0])
    end = np.minimum(times + window_s / 2, times[-1])
    grown = np.interp(end, times, total) - np.interp(begin, times, total)
    rate: Floats = grown / np.where(end > begin, end - begin, np.nan)
    return rate


def _checks(trace: Trace) -> list[Sequence[str]]:
    """Rows for the verdicts, the accuracies to compare with, and the other figures."""
    expected = [
        (
            title(one.name),
            f"{figure_text(one.name, one.value)} {'✓' if one.held else '✗'}",
            f"{'held' if one.held else 'MISSED'}: {bound_text(one.name, one.bound)}",
            "passed" if one.held else "failed",
        )
        for one in check_expectations(trace)
    ]
    others = other_figures(trace)
    references: list[Sequence[str]] = [
        (name, others.pop(name), meaning)
        for key, meaning in _REFERENCES.items()
        if (name := title(key)) in others
    ]
    if not baseline_curves(trace) and np.isfinite(trace.accuracy).any():
        key = "alone" if trace.scenario.program else "pooled"
        references.append(("to compare with", UNKNOWN, f"add --set measure.{key}=true"))
    return [*expected, *references, *others.items()]


def _run_facts(result: dict[str, Any]) -> list[tuple[str, str]]:
    """Rows for the scalar values of the summary and for the outcomes of exchanges."""
    plain = {
        "wall seconds" if key == "wall_s" else key: _fact_text(key, value)
        for key, value in result.items()
        if isinstance(value, str | int | float)
    }
    total = max(sum(result["outcomes"].values()), 1)
    ended = {
        f"exchanges {how}": f"{count:,} ({percent(count / total)})"
        for how, count in sorted(result["outcomes"].items(), key=lambda item: -item[1])
    }
    return [(key.replace("_", " "), text) for key, text in (plain | ended).items()]


def _fact_text(key: str, value: str | int | float) -> str:
    if isinstance(value, str) or key == "seed":
        return str(value)
    return f"{round(value, 2):,}".removesuffix(".0")


def _toml(values: dict[str, Any], scenario: Scenario) -> str:
    bounds = {name: str(bound) for name, bound in scenario.expect.bounds().items()}
    return tomli_w.dumps(values | ({"expect": bounds} if bounds else {}))


def _evenly(count: int, most: int) -> list[int]:
    """Pick at most `most` evenly spaced indices of `count`, including the first and the last."""
    chosen = np.linspace(0, count - 1, min(count, most)).round()
    return list(dict.fromkeys(map(int, chosen)))


def _rounded(values: Floats, digits: int) -> list[float | None]:
    """Round to significant digits for JSON; non-finite values become None."""
    return [
        float(f"{value:.{digits}g}") if math.isfinite(value) else None for value in values.tolist()
    ]
