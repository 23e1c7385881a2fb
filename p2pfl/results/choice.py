"""Chooses between the swarm's `best` model and its `mean`, without I/O.

Each member scores both on its present test rows, and states the difference with its standard error.
Pooled by rows, `best` must lead by two standard errors in the user's figure, and by one in the
accuracy if that has a say. It is then served until either lead is gone. In any doubt, `mean` is.

There is doubt while the test rows have under ten blocks in all, while a member has yet to score
`best`, and when a member has training data for which no test rows stand. So a fall is served until
it is measured, and what a newcomer adds counts only if test rows show it.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Collection
from enum import Enum, auto
from typing import Any, NamedTuple

from p2pfl.core.results.blocks import BLOCKS_MIN, paired_error, standard_error
from p2pfl.ports import Evaluation

CLEARLY = 2.0
"""A lead of so many standard errors is no luck."""


class Lead(NamedTuple):
    """By how much one model is better than another on a member's test rows.

    Attributes:
        rows: 0 if the member has none, or tells nothing of them.
        blocks: over which the standard errors were measured.
        gain, error: in the user's figure, and the standard error of that.
        accuracy_gain, accuracy_error: likewise; None where the accuracy has no say.
    """

    rows: int = 0
    blocks: int = 0
    gain: float = 0.0
    error: float = 0.0
    accuracy_gain: float | None = None
    accuracy_error: float | None = None

    @classmethod
    def of(cls, one: Evaluation, other: Evaluation) -> Lead:
        """Compare two evaluations of the same rows; without blocks, no gain exceeds its error."""
        gain = one.merit - other.merit
        error, blocks = paired_error(one.blocks, other.blocks)
        lead = cls(one.samples, blocks, gain, error if blocks else abs(gain))
        if one.monitor or one.accuracy is None or other.accuracy is None:
            return lead
        gain = one.accuracy - other.accuracy
        error, blocks = paired_error(one.accuracy_blocks, other.accuracy_blocks)
        return lead._replace(accuracy_gain=gain, accuracy_error=error if blocks else abs(gain))


class Comparison(NamedTuple):
    """What a member states of `best`.

    Attributes:
        model: the id of that model.
        is_served: by this member.
        is_outdated: the member has training data for which no test rows stand.
        lead: of `best` over its mean.
    """

    model: str
    is_served: bool = False
    is_outdated: bool = False
    lead: Lead = Lead()

    @classmethod
    def parse(cls, value: Any) -> Comparison | None:
        """Read a peer's statement, which may be any value; None if it is not well formed."""
        match value:
            case [str(), bool(), bool(), int(rows), int(), float(), float(), gain, error, *_]:
                if rows >= 0 and {type(gain), type(error)} in ({float}, {type(None)}):
                    return cls(value[0], value[1], value[2], Lead(*value[3:9]))
        return None


class Verdict(Enum):
    """What the members' comparisons say of `best`; it is served only if `AHEAD`."""

    AHEAD = auto()
    BEHIND = auto()
    """All have scored it, and it has no lead."""
    OUTDATED = auto()
    """It leads, but on test rows that do not stand for all training data."""
    UNCLEAR = auto()


def judge(members: Collection[Comparison | None], *, was_served: bool) -> Verdict:
    """Pool the comparisons of the members that train.

    Args:
        members: None for one that has yet to score `best`. Until all have, a node may stop serving
            it but not begin, or one member's few classes could decide.
        was_served: by this node, so far.
    """
    stated = [one for one in members if one is not None]
    leads = [one.lead for one in stated if one.lead.rows]
    is_outdated = any(one.is_outdated for one in stated)
    if not leads:
        return Verdict.AHEAD if was_served and not is_outdated else Verdict.UNCLEAR
    is_complete = len(stated) == len(members)
    figure = _pooled([(one.rows, one.gain, one.error) for one in leads])
    accuracy = _pooled([(one.rows, one.accuracy_gain, one.accuracy_error) for one in leads])
    if not (figure > 0 and accuracy > 0):
        return Verdict.BEHIND if is_complete else Verdict.UNCLEAR
    if is_outdated:
        return Verdict.OUTDATED
    is_clear = figure > CLEARLY and accuracy > 1 and sum(one.blocks for one in leads) >= BLOCKS_MIN
    begins = is_complete and (is_clear or any(one.is_served for one in stated))
    return Verdict.AHEAD if was_served or begins else Verdict.UNCLEAR


def is_clearly_better(one: Evaluation, other: Evaluation, members: int = 1) -> bool:
    """Whether the first model would be served if so many members found the same lead."""
    stated = [Comparison("", lead=Lead.of(one, other))] * members
    return judge(stated, was_served=False) is Verdict.AHEAD


def fits_clearly_worse(one: Evaluation, other: Evaluation) -> bool:
    """Whether a model does clearly worse on the rows of one evaluation than on another's."""
    error = math.hypot(standard_error(one.blocks)[0], standard_error(other.blocks)[0])
    return not other.merit - one.merit <= CLEARLY * error  # NaN is worse


def _pooled(leads: list[tuple[int, float | None, float | None]]) -> float:
    """Return the mean of gains by their rows, in standard errors; infinite if none is stated."""
    known = [(rows * gain, rows * (error or 0)) for rows, gain, error in leads if gain is not None]
    if not known:
        return math.inf
    gains, errors = zip(*known, strict=True)
    return float(sum(gains)) / (math.hypot(*errors) or sys.float_info.min)
