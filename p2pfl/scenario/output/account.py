"""What the report of a program, or of a task with epochs, tells first.

Did it work, who contributed, what happened at each fault, and what did each node print?
"""

from __future__ import annotations

import math
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.scenario.bottleneck import bottleneck
from p2pfl.scenario.checks import (
    check_expectations,
    last_scores,
    mean_accuracy,
    passed,
    recovery_of,
)
from p2pfl.scenario.evidence import failures
from p2pfl.scenario.output.wording import figure_text, percent, title
from p2pfl.scenario.trace import Mark, Presence, Trace
from p2pfl.support.text import printable
from p2pfl.support.units import count_text, list_text, size_text

ROWS = 64
"""The most nodes and faults that are listed."""
_TAIL_BYTES = 30_000
_STATES = {
    Presence.ABSENT: "never started",
    Presence.UP: "still running",
    Presence.PAUSED: "paused",
    Presence.DOWN: "down",
}
_TERMINAL_ONLY = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|^[^\n]*\r(?=[^\n])", re.MULTILINE)
"""Colours, and what a progress bar has written over."""


def account(trace: Trace, folder: Path | None) -> dict[str, Any] | None:
    """As plain JSON values; None for nodes without an end of their own.

    Args:
        folder: has the nodes' logs.
    """
    if not trace.members:
        return None
    return {
        "verdict": _verdict(trace),
        "outcome": _outcome(trace),
        "tables": [one for one in (_members(trace), _faults(trace)) if one["rows"]],
        "outputs": _outputs(trace, folder) if folder else [],
    }


def epochs_by_sample(trace: Trace) -> list[str]:
    """The swarm's epoch at each sample, as in "4 of 30"; empty without epochs."""
    epochs = max((one.epochs for one in trace.members.values()), default=0)
    shares = trace.progress if epochs else ()
    return [f"{min(int(share * epochs) + 1, epochs)} of {epochs}" for share in shares]


def _verdict(trace: Trace) -> str:
    verdicts = check_expectations(trace)
    if passed(trace):
        held = f"{len(verdicts)} of {len(verdicts)} expectations held"
        return f"Passed: {held if verdicts else 'nothing was expected'}"
    why = [*failures(trace), *(f"{name} exited unexpectedly" for name in trace.deaths)]
    if missed := [title(one.name) for one in verdicts if not one.held]:
        why.append(f"missed the bound on {list_text(missed)}")
    return f"Failed: {'; '.join(why) or 'not all nodes had finished starting'}"


def _outcome(trace: Trace) -> list[str]:
    ended, nodes = len(trace.ended_s), count_text(trace.scenario.nodes, "node")
    if ended:
        found = [f"{ended} of {nodes} ended, the last after {max(trace.ended_s.values()):,.1f} s."]
    else:
        found = [f"None of {nodes} had ended after {trace.seconds:,.1f} s."]
    if epochs := epochs_by_sample(trace):
        found.append(f"The swarm reached epoch {epochs[-1]}.")
    holders: dict[tuple[str, ...], list[str]] = {}
    for name, one in trace.members.items():
        if one.sealed:
            trainers = list_text(sorted(one.trainers))
            holders.setdefault((one.sealed, trainers, one.shortfall), []).append(
                trace.node_labels.title(name)
            )
    for (model, trainers, shortfall), names in holders.items():
        found.append(f"The sealed model {model}, trained by {trainers}, is at {list_text(names)}.")
        found[-1] += f" It is partial, as {shortfall}." if shortfall else ""
    if limit := bottleneck(trace):
        found.append(limit.sentence)
    return found


