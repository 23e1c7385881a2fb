"""Each node's score alone beside its score in the swarm, for the terminal and the report."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.learning.comparison.paired import Difference, joint_verdict
from p2pfl.scenario.checks import last_scores
from p2pfl.scenario.output.wording import title
from p2pfl.scenario.trace import Scores, Trace

_SIGNS = {"accuracy": 1, "loss": -1}
"""The direction in which a score is better; that of a user's metric is not known."""
_TIMES = ["time alone", "in the swarm"]


class Row(NamedTuple):
    """One node's scores, NaN where unknown, and its line of the table."""

    alone: float
    together: float
    cells: list[str]


@dataclass(frozen=True, slots=True)
class Gains:
    """A table of nodes, and the sentence that sums it up."""

    verdict: str
    head: list[str]
    rows: list[Row]


def both_scores(trace: Trace) -> dict[str, tuple[Scores, Scores]]:
    """By node, its scores alone and its last ones in the swarm; empty without `measure.alone`."""
    alone = dict(trace.scores_alone)
    return {
        name: (alone[name], last_scores(trace, index))
        for index, name in enumerate(trace.names)
        if name in alone
    }


def gains(trace: Trace, most: int) -> Gains | None:
    """Compare on the nodes' own test rows if those are known; None without any score.

    Args:
        most: of more nodes, so many are shown, evenly from the lowest change to the highest.
    """
    found = _on_own_rows(trace) if trace.gains else _as_scored(trace)
    if found is None or len(found.rows) <= most:
        return found
    known = [row for row in found.rows if not math.isnan(row.together - row.alone)]
    known.sort(key=lambda row: row.together - row.alone)
    places = {round(at * (len(known) - 1) / (most - 1)) for at in range(most)}
    rows = [row for at, row in enumerate(known) if at in places]
    more = f" Here are {len(rows)}, from the lowest change up; summary.json has all."
    return Gains(found.verdict + more, found.head, rows)


def _on_own_rows(trace: Trace) -> Gains:
    key, *others = (one.figure for one in next(iter(trace.gains.values())))
    times = _times(trace)
    head = ["node", f"{title(key) if key in _SIGNS else key} alone", "in the swarm", "change"]
    head += [*(f"of {other}" for other in others), "verdict"]
    form = ".4g" if key == "loss" else ".3f"
    rows, verdicts = [], []
    for name, each in trace.gains.items():
        by_figure = {one.figure: one for one in each}
        first = by_figure.get(key) or Difference(key, math.nan, math.nan, None)
        verdicts.append(joint_verdict(each))
        cells = [trace.node_labels.title(name), _text(first.reference, form)]
        cells.append(_text(first.value, form))
        cells += [by_figure[k].change_text if k in by_figure else "-" for k in (key, *others)]
        rows.append(Row(first.reference, first.value, [*cells, verdicts[-1], *times.get(name, ())]))
    better, worse = verdicts.count("better"), verdicts.count("worse")
    verdict = (
        f"On test rows like its own, the swarm is clearly better than training alone for "
        f"{better:,} of {len(rows):,} nodes, and worse for {worse:,}."
    )
    if len(trace.scores_alone) > len(rows):
        verdict += f" The other {len(trace.scores_alone) - len(rows):,} were not compared."
    return Gains(verdict, head + _TIMES * bool(times), rows)


def _times(trace: Trace) -> dict[str, list[str]]:
    """By node, the cells that say when it ended alone and in the swarm; empty if none has."""
    both = both_scores(trace)
    if not any("seconds" in scores for pair in both.values() for scores in pair):
        return {}
    return {
        name: [f"{one['seconds']:,.1f} s" if "seconds" in one else "not ended" for one in pair]
        for name, pair in both.items()
    }


def _as_scored(trace: Trace) -> Gains | None:
    """Compare by accuracy, or else by loss or the first metric."""
    both = both_scores(trace)
    keys = [key for alone, _ in both.values() for key in alone if key != "seconds"]
    if not keys:
        return None
    key = next((key for key in _SIGNS if key in keys), keys[0])
    times = _times(trace)
    head = ["node", f"{title(key)} alone", "in the swarm", "change"]
    head += _TIMES * bool(times)
    form = ".3f" if key == "accuracy" else ".4g"
    rows = []
    for name, pair in both.items():
        alone, together = (scores.get(key, math.nan) for scores in pair)
        cells = [
            trace.node_labels.title(name),
            _text(alone, form),
            _text(together, form),
            _text(together - alone, "+" + form),
        ]
        rows.append(Row(alone, together, cells + times.get(name, [])))
    known = [row for row in rows if not math.isnan(row.together - row.alone)]
    better = sum(_SIGNS.get(key, 1) * (row.together - row.alone) > 0 for row in known)
    verdict = (
        f"The {title(key)} is {'better' if key in _SIGNS else 'higher'} in the swarm than alone "
        f"for {better:,} of {len(known):,} nodes."
    )
    if trace.scenario.program is None:
        verdict += " That is on the test rows of all nodes; on its own, a node may gain less."
    return Gains(verdict, head, rows)


def _text(value: float, form: str) -> str:
    return "-" if math.isnan(value) else format(value, form)
