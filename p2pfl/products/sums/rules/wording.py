"""What secure sums hide and what they do not, and how a question stands, in plain words."""

from __future__ import annotations

import math
from datetime import UTC, datetime
from typing import Literal, NamedTuple

from p2pfl.core.privacy import privacy
from p2pfl.core.privacy.budget import Budget, weakened
from p2pfl.products.sums.rules.archive import Record
from p2pfl.products.sums.rules.calls import is_call
from p2pfl.products.sums.rules.question import Roster
from p2pfl.support.units import and_list

DELTA = 1e-5
"""At which a site without a budget of its own states the epsilon of a question."""
_LATE_S = 10.0

AGAIN = (
    "The difference from the earlier answer shows the totals of the new rows, and so one site's "
    "own if only that site has any."
)
EXACT = (
    "Totals are exact and no privacy guarantee: they show what only one site or row has, and a "
    "site that lies can read rows."
)


class Waiting(NamedTuple):
    """The names of the other sites that an open question waits for, and for what."""

    what: Literal["approval", "answer"]
    sites: tuple[str, ...]


def limits(me: str, roster: Roster, budget: Budget | None) -> list[str]:
    """Who sees what of a site, a sentence or two a line."""
    others = [name for site, name in roster.names.items() if site != me]
    all_others = "both others" if len(others) == 2 else f"all {len(others)} others"
    return [
        f"with {and_list(others)}. The host and all others see the questions, who approves, and "
        "the sizes and times of answers, but no figure.",
        f"These sites see totals over all {len(roster.names)}. Sites that join forces see the "
        f"total of the rest: {all_others} together see yours.",
        EXACT if budget is None else _guarantee(roster, budget),
    ]


def noise_text(releases: privacy.Steps, roster: Roster, delta: float) -> str:
    """What one question with these noised sums costs a row."""
    alone = privacy.epsilon(weakened(releases, roster.honest), delta)
    both = _epsilons(privacy.epsilon(releases, delta), delta, roster.colluding, alone)
    return f"This question alone gives each row {both}"


def dating(record: Record, *, is_outdated: bool) -> str:
    """Say when a question has ended, and whether this site's rows have changed since."""
    day = datetime.fromtimestamp(record.changed_at, UTC).strftime("%Y-%m-%d %H:%M UTC")
    if not is_outdated:
        return f"Answered on {day}, from the rows that the sites had then."
    return (
        f"This is an earlier answer, of {day}. This site's rows have changed since, and the new "
        "rows are not in it."
    )


def standing(record: Record, waiting: Waiting | None) -> str:
    """How a question stands; `waiting` is None where that is not known."""
    if record.end:
        return "has its result" if record.has_result else f"has no result: {record.reason}"
    missing = list(waiting.sites) if waiting else []
    if not record.is_approved:
        own = "a call of node.sum at this site" if is_call(record.request) else "your approval"
        is_last = not missing or record.secret
        return f"waits for {own}" + ("" if is_last else f", and for {and_list(missing)}")
    if waiting is None or not missing:
        return "is approved here"
    if waiting.what == "approval":
        return f"waits for the approval of {and_list(missing)}"
    return f"waits for {and_list(missing)} to answer sum {record.sums + 1}"


def progress(record: Record, waiting: Waiting | None, now: float) -> str:
    """As `standing`, but it names the sites that have not answered only once they are late."""
    if record.answers and not record.end and now - record.changed_at < _LATE_S:
        return f"is at sum {record.sums + 1}"
    return standing(record, waiting)


def _guarantee(roster: Roster, budget: Budget) -> str:
    """For the whole budget, under the weakest roster that it was or will be spent with."""
    earlier = budget.ledger.shared
    honest = max([roster.honest, *(one.honest for one in earlier)])
    colluding = min([roster.colluding, *(one.colluding for one in earlier)])
    delta = budget.config.delta
    epsilon = max(budget.config.epsilon or 0.0, budget.spent)
    sigma = privacy.sigma_for(epsilon, delta, 1)
    alone = privacy.epsilon({(1.0, sigma / math.sqrt(honest)): 1}, delta)
    return f"Each row has {_epsilons(epsilon, delta, colluding, alone)}"


def _epsilons(epsilon: float, delta: float, colluding: int, alone: float) -> str:
    stated = f"epsilon {privacy.round_up(epsilon):g} (delta {delta:g})"
    if privacy.round_up(alone) <= privacy.round_up(epsilon):
        return f"{stated}, even if all other sites lie or give their noise away."
    who = "site lies or gives its" if colluding == 1 else "sites lie or give their"
    return (
        f"{stated} while at most {colluding} other {who} noise away, and "
        f"{privacy.round_up(alone):g} if all do."
    )
