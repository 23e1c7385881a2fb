"""Each node's score alone beside its score in the swarm, for the terminal and the report."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.scenario.checks import last_scores
from p2pfl.scenario.output.wording import title
from p2pfl.scenario.trace import Scores, Trace

_SIGNS = {"accuracy": 1, "loss": -1}
"""The direction in which a score is better; that of a user's metric is not known."""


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
    """Compare by accuracy, or else by loss or the first metric; None without any of them.

    Args:
        most: of more nodes, so many are shown, evenly from the lowest change to the highest.
    """
    both = both_scores(trace)
    keys = [key for alone, _ in both.values() for key in alone if key != "seconds"]
    if not keys:
        return None
    key = next((key for key in _SIGNS if key in keys), keys[0])
    has_times = any("seconds" in scores for pair in both.values() for scores in pair)
    head = ["node", f"{title(key)} alone", "in the swarm", "change"]
    head += ["time alone", "in the swarm"] * has_times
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
        times = [f"{one['seconds']:,.1f} s" if "seconds" in one else "not ended" for one in pair]
        rows.append(Row(alone, together, cells + times * has_times))
    known = [row for row in rows if not math.isnan(row.together - row.alone)]
    better = sum(_SIGNS.get(key, 1) * (row.together - row.alone) > 0 for row in known)
    verdict = (
        f"The {title(key)} is {'better' if key in _SIGNS else 'higher'} in the swarm than alone "
        f"for {better:,} of {len(known):,} nodes."
    )
    if len(rows) > most:
        known.sort(key=lambda row: row.together - row.alone)
        places = {round(at * (len(known) - 1) / (most - 1)) for at in range(most)}
        rows = [row for at, row in enumerate(known) if at in places]
        verdict += f" Here are {len(rows)}, from the lowest change up; summary.json has all."
    return Gains(verdict, head, rows)


def _text(value: float, form: str) -> str:
    return "-" if math.isnan(value) else format(value, form)
