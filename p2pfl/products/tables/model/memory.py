"""What a site remembers of its rows from one start to the next, and the file that holds it.

The file has hashes of the rows and no cell. Whoever can guess a row can still test it against them,
so only the owner may read the file.
"""

from __future__ import annotations

import json
import logging
import zipfile
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from p2pfl.errors import StateError, WireError
from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.products.tables.model.history import ENTRY, RowHistory
from p2pfl.products.tables.model.holdout import Hashes
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.support.atomic_write import atomic_write
from p2pfl.support.records import CELL_ROWS

log = logging.getLogger(__name__)

FILE = "rows.npz"
_VERSION = 1


@dataclass(frozen=True, eq=False)
class RowMemory:
    """The history of a site's rows, and the summary of them that it published last.

    Attributes:
        summarized: the hashes, with the labels, of the rows that the summary covers; none if they
            were lost with a damaged file.
        people: whose those rows are.
    """

    history: RowHistory = field(default_factory=RowHistory)
    summary: Summary | None = None
    summarized: Hashes = field(default_factory=lambda: np.empty(0, np.uint64))
    people: People = EACH_ROW

    def stands_for(self, summary: Summary, hashes: Hashes, people: People) -> bool:
        """Whether the earlier summary stays, since this one of these rows would give a few away."""
        if self.summary is None:
            return False
        if self.summarized.size and len(people.ids) > len(self.people.ids):
            return False  # it has counted rows, and may name what only one person has
        # one that was recovered from the published documents lacks the names of ignored columns
        summary, earlier = summary.naming_only(()), self.summary.naming_only(())
        if not self.summarized.size and summary.pack() == earlier.pack():
            return False  # it gives nothing away, and makes the rows known again
        outline = summary.withheld().model_copy(update={"rows": earlier.rows})
        return 0 < self.changed_people(hashes, people) < CELL_ROWS and outline == earlier.withheld()

    def changed_people(self, hashes: Hashes, people: People) -> int:
        """In how many people these rows differ from the summary's, as far as that is sure."""
        if self.summary is not None and not self.summarized.size:
            most_rows = [np.unique(one, return_counts=True)[1].max() for one in people.ids]
            return max(abs(len(hashes) - self.summary.rows) // int(max(most_rows, default=1)), 1)
        is_new = np.isin(hashes, self.summarized, assume_unique=True, invert=True)
        is_gone = np.isin(self.summarized, hashes, assume_unique=True, invert=True)
        if len(people.ids) != len(self.people.ids):
            return max(people.count(is_new), self.people.count(is_gone))
        both = People(tuple(map(np.concatenate, zip(people.ids, self.people.ids, strict=True))))
        return both.count(np.r_[is_new, is_gone])


def save_memory(state_dir: Path, memory: RowMemory) -> None:
    """Store it; a failure is only logged, since the rows are mostly drawn the same way again."""
    history = memory.history
    about = {
        "version": _VERSION,
        "share": history.share,
        "is_partial": history.is_partial,
        "untraced": history.untraced,
    }
    try:
        with atomic_write(state_dir / FILE, private=True) as file:
            np.savez(
                file,
                about=json.dumps(about),
                entries=history.entries,
                retired=history.retired,
                is_scored=history.is_scored,
                summary=np.frombuffer(memory.summary.pack() if memory.summary else b"", np.uint8),
                summarized=memory.summarized,
                people=np.array(memory.people.ids, np.uint64),
            )
    except OSError as error:
        log.warning("cannot note the rows that are trained on in %s: %s", state_dir, error.strerror)


def load_memory(state_dir: Path) -> RowMemory | None:
    """What `save_memory` has stored; None if there is nothing, or if it is damaged.

    Raises:
        StateError: a later release wrote it.
    """
    path = state_dir / FILE
    try:
        with path.open("rb") as file, np.load(file, allow_pickle=False) as arrays:
            about = dict(json.loads(str(arrays["about"])))
            if about.pop("version") != _VERSION:
                raise StateError(f"{path} was written by a later release of p2pfl; upgrade")
            entries, is_scored = arrays["entries"], arrays["is_scored"]
            if entries.dtype != ENTRY or len(is_scored) > len(entries):
                raise ValueError("its arrays do not fit")
            history = RowHistory(entries, arrays["retired"], is_scored=is_scored, **about)
            summary = arrays["summary"].tobytes()
            summarized, people = arrays["summarized"], People(tuple(arrays.get("people", ())))
            if any(one.shape != summarized.shape for one in people.ids):
                raise ValueError("its arrays do not fit")
            return RowMemory(
                history, Summary.unpack(summary) if summary else None, summarized, people
            )
    except FileNotFoundError, NotADirectoryError:
        return None
    except StateError:
        raise
    except OSError, ValueError, LookupError, TypeError, EOFError, WireError, zipfile.BadZipFile:
        log.warning("%s is damaged, so it is not known which rows were trained on before", path)
        return None
