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
from p2pfl.products.roster.questions_folder import QuestionsFolder
from p2pfl.products.sums.rules.accounts import RosterLedger
from p2pfl.products.sums.rules.archive import model_of, pack, unpack
from p2pfl.storage.budget_file import BudgetFile
from p2pfl.support.atomic_write import write_private
from p2pfl.support.presence import exists

log = logging.getLogger(__name__)

LEDGER = "ledger"


class LedgerFiles:
    """The ledger of one node, and those of this user's other nodes.

    What reads raises `StateError` for a damaged ledger, which stops all answers.
    """

    def __init__(self, folder: QuestionsFolder, node: str) -> None:
        self._folder = folder
        self._node = node
        self._copy = _copy_of(node)

    def own(self) -> RosterLedger | None:
        """That of this node; None if it has none."""
        return own_ledger(self._folder, self._node)

    def others(self) -> list[RosterLedger]:
        """Those of the other nodes."""
        return [_read(path) for path in _copies() if path.stem != self._node]

    def save(self, ledger: RosterLedger) -> None:
        """Store that of this node.

        Raises:
            OSError: it cannot be written.
        """
        data = pack(ledger.model_dump())
        if self._copy is not None:
            write_private(self._copy, data)
        self._folder.write(LEDGER, data)


def own_ledger(folder: QuestionsFolder, node: str) -> RosterLedger | None:
    """Return a node's ledger, if it has one. After a restored backup, the copy knows more."""
    paths = folder.path / LEDGER, *(path for path in _copies() if path.stem == node)
    found = [_read(path) for path in paths if exists(path)]
    return max(found, key=lambda one: (len(one.shown), len(one.rows), one.is_exact), default=None)


def user_ledgers() -> dict[str, RosterLedger]:
    """Return the ledgers of all nodes of this user, by their ids."""
    return {path.stem: _read(path) for path in _copies()}


def _folder_of_copies() -> Path:
    return BudgetFile.path_of(PrivacyConfig(), "any").with_name("rosters")


def _copies() -> list[Path]:
    try:
        return sorted(_folder_of_copies().glob("*.ledger"))
    except OSError, StateError:  # `_copy_of` warns of it
        return []


def _copy_of(node: str) -> Path | None:
    """None for a user who has no directory of their own."""
    try:
        folder = _folder_of_copies()
        for one in (folder.parent, folder):
            one.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError, StateError:
        log.warning(
            "this user has no writable home, so only this state directory remembers which roster "
            "has summed its rows"
        )
        return None
    return folder / f"{node}.ledger"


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
