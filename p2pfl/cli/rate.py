"""`p2pfl rate`: changes the learning rate of the whole swarm, while it trains."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

import click

from p2pfl.cli.options import json_option, quiet_option
from p2pfl.cli.retire import reached, report, unreached
from p2pfl.cli.targets import Target, target_option
from p2pfl.support.units import list_text

_RESET = "reset"


def _parsed(_: click.Context, __: click.Parameter, text: str | None) -> float:
    """Return the rate, which is 0 for a reset."""
    if text is None or text.lower() == _RESET:
        return 0.0
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0 < value < math.inf:
        raise click.BadParameter(f"{text!r} is neither a number above 0, as 0.01, nor '{_RESET}'.")
    return value


@click.command(
    epilog="""\b
Examples:
  p2pfl rate 0.01
  p2pfl rate 3e-4 --at anna
  p2pfl rate reset
"""
)
@click.argument("value", metavar=f"RATE|{_RESET}", callback=_parsed)
@target_option
@json_option
@quiet_option
def rate(target: Target, value: float, as_json: bool, quiet: bool) -> None:
    """Set the learning rate of all members; `reset` gives each its own back.

    All members learn of it, also those that return later, and keep it through restarts. It takes
    the place of a task's own rate and of --learning-rate, but is at most ten times as high. A
    schedule goes on from where it is, and scales the new rate. A private node follows, and its
    guarantee stays the same.

    A training loop, a scikit-learn estimator and a task's own learner keep their rates. So does an
    optimizer or a schedule that would not follow rightly. The command fails if nobody follows.
    """
    from p2pfl.storage.state_files import RATE_REQUEST

    answer = target.ask(RATE_REQUEST, repr(value))
    report(answer, _outcome(answer), _doubts(answer), as_json=as_json, quiet=quiet)


def _outcome(answer: Mapping[str, Any]) -> Iterator[str]:
    own = answer["own_rate"] and f"{answer['name']}'s own is {answer['own_rate']:g}"
    undo = (
        f"to undo this: p2pfl rate {format(answer['before'], 'g') if answer['before'] else _RESET}"
    )
    if answer["rate"]:
        yield "; ".join(
            filter(None, (f"the swarm's learning rate is {answer['rate']:g}", own, undo))
        )
    else:
        parts = "each member has its own learning rate", own, answer["before"] and undo
        yield "; ".join(filter(None, parts))
    yield from reached(answer)


def _doubts(answer: Mapping[str, Any]) -> Iterator[str]:
    others = list(answer["keeping_own"])
    if why := answer.get("why_own"):  # a desk may have asked an earlier release
        others.remove(answer["name"])
        yield f"it has no effect at {answer['name']}, since {why}"
    if names := list_text(others, 20):
        yield f"it has no effect at {names}; `p2pfl status` of that member says why"
    if not answer["rate"]:  # whoever cannot follow has its own rate anyway
        answer = {**answer, "unable": []}
    so = "so the rate stays as it is at {}; upgrade p2pfl there, or restart with --learning-rate"
    yield from unreached(answer, so, "an earlier release or another mode")
    if answer["keeping_own"] or answer["unable"]:
        yield "a member that keeps a much higher rate pulls the model towards its own data"
