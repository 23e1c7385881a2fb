"""How a run in rounds is cut up, and how much each update counts.

    R = min(ceil(max S_i / K), min S_i)       rounds left, for n members with S_i steps left
    x += (g / n) sum_i (mean k / k_i) u_i     g = clamp(20 / mean k, 1, n)

Member i takes k_i = S_i / R steps from the common model x, and u_i is their sum. The factor gives
all members the same pull, whatever their steps (Wang et al., "FedNova", arXiv:2007.07481): a short
fine-tuning on skewed data collapses if one pulls slightly harder.

With short rounds the gain g makes this the plain sum, which acts like n times the learning rate.
Adam bears that, since its rate bounds its steps. SGD diverges, and so gets g = 1.

A round is named by the progress at its end, which its updates state as `LogEntry.reached`. Between
two rounds all members hold the same updates, so all plan the same next round without a message.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from statistics import fmean
from typing import NamedTuple

from p2pfl.epochs.rules.model.update import LogEntry
from p2pfl.epochs.rules.plan.progress import DONE, STARTS_PER_INCARNATION, Work

_ROUND_STEPS = 5
LONG_ROUND_STEPS = 10
_LONG_RUN_STEPS = 200
"""From here on, two members lose nothing by long rounds; more members do."""
_REACH_STEPS = 20
"""A round moves the model by at most so many steps' worth, unless one member takes more."""


class Round(NamedTuple):
    """One member's part in a round.

    Attributes:
        steps: k_i, which it takes.
        end: the progress after the round.
        share: 1 / n.
        weight: the factor on its update, without the gain.
    """

    steps: int
    end: int
    share: float
    weight: float
    gain: float


def taking_part(work: dict[str, Work], me: str, members: int) -> dict[str, Work]:
    """Leave out seats without steps, once `members` have sent a round, or at first have greeted.

    A seat outlasts its loop, so one that has left or was refused would hold up every round.
    Namesakes stay, since they may be members that have lost their state.
    """
    in_rounds = [one for one in work.values() if one.seat.is_in_rounds]
    trained = [one.seat.name for one in in_rounds if one.reached]
    greeted = [one.seat.name for one in in_rounds if one.reached or one.has_joined]
    names = trained if len(trained) >= members else greeted
    if len(names) < members:
        return work
    kept = {key for key, one in work.items() if one.batches or one.seat.name in names} | {me}
    return {key: one for key, one in work.items() if key in kept}


def next_round(
    me: str,
    steps_left: int,
    work: Mapping[str, Work],
    entries: Collection[LogEntry],
    *,
    round_steps: int,
    latest_end: int,
) -> Round:
    """Plan a member's next round, from the `work` and the `entries` in the common model.

    Args:
        round_steps: K; 0 for the default.
        latest_end: that of the latest round that any member has sent.
    """
    # A restarted script takes all its steps again, so only those since its start count.
    taken = {key: _batches_since_start(one, entries) for key, one in work.items()}
    left = {key: max(one.plan - taken[key], 1) for key, one in work.items()}
    left[me] = max(steps_left, 1)
    is_long = len(work) <= 2 and max(one.plan for one in work.values()) >= _LONG_RUN_STEPS
    round_steps = round_steps or (LONG_ROUND_STEPS if is_long else _ROUND_STEPS)
    rounds = min(-(-max(left.values()) // round_steps), *left.values())
    reached = max(one.reached for one in work.values())
    if latest_end > reached:  # it was planned without the steps that a restart has brought
        rounds = round((DONE - reached) / (latest_end - reached))
    steps = {key: max((2 * count + rounds) // (2 * rounds), 1) for key, count in left.items()}
    # a restarted member's rounds may be far longer, which must not lengthen the others' updates
    usual = [steps[key] for key, one in work.items() if one.batches == taken[key]]
    mean = fmean(usual or steps.values())
    return Round(
        steps=steps[me],
        end=reached + (DONE - reached) // rounds,
        share=1 / len(work),
        weight=mean / steps[me] / len(work),
        gain=min(max(_REACH_STEPS / mean, 1), len(work)),
    )


def _batches_since_start(work: Work, entries: Collection[LogEntry]) -> int:
    first = work.seat.incarnation * STARTS_PER_INCARNATION
    return sum(one.batches for one in entries if one.author == work.seat.key and one.start >= first)
