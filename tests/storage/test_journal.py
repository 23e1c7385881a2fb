"""The journal: what was flushed stays, what is damaged is moved aside, the node never notices.

Crashes: tests/lan/test_killed.
"""

from __future__ import annotations

import math
import sqlite3
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import fields
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, get_args

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.core.events import Cycle, Evaluated, Event, Exchanged, Fault, MemberChanged, Stopped
from p2pfl.errors import ConfigError, StateError
from p2pfl.machine.worker import background
from p2pfl.storage import journal as module
from p2pfl.storage.journal import SCHEMA, TABLES, SqliteJournal, events, read
from tests.lan.transport.test_http import come_true
from tests.platforms import has_mode
from tests.storage.test_checkpoint_file import small_disk as small_disk

WALL = 1.7e9


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "journal.sqlite"


def journal(path: Path, **options: Any) -> SqliteJournal:
    return SqliteJournal(path, wall=lambda: WALL, **options)


def cycle(number: int) -> Cycle:
    return Cycle(number / 4, number, 5, 5 * number, 5 * number, 1 / (number + 1), 0.1)


def written(path: Path, *recorded: Event, **options: Any) -> None:
    writer = journal(path, **options)
    for event in recorded:
        writer.record(event)
    writer.close()


def cycles(path: Path) -> list[int]:
    return [event.cycle for event in events(path, Cycle)]


@pytest.fixture
def db(path: Path) -> Iterator[sqlite3.Connection]:
    """A connection to a journal with a cycle, an evaluation and two faults."""
    happened = cycle(1), Evaluated(0.0, 1, 1, 0.5, None, 7, {"f1": 0.5})
    written(path, *happened, Fault(1.0, "x", "y"), Fault(2.0, "x", "y"))
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        yield db


# --- round trip ---------------------------------------------------------------------------------

text = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
values = {
    "int": st.integers(-(2**62), 2**62),
    "float": st.floats(),
    "str": text,
    "bool": st.booleans(),
    "str | None": st.none() | text,
    # NULL stands for both NaN and None where None is allowed
    "float | None": st.none() | st.floats(allow_nan=False),
    "Mapping[str, float]": st.dictionaries(text, st.floats(), max_size=3),
}
any_event = st.one_of(
    st.builds(kind, **{field.name: values[str(field.type)] for field in fields(kind)})
    for kind in get_args(Event)
)


def same(a: object, b: object) -> bool:
    if isinstance(a, Mapping) and isinstance(b, Mapping):
        return a.keys() == b.keys() and all(same(a[key], b[key]) for key in a)
    nan = isinstance(a, float) and isinstance(b, float) and math.isnan(a) and math.isnan(b)
    return nan or (a == b and type(a) is type(b))


@settings(max_examples=10)
@given(st.lists(any_event, max_size=50))
def test_every_event_comes_back_as_it_was_recorded_in_order(recorded: list[Event]) -> None:
    with TemporaryDirectory() as directory:
        path = Path(directory) / "journal.sqlite"
        written(path, Stopped(0.0, "so that there is a file"), *recorded)
        for kind in get_args(Event):
            found = events(path, kind)
            expected = [event for event in recorded if type(event) is kind]
            for a, b in zip(found[len(found) - len(expected) :], expected, strict=True):
                assert all(same(getattr(a, f.name), getattr(b, f.name)) for f in fields(kind))


def test_rows_have_an_id_the_wall_time_and_the_fields_and_can_be_followed(path: Path) -> None:
    writer = journal(path)
    writer.record(Evaluated(2.5, 7, 35, 0.5, None, 100, {"f1": 0.25}))
    assert not path.exists(), "nothing touches the disk before the first flush"
    writer.flush()
    row = {"at": 2.5, "cycle": 7, "age": 35, "loss": 0.5, "accuracy": None, "samples": 100}
    row = {"id": 1, "wall": WALL} | row | {"metrics": {"f1": 0.25}}
    assert read(path, "evaluated") == [row]
    writer.record(Evaluated(3.5, 8, 35, 0.5, None, 100))
    writer.close()
    assert [row["cycle"] for row in read(path, "evaluated", after=1)] == [8]
    written(path, Evaluated(4.5, 9, 35, 0.5, None, 100))
    assert [row["id"] for row in read(path, "evaluated")] == [1, 2, 3], "a restarted node appends"


def test_tables_have_types_that_people_can_query_and_nobody_else_can_read_them(path: Path) -> None:
    writer = journal(path)
    writer.record(cycle(1))
    writer.flush()
    assert all(has_mode(file, 0o600) for file in path.parent.iterdir())
    assert len(list(path.parent.iterdir())) == 3
    with closing(sqlite3.connect(path)) as db:
        tables = {name for (name,) in db.execute("SELECT name FROM sqlite_master")}
        columns = {row[1]: row[2] for row in db.execute("PRAGMA table_info(notice)")}
        assert db.execute("PRAGMA user_version").fetchone() == (SCHEMA,)
    writer.close()
    assert tables == {table.name for table in TABLES.values()} >= {"member_changed", "exchanged"}
    texts = dict.fromkeys(("kind", "detail", "peer"), "TEXT")
    assert columns == {"id": "INTEGER", "wall": "REAL", "at": "REAL", **texts}


