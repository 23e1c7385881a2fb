"""Machine-readable output of a run: time series and a summary.

    series.csv      a row for each sample, with figures of the whole swarm
    nodes.parquet   a row for each sample and node (nodes.csv where pyarrow is not installed)
    summary.json    what was expected and measured, and everything needed to run it again

Missing measurements are empty in CSV, and null in JSON and Parquet. JSON has no infinity, so it is
written as the text "inf".
"""

from __future__ import annotations

import csv
import importlib.util
import json
import math
import os
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.scenario.bottleneck import bottleneck
from p2pfl.scenario.checks import (
    baseline_series,
    check_expectations,
    figures,
    mean_accuracy,
    nodes_up,
    nodewise,
    passed,
    score_curves,
    worst_tenth,
)
from p2pfl.scenario.evidence import failures
from p2pfl.scenario.load import dump
from p2pfl.scenario.output.gains import both_scores
from p2pfl.scenario.replay import versions
from p2pfl.scenario.trace import STALENESS_EDGES, Floats, Presence, Trace
from p2pfl.support.spreadsheets import as_text

SERIES, NODES, NODES_CSV, SUMMARY = "series.csv", "nodes.parquet", "nodes.csv", "summary.json"

_BLOCK_ROWS = 500_000
"""Rows made at a time, so that a long run of many nodes needs little memory."""
_COLUMNS = ("seconds", "node", "presence", "accuracy", "cycles", "age", "sent_bytes")


def write_tables(trace: Trace, folder: Path, *, command: str = "") -> list[Path]:
    """Write the tables and the summary into a folder, creating it; return their paths.

    Args:
        command: the command that reproduces the run, for the summary.

    Raises:
        OSError: one of them cannot be written.
    """
    folder.mkdir(parents=True, exist_ok=True)
    wide = series(trace)
    rows = zip(*(column.tolist() for column in wide.values()), strict=True)
    _csv(folder / SERIES, tuple(wide), rows)
    if importlib.util.find_spec("pyarrow") is not None:
        nodes = folder / NODES
        _parquet(trace, nodes)
    else:
        nodes = folder / NODES_CSV
        blocks = (
            zip(*(column.tolist() for column in block), strict=True) for block in _nodes(trace)
        )
        _csv(nodes, _COLUMNS + ("label",) * bool(trace.label_column), chain.from_iterable(blocks))
    text = json.dumps(summary(trace, command), indent=2, allow_nan=False)
    (folder / SUMMARY).write_text(text + "\n", encoding="utf-8")
    return [folder / SUMMARY, folder / SERIES, nodes]


def series(trace: Trace) -> dict[str, Floats]:
    """The swarm over time: (T,) columns by name."""
    return {
        "seconds": trace.times,
        "up": nodes_up(trace),
        "mean_accuracy": mean_accuracy(trace),
        "worst_tenth_accuracy": worst_tenth(trace.accuracy),
        "std_accuracy": nodewise(np.nanstd, trace.accuracy),
        "consensus_distance": trace.distance,
        "optimum_distance": trace.optimum,
        "mass_drift": trace.drift,
        "pending": trace.pending,
        "mean_cycles": nodewise(np.nanmean, trace.cycles),
        "mean_age": nodewise(np.nanmean, trace.age),
        "sent_bytes": total(trace.sent),
        "messages": total(trace.messages),
        **({"backdoor_success": trace.backdoor} if len(trace.backdoor) else {}),
        **({"suspended": trace.suspended} if len(trace.suspended) else {}),
        **score_curves(trace),
        **baseline_series(trace),
    }


def total(counters: Floats) -> Floats:
    """(T,) sum of the nodes' counters; a node that is down counts with its last known value.

    Args:
        counters: (T, n), NaN where unknown.
    """
    rows = np.arange(len(counters))[:, None]
    latest = np.maximum.accumulate(np.where(np.isfinite(counters), rows, -1), axis=0)
    last = np.take_along_axis(counters, np.maximum(latest, 0), axis=0)
    return nodewise(np.nansum, np.where(latest >= 0, last, np.nan))


