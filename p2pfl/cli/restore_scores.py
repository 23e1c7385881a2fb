"""What `p2pfl restore` says of the scores of the restored and the replaced model.

Two scores are set against each other only if they are known to be of the same test rows.
"""

from __future__ import annotations

import math
from typing import Any

from p2pfl.core.results.listing import Listing
from p2pfl.core.results.provenance import Provenance
from p2pfl.core.results.score import Score, figure_of
from p2pfl.results.choice import CLEARLY
from p2pfl.results.score_watch import least_fall
from p2pfl.support.text import one_line
from p2pfl.support.units import count_text, list_text


def score_lines(restored: Provenance, replaced: Provenance | None) -> list[str]:
    """Give both scores, and say whether they can be compared."""
    lines = [f"  restored: {_text(restored.score)}"]
    if replaced is None:
        return lines
    lines.append(f"  replaced: {_text(replaced.score)}")
    if _are_of_same_rows(restored.score, replaced.score):
        lines.append("  both are of the same rows")
    elif restored.score and replaced.score:
        lines.append("  they are not known to be of the same rows, so do not compare them")
    return lines


def score_entries(restored: Provenance, replaced: Provenance | None) -> dict[str, Any]:
    """The same for `--json`."""
    before = replaced.score if replaced else None
    return {
        "score": _entry(restored.score),
        "replaced_score": _entry(before),
        "scores_are_comparable": _are_of_same_rows(restored.score, before),
    }


def doubts(restored: Provenance, replaced: Provenance | None, listing: Listing) -> list[str]:
    """Say why the restored model may be as spoilt as the replaced one."""
    best = listing.best.provenance if listing.best else None
    if best is None or best.score is None:
        return []
    if best.at == restored.at:
        score = replaced.score if replaced else None
        why = _doubt_of_best(best.score, None if score and score.age == best.age else score)
        fix = "`p2pfl models` lists earlier ones, and another node may have a better"
    else:
        why = _doubt_of_other(restored, replaced, best.score, best.at)
        fix = "restore an earlier one instead" if best.score.is_private else "consider 'best'"
    found = [f"this model may be spoilt: {why}; {fix}"] if why else []
    if best.at == restored.at and replaced and (names := _missed_by_best(best.score, replaced)):
        found.append(
            f"this model is from before the swarm had learnt from {names}, which this node's test "
            f"data may not show; {fix}"
        )
    return found


def _missed_by_best(best: Score, replaced: Provenance) -> str:
    """Name the trainers of the replaced model whose data the best one has not learnt."""
    baseline = replaced.node_state.baseline
    if best.has_all_classes or baseline is None or baseline.company is None:
        return ""
    if not baseline.company:
        return "all its members" if replaced.contributors else ""
    unwanted = {*baseline.company, *replaced.node_state.excluded}
    names = [name for node, name in replaced.contributors.items() if node not in unwanted]
    return one_line(list_text(sorted(names), 5))


def _doubt_of_best(best: Score, replaced: Score | None) -> str:
    if replaced is None or (best.is_comparable(replaced) and _is_far_below(replaced, best)):
        return ""
    if _are_of_same_rows(best, replaced):
        # an overfitted model may keep its accuracy, and differ only in the loss
        gain = 0.0 if best.monitor else (replaced.loss or 0.0) - (best.loss or math.inf)
        is_ahead = gain > CLEARLY * math.hypot(best.error, replaced.error) > 0
        return "" if is_ahead else "it scores about as the one that it replaces"
    return (
        "" if best.test_set else "a loop, and p2pfl up to 0.14, choose it anew on other test data"
    )


def _doubt_of_other(
    restored: Provenance, replaced: Provenance | None, best: Score, best_at: float
) -> str:
    if restored.score is not None and _are_of_same_rows(restored.score, best):
        is_worse = _is_far_below(restored.score, best)
        return f"model 'best' has {best} on the same rows" if is_worse else ""
    has_fallen = (
        replaced and replaced.node_state.baseline and replaced.node_state.baseline.has_fallen
    )
    if has_fallen and restored.at > best_at:
        return "it is later than model 'best', after which the score has fallen"
    return ""


def _are_of_same_rows(one: Score | None, other: Score | None) -> bool:
    return bool(one and other and one.test_set and other.test_set and one.is_comparable(other))


def _is_far_below(one: Score, other: Score) -> bool:
    return figure_of(other) - figure_of(one) > least_fall(other)


def _text(score: Score | None) -> str:
    if score is None:
        return "no score on this node's test data"
    rows = count_text(score.samples, "test row") if score.samples else "the test data"
    return f"{score} on {rows} of this node"


def _entry(score: Score | None) -> dict[str, Any] | None:
    names = ("accuracy", "loss", "samples", "is_exact")
    return None if score is None else {name: getattr(score, name) for name in names}
