"""What a member's script tells the others besides its weights.

A note is a part of an update, so it arrives in order with those, by the same routes and under the
same keys. `meetings.py` and `comparison.py` have the rules.
"""

from __future__ import annotations

from typing import Annotated, Any, NamedTuple

from p2pfl.core.wire.fields import (
    brief_repr,
    count_to,
    flag,
    many,
    matches,
    number,
    optional,
    packed,
    parsed,
    text,
)
from p2pfl.core.wire.messages import Count, Real
from p2pfl.epochs.rules.model.records import LIST_MAX, Proof
from p2pfl.errors import WireError

SCORES_MAX = LIST_MAX
NAME_CHARS_MAX = 200
SKETCH_SIZE = 8
SPANS = 50
"""Rates are compared in so many equal spans of a run."""

_key = matches("[0-9a-f]{8}")
_Key = Annotated[str, _key]


def _any_float(name: str, value: Any) -> float:
    if type(value) is not float:
        raise WireError(f"{name} is {brief_repr(value)}, expected a float")
    return value


class Call(NamedTuple):
    """Names one exchange of a meeting; a script makes its calls in rising order.

    Attributes:
        point: the progress at which the script's epoch ends, or its step lies.
        meeting: how many it has had at that point before.
        number: of the exchange within the meeting.
    """

    point: Count = 0
    meeting: Count = 0
    number: Count = 0


class Held(NamedTuple):
    """So many updates of one stream."""

    author: _Key
    start: Count
    updates: Count


class GivenScore(NamedTuple):
    """A number that was given to `Swarm.mean`; its name is None unless it came in a dict.

    Attributes:
        rows: its weight; 0 if that is the `CallPart.rows`.
    """

    name: Annotated[str | None, optional(text(NAME_CHARS_MAX))]
    value: Annotated[float, _any_float]
    rows: Real = 0.0


class Standing(NamedTuple):
    """A member's `BestScores`, and the members that it has waited for long enough."""

    members: Annotated[tuple[str, ...], many(_key, LIST_MAX)]
    lowest: Annotated[tuple[GivenScore, ...], many(parsed(GivenScore), SCORES_MAX)]
    given_up: Annotated[tuple[str, ...], many(_key, LIST_MAX)]


class CallPart(NamedTuple):
    """What one member brings to a call.

    Attributes:
        progress, meetings: on arrival, where it sees the run, and how often its script has met.
        norm_batches: also on arrival, as its BatchNorm layers have counted them.
        origin, held: of its common model, when all have arrived. On arrival, `origin` is the digest
            of the script's model instead, if the meeting will leave that in place.
        rows, scores, standing: for a mean; no standing if it does not hold the meeting's model.
        is_ending: with `held`; it has heard of a member that awaits all after their last step.
    """

    member: _Key
    progress: Annotated[int, count_to(62)] = 0
    meetings: Count = 0
    norm_batches: Count = 0
    origin: Annotated[bytes, packed(32)] = b""
    held: Annotated[tuple[Held, ...], many(parsed(Held), LIST_MAX)] = ()
    rows: Real = 0.0
    scores: Annotated[tuple[GivenScore, ...], many(parsed(GivenScore), SCORES_MAX)] = ()
    standing: Annotated[Standing | None, optional(parsed(Standing))] = None
    is_ending: Annotated[bool, flag] = False
    proof: Proof = b""


class CallProposal(NamedTuple):
    """Its author waits in a call, and means to take the parts of these members."""

    call: Annotated[Call, parsed(Call)]
    members: Annotated[tuple[str, ...], many(_key, LIST_MAX)]
    part: Annotated[CallPart, parsed(CallPart)]


class CallAnswer(NamedTuple):
    """Its author is past a call.

    Attributes:
        parts: those that it has taken; none if it has not made the call.
        was_away: it has skipped that point of the run.
        has_ended: it has taken its last step.
    """

    call: Annotated[Call, parsed(Call)]
    parts: Annotated[tuple[CallPart, ...], many(parsed(CallPart), LIST_MAX)]
    was_away: Annotated[bool, flag]
    has_ended: Annotated[bool, flag]


class Rates(NamedTuple):
    """The lowest and the highest learning rate of a member's steps in one of the `SPANS`."""

    span: Annotated[int, count_to(6)]
    low: Real
    high: Real


class Wild(NamedTuple):
    """Its author's movement was above the limit of `epochs/training/guard.py`.

    Attributes:
        is_dropped, is_kept: what it has done with it, if users are to be warned of that.
    """

    is_dropped: Annotated[bool, flag] = False
    is_kept: Annotated[bool, flag] = False


class Counting(NamedTuple):
    """How a member's updates have counted, as means over its batches; see `gain.py`."""

    weight: Real = 1.0
    staleness: Real = 0.0
    is_adaptive: Annotated[bool, flag] = False


class Note(NamedTuple):
    """Any of these may be empty."""

    proposal: Annotated[CallProposal | None, optional(parsed(CallProposal))] = None
    answer: Annotated[CallAnswer | None, optional(parsed(CallAnswer))] = None
    rates: Annotated[tuple[Rates, ...], many(parsed(Rates), SPANS)] = ()
    first_step: Annotated[tuple[float, ...], many(number, SKETCH_SIZE)] = ()
    wild: Annotated[Wild | None, optional(parsed(Wild))] = None
    counting: Annotated[Counting | None, optional(parsed(Counting))] = None
