"""The report of a run: the dashboard's page with the run in it, as one file that loads nothing.

The page plays what a `Trace` holds as if a node told it: `recording` gives a view in the format of
`/v1/view` (see `p2pfl.dashboard.view`), the nodes' columns at each look, and what only a run has.

Rule of the file: data go into the page as JSON, which its script writes as text, never as markup.
The page allows its own script and style by their hashes, and nothing else.
"""

from __future__ import annotations

import base64
import hashlib
import json
import math
import re
from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from typing import Any

import numpy as np
import tomli_w

import p2pfl
from p2pfl.dashboard.view import FIELDS, FORMAT
from p2pfl.scenario.checks import Verdict, figures
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.tables import series, summary
from p2pfl.scenario.trace import STALENESS_EDGES, Floats, Trace
from p2pfl.scenario.wording import bound_text, figure_text, other_figures, percent, title

LOOKS, NODES, LINKS, MARKS = 1000, 1000, 6000, 1000
"""Points of a curve, nodes, links and faults in a page at most."""
CELLS = 60_000
"""Looks times nodes at most, so that a page of thousands of nodes stays below a few megabytes."""
PRESENCE = ("not there yet", "up", "paused", "down")
"""What the page calls the values of `Presence`."""
_MODULES = "dom format swarm chart figures graph table panels live playback main"
"""The page's script, each part after those that it needs; no two have a name in common."""


def write_report(trace: Trace, verdicts: Sequence[Verdict], path: Path, *, command: str) -> None:
    """Write the page of a run.

    Args:
        verdicts: of its scenario.
        command: what does the same again.

    Raises:
        OSError: it cannot be written.
    """
    path.write_text(page(recording(trace, verdicts, command)), encoding="utf-8")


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
    instead = {
        '<html lang="en">': '<html lang="en" data-kind="run">',
        '<link rel="icon" href="assets/icon.svg" type="image/svg+xml">': "<meta "
        f'http-equiv="Content-Security-Policy" content="{policy}">',
        '<link rel="stylesheet" href="assets/page.css">': f"<style>{style}</style>",
        '<script type="module" src="assets/main.js"></script>': f'<script type="module">{script}'
        f'</script>\n<script type="application/json" id="recorded">{data}</script>',
    }
    text = _asset("index.html")
    for mark, wanted in instead.items():
        assert mark in text, f"index.html has no {mark}"
        text = text.replace(mark, wanted, 1)
    return text


def _asset(name: str) -> str:
    return (files("p2pfl.dashboard") / "assets" / name).read_text(encoding="utf-8")


def _hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


# --- what is played -----------------------------------------------------------------------------


