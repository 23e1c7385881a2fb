"""The questions of `node.sum`, which every site asks by itself.

The n-th call with a name meets the n-th call with that name at every other site. So the question
has no asker and no nonce, and all sites arrive at the same one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from p2pfl.core.sums.archive import Record
from p2pfl.core.sums.messages import Request, arguments_text
from p2pfl.core.sums.question import Plan, Program, Question, Result, Values
from p2pfl.errors import SumError

PROGRAM = "sum"
NAME_MAX = 200


def is_call(request: Request) -> bool:
    """Whether a question is one of `node.sum`."""
    return request.program == PROGRAM


def plan(name: str, values: Values, on_total: Callable[[Values], None]) -> Plan:
    """One sum of (d,) values; its total is handed over, and not stored."""

    def program() -> Program:
        on_total((yield values))
        return Result("the total has gone to the program that called node.sum", {})

    return Plan((_title(name),), {}, program)


def next_request(roster: bytes, name: str, records: Iterable[Record]) -> Request:
    """The question that a call joins: the first open one after all that have ended."""
    ended = 0
    opened = []
    for record in records:
        called, turn = _parsed(record.request)
        if called == name and record.request.roster == roster:
            if record.end:
                ended = max(ended, turn)
            else:
                opened.append(turn)
    turn = min((turn for turn in opened if turn > ended), default=ended + 1)
    arguments = arguments_text(Question(PROGRAM, {"name": name, "turn": turn}))
    return Request(roster, "", "", PROGRAM, arguments, b"")


def title(request: Request) -> str:
    """Of any question, before it is planned."""
    name, _ = _parsed(request)
    return _title(name) if name else request.program


def _title(name: str) -> str:
    return f"the sum '{name}' of the sites' own programs"


def _parsed(request: Request) -> tuple[str, int]:
    """The name and the turn of a call; an empty name for anything else."""
    try:
        arguments = request.question().arguments if is_call(request) else {}
    except SumError:
        return "", 0
    match arguments:
        case {"name": str(name), "turn": int(turn)}:
            return name[:NAME_MAX], turn
    return "", 0
