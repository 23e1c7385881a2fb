"""The event journal: an SQLite file with one table per event type and one row per event.

    record(event)     event loop: appends to a buffer
    flush()           worker thread: one transaction, twice a second and at shutdown; after ten
                      minutes only every ten seconds, to reduce disk wear
    read(), events()  any process, even while the node writes

The journal never stops or slows the node. Events that overflow the buffer are dropped and counted;
a damaged file, or one with a later schema, is moved aside; a full disk logs a warning. Flushed
events survive SIGKILL (https://sqlite.org/wal.html); a power cut may lose the latest events but
does not corrupt the file.

Tables are derived from `p2pfl.core.events`: `MemberChanged` is `member_changed`, its columns are
`id`, `wall` (seconds since 1970) and the fields; a mapping is JSON text, NaN and None are NULL. A
field that a later version adds has a default, and becomes a column of an older file; every other
change needs a new `SCHEMA`, and a conversion as in `journal_of_0_1.py`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import re
import sqlite3
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import MISSING, dataclass, fields
from functools import cache
from pathlib import Path
from threading import Lock
from typing import Any, get_args, get_origin, get_type_hints

import numpy as np
from pydantic import BaseModel, Json, ValidationError, create_model

from p2pfl.core.events import Event, Fault
from p2pfl.errors import ConfigError, StateError
from p2pfl.support.presence import is_file
from p2pfl.support.system import make_file
from p2pfl.support.text import first_figures

log = logging.getLogger(__name__)


SCHEMA = 2
ROWS = 200_000  # per table, kept and read
CELL_BYTES, TEXT_MAX, READ_S = 2**20, 2**28, 60.0  # limits for reading an untrusted table
WAL_BYTES = 4 * 2**20  # the write-ahead log is cut back to this after a burst
EAGER_S, CALM_S = 600.0, 10.0  # length of the start phase; flush interval after it

# errors caused by the environment (full disk, lock, missing directory); the file is kept
_TRANSIENT = frozenset(
    getattr(sqlite3, f"SQLITE_{name}")
    for name in ("BUSY", "CANTOPEN", "FULL", "IOERR", "LOCKED", "PERM", "PROTOCOL", "READONLY")
)
_SCHEMA_OF_0_1 = 1
_READABLE = (0, _SCHEMA_OF_0_1, SCHEMA)  # 0 while a node is creating the file
_ROW_BYTES = 1024  # besides its metrics
_INT_MAX = 2**63 - 1
_SQL = {float: "REAL", int: "INTEGER", bool: "INTEGER"}


class _SchemaError(sqlite3.DatabaseError):
    """The file is intact, but another version of p2pfl wrote it."""

    def __init__(self, schema: int) -> None:
        version = "an older" if schema < SCHEMA else "a newer"
        super().__init__(
            f"{version} version of p2pfl wrote it (schema {schema}, expected {SCHEMA})"
        )
        self.schema = schema


@dataclass(frozen=True, eq=False)
class _Table:
    """The table of an event type: Python types of its fields, and SQL types of all but `id`."""

    name: str
    hints: Mapping[str, Any]
    columns: Mapping[str, str]


def _table(kind: type) -> _Table:
    hints, columns = get_type_hints(kind), {"wall": "REAL"}
    for name, hint in hints.items():
        plain = hint if get_origin(hint) is Mapping else next(iter(get_args(hint)), hint)
        columns[name] = _SQL.get(plain, "TEXT")
    name = re.sub(r"(?<!^)([A-Z])", r"_\1", kind.__name__).lower()
    return _Table(name, hints, columns)


TABLES: dict[type, _Table] = {kind: _table(kind) for kind in get_args(Event)}


class SqliteJournal:
    """The `Journal` of a real node. `record` is called on the event loop, the rest anywhere.

    Nothing is read or written before the first `flush`.

    Args:
        path: in a directory that exists.
        rows: maximum rows per table, >= 1; the oldest are deleted.
        buffered: maximum unwritten events; further ones are dropped and counted.
        every_s: flush interval during the first `EAGER_S` seconds of `run`.
        wall: returns Unix seconds.
    """

    def __init__(
        self,
        path: Path,
        *,
        rows: int = ROWS,
        buffered: int = 10_000,
        every_s: float = 0.5,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self.path = path
        self._rows = rows
        self._buffered = buffered
        self._every_s = every_s
        self._wall = wall
        # the event loop appends to `_recorded` and counts in `_lost`; the rest is `flush`'s alone
        self._recorded: deque[tuple[float, Event]] = deque()
        self._lost, self._lost_at = 0, 0.0
        # a flush cancelled at shutdown may still be running when `close` is called
        self._flush_lock = Lock()
        self._batch: list[tuple[float, Event]] = []
        self._lost_reported = 0
        self._is_failing = self._is_closed = self._is_checked = False
        self._db: sqlite3.Connection | None = None

    def record(self, event: Event) -> None:
        """Buffer an event; cheap, and never raises."""
        if len(self._recorded) + len(self._batch) < self._buffered:
            self._recorded.append((self._wall(), event))
        else:
            self._lost, self._lost_at = self._lost + 1, event.at

    async def run(self) -> None:
        """Flush every `every_s`, later every `CALM_S`, until cancelled; then call `close`."""
        now = asyncio.get_running_loop().time
        began = flushed = now()
        while True:
            await asyncio.sleep(self._every_s)
            is_calm = now() - began > EAGER_S and now() - flushed < CALM_S
            if not is_calm or 2 * len(self._recorded) > self._buffered:
                await asyncio.to_thread(self.flush)
                flushed = now()

    def flush(self) -> None:
        """Write the buffered events in one transaction; blocks briefly and never raises.

        After a failure they stay buffered for the next call.
        """
        with self._flush_lock:
            self._batch += [self._recorded.popleft() for _ in range(len(self._recorded))]
            lost = self._lost - self._lost_reported
            if self._is_closed or not (self._batch or lost):
                return
            try:
                try:
                    self._write(lost)
                except sqlite3.DatabaseError as error:
                    if getattr(error, "sqlite_errorcode", 0) & 0xFF in _TRANSIENT:
                        raise
                    self._set_aside(error)
                    self._write(lost)
            except (sqlite3.Error, OSError) as error:
                self._disconnect()
                if not self._is_failing:
                    log.warning("journal %s cannot be written, events wait: %s", self.path, error)
                self._is_failing = True
                return
            self._batch.clear()
            self._lost_reported += lost
            self._is_failing = False
            if lost:
                log.warning(
                    "journal %s: %d events were dropped, the buffer was full", self.path, lost
                )

    def close(self) -> None:
        """Flush and close; later events are discarded. Idempotent."""
        self.flush()
        with self._flush_lock:
            self._is_closed = True
            self._disconnect()

    def _write(self, lost: int) -> None:
        if self._db is None:
            self._db = _connect(self.path, check=not self._is_checked)
            self._is_checked = True
        batch = self._batch
        if lost:
            detail = f"{lost} events were not kept: {self._buffered} waited already"
            batch = [*batch, (self._wall(), Fault(self._lost_at, "journal", detail))]
        rows: dict[_Table, list[list[Any]]] = {}
        for wall, event in batch:
            table = TABLES[type(event)]
            rows.setdefault(table, []).append(
                [wall, *(_to_sql(getattr(event, name)) for name in table.hints)]
            )
        with self._db as db:
            for table, values in rows.items():
                names, marks = ", ".join(table.columns), ", ".join("?" for _ in table.columns)
                insert = f"INSERT INTO {table.name} ({names}) VALUES ({marks})"  # noqa: S608 (ours)
                db.executemany(insert, values)
                newest = f"(SELECT max(id) FROM {table.name})"  # noqa: S608
                oldest = f"DELETE FROM {table.name} WHERE id <= {newest} - ?"  # noqa: S608
                db.execute(oldest, (self._rows,))

    def _set_aside(self, error: Exception) -> None:
        """Rename an unusable journal, replacing an earlier one that had the same problem."""
        self._disconnect()
        self._is_checked = False
        label, problem = "damaged", f"is damaged ({error})"
        if isinstance(error, _SchemaError):
            label, problem = f"schema-{error.schema}", f"starts anew: {error}"
        aside = self.path.with_stem(f"{self.path.stem}.{label}")
        # move the WAL first: an orphaned one would be replayed into the new file
        for suffix in ("-wal", "-shm", ""):
            with suppress(FileNotFoundError):
                Path(f"{self.path}{suffix}").replace(f"{aside}{suffix}")
        log.warning("journal %s %s; moved to %s", self.path, problem, aside.name)

    def _disconnect(self) -> None:
        if self._db is not None:
            with suppress(sqlite3.Error):
                self._db.close()
            self._db = None


def _connect(path: Path, *, check: bool) -> sqlite3.Connection:
    """Open or create a journal; `check` runs an integrity check first.

    Raises:
        sqlite3.DatabaseError: the file is unusable, or temporarily unavailable (`_TRANSIENT`).
    """
    with suppress(OSError):
        # create it with mode 0600, which SQLite would not; the WAL inherits the mode
        make_file(path)
    db = sqlite3.connect(path, timeout=1.0, check_same_thread=False)
    try:
        (verdict,) = db.execute("PRAGMA quick_check(1)").fetchone() if check else ("ok",)
        if verdict != "ok":
            raise sqlite3.DatabaseError(verdict.splitlines()[-1])
        (version,) = db.execute("PRAGMA user_version").fetchone()
        (tables,) = db.execute("SELECT count(*) FROM sqlite_master").fetchone()
        if version not in _READABLE:
            raise _SchemaError(version)
        if tables and not version:
            raise sqlite3.DatabaseError(f"it has schema {version}, expected {SCHEMA}")
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = NORMAL")
        db.execute(f"PRAGMA journal_size_limit = {WAL_BYTES}")
        with db:
            db.execute("BEGIN IMMEDIATE")
            if version == _SCHEMA_OF_0_1:
                from p2pfl.storage import journal_of_0_1 as old_journals

                old_journals.set_old_tables_aside(db)
            for table in TABLES.values():
                columns = ["id INTEGER PRIMARY KEY", *map(" ".join, table.columns.items())]
                db.execute(f"CREATE TABLE IF NOT EXISTS {table.name} ({', '.join(columns)})")
                present = {row[1] for row in db.execute(f"PRAGMA table_info({table.name})")}
                for name, kind in table.columns.items():
                    if name not in present:
                        db.execute(f"ALTER TABLE {table.name} ADD COLUMN {name} {kind}")
            if version == _SCHEMA_OF_0_1:
                old_journals.restore_rows(db)
            db.execute(f"PRAGMA user_version = {SCHEMA}")
    except BaseException as error:
        db.close()
        if isinstance(error, ValueError):
            # names in a damaged file, and messages that quote them, may be invalid UTF-8
            raise sqlite3.DatabaseError(f"it holds invalid text: {error}") from None
        raise
    return db


def _to_sql(value: Any) -> Any:
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, float):
        return value
    if isinstance(value, int):
        return max(-_INT_MAX, min(int(value), _INT_MAX))
    if isinstance(value, Mapping):
        # a longer row could not be read again
        kept = first_figures({str(k): v for k, v in value.items()}, CELL_BYTES - _ROW_BYTES)
        left_out = {"metrics_left_out": len(value) - len(kept)} if len(kept) < len(value) else {}
        return json.dumps(kept | left_out, default=_to_sql)
    # text from a peer may contain lone surrogates
    return str(value).encode(errors="replace").decode()


# --- reading ------------------------------------------------------------------------------------


def events[E: Event](path: Path, kind: type[E], *, after: int = 0) -> list[E]:
    """The events of one kind, oldest first; as `read`, but typed and without `id` and `wall`."""
    rows = read(path, TABLES[kind].name, after=after)
    return [kind(**{n: v for n, v in row.items() if n not in ("id", "wall")}) for row in rows]


def read(path: Path, table: str, *, after: int = 0) -> list[dict[str, Any]]:
    """Read up to `ROWS` rows of a table, oldest first; safe while the node writes.

    The file is untrusted, so time and memory are bounded.

    Args:
        path: a journal.
        table: as in `cycle` or `member_changed`.
        after: only rows with a greater `id`, to follow a running node.

    Returns:
        Each row as `id`, `wall` and the event's fields, with the event's types.

    Raises:
        ConfigError: there is no such table.
        StateError: the file is missing or unreadable, or a cell has an invalid value.
    """
    kinds = {known.name: kind for kind, known in TABLES.items()}
    if table not in kinds:
        raise ConfigError(f"a journal has no table '{table}'; it has {', '.join(sorted(kinds))}")
    if not is_file(path):
        raise StateError(f"there is no journal {path}; give the state directory of a node")
    try:
        with closing(sqlite3.connect(f"{path.resolve().as_uri()}?mode=ro", uri=True)) as db:
            until = time.monotonic() + READ_S
            db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, CELL_BYTES)
            # the table may be a view whose query never ends
            db.set_progress_handler(lambda: time.monotonic() > until, 100_000)
            (schema,) = db.execute("PRAGMA user_version").fetchone()
            if schema not in _READABLE:
                raise ValueError(f"{_SchemaError(schema)}; read it with that version")
            if schema == _SCHEMA_OF_0_1:
                from p2pfl.storage import journal_of_0_1 as old_journals

                old_journals.overlay(db, table)
            present = {row[1] for row in db.execute(f"PRAGMA table_xinfo({table})")}
            names = [name for name in ("id", *TABLES[kinds[table]].columns) if name in present]
            if not names:
                return []
            query = (
                f"SELECT {', '.join(names)} FROM {table} WHERE id > ? "  # noqa: S608 (ours)
                f"AND id > (SELECT max(id) FROM {table}) - ? ORDER BY id LIMIT ?"
            )
            return list(
                _rows(db.execute(query, (after, ROWS, ROWS)), names, _row_model(kinds[table]))
            )
    except ValidationError as error:
        wrong = error.errors()[0]
        found = f"holds {wrong['input']!r:.60}" if wrong["type"] != "missing" else "is missing"
        why = f"its column '{wrong['loc'][0]}' {found}, which no node writes"
        raise StateError(f"journal {path} cannot be read: {why}") from None
    except (sqlite3.Error, ValueError) as error:
        raise StateError(f"journal {path} cannot be read: {error}") from error


def _rows(
    found: sqlite3.Cursor, names: list[str], row: type[BaseModel]
) -> Iterator[dict[str, Any]]:
    size = 0
    for cells in found:
        # a view in a small file can generate a long text for every row
        size += sum(len(cell) for cell in cells if type(cell) is str)
        if size > TEXT_MAX:
            raise ValueError(f"its texts have more than {TEXT_MAX:,} characters")
        values = {name: cell for name, cell in zip(names, cells, strict=True) if cell is not None}
        yield dict(row.model_validate(values))


@cache
def _row_model(kind: type) -> type[BaseModel]:
    """Build the validator of a row; NULL becomes NaN for floats, else the default or None."""
    defaults = {f.name: f.default for f in fields(kind) if f.default is not MISSING}
    cells: dict[str, Any] = {"id": (int, ...), "wall": (float, ...)}
    for name, hint in TABLES[kind].hints.items():
        absent = defaults.get(name, None if type(None) in get_args(hint) else ...)
        is_mapping = get_origin(hint) is Mapping
        annotation = Json[dict[str, Any]] if is_mapping else hint
        cells[name] = (annotation, math.nan if hint is float else absent)
    return create_model(kind.__name__, **cells)


def last_address(journal: Path) -> str | None:
    """The address that the node gave to others at its last start; None if it was never started.

    Raises:
        as `read`.
    """
    started = read(journal, "started") if is_file(journal) else []
    return str(started[-1]["address"]) if started else None
