"""The `RosterLedger` on disk; keep it secret, since it has a hash of each row.

A node's own is `questions/ledger` in its state directory. A copy lies beside the privacy budgets,
as `rosters/NODE-ID.ledger`, so that the rows stay bound to their roster when a node with another
state directory reads them. Both have the form of `sums/rules/archive.py`.
"""

from __future__ import annotations

import logging
from pathlib import Path

from p2pfl.config import PrivacyConfig
from p2pfl.errors import StateError
from p2pfl.lan.storage.budget_file import BudgetFile
from p2pfl.lan.storage.questions_folder import QuestionsFolder
from p2pfl.sums.rules.accounts import RosterLedger
from p2pfl.sums.rules.archive import model_of, pack, unpack
from p2pfl.support.atomic_write import atomic_write

log = logging.getLogger(__name__)

LEDGER = "ledger"


class LedgerFiles:
    """The ledger of one node, and those of this user's other nodes.

    What reads raises `StateError` for a damaged ledger, which stops all answers.
    """

    def __init__(self, folder: QuestionsFolder, node: str) -> None:
        self._folder = folder
        self._copy = _copy_of(node)

    def own(self) -> RosterLedger | None:
        """That of this node; None if it has none. After a restored backup, the copy knows more."""
        paths = self._folder.path / LEDGER, self._copy
        found = [_read(path) for path in paths if path is not None and path.exists()]
        return max(
            found, key=lambda one: (len(one.shown), len(one.rows), one.is_exact), default=None
        )

    def others(self) -> list[RosterLedger]:
        """Those of the other nodes."""
        paths = sorted(self._copy.parent.glob("*.ledger")) if self._copy else []
        return [_read(path) for path in paths if path != self._copy]

    def save(self, ledger: RosterLedger) -> None:
        """Store that of this node.

        Raises:
            OSError: it cannot be written.
        """
        data = pack(ledger.model_dump())
        if self._copy is not None:
            with atomic_write(self._copy, private=True) as file:
                file.write(data)
        self._folder.write(LEDGER, data)


def _copy_of(node: str) -> Path | None:
    """None for a user who has no directory of their own."""
    try:
        budgets = BudgetFile.path_of(PrivacyConfig(), node).parent
        budgets.mkdir(mode=0o700, parents=True, exist_ok=True)
        (budgets / "rosters").mkdir(mode=0o700, exist_ok=True)
    except (OSError, StateError):
        log.warning(
            "this user has no writable home, so only this state directory remembers which roster "
            "has summed its rows"
        )
        return None
    return budgets / "rosters" / f"{node}.ledger"


def _read(path: Path) -> RosterLedger:
    try:
        return model_of(RosterLedger, unpack(path.read_bytes(), str(path)), str(path))
    except OSError as error:
        problem = f"{path} cannot be read: {error.strerror}"
    except StateError as error:
        problem = str(error)
    raise StateError(
        f"{problem}; without it, what was summed before is unknown and nothing is answered. Put "
        "it back as it was last written"
    )
