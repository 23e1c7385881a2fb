"""Tells an operator what a decision costs, before the running node is asked to take it."""

from __future__ import annotations

from p2pfl.cli.output import echo
from p2pfl.cli.targets import Target
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.support.text import one_line


def announce_costs(target: Target, decision: str, *, as_json: bool = False) -> list[str]:
    """Print the costs as warnings, unless they are for JSON, and return them.

    There is no prompt, since a script may run in a terminal too.

    Args:
        decision: a question of `COST_REQUEST`.
    """
    from p2pfl.storage.state_files import COST_REQUEST

    try:
        answer = target.ask(COST_REQUEST, decision)
    except ConfigError, NetworkError:
        return []  # the decision meets the same fault, and reports it
    costs = [one_line(cost) for cost in answer["costs"]]
    for cost in () if as_json else costs:
        echo(f"warning: {cost}", err=True)
    return costs