def test_values_sqlite_does_not_know_are_stored_as_what_they_mean(path: Path) -> None:
    odd: Any = {"a": np.float32(0.5), 3: np.int64(4), "c": object}
    written(
        path,
        MemberChanged(np.float32(1.5), "p\ud800q", "dead", 2**80, "x"),  # type: ignore[arg-type]
        Evaluated(0.0, 1, 1, math.inf, np.float64(0.25), np.int32(7), odd),  # type: ignore[arg-type]
        Exchanged(math.nan, "p", "initiator", "flow"),
    )
    assert events(path, MemberChanged) == [MemberChanged(1.5, "p?q", "dead", 2**63 - 1, "x")]
    (evaluated,) = events(path, Evaluated)
    assert (evaluated.loss, evaluated.accuracy, evaluated.samples) == (math.inf, 0.25, 7)
    assert evaluated.metrics == {"a": 0.5, "3": 4, "c": str(object)}
    assert math.isnan(events(path, Exchanged)[0].at)


# --- flushing and its bounds --------------------------------------------------------------------


async def test_run_flushes_by_itself_until_it_is_cancelled_and_close_writes_the_rest(
    path: Path,
) -> None:
    writer = journal(path, every_s=0.001)
    async with background(journal=writer.run()):
        writer.record(cycle(1))
        await come_true(lambda: path.exists() and cycles(path) == [1])
    writer.record(cycle(2))
    writer.close()
    writer.close()
    writer.record(cycle(3))
    writer.flush()
    assert cycles(path) == [1, 2]


def test_recording_while_another_thread_flushes_loses_and_doubles_nothing(path: Path) -> None:
    writer = journal(path, buffered=100_000)
    done = threading.Event()

    def flush() -> None:
        while not done.is_set():
            writer.flush()

    threads = [threading.Thread(target=flush) for _ in range(2)]
    for thread in threads:
        thread.start()
    for number in range(3_000):
        writer.record(cycle(number))
    done.set()
    for thread in threads:
        thread.join()
    writer.close()
    assert cycles(path) == list(range(3_000))


def test_each_table_keeps_its_newest_rows_and_no_more(path: Path) -> None:
    writer = journal(path, rows=10)
    writer.record(Stopped(0.0, "alone in its table"))
    for number in range(95):
        writer.record(cycle(number))
        if number % 7 == 0:
            writer.flush()
    writer.close()
    assert cycles(path) == list(range(85, 95))
    assert len(read(path, "stopped")) == 1


