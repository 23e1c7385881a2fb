"""What the dashboard shows of a roster's questions.

Any member of the swarm can read a dashboard, the host too. So it has only what the sites publish
anyway (`sums.rules.messages`): the question as it was asked, who asked, and who has approved. A
warning, a result and the reason for a failure depend on rows, and stay in the state directory.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from p2pfl.errors import SumError
from p2pfl.products.sums.rules import calls
from p2pfl.products.sums.rules.archive import Record
from p2pfl.products.sums.rules.messages import Request
from p2pfl.products.sums.rules.wording import Waiting
from p2pfl.products.sums.service import Sums
from p2pfl.support.text import LINE_MAX, one_line
from p2pfl.support.units import and_list, list_text

_SHOWN = 20
_PROGRAMS = {"stats": "statistics", "regress": "a regression", "train": "training a model"}
_ENDS = {
    "done": "all sites have answered",
    "left": "this site has left it",
    "followed": "another site has left it",
}


def roster_view(sums: Sums) -> dict[str, Any]:
    """Return the entry `roster` of the view: the ids of its sites, and the newest questions.

    Both are empty while the sites are still agreeing on their roster.
    """
    if sums.roster is None:
        return {"sites": [], "questions": []}
    overview = sums.overview
    newest = sorted(overview.records, reverse=True)[:_SHOWN]
    return {
        "sites": sorted(sums.roster.names),
        "questions": [_entry(overview.records[at], overview.waiting.get(at)) for at in newest],
    }


def _entry(record: Record, waiting: Waiting | None) -> Mapping[str, Any]:
    return {
        "number": record.number,
        "title": _title(record.request),
        "asker": record.request.asker or None,  # a study's own questions have none
        "is_open": not record.end,
        "standing": _standing(record, waiting),
    }


def _title(request: Request) -> str:
    """From the request alone; a record's own title also quotes the spec, which a host may lack."""
    title = _PROGRAMS.get(request.program) or calls.title(request)
    with suppress(SumError):
        columns = request.question().arguments.get("columns")
        if isinstance(columns, list) and columns:
            title += f" of {list_text([str(one) for one in columns])}"
    return one_line(title)[:LINE_MAX]


def _standing(record: Record, waiting: Waiting | None) -> str:
    if record.end:
        return _ENDS[record.end]
    if record.answers:
        return "is being answered"
    missing = [] if record.secret else ["this site"]
    missing += waiting.sites if waiting else ()
    return f"waits for the approval of {and_list(missing)}" if missing else "is approved by all"
