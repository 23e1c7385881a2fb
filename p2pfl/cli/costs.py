"""Tells an operator what a decision costs, before the running node is asked to take it."""

from __future__ import annotations

from pathlib import Path

from p2pfl.cli.output import echo
from p2pfl.errors import ConfigError, StateError
from p2pfl.support.text import one_line


def announce_costs(state_dir: Path, decision: str, *, as_json: bool = False) -> list[str]:
    """Print the costs as warnings, unless they are for JSON, and return them.

    There is no prompt, since a script may run in a terminal too.

    Args:
        decision: a question of `COST_REQUEST`.
    """
    from p2pfl.storage.state_files import COST_REQUEST, ask_question

    try:
        answer = ask_question(state_dir / COST_REQUEST, decision)
    except ConfigError, StateError, OSError:
        return []  # the decision meets the same fault, and reports it
    costs = [one_line(cost) for cost in answer["costs"]] if answer else []
    for cost in () if as_json else costs:
        echo(f"warning: {cost}", err=True)
    return costs
