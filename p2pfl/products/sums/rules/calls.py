"""The questions of `node.sum`, which every site asks by itself.

The n-th call with a name meets the n-th call with that name at every other site. So the question
has no asker and no nonce, and all sites arrive at the same one.
"""

from __future__ import annotations

from collections.abc import Iterable

from p2pfl.errors import SumError
from p2pfl.products.sums.rules.archive import Record
from p2pfl.products.sums.rules.messages import Request, arguments_text
from p2pfl.products.sums.rules.question import Plan, Program, Question, Result, Values

PROGRAM = "sum"
NAME_MAX = 200
TOTAL = "total"
"""In the result of a call, until its caller has taken it."""
TAKEN = Result("the total has gone to the program that called node.sum", {})
_TURN_MAX = 2**53


def is_call(request: Request) -> bool:
    """Whether a question is one of `node.sum`."""
    return request.program == PROGRAM


def plan(name: str, values: Values) -> Plan:
    """One sum of (d,) values."""

    def program() -> Program:
        total = yield values
        return Result(
            "the total waits for the program that called node.sum", {TOTAL: total.tolist()}
        )

    return Plan((_title(name),), {}, program)


def turns(roster: bytes, name: str, records: Iterable[Record]) -> tuple[Record | None, Request]:
    """The last sum of a name that has ended, and the one that a call joins after that."""
    ended: dict[int, Record] = {}
    opened = []
    for record in records:
        called, turn = _parsed(record.request)
        if called == name and record.request.roster == roster:
            if record.end:
                ended[turn] = record
            else:
                opened.append(turn)
    last = max(ended, default=0)
    turn = min((turn for turn in opened if turn > last), default=last + 1)
    arguments = arguments_text(Question(PROGRAM, {"name": name, "turn": turn}))
    return ended.get(last), Request(roster, "", "", PROGRAM, arguments, b"")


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
        case {"name": str(name), "turn": int(turn)} if 0 < turn < _TURN_MAX:
            return name[:NAME_MAX], turn
    return "", 0