def _members(trace: Trace) -> dict[str, Any]:
    members, ended = dict(trace.members), dict(trace.ended_s)
    scores = [last_scores(trace, index) for index in range(min(trace.scenario.nodes, ROWS))]
    keys = dict.fromkeys(key for one in scores for key in one if key != "seconds")
    total = sum(one.steps for one in members.values()) or 1
    rows = []
    for index, (name, own) in enumerate(zip(trace.names, scores, strict=False)):
        one, sent = members.get(name), np.nan_to_num(trace.sent[-1, index])
        steps = one.steps if one else 0
        state = _STATES[Presence(trace.presence[-1, index])]
        rows.append(
            [
                trace.node_labels.title(name),
                f"ended at {ended[name]:,.1f} s" if name in ended else state,
                f"{steps:,}",
                percent(steps / total),
                list_text(sorted(map(trace.node_labels.title, one.partners if one else ())))
                or "nobody",
                size_text(float(sent)),
                *(_score_text(key, own.get(key, math.nan)) for key in keys),
            ]
        )
    head = ["node", "at the end", "steps", "share of steps", "trained with", "sent"]
    head += [f"last {title(key)}" for key in keys]
    return {"id": "contributions", "title": "Who contributed?", "head": head, "rows": rows}


def _score_text(key: str, value: float) -> str:
    if math.isfinite(value):
        return format(value, ".3f" if key == "accuracy" else ".4g")
    return "-" if math.isnan(value) else "not finite"


def _faults(trace: Trace) -> dict[str, Any]:
    epochs, mean = epochs_by_sample(trace), mean_accuracy(trace)
    has_accuracy = bool(np.isfinite(mean).any())
    rows = []
    for mark in trace.marks[:ROWS]:
        is_over = mark.until is not None and mark.until <= trace.seconds
        row = [f"{mark.at:g} to {mark.until:g} s" if is_over else f"{mark.at:g} s", mark.text]
        row += epochs[max(int(np.searchsorted(trace.times, mark.at, "right")) - 1, 0) :][:1]
        if has_accuracy:
            took = recovery_of(trace, mark)
            until = (mark.until or mark.at) + (took or 0)
            before = mean[(trace.times < mark.at) & np.isfinite(mean)][-1:]
            during = mean[(trace.times >= mark.at) & (trace.times <= until) & np.isfinite(mean)]
            row += [_score_text("accuracy", min(one, default=math.nan)) for one in (before, during)]
            row.append("-" if took is None else figure_text("recovery_s", took))
        rows.append([*row, mark.miss or _fate(trace, mark)])
    head = ["when", "what", *["epoch"] * bool(epochs)]
    head += ["accuracy before", "lowest", "back after"] * has_accuracy
    question = "What happened at each fault?"
    return {"id": "faults", "title": question, "head": [*head, "afterwards"], "rows": rows}


def _fate(trace: Trace, mark: Mark) -> str:
    """What became of the nodes that a fault hit."""
    by_fate: dict[str, list[str]] = {}
    for index in mark.nodes:
        name, later = trace.names[index], trace.presence[trace.times > mark.at, index]
        if name in trace.ended_s:
            fate = "went on to the end"
        else:
            fate = "went on" if (later == Presence.UP).any() else "did not come back"
        by_fate.setdefault(fate, []).append(trace.node_labels.title(name))
    if not by_fate:
        return "it was over" if (mark.until or math.inf) <= trace.seconds else "it lasted"
    return "; ".join(f"{list_text(names)} {fate}" for fate, names in by_fate.items())


def _outputs(trace: Trace, folder: Path) -> list[dict[str, Any]]:
    found = []
    for name in trace.names[:ROWS]:
        with suppress(OSError), (folder / f"{name}.log").open("rb") as file:
            skipped = file.seek(max(file.seek(0, os.SEEK_END) - _TAIL_BYTES, 0))
            text = file.read().decode(errors="replace")
            if skipped:  # the first line is cut
                text = text.split("\n", 1)[-1]
            text = printable(_TERMINAL_ONLY.sub("", text).replace("\r", ""), lines=True).rstrip()
            size = count_text(len(text.splitlines()), "line")
            about = f"the last {size}" if skipped else size
            found.append({"name": name, "file": f"{name}.log", "about": about, "text": text})
    return found