def recording(trace: Trace, verdicts: Sequence[Verdict], command: str) -> dict[str, Any]:
    """Everything that the page shows of a run, as plain JSON values."""
    scenario, names = trace.scenario, trace.names
    places = _evenly(scenario.nodes, NODES)
    looks = _evenly(len(trace.times), min(LOOKS, CELLS // max(len(places), 1)))
    known = {place: at for at, place in enumerate(places)}
    links = [(known[a], known[b]) for a, b in trace.links if a in known and b in known]
    shown = f", {len(places):,} nodes are shown" if len(places) < scenario.nodes else ""
    columns = {
        "accuracy": trace.accuracy,
        "cycles": trace.cycles,
        "age": trace.age,
        "bytes_out": trace.sent,
    }
    told_of_it = summary(trace, verdicts, command)
    whole = scenario.model_dump(mode="json", by_alias=True, exclude_none=True)
    return {
        "view": {
            "format": FORMAT,
            "name": scenario.name,
            "swarm": f"{scenario.topology}, seed {scenario.seed}{shown}",
            "fields": [
                field._asdict() for field in FIELDS if field.key in ("name", "state", *columns)
            ],
            "staleness": {"edges": STALENESS_EDGES, "counts": trace.staleness.tolist()},
            "warnings": [
                *(f"{node} ended by itself: {said}" for node, said in trace.deaths.items()),
                *trace.notes,
            ],
        },
        "seconds": trace.seconds,
        "nodes": scenario.nodes,
        "names": [names[place] for place in places],
        "times": _plain(trace.times[looks], 6),
        "presence": PRESENCE,
        "states": ["".join(map(str, row)) for row in trace.presence[looks][:, places].tolist()],
        "columns": {
            key: [_plain(row, 4) for row in values[looks][:, places]]
            for key, values in columns.items()
        },
        "links": [links[at] for at in _evenly(len(links), LINKS)],
        **_curves(trace),
        "marks": [
            {"id": at, "at": float(f"{mark.at:.4g}"), "until": mark.until, "detail": mark.text}
            for at, mark in enumerate(trace.marks[:MARKS])
        ],
        "texts": {
            "state": "passed" if told_of_it.pop("ok") else "failed",
            "about": scenario.description,
            "command": told_of_it.pop("command"),
            "config": _toml(told_of_it["config"], scenario),
            "settings": _toml(whole, scenario),
            "facts": f"Written by p2pfl {p2pfl.__version__}: one file, which loads nothing.",
        },
        "facts": {"checks": _checks(trace, verdicts), "made": _made(told_of_it)},
    }


def _curves(trace: Trace) -> dict[str, Any]:
    """The swarm over time, as `curves.overall` in a view has it, and some more; what a node
    sends."""
    told_of = series(trace)
    rows = _evenly(len(trace.times), LOOKS)
    times = trace.times[rows]
    names = ("mean_accuracy", "worst_tenth_accuracy", "consensus_distance", "optimum_distance")
    columns = [times, *(told_of[name][rows] for name in (*names, "mass_drift", "up"))]
    sent = told_of["sent_bytes"][rows] / trace.scenario.nodes
    took = np.diff(times)
    grown = np.diff(sent) / np.where(took > 0, took, np.nan)
    return {
        "overall": [_plain(row, 5) for row in np.stack(columns, axis=1)],
        # as the traffic of a node: time, in, out
        "rates": [_plain(row, 5) for row in np.stack([times[1:], grown * np.nan, grown], axis=1)],
    }


def _checks(trace: Trace, verdicts: Sequence[Verdict]) -> list[Sequence[str]]:
    """What was expected and what became of it, then what else was measured."""
    expected = [
        (
            title(one.name),
            f"{figure_text(one.name, one.value)} {'✓' if one.held else '✗'}",
            f"{'held' if one.held else 'MISSED'}: {bound_text(one.name, one.bound)}",
            "passed" if one.held else "failed",
        )
        for one in verdicts
    ]
    return [*expected, *other_figures(trace, figures(trace)).items()]


def _made(told: dict[str, Any]) -> list[tuple[str, str]]:
    """How the run was made, by the plain values of its summary, and how its exchanges ended."""
    plain = {key: value for key, value in told.items() if isinstance(value, str | int | float)}
    asked = max(sum(told["outcomes"].values()), 1)
    ended = {
        f"exchanges {how}": f"{count:,} ({percent(count / asked)})"
        for how, count in sorted(told["outcomes"].items(), key=lambda item: -item[1])
    }
    return [(key.replace("_", " "), str(value)) for key, value in (plain | ended).items()]


def _toml(values: dict[str, Any], scenario: Scenario) -> str:
    bounds = {name: str(bound) for name, bound in scenario.expect.bounds().items()}
    return tomli_w.dumps(values | ({"expect": bounds} if bounds else {}))


def _evenly(count: int, most: int) -> list[int]:
    """At most `most` of `count` places, evenly, the first and the last among them."""
    chosen = np.linspace(0, count - 1, min(count, most)).round()
    return list(dict.fromkeys(map(int, chosen)))


def _plain(values: Floats, digits: int) -> list[float | None]:
    """Numbers as JSON has them, with so many digits that matter; None for what is none."""
    return [
        float(f"{value:.{digits}g}") if math.isfinite(value) else None for value in values.tolist()
    ]
