"""How a run is cut into rounds, and with which weights a round's updates are added.

    R = min(ceil(max S_i / K), min S_i)             rounds, for n members with S_i steps
    x += (g / n) sum_i (mean e / e_i) u_i           g = clamp(20 / K, 1, n)

u_i is member i's update, and e_i the sum of its learning rates in the round. With short rounds this
is the plain sum, so that nobody's steps are divided by n. The factor gives all members the same
pull, whatever their steps (Wang et al., "FedNova", arXiv:2007.07481): a short fine-tuning on skewed
data collapses if one pulls slightly harder. Running statistics are averaged.

The sum acts like n times the learning rate. Adam bears that, since its rate bounds its steps, but
SGD at a usual rate diverges. So a run may average instead, with g = 1.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from p2pfl.lockstep.rules.notes import RoundNote, RoundPlan, RoundSeat, RoundUpdate, Term

_ROUND_STEPS = 5
_LONG_ROUND_STEPS = 10
_LONG_RUN_STEPS = 200
"""From here on, two members lose nothing by long rounds; more members do."""
_REACH_STEPS = 20
"""A round moves the model by at most so many steps' worth, unless one member takes more."""
_FACTOR_MAX = 1000.0
"""An update at a far lower rate than the others' is mostly rounding error."""


def make_plan(notes: Sequence[RoundNote]) -> RoundPlan:
    """The plan for these members; of the lengths that they ask for a round, the longest holds."""
    steps = [note.steps for note in notes]
    is_long = len(notes) <= 2 and max(steps) >= _LONG_RUN_STEPS
    usual = _LONG_ROUND_STEPS if is_long else _ROUND_STEPS
    round_steps = max(note.round_steps for note in notes) or usual
    rounds = min(-(-max(steps) // round_steps), *steps)
    seats = sorted((RoundSeat(n.node, n.name, n.steps) for n in notes), key=lambda seat: seat.node)
    return RoundPlan(max(note.run for note in notes), rounds, tuple(seats))


def is_lopsided(plan: RoundPlan) -> bool:
    """Whether one step of a member pulls as hard as more than a long round of another."""
    steps = [seat.steps for seat in plan.seats]
    return max(steps) > _LONG_ROUND_STEPS * min(steps)


def steps_of_round(steps_left: int, rounds_left: int) -> int:
    """A member spreads its steps evenly, so schedules of one shape stay in step by themselves."""
    return max((2 * steps_left + rounds_left) // (2 * rounds_left), 1)


def total_factor(plan: RoundPlan, last: Sequence[Term], *, adds: bool) -> float:
    """Estimate how many times the next round adds a change that all members make alike.

    Args:
        last: the terms of the previous round; without all of them, rates are taken to be equal.
    """
    if len(last) < len(plan.seats):
        updates = (
            RoundUpdate(b"", 0, seat.steps, seat.steps, sets_pace=True) for seat in plan.seats
        )
        last = [Term(seat, update, is_stand_in=False) for seat, update in enumerate(updates)]
    return math.fsum(trained for trained, _ in factors(plan, last, adds=adds))


def factors(plan: RoundPlan, terms: Sequence[Term], *, adds: bool) -> list[tuple[float, float]]:
    """For each term, the factor of its trained values and that of its running statistics."""
    count = len(plan.seats)
    round_steps = sum(seat.steps for seat in plan.seats) / (count * plan.rounds)
    gain = min(max(_REACH_STEPS / round_steps, 1), count) if adds else 1
    share = gain / count
    fresh = [term.update for term in terms if not term.is_stand_in]
    moving = [update for update in fresh if update.rates]
    pace = [update for update in moving if update.sets_pace] or moving
    mean = math.fsum(update.rates for update in pace) / max(len(pace), 1)
    return [
        (
            share * (min(mean / term.update.rates, _FACTOR_MAX) if term.update.rates else 1),
            0.0 if term.is_stand_in else 1 / len(fresh),
        )
        for term in terms
    ]