def summary(trace: Trace, command: str) -> dict[str, Any]:
    """A run without its curves, as plain JSON values."""
    scenario = trace.scenario
    return {
        "ok": passed(trace),
        "scenario": scenario.name,
        "engine": trace.engine,
        "seed": scenario.seed,
        "nodes": scenario.nodes,
        "topology": scenario.topology,
        "hostile": [trace.names[index] for index in trace.byzantine],
        "command": command,
        "expectations": [
            {
                "name": one.name,
                "bound": str(one.bound),
                "value": json_number(one.value),
                "held": one.held,
            }
            for one in check_expectations(trace)
        ],
        "figures": {name: json_number(value) for name, value in figures(trace).items()},
        "outcomes": {how: int(count) for how, count in trace.outcomes.items()},
        "links": trace.link_use._asdict(),
        "overloaded": [trace.names[index] for index in trace.overloaded],
        "staleness": {
            "edges_cycles": list(STALENESS_EDGES),
            "exchanges": [int(count) for count in trace.staleness],
        },
        "marks": [
            {"at": mark.at, "until": mark.until, "kind": mark.kind, "text": mark.text}
            for mark in trace.marks
        ],
        **_by_node(trace),
        "deaths": dict(trace.deaths),
        "unready": list(trace.unready),
        "notes": list(trace.notes),
        "seconds": json_number(trace.seconds),
        "wall_s": round(trace.wall_s, 3),
        "steps": int(trace.steps),
        "events": trace.events,
        "event_hash": trace.event_hash,
        "versions": versions(),
        "cores": os.cpu_count(),
        "config": dump(scenario),
    }


def _by_node(trace: Trace) -> dict[str, Any]:
    """The entries that not every run has."""
    scores = {
        name: {
            side: {key: json_number(value) for key, value in one.items()}
            for side, one in zip(("alone", "swarm"), pair, strict=True)
        }
        for name, pair in both_scores(trace).items()
    }
    found = {
        "labels": dict(trace.node_labels.shown),
        "data": {
            name: {"parts": list(one.parts), "rows": one.rows}
            for name, one in trace.node_data.items()
        },
        "ended_s": dict(trace.ended_s),
        "scores": scores,
        "gains": {
            name: {
                one.figure: {"alone": one.reference, "swarm": one.value}
                | {"margin": one.margin, "verdict": one.verdict}
                for one in found
            }
            for name, found in trace.gains.items()
        },
        "limited_by": (limit := bottleneck(trace)) and limit.name,
        "failures": failures(trace),
        "warnings": list(trace.warnings),
    }
    return {key: value for key, value in found.items() if value}


def json_number(value: float | None) -> float | str | None:
    """Convert a figure for JSON: NaN becomes None, infinity the text "inf"."""
    if value is None or math.isnan(value):
        return None
    return float(value) if math.isfinite(value) else str(float(value))


# --- tables -------------------------------------------------------------------------------------


def _csv(path: Path, columns: Sequence[str], rows: Iterable[Iterable[Any]]) -> None:
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow(columns)
        for row in rows:
            writer.writerow([_cell(value) for value in row])


def _cell(value: Any) -> Any:
    if isinstance(value, str):
        return as_text(value)
    if not isinstance(value, float):
        return value
    if math.isnan(value):
        return ""
    return int(value) if value.is_integer() else float(f"{value:.9g}")


def _nodes(trace: Trace) -> Iterator[tuple[NDArray[Any], ...]]:
    """Yield the columns of the per-node table, in blocks of samples."""
    names, labels = np.array(trace.names), trace.label_column
    states = np.array([state.name.lower() for state in Presence])
    block = max(1, _BLOCK_ROWS // len(names))
    for begin in range(0, len(trace.times), block):
        rows = slice(begin, begin + block)
        times = trace.times[rows]
        measured = (trace.accuracy, trace.cycles, trace.age, trace.sent)
        yield (
            np.repeat(times, len(names)),
            np.tile(names, len(times)),
            states[trace.presence[rows].ravel()],
            *(values[rows].ravel() for values in measured),
            *([np.tile(labels, len(times))] if labels else []),
        )


def _parquet(trace: Trace, path: Path) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    kinds = (pa.float64(), pa.string(), pa.string(), *[pa.float64()] * 4)
    schema = pa.schema(list(zip(_COLUMNS, kinds, strict=True)))
    if trace.label_column:
        schema = schema.append(pa.field("label", pa.string()))
    # open the file here, because pyarrow parses a name with a colon as a URI
    with path.open("wb") as file, pq.ParquetWriter(file, schema, compression="zstd") as writer:
        for block in _nodes(trace):
            columns = [pa.array(column, from_pandas=True) for column in block]
            writer.write_table(pa.table(columns, schema=schema))