def test_an_unwritable_journal_warns_once_and_drops_only_the_overflow(
    path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path.mkdir()
    writer = journal(path, buffered=5)
    for number in range(9):
        writer.record(cycle(number))
        writer.flush()
    path.rmdir()
    writer.flush()
    writer.record(cycle(9))
    writer.close()
    assert cycles(path) == [0, 1, 2, 3, 4, 9]
    assert events(path, Fault) == [
        Fault(2.0, "journal", "4 events were not kept: 5 waited already")
    ]
    cannot, lost = caplog.messages
    assert "cannot be written" in cannot
    assert lost == f"journal {path}: 4 events were dropped, the buffer was full"


def test_a_full_disk_costs_one_warning(small_disk: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = small_disk / "journal.sqlite"
    writer = journal(path)
    writer.record(cycle(0))
    writer.flush()
    with (small_disk / "ballast").open("wb", buffering=0) as ballast:
        while ballast.write(b"0" * 65_536) == 65_536:
            pass
    for number in range(1, 1001):
        writer.record(cycle(number))
        if number % 100 == 0:
            writer.flush()
    assert ["full" in message for message in caplog.messages] == [True]
    (small_disk / "ballast").unlink()
    writer.close()
    assert cycles(path) == list(range(1001))


# --- damage -------------------------------------------------------------------------------------


@pytest.mark.parametrize("at", [0, 16, 44, 100, 4096, 5 * 4096, 8 * 4096 + 7, -100])
def test_garbage_is_noticed_at_the_start_and_moved_aside(
    path: Path, at: int, caplog: pytest.LogCaptureFixture
) -> None:
    written(path, *map(cycle, range(2000)))
    with path.open("r+b") as file:
        if at < 0:
            file.truncate(5 * 4096 - at)
        else:
            file.seek(at)
            file.write(b"\xa5" * 64)
    damaged = path.read_bytes()
    written(path, cycle(1))
    assert cycles(path) == [1]
    assert (path.parent / "journal.damaged.sqlite").read_bytes() == damaged
    (message,) = caplog.messages
    assert "is damaged" in message
    assert "moved to journal.damaged.sqlite" in message


def test_damage_while_the_node_runs_costs_no_event_that_was_not_flushed_yet(path: Path) -> None:
    writer = journal(path)
    for number in range(2000):
        writer.record(cycle(number))
    writer.flush()
    with closing(sqlite3.connect(path)) as db:
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    with path.open("r+b") as file:
        file.truncate(4096)
    for number in (2, 3):
        writer.record(cycle(number))
        writer.flush()
    writer.close()
    assert cycles(path) == [2, 3]


@settings(max_examples=15)
@given(st.binary(min_size=1, max_size=3000), st.booleans())
def test_a_journal_replaces_any_invalid_file(data: bytes, like: bool) -> None:
    with TemporaryDirectory() as directory:
        path = Path(directory) / "journal.sqlite"
        path.write_bytes((b"SQLite format 3\0" if like else b"") + data)
        written(path, cycle(1))
        assert cycles(path) == [1]


def test_a_file_of_a_later_schema_is_moved_aside_and_one_without_a_new_field_continued(
    path: Path, db: sqlite3.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    db.execute("ALTER TABLE cycle DROP COLUMN seconds")
    db.execute("DROP TABLE fault")
    assert read(path, "fault") == []
    written(path, cycle(2), Fault(1.0, "disk", "full"))
    old, new = read(path, "cycle")
    assert math.isnan(old["seconds"])
    assert (new["seconds"], len(read(path, "fault")), caplog.messages) == (0.1, 1, [])
    db.execute(f"PRAGMA user_version = {SCHEMA + 1}")
    with pytest.raises(StateError, match=r"a newer version .*schema 3, expected 2\); read it with"):
        read(path, "cycle")
    db.close()  # Windows moves no open file
    written(path, cycle(3))
    assert cycles(path) == [3]
    assert f"(schema {SCHEMA + 1}, expected {SCHEMA})" in caplog.text


# --- reading what others wrote ------------------------------------------------------------------


def test_a_missing_table_or_journal_is_reported_and_not_created(path: Path) -> None:
    with pytest.raises(ConfigError, match=r"no table 'cycles'; it has cycle, evaluated"):
        read(path, "cycles")
    with pytest.raises(StateError, match="there is no journal"):
        read(path, "cycle")
    assert not path.exists()
    path.write_bytes(b"no database" * 100)
    with pytest.raises(StateError, match="cannot be read: file is not a database"):
        read(path, "cycle")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("UPDATE cycle SET cycle = 'seven'", "its column 'cycle' holds 'seven', which no node"),
        ("UPDATE cycle SET cycle = x'0001'", r"its column 'cycle' holds b'\\x00\\x01'"),
        ("UPDATE cycle SET cycle = NULL", "its column 'cycle' is missing"),
        ("UPDATE cycle SET loss = 'low'", "its column 'loss' holds 'low'"),
        ("UPDATE cycle SET wall = 'noon'", "its column 'wall' holds 'noon'"),
        ("UPDATE evaluated SET metrics = '[1]'", "its column 'metrics' holds"),
        ("UPDATE evaluated SET metrics = '{'", "its column 'metrics' holds '{'"),
        (f"UPDATE evaluated SET metrics = '{'[' * 9000}'", "its column 'metrics' holds"),
    ],
    ids=lambda text: text[:40],
)
def test_a_cell_of_the_wrong_type_is_an_error(
    path: Path, db: sqlite3.Connection, change: str, message: str
) -> None:
    db.execute(change)
    with pytest.raises(StateError, match=f"cannot be read: {message}"):
        read(path, change.split()[1])


DROP = "ALTER TABLE fault DROP detail"
ENDLESS = "WITH RECURSIVE n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n) SELECT id FROM n"


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (["DROP TABLE fault", f"CREATE VIEW fault AS {ENDLESS}"], "interrupted"),
        (
            [DROP, "ALTER TABLE fault ADD detail AS (hex(zeroblob(400000000)))"],
            "too big",
        ),
        (
            [DROP, f"ALTER TABLE fault ADD detail TEXT DEFAULT '{'z' * 1000}'"],
            "its texts have more than 1,500 characters",
        ),
    ],
    ids=["a query without an end", "a computed column", "a long default"],
)
def test_a_small_journal_of_a_stranger_cannot_cost_endless_time_or_memory(
    path: Path,
    db: sqlite3.Connection,
    changes: list[str],
    message: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "READ_S", 0.2)
    monkeypatch.setattr(module, "TEXT_MAX", 1500)
    for change in changes:
        db.execute(change)
    with pytest.raises(StateError, match=message):
        read(path, "fault")


def test_an_evaluation_with_very_many_metrics_can_be_read_and_counts_those_left_out(tmp_path):
    metrics = {f"recall of class {number}": -1 / 3e100 for number in range(30_000)}
    journal = SqliteJournal(tmp_path / "journal.sqlite")
    journal.record(Evaluated(0.0, 1, 1, 1.0, 0.5, 10, metrics))
    journal.close()
    (found,) = events(tmp_path / "journal.sqlite", Evaluated)
    assert len(found.metrics) - 1 + found.metrics["metrics_left_out"] == 30_000
