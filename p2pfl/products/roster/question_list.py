"""The questions of a roster site as plain values, for `p2pfl questions` and the join page."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from p2pfl.errors import StateError
from p2pfl.products.roster.questions_folder import QuestionsFolder, Status
from p2pfl.products.sums.rules import wording
from p2pfl.products.sums.rules.archive import Record


def listing(folder: QuestionsFolder, on_damaged: Callable[[str], None]) -> dict[str, Any]:
    """Describe all questions of a site.

    Args:
        on_damaged: is told a sentence on each question that cannot be read, and is left out.

    Raises:
        StateError: the node's status cannot be read.
    """
    status = folder.status()
    is_running = folder.is_served()
    if not is_running:
        status = status.model_copy(update={"waiting": {}, "notes": [], "unheard": []})
    return {
        "is_running": is_running,
        "limits": status.limits,
        "notes": status.notes,
        "unheard": status.unheard,
        "questions": [entry(record, status) for record in _records(folder, on_damaged)],
    }


def entry(record: Record, status: Status) -> dict[str, Any]:
    """Describe one question in plain values."""
    waiting = None if record.end else status.waiting.get(record.number)
    state = "approved" if record.is_approved else "unapproved"
    if record.end:
        state = "result" if record.has_result else "ended"
    return {
        "number": record.number,
        "program": record.request.program,
        "title": record.words[0],
        "description": record.words[1:],
        "asker": record.asker,
        "asked_at": record.asked_at,
        "state": state,
        "standing": wording.standing(record, waiting),
        "missing": waiting.sites if waiting else (),
        "is_outdated": record.number in status.outdated,
        "sums": record.sums,
        "warnings": record.warnings,
    }


def _records(folder: QuestionsFolder, on_damaged: Callable[[str], None]) -> Iterator[Record]:
    for number in folder.archive.numbers():
        try:
            yield folder.archive.record(number)
        except StateError as error:
            on_damaged(f"question {number} is left out: {error}")
