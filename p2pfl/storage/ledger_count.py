"""A state directory's note of how many noisy releases its privacy ledger has recorded.

That count never falls, so a ledger with fewer is an older copy. The marks of the models cannot show
this, since some state a limit, or the epsilon of another budget.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.support.atomic_write import write_private
from p2pfl.support.files import read_bounded

if TYPE_CHECKING:
    from p2pfl.core.privacy.budget import Ledger

_FILE = "ledger-count.json"
_BYTES_MAX = 1024


def keep(directory: Path, ledger_id: str, ledger: Ledger) -> None:
    """Note the count of a ledger that has just been saved."""
    note = {"format": 1, "ledger": ledger_id, "releases": _releases(ledger)}
    # the ledger has the step, so a full disk here need not stop the training
    with suppress(OSError):
        write_private(directory / _FILE, json.dumps(note))


def is_rolled_back(directory: Path, ledger_id: str, ledger: Ledger) -> bool:
    """Whether this ledger is known to have had more releases than it has now."""
    try:
        note = json.loads(read_bounded(directory / _FILE, _BYTES_MAX))
        return bool(note["ledger"] == ledger_id and note["releases"] > _releases(ledger))
    except OSError, ValueError, TypeError, LookupError, RecursionError:
        return False


def _releases(ledger: Ledger) -> int:
    return sum(sum(cohort.spent.values()) for cohort in ledger.cohorts)
