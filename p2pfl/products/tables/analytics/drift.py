"""Tests whether the rows that are added to a site's table differ from those that it had.

A column has drifted if some share of its new rows is off by more than chance allows, and by a tenth
at least: that of missing values, or one that its kind compares (`ColumnSummary.changes`).

The baseline is kept in the state directory, so rows that came while the node was stopped count too.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import msgpack
import numpy as np

from p2pfl.errors import WireError
from p2pfl.products.tables.analytics.findings import DRIFTS_MAX, Drift
from p2pfl.products.tables.columns.limits import ROWS_MAX
from p2pfl.products.tables.columns.people import People
from p2pfl.products.tables.columns.table import Column, Table
from p2pfl.products.tables.kinds.protocol import ColumnSummary
from p2pfl.products.tables.model.holdout import Hashes
from p2pfl.products.tables.spec.summary import Summary
from p2pfl.support.atomic_write import write_private
from p2pfl.support.files import read_bounded
from p2pfl.support.records import CELL_ROWS, Record

log = logging.getLogger(__name__)

BASELINE = "drift-baseline.msgpack"
TESTED_ROWS = 30
"""New rows are tested once they are so many, and of `CELL_ROWS` people."""
ABSORBED_ROWS = 200
"""New rows become part of the baseline once they are so many."""
SHOWN_S = 7 * 86_400.0

_DISTANCE_MIN = 0.1
_FALSE_ALARMS = 0.01
"""The chance of one in a whole table."""
_FILE_BYTES_MAX = 8 * ROWS_MAX + (16 << 20)


class _Baseline(Record):
    """The table with which new rows are compared, and the result of the last test."""

    version: Literal[1] = 1
    reading: str
    summary: Summary
    drifts: tuple[Drift, ...] = ()
    tested_at: float = 0.0


class DriftWatch:
    """Follows one site's table.

    Args:
        state_dir: holds the baseline.
    """

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / BASELINE
        self._baseline: _Baseline | None = None
        self._hashes: Hashes = np.empty(0, np.uint64)

    def drifts(self, now: float) -> tuple[Drift, ...]:
        """The result of the last test, unless it is older than `SHOWN_S`; `now` in Unix seconds."""
        if self._baseline is None or now - self._baseline.tested_at > SHOWN_S:
            return ()
        return self._baseline.drifts

    def update(
        self, table: Table, hashes: Hashes, summary: Summary, reading: str, now: float
    ) -> None:
        """Test the table's new rows; blocks.

        Args:
            hashes, summary: of its rows.
            reading: the options with which it was read; other ones begin a new baseline.
        """
        baseline = self._baseline or self._load()
        if baseline is None or baseline.reading != reading:
            self._save(_Baseline(reading=reading, summary=summary), hashes)
            return
        new = np.flatnonzero(np.isin(hashes, self._hashes, invert=True))
        if len(new) < TESTED_ROWS or not table.people.are_enough(new):
            return
        drifts = find_drifts(baseline.summary, table.take(new))
        baseline = baseline.model_copy(update={"drifts": drifts, "tested_at": now})
        if len(new) < ABSORBED_ROWS:
            self._save(baseline, self._hashes)
        else:
            self._save(baseline.model_copy(update={"summary": summary}), hashes)

    def _load(self) -> _Baseline | None:
        try:
            packed, hashes = msgpack.unpackb(read_bounded(self._path, _FILE_BYTES_MAX))
            self._hashes = np.frombuffer(hashes, "<u8")
            self._baseline = _Baseline.unpack(packed)
        except FileNotFoundError:
            return None
        except OSError, ValueError, TypeError, msgpack.UnpackException, WireError:
            log.warning("%s cannot be read; drift is measured from the present rows", self._path)
        return self._baseline

    def _save(self, baseline: _Baseline, hashes: Hashes) -> None:
        self._baseline = baseline
        self._hashes = hashes
        try:
            write_private(
                self._path, msgpack.packb((baseline.pack(), hashes.astype("<u8").tobytes()))
            )
        except OSError as error:
            log.warning("%s is not saved: %s", self._path, error.strerror)


def find_drifts(before: Summary, new: Table) -> tuple[Drift, ...]:
    """The columns, the label among them, in which a table of new rows differs from a summary."""
    assert new.label is not None
    pairs: list[tuple[ColumnSummary, Column]] = [(before.label, new.label)]
    pairs += [
        (old, new.features[key]) for key, old in before.features.items() if key in new.features
    ]
    chance = _FALSE_ALARMS / len(pairs)
    found = (next(_drifts(old, column, chance, new.people), None) for old, column in pairs)
    return tuple(drift for drift in found if drift is not None)[:DRIFTS_MAX]


def _drifts(old: ColumnSummary, new: Column, chance: float, people: People) -> Iterator[Drift]:
    is_missing = new.is_missing
    rows = len(is_missing)
    known = rows - int(is_missing.sum())
    old_rows = old.rows + old.missing
    if old_rows >= CELL_ROWS:
        before = old.missing / old_rows
        after = 1 - known / rows
        if abs(after - before) > _limit(old_rows, rows, chance):
            yield Drift(column=new.name, rows=rows, figure="missing", before=before, after=after)
    if old.kind == new.kind and min(old.rows, people.count(~is_missing)) >= CELL_ROWS:
        for change in old.changes(new, _limit(old.rows, known, chance), people):
            yield Drift(column=new.name, rows=rows, **change._asdict())


def _limit(old_rows: int, new_rows: int, chance: float) -> float:
    """The Kolmogorov-Smirnov distance that two samples of one source exceed with this chance."""
    critical = math.sqrt(-math.log(chance / 2) / 2 * (1 / old_rows + 1 / new_rows))
    return max(critical, _DISTANCE_MIN)
